//! The result of loading an open log, and checks of whether it still describes that log.
//!
//! The log may be appended to, compacted or truncated during and after the load. Each load therefore records the log's
//! version. Comparing it with a later version shows which kind of change has happened.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::coordinator::shard::PreparedTransactions;
use crate::error::Error;
use crate::log::{Log, LogChange, LogVersion};
use crate::replay::{Cancel, Observer, Replay, ReplayedPartition};
use crate::segment::Frame;
use crate::threshold::Threshold;
use crate::types::Offset;

/// A new election reuses a load if at most this many offsets have been appended since.
const APPENDED_MAX: Threshold<i64> = Threshold::new(50_000, &[5]);

/// The result of a load.
#[derive(Clone)]
pub(crate) struct LoadedLog {
    pub(crate) outcome: Arc<ReplayedPartition>,
    /// The log's version when the load started.
    pub(crate) version: LogVersion,
    /// The transactions in PrepareCommit or PrepareAbort. Only a background load looks for them.
    pub(super) prepared: Option<Arc<PreparedTransactions>>,
}

/// Whether a log has had only appends since version `since`. It waits for a truncation in progress.
pub(super) fn has_only_grown(log: &Log, since: &LogVersion) -> Result<bool, Error> {
    // The offset matters only for telling the other kinds of change apart, so any value will do.
    Ok(log.settled_view()?.version().change_since(since, Offset(0)) == LogChange::Appended)
}

impl LoadedLog {
    /// Runs `replay`, and repeats it if the log was changed by anything but appends during the run.
    pub(crate) fn new(
        log: &Log,
        replay: &dyn Fn() -> Replay,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<Self, Error> {
        loop {
            let before = log.settled_view()?;
            let loaded = replay().segments_only().run_with(&mut *observer, cancel)?;
            let outcome = loaded.partitions.into_iter().next().ok_or(Error::Cancelled)?;
            if !has_only_grown(log, &before.version())? {
                // The load may have mixed two versions of the log, so even its errors mean nothing.
                continue;
            }

            // Return the load's error, if it has one. Taking the error by value needs the `Arc` to be unwrapped.
            let outcome = match Arc::try_unwrap(outcome) {
                Ok(ReplayedPartition { result: Err(error), .. }) => return Err(error),
                Ok(outcome) => Arc::new(outcome),
                Err(outcome) => outcome,
            };
            // Pin the segments: values are read lazily, possibly after compaction replaced the files.
            outcome.pin(before.pinned_segments())?;
            return Ok(Self { outcome, version: before.version(), prepared: None });
        }
    }

    /// Finds the prepared transactions. If little was appended since an earlier load, it updates that load's set from
    /// the new records, and so need not read each prepared transaction again.
    pub(super) fn find_prepared(
        &self,
        log: &Log,
        earlier: Option<&Self>,
    ) -> Result<PreparedTransactions, Error> {
        if let Some(earlier) = earlier
            && earlier.is_most_of(log)
            && earlier.end() <= self.end()
            && let Some(earlier_prepared) = &earlier.prepared
        {
            let updated = earlier_prepared.advanced(log, self.end());
            // The update is right only if the log has had nothing but appends, up to the end of the update's read.
            if let Ok(prepared) = updated
                && earlier.is_extensible(log)
            {
                return Ok(prepared);
            }
        }
        PreparedTransactions::read(&self.outcome, self.end())
    }

    /// The offset after the last loaded record.
    pub(crate) fn end(&self) -> Offset {
        self.outcome.stats().map_or(Offset(0), |stats| stats.log_end_offset)
    }

    /// The log bytes that the map covers.
    pub(crate) fn bytes(&self) -> u64 {
        self.outcome.stats().map_or(0, |stats| stats.bytes)
    }

    /// Whether this load covers most of the log: so little was appended since that decoding it record by record is
    /// faster than a reload.
    pub(super) fn is_most_of(&self, log: &Log) -> bool {
        log.log_end_offset().0 - self.end().0 <= APPENDED_MAX.get()
    }

    /// Whether the map is still the log's state as of its [end](Self::end). Compaction and the truncation of later
    /// records do not change that, because the map reads the segments that it has pinned.
    pub(crate) fn is_valid(&self, log: &Log) -> bool {
        log.change_since(&self.version, self.end()).keeps_state()
    }

    /// Whether an incremental load can build on this one.
    pub(super) fn is_extensible(&self, log: &Log) -> bool {
        has_only_grown(log, &self.version).unwrap_or(false)
    }

    /// Whether the map and a short tail of the log give the current state.
    pub(super) fn can_serve(&self, log: &Log) -> Result<bool, Error> {
        if !self.is_most_of(log) {
            return Ok(false);
        }
        match log.settled_view()?.version().change_since(&self.version, self.end()) {
            LogChange::Appended => Ok(true),
            // The log was compacted or truncated. Its tail can be applied only if no record of it was removed.
            LogChange::Rewritten { log_start: None, .. } => has_every_offset(log, self.end()),
            // The log start offset has moved, or records that the map includes may be gone.
            LogChange::Rewritten { log_start: Some(_), .. } | LogChange::MustReload => Ok(false),
        }
    }
}

/// Whether the log has a record at every offset from `from` to its end. A missing record may have been a tombstone that
/// compaction deleted, and a reader of the tail would then keep the deleted id.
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
