//! The replicated commands and state. Their postcard encoding is part of the file and peer formats.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, VoteOf};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    pub(super) Types:
        D = Command,
        R = Reply,
        Node = openraft::EmptyNode,
        // Standard Raft has one leader per term, so the term can serve as an epoch.
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(super) type NodeId = u64;
/// Random, to tell apart clusters that started from equal directories.
pub(super) type ClusterId = [u8; 16];
pub(super) type Entry = EntryOf<Types>;
pub(super) type LogId = LogIdOf<Types>;
pub(super) type Vote = VoteOf<Types>;

pub(super) const PRODUCER_ID_BLOCK: i32 = 10_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Command {
    /// Batches that the leader of `term` has appended. Ignored if the entry belongs to another term.
    Append {
        term: u64,
        chunks: Vec<Chunk>,
    },
    CreateTopic(TopicSpec),
    AllocateProducerIds,
    /// Publishes the host and port at which a node serves clients. The first registration sets the cluster id.
    Register(NodeId, (String, u16), ClusterId),
    /// Hides a silent node from clients. It remains a voter.
    Unregister(NodeId),
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Append { chunks, .. } => write!(f, "Append({} partitions)", chunks.len()),
            other => write!(f, "{other:?}"),
        }
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    Applied,
    Ignored,
    Refused(String),
    /// The first id of the block.
    ProducerIds(i64),
}

/// Whole batches of one partition, covering the offsets `start..end`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Chunk {
    /// An index into [`State::ends`].
    pub partition: usize,
    pub start: i64,
    pub end: i64,
    pub batches: Bytes,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct TopicSpec {
    pub name: String,
    pub id: Option<[u8; 16]>,
    pub partitions: i32,
    pub properties: BTreeMap<String, String>,
}

/// The result of all applied entries, apart from the batches themselves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub meta: SnapshotMetaOf<Types>,
    /// In creation order.
    pub topics: Vec<TopicSpec>,
    /// The committed end offset of each partition, in the order of `topics`.
    pub ends: Vec<i64>,
    pub next_producer_id: i64,
    pub cluster_id: Option<ClusterId>,
    pub brokers: BTreeMap<NodeId, (String, u16)>,
}

impl State {
    pub(super) fn term(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.leader_id.term)
    }
}

/// Fixed when a cluster is created. Only nodes with equal seeds talk to each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Seed {
    pub voters: BTreeSet<NodeId>,
    /// A hash of the topics and batches in the initial directory.
    pub fingerprint: u64,
    /// The highest epoch in the initial directory.
    pub base_epoch: i32,
}

impl Seed {
    /// The leader and coordinator epoch of a term, unless it overflows.
    pub(super) fn epoch(&self, term: u64) -> Option<i32> {
        self.base_epoch.checked_add(term.try_into().ok()?)
    }
}

/// The contents of the state file. Every partition is durable up to its end offset in `state`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Saved {
    pub node_id: NodeId,
    pub seed: Seed,
    pub state: State,
    /// After a clean shutdown, the partitions end exactly at those offsets.
    pub is_clean: bool,
}
