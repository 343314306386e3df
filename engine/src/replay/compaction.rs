//! Compacting a loaded log while its map stays valid.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::index::Mark;
use super::query::{GONE, Generation, Layer, LogRecords, Moves, check_len};
use super::replayed_partition::ReplayedPartition;
use crate::compaction::types::{LivePosition, Moved};
use crate::compaction::{Cleaner, CleaningReport};
use crate::error::Error;
use crate::log::Log;
use crate::segment::segment::Segment;

impl Layer {
    /// Updates every entry to its record's address after a compaction pass.
    ///
    /// # Errors
    /// [`Error::Changed`] if a live record is missing. The map is then unchanged.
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
            return Err(old.changed(address, "a live record is missing after compaction"));
        }
        side_entries.into_iter().for_each(|(batch, records)| self.side.add(batch, records, Vec::new()));
        let old = moves.old.clone();
        let records = Arc::new(next);
        let both = Generation::new(Arc::clone(&records), Some(moves));
        let next = Generation::new(records, None);
        self.generations.advance(both, next, |both| self.index.renew_all(|newest| both.now(newest)));
        self.side.forget(old);
        self.remember_unfinished();
        Ok(())
    }
}

impl ReplayedPartition {
    /// Pins the map's segments, unless they are pinned already. Queries then survive compaction, and the disk space
    /// stays in use. `segments` are the log's; none may have been replaced since the load began.
    ///
    /// # Errors
    /// [`Error::Changed`] if they are not the loaded segments.
    pub(crate) fn pin(&self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        let Some(map) = self.map() else { return Ok(()) };
        let records = map.stack.newest().records();
        match records.pinned.get() {
            Some(_) => Ok(()),
            None => records.pin_if(segments, |_, _| true),
        }
    }

    /// Compacts the loaded log with [`Cleaner::clean_known`] and updates the map. Queries on any thread return the same
    /// entries before, during and after the pass. `log` must be the log that was loaded. Segments with records appended
    /// after the load are not compacted, and the map does not include those records.
    ///
    /// Cost: a sync of the log, the compaction pass, and three table scans; 16 bytes of memory per id, and 72 per range
    /// of moved batches. Afterwards the map pins its segments, with their descriptors and disk space. Replaced segments
    /// are released when their last reader finishes.
    ///
    /// # Errors
    /// Those of [`live_positions`](Self::live_positions) and [`Cleaner::clean_known`]; [`Error::Config`] if a loaded
    /// record is at or above the last stable offset; [`Error::Changed`] if the log was otherwise compacted or
    /// truncated; [`Error::LogTooLong`] above 256 GiB. The map stays usable after any of them.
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
        let stable = log.last_stable_offset();
        let loaded = stats.log_end_offset;
        if stable < loaded {
            // A superseded record must stay while its successor can still be truncated.
            let partition = &self.topic_partition;
            let reason = format!(
                "cannot compact {partition}: it was loaded up to offset {loaded}, but its last stable offset is \
                 {stable}; retry when that has caught up"
            );
            return Err(Error::Config { reason });
        }
        let records = map.records();
        check_len(&records.snapshot)?;
        let end = records.pin(log)?;
        // A successor may be in a segment that is not compacted. It must be durable before the older record is deleted.
        log.sync()?;
        let mut moved = Vec::new();
        let cleaned = cleaner.clean_known(log, end, &live, now_ms, pace, &mut |range| moved.push(range));
        // A failed pass may have replaced some segments already.
        let followed = records.cleaned(log, end).and_then(|next| match next {
            Some(next) => map.follow(&records, next, &live, &moved),
            None => Ok(()),
        });
        let report = cleaned?;
        followed.map(|()| report)
    }
}
