//! The facts about one topic that its records do not show, whether they come from a live cluster or from directories.
//!
//! Any replica can take over, so each size, offset and setting is stored under the broker that it belongs to.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::lost_files::FileLoss;
use super::settings::Settings;
use crate::cluster::Replicas;
use crate::output::row::ranges;

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) settings: Settings,
    pub(crate) partitions: BTreeMap<i32, PartitionFacts>,
    pub(crate) unchecked: Vec<Unchecked>,
    /// The brokers of a live cluster whose log start offsets are unknown because of a transient error.
    pub(crate) silent_brokers: BTreeSet<i32>,
}

#[derive(Debug, Default)]
pub(crate) struct PartitionFacts {
    /// The node id of the leader, which a broker's log directory does not show.
    pub(crate) leader: Option<i32>,
    /// The assigned and in-sync replicas. Only a live cluster shows them.
    pub(crate) replicas: Replicas,
    /// The size of each replica that is known, by node id.
    pub(crate) replica_bytes: BTreeMap<i32, u64>,
    /// The log start offset of each replica that is known, by node id. A mirror has no node id.
    pub(crate) log_starts: BTreeMap<Option<i32>, i64>,
    /// The losses of segment files that matter here: those that endanger a running coordinator's state, and those at
    /// the start of a log, which could be mistaken for retention.
    pub(super) file_losses: Vec<FileLoss>,
}

/// A fact that the input does not show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unchecked {
    pub(crate) subject: Subject,
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    LogStart,
    ReplicaSizes,
    TopicSettings,
    BrokerSettings,
}

impl Subject {
    pub(super) const ALL: [Self; 4] =
        [Self::TopicSettings, Self::BrokerSettings, Self::ReplicaSizes, Self::LogStart];
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LogStart => "the log start offsets",
            Self::ReplicaSizes => "the sizes of other replicas",
            Self::TopicSettings => "the topic's settings",
            Self::BrokerSettings => "the brokers' settings",
        })
    }
}

impl Facts {
    /// Records that a fact is unknown. If that is already recorded, the earlier reason is kept.
    pub(super) fn mark_unchecked(&mut self, subject: Subject, reason: impl ToString) {
        if self.unchecked.iter().all(|unchecked| unchecked.subject != subject) {
            self.unchecked.push(Unchecked { subject, reason: reason.to_string() });
        }
    }

    /// Whether a replica is so much larger than the leader's that the cleaner's timing cannot explain it. With default
    /// settings, a log doubles between two compaction passes. It also has an active segment and one that has just
    /// rolled.
    pub(crate) fn is_far_larger(&self, replica_bytes: u64, leader_bytes: u64) -> bool {
        replica_bytes > leader_bytes.saturating_add(self.settings.segment_bytes()).saturating_mul(2)
    }

    /// Like [`Self::is_far_larger`], but the log may grow by the factor that the settings of the replica's broker
    /// allow, instead of doubling.
    pub(crate) fn is_oversized(&self, broker: Option<i32>, replica_bytes: u64, leader_bytes: u64) -> bool {
        let compacted_bytes = leader_bytes.saturating_add(self.settings.segment_bytes());
        replica_bytes as f64 > compacted_bytes as f64 * self.settings.growth_on(broker)
    }
}

impl PartitionFacts {
    pub(crate) fn leader_bytes(&self) -> Option<u64> {
        self.replica_bytes.get(&self.leader?).copied()
    }

    /// The offset from which every known replica has the records.
    pub(crate) fn highest_log_start(&self) -> i64 {
        self.log_starts.values().copied().max().unwrap_or(0)
    }

    pub(super) fn add_log_start(&mut self, broker: Option<i32>, start: i64) {
        let known = self.log_starts.entry(broker).or_default();
        *known = start.max(*known);
    }

    /// The node ids of the replicas, with repeats. A managed Kafka service may hide the assignment, but still shows the
    /// leader.
    pub(super) fn hosts(&self) -> impl Iterator<Item = i32> {
        self.replicas.assigned.iter().copied().chain(self.leader)
    }
}

/// Such as "broker 2" or "brokers 2-3,7".
pub(crate) fn broker_names(ids: &BTreeSet<i32>) -> String {
    format!("{} {}", if ids.len() == 1 { "broker" } else { "brokers" }, ranges(ids))
}
