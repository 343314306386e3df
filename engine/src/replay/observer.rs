//! Lets the caller of a load follow its progress, and use each partition as soon as it is loaded.

use std::sync::Arc;
use std::time::Duration;

use super::transactions::loaded::replayed_partition::ReplayedPartition;
use crate::sys::io::Cache;

/// The progress of a load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Bytes scanned.
    pub bytes: u64,
    /// Total size of the segments in bytes.
    pub bytes_total: u64,
    /// Records read.
    pub records: u64,
    /// Transactional ids in the maps so far.
    pub ids: u64,
    /// Partitions loaded or refused.
    pub partitions: usize,
    /// Total number of partitions.
    pub partitions_total: usize,
    /// Time since the load began.
    pub elapsed: Duration,
    /// How much of the log was in the page cache before it was read.
    pub cache: Cache,
}

/// Receives the events of a load, always on the thread that called [`Replay::run_with`](super::Replay::run_with).
pub trait Observer {
    /// Called at the progress interval, and once at the end.
    fn progress(&mut self, progress: &Progress) {
        let _ = progress;
    }

    /// Called when a partition is loaded or refused. Its map can be queried while others still load.
    ///
    /// A load that [starts again](super::Replay::memory_budget) announces a partition a second time only if one attempt
    /// has loaded it and the other has refused it. Its result then has new maps, and those that the observer has kept
    /// stay valid but no longer count towards the budget.
    fn partition(&mut self, outcome: &Arc<ReplayedPartition>) {
        let _ = outcome;
    }
}

/// Observes nothing.
impl Observer for () {}
