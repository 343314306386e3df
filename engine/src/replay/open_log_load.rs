//! The load of an open log, and a check of whether it still describes that log.
//!
//! The log may be appended to, compacted or truncated during and after the load. Each load therefore records the log's
//! version. Comparing it with a later version shows which kind of change has happened.

use std::sync::Arc;

use super::observer::Observer;
use super::replay::Replay;
use super::scan::Cancel;
use super::transactions::loaded::replayed_partition::ReplayedPartition;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogChange, LogVersion};

/// The result of loading an open log.
#[derive(Clone)]
pub(crate) struct OpenLogLoad<Derived = ()> {
    pub(crate) outcome: Arc<ReplayedPartition>,
    /// The log's version when the load started.
    pub(crate) version: LogVersion,
    /// What the caller has derived from `outcome`.
    pub(crate) derived: Derived,
}

/// Whether a log has had only appends since version `since`. It waits for a truncation in progress.
pub(crate) fn has_only_grown(log: &Log, since: &LogVersion) -> Result<bool, Error> {
    // The offset matters only for telling the other kinds of change apart, so any value will do.
    Ok(log.settled_view()?.version().change_since(since, Offset(0)) == LogChange::Appended)
}

impl<Derived: Default> OpenLogLoad<Derived> {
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
            outcome.pin(before.segments())?;
            return Ok(Self { outcome, version: before.version(), derived: Derived::default() });
        }
    }

    /// The offset after the last loaded record.
    pub(crate) fn end(&self) -> Offset {
        self.outcome.stats().map_or(Offset(0), |stats| stats.log_end_offset)
    }

    /// The log bytes that the map covers.
    pub(crate) fn bytes(&self) -> u64 {
        self.outcome.stats().map_or(0, |stats| stats.bytes)
    }

    /// Whether the map is still the log's state as of its [end](Self::end). Compaction and the truncation of later
    /// records do not change that, because the map reads the segments that it has pinned.
    pub(crate) fn is_valid(&self, log: &Log) -> bool {
        log.change_since(&self.version, self.end()).keeps_state()
    }
}
