//! The facts about one topic, whatever their source.

use std::collections::BTreeMap;
use std::fmt;

use super::settings::Settings;
use crate::cluster::Replicas;

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) settings: Settings,
    pub(crate) partitions: BTreeMap<i32, PartitionFacts>,
    pub(crate) unchecked: Vec<Unchecked>,
}

#[derive(Debug, Default)]
pub(crate) struct PartitionFacts {
    /// The node id of the leader, which a broker's log directory does not show.
    pub(crate) leader: Option<i32>,
    /// The assigned and in-sync replicas. Only a live cluster shows them.
    pub(crate) replicas: Replicas,
    /// The size of each replica that is known, by node id.
    pub(crate) replica_bytes: BTreeMap<i32, u64>,
    /// The highest log start offset of any replica, or 0 if that is unknown.
    pub(crate) log_start_offset: i64,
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
    /// Records that a fact is unknown. The first reason counts.
    pub(super) fn lacks(&mut self, subject: Subject, reason: impl ToString) {
        if self.unchecked.iter().all(|unchecked| unchecked.subject != subject) {
            self.unchecked.push(Unchecked { subject, reason: reason.to_string() });
        }
    }

    /// Whether a replica is larger than the timing of its cleaner explains. A healthy log doubles between two passes, and
    /// also has an active segment and one that has just rolled.
    pub(crate) fn is_oversized(&self, replica_bytes: u64, leader_bytes: u64) -> bool {
        replica_bytes > leader_bytes.saturating_add(self.settings.segment_bytes()).saturating_mul(2)
    }
}

impl PartitionFacts {
    pub(crate) fn leader_bytes(&self) -> Option<u64> {
        self.replica_bytes.get(&self.leader?).copied()
    }
}
