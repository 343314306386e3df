//! Compacting a loaded log while its map stays valid.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::generation::{GONE, Generation, Moves, check_len};
use super::map::PartitionMap;
use super::records::LogRecords;
use super::report::PartitionOutcome;
use crate::compaction::{Cleaner, CleaningReport, LivePosition, Moved};
use crate::error::Error;
use crate::log::Log;
use crate::map::Mark;
use crate::segment::Segment;

impl PartitionMap {
    /// Gives every entry the address that its record has after a cleaning.
    ///
    /// # Errors
    /// [`Error::Changed`] where a record is gone; the map is then as it was.
    fn follow(
        &self,
        old: &LogRecords,
        next: LogRecords,
        live: &[LivePosition],
        moved: &[Moved],
    ) -> Result<(), Error> {
        let mut moves = Moves::new(old, &next, moved);
        let side_entries = moves.side_entries(old, live, &self.side);
        let mut lost = None;
        self.index.for_each(|newest| {
            let is_lost = moves.now(newest).address() == GONE;
            if is_lost && matches!(self.side.mark(newest), Mark::State(_)) {
                lost = Some(newest.address());
            }
        });
        if let Some(address) = lost {
            return Err(old.changed(address, "the log does not have it any more"));
        }
        side_entries.into_iter().for_each(|(batch, records)| self.side.add(batch, records, Vec::new()));
        let (old, records) = (moves.old.clone(), Arc::new(next));
        let both = Generation { records: Arc::clone(&records), moves: Some(moves) };
        let next = Generation { records, moves: None };
        self.generations.advance(both, next, |both| self.index.renew_all(|newest| both.now(newest)));
        self.side.forget(old);
        Ok(())
    }
}

impl PartitionOutcome {
    /// Takes hold of the segments that the map leads to, unless it has: it can be asked then whatever a cleaner puts in their place,
    /// and keeps their room on the device. `segments` are those of the log, which must have had them all since the load began.
    ///
    /// # Errors
    /// [`Error::Changed`] if they are others.
    pub(crate) fn hold(&self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        let Some(map) = self.map() else { return Ok(()) };
        let records = Arc::clone(&map.generations.current().records);
        match records.held.get() {
            Some(_) => Ok(()),
            None => records.hold_if(segments, |_, _| true),
        }
    }

    /// Cleans the log that was loaded by what its map knows, as [`Cleaner::clean_known`] does, and lets the map follow: it
    /// gives the same entries as before, and does so all the while to any number of threads. `log` must be the one that
    /// was loaded. What was appended to it since stays, and so do the segments that have any of it; the map does not know it.
    ///
    /// Cost: a sync of the log, the cleaning, and three walks over the table; 16 bytes of memory an id, and 72 for each run
    /// of batches that moved. From then on the map holds the segments that it leads to, with their descriptors and their room
    /// on the device; those that were replaced go when nobody is left who began to read them.
    ///
    /// # Errors
    /// Those of [`live_positions`](Self::live_positions) and [`Cleaner::clean_known`]; [`Error::Config`] also while not all
    /// that was loaded is below the last stable offset; [`Error::Changed`] where somebody else cleaned or cut the log;
    /// [`Error::LogTooLong`] above 256 GiB. The map can be used as before after any of them.
    pub fn clean(
        &self,
        cleaner: &mut Cleaner,
        log: &Log,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        let (map, stats) = self.complete()?;
        let _alone = map.cleaning.lock();
        let live = self.live_positions()?;
        let (stable, loaded) = (log.last_stable_offset(), stats.log_end_offset);
        if stable < loaded {
            // What has a successor must stay as long as that may be cut off again.
            let partition = &self.topic_partition;
            let reason = format!("{partition} was loaded up to {loaded}, and is stable up to {stable}");
            return Err(Error::Config { reason });
        }
        let records = Arc::clone(&map.generations.current().records);
        check_len(&records.snapshot)?;
        let end = records.hold(log)?;
        // The successor may be in a segment that is not cleaned. A power loss must not take it when the older record is gone.
        log.sync()?;
        let mut moved = Vec::new();
        let cleaned = cleaner.clean_known(log, end, &live, now_ms, pace, &mut |range| moved.push(range));
        // Whatever was replaced before an error has moved, too.
        let followed = records.cleaned(log, end).and_then(|next| match next {
            Some(next) => map.follow(&records, next, &live, &moved),
            None => Ok(()),
        });
        let report = cleaned?;
        followed.map(|()| report)
    }
}
