//! A load of a live log, and whether it still describes that log.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::coordinator::shard::PreparedTransactions;
use crate::error::Error;
use crate::log::{Log, LogChange, LogVersion, LogView};
use crate::replay::{Cancel, Observer, Replay, ReplayedPartition};
use crate::segment::Frame;
use crate::threshold::Threshold;
use crate::types::Offset;

/// Maximum offsets appended since a load for a new election to reuse it.
const APPENDED_MAX: Threshold<i64> = Threshold::new(50_000, &[5]);

/// The result of a load.
#[derive(Clone)]
pub(crate) struct LoadedLog {
    pub(crate) outcome: Arc<ReplayedPartition>,
    /// The log's version when the load started.
    pub(super) log: LoadStart,
    /// Known only after a background load.
    pub(super) prepared: Option<Arc<PreparedTransactions>>,
}

#[derive(Clone)]
pub(super) struct LoadStart {
    view: LogView,
    truncations: u64,
}

impl LoadStart {
    pub(super) fn new(log: &Log) -> Result<Self, Error> {
        Ok(Self { view: log.settled_view()?, truncations: log.all_truncations()? })
    }

    /// Whether the log has had only appends since this version: no truncation or compaction.
    pub(super) fn is_prefix_of(&self, log: &Log) -> Result<bool, Error> {
        // This waits for a segment swap in progress.
        let truncations = log.all_truncations()?;
        let now = Self::new(log)?;
        let before = self.view.pinned_segments();
        let segments = now.view.pinned_segments();
        let is_there = |(number, segment)| segments.get(number).is_some_and(|now| Arc::ptr_eq(now, segment));
        let old = self.truncations == truncations && before.iter().enumerate().all(is_there);
        let new = now.view.version().change_since(&self.view.version(), Offset(0)) == LogChange::Appended;
        debug_assert!(old || !new, "OLD is_prefix_of");
        Ok(new)
    }
}

impl LoadedLog {
    /// Runs `replay` until the log has had only appends during one run.
    pub(crate) fn new(
        log: &Log,
        replay: &dyn Fn() -> Replay,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<Self, Error> {
        loop {
            let before = LoadStart::new(log)?;
            let loaded = replay().run_with(&mut *observer, cancel)?;
            let outcome = loaded.partitions.into_iter().next().ok_or(Error::Cancelled)?;
            if !before.is_prefix_of(log)? {
                // The load may have mixed two versions of the log, so even its errors mean nothing.
                continue;
            }
            let outcome = match Arc::try_unwrap(outcome) {
                Ok(ReplayedPartition { result: Err(error), .. }) => return Err(error),
                Ok(outcome) => Arc::new(outcome),
                Err(outcome) => outcome,
            };
            // Pin the segments: values are read lazily, possibly after compaction replaced the files.
            outcome.pin(before.view.pinned_segments())?;
            return Ok(Self { outcome, log: before, prepared: None });
        }
    }

    /// Finds the prepared transactions: from those of an earlier load if possible, which spares their reads.
    pub(super) fn find_prepared(
        &self,
        log: &Log,
        earlier: Option<&Self>,
    ) -> Result<PreparedTransactions, Error> {
        if let Some(earlier) =
            earlier.filter(|earlier| earlier.is_most_of(log) && earlier.end() <= self.end())
            && let Some(Ok(prepared)) = earlier.prepared.as_ref().map(|known| known.advanced(log, self.end()))
            && earlier.is_extensible(log)
        {
            return Ok(prepared);
        }
        PreparedTransactions::read(&self.outcome, self.end())
    }

    /// The log's version when the load started.
    pub(super) fn version(&self) -> LogVersion {
        self.log.view.version()
    }

    /// The offset after the last loaded record.
    pub(crate) fn end(&self) -> Offset {
        self.outcome.stats().map_or(Offset(0), |stats| stats.log_end_offset)
    }

    /// The log bytes that the map covers.
    pub(crate) fn bytes(&self) -> u64 {
        self.outcome.stats().map_or(0, |stats| stats.bytes)
    }

    /// Whether so little was appended that decoding it record by record is faster than a reload.
    pub(super) fn is_most_of(&self, log: &Log) -> bool {
        log.log_end_offset().0 - self.end().0 <= APPENDED_MAX.get()
    }

    /// Whether the map is still the state as of its [end](Self::end). That survives compaction, and truncation of later
    /// records, because the map reads the segments that it has pinned.
    pub(crate) fn is_valid(&self, log: &Log) -> bool {
        let old = log.lowest_truncation_since(self.log.truncations).is_none_or(|offset| offset >= self.end())
            && self.log.view.offsets().log_start_offset == log.log_start_offset();
        let new = log.change_since(&self.log.view.version(), self.end()).keeps_state();
        debug_assert!(old || !new, "OLD is_valid");
        new
    }

    /// Whether an incremental load can build on this one.
    pub(super) fn is_extensible(&self, log: &Log) -> bool {
        self.log.is_prefix_of(log).unwrap_or(false) && self.is_valid(log)
    }

    /// Whether the map and a short tail of the log give the current state.
    pub(super) fn can_serve(&self, log: &Log) -> Result<bool, Error> {
        Ok(self.is_valid(log)
            && self.is_most_of(log)
            && (self.log.is_prefix_of(log)? || has_every_offset(log, self.end())?))
    }
}

/// Whether no record from `from` on is missing. A missing one may have been a tombstone that compaction deleted.
fn has_every_offset(log: &Log, from: Offset) -> Result<bool, Error> {
    let view = log.view();
    let mut next = from;
    let first =
        view.pinned_segments().partition_point(|segment| segment.base_offset() <= from).saturating_sub(1);
    for segment in &view.pinned_segments()[first..] {
        segment.visit_from(from, |found| match found.frame {
            Frame::Batch(batch) if batch.base_offset() == next => {
                next.0 += i64::from(batch.records_count());
                Ok(ControlFlow::Continue(()))
            }
            _ => Ok(ControlFlow::Break(())),
        })?;
    }
    Ok(next >= view.offsets().log_end_offset)
}
