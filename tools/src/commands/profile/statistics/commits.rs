//! The statistics of commits and groups in a partition of `__consumer_offsets`. `commit_pass` collects them.

use std::time::Duration;

use serde::Serialize;

use super::families::Families;
use crate::load_model::Work;

/// A group without members is abandoned after this time without a commit.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);
/// A group without members is idle after this time without a commit, which is the default of `max.poll.interval.ms`.
/// A consumer that uses assign() is no member of its group, but it commits within this time while it runs.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(300);
/// A group commits too often if it commits a partition again in less than this time.
pub(crate) const FREQUENT_MS: f64 = 1000.0;

/// The statistics that only `__consumer_offsets` has.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    /// The number of committed offsets, one for each group and partition.
    pub(crate) offsets: u64,
    /// The number of offsets in transactions that have no marker yet.
    pub(crate) pending: u64,
    /// The number of Java maps and sets that Kafka 4.x creates while it loads all the transactional commits.
    pub(crate) collections: u64,
    pub(crate) busiest: Vec<BusyGroup>,
    /// The superseded commits that groups would not have written at the usual interval.
    pub(crate) excess_records: u64,
    /// The groups that rebalance often, with the most bytes first.
    pub(crate) rebalancing: Vec<RebalancingGroup>,
    /// The superseded member and assignment records of all groups that rebalance often.
    pub(crate) rebalances: Work,
    /// The size of the tombstones that would delete the largest idle group.
    pub(crate) deletion_bytes_max: usize,
    /// The groups that are idle, but not yet abandoned.
    pub(crate) recently_idle: Families,
    /// Oldest first.
    pub(crate) open: Vec<OpenCommit>,
    /// The index of the segment at which a hanging transaction stops the cleaner.
    pub(crate) blocked_segment: Option<usize>,
    /// The superseded records in the closed segments, starting at `blocked_segment`. They are not in
    /// `History::cleanable`.
    pub(crate) blocked: Work,
    /// Whether the partition has records that Kafka 3.9 does not write by default.
    pub(crate) is_kafka4: bool,
    /// Why Kafka 4.x cannot load the partition, safe for a terminal.
    pub(crate) load_failure: Option<String>,
}

/// A group with many commits.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BusyGroup {
    pub(crate) partition: i32,
    pub(crate) group: String,
    /// Its offset records, superseded ones among them.
    pub(crate) commits: u64,
    pub(crate) offsets: u64,
    /// The mean time between two commits of its busiest partition.
    pub(crate) interval_ms: Option<f64>,
}

/// A group with many superseded records about its members and assignments. Each rebalance writes at least one.
#[derive(Clone, Debug)]
pub(crate) struct RebalancingGroup {
    pub(crate) group: String,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

/// A transaction that has committed offsets, and has no marker yet.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OpenCommit {
    pub(crate) partition: i32,
    pub(crate) producer_id: i64,
    pub(crate) first_offset: i64,
    pub(crate) age_ms: u64,
    /// Whether it is older than its own timeout. If that timeout is unknown, `transaction.max.timeout.ms` is used.
    pub(crate) overdue: bool,
    /// Whether it holds up the cleaner. That is so if it is overdue. It is also so if its own timeout is known and has
    /// not passed, but it has been open for over 15 minutes.
    #[serde(skip)]
    pub(crate) blocks_cleaner: bool,
}
