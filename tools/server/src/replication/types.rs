//! The replicated commands and state. Their postcard encoding is part of the file and peer formats.
//!
//! A *slot* is a partition's entry in the state. Commands name a partition by its slot's id. "Version 1" is the
//! previous version of those formats.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, VoteOf};
use redrive::store::Partition;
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

/// Whether a log with this last entry has any entry from a leader. Each node writes entry 0, the voters, by itself.
pub(super) fn has_had_leader(last_entry: Option<LogId>) -> bool {
    last_entry.is_some_and(|id| id.index > 0)
}

/// Identifies a partition for its lifetime. Numbers are never reused, so a late command cannot reach a recreated topic.
pub(super) type SlotId = usize;

pub(super) const PRODUCER_ID_BLOCK: i32 = 10_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Command {
    /// Batches that the leader of `term` has appended. Ignored if the entry belongs to another term.
    Append {
        term: u64,
        chunks: Vec<Chunk>,
    },
    CreateTopic(TopicSpec),
    /// Only version 1 proposes this.
    AllocateProducerIds,
    /// Publishes the host and port at which a node serves clients. The first registration sets the cluster id.
    Register(NodeId, (String, u16), ClusterId),
    /// Hides a silent node from clients. It remains a voter.
    Unregister(NodeId),
    /// Allocates a block that starts at this id or later.
    AllocateProducerIdsFrom(i64),
    /// Grows the topic of a partition to a partition count.
    CreatePartitions(SlotId, i32),
    /// Deletes the topic of a partition.
    DeleteTopic(SlotId),
    /// Raises log start offsets.
    DeleteRecords(Vec<(SlotId, i64)>),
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
    pub partition: SlotId,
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

/// The committed state of a partition.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Slot {
    pub topic: String,
    pub index: i32,
    /// The offset that DeleteRecords asked for. Retention can move a replica's log start offset past it.
    pub start: i64,
    pub end: i64,
    /// `None` until this node has created or opened the partition.
    #[serde(skip)]
    pub partition: Option<Partition>,
}

/// The result of all applied entries, apart from the batches themselves.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    pub meta: SnapshotMetaOf<Types>,
    pub topics: BTreeMap<String, TopicSpec>,
    pub slots: BTreeMap<SlotId, Slot>,
    pub next_slot: SlotId,
    /// Deleted topics that may still be in this node's store. Unlike the other fields, it differs between nodes.
    pub deleted: Vec<String>,
    pub next_producer_id: i64,
    pub cluster_id: Option<ClusterId>,
    pub brokers: BTreeMap<NodeId, (String, u16)>,
}

/// The state in version 1 files. A seed's fingerprint also uses this encoding, so that it is the same in all releases.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct StateV1 {
    pub meta: SnapshotMetaOf<Types>,
    pub topics: Vec<TopicSpec>,
    /// The end offset of each partition, in the order of `topics`. The positions are the slot ids.
    pub ends: Vec<i64>,
    pub next_producer_id: i64,
    pub cluster_id: Option<ClusterId>,
    pub brokers: BTreeMap<NodeId, (String, u16)>,
}

impl From<StateV1> for State {
    fn from(old: StateV1) -> Self {
        let StateV1 { meta, topics, ends, next_producer_id, cluster_id, brokers } = old;
        let mut state = Self { meta, next_producer_id, cluster_id, brokers, ..Self::default() };
        topics.into_iter().for_each(|topic| state.put_topic(topic));
        state.slots.values_mut().zip(ends).for_each(|(slot, end)| slot.end = end);
        state
    }
}

impl State {
    /// Adds a topic, or the new partitions of an existing one.
    pub(super) fn put_topic(&mut self, topic: TopicSpec) {
        let existing = self.topics.get(&topic.name).map_or(0, |known| known.partitions);
        for index in existing..topic.partitions {
            let slot = Slot { topic: topic.name.clone(), index, start: 0, end: 0, partition: None };
            self.slots.insert(self.next_slot, slot);
            self.next_slot += 1;
        }
        self.topics.insert(topic.name.clone(), topic);
    }

    pub(super) fn ends(&self) -> BTreeMap<SlotId, i64> {
        self.slots.iter().map(|(id, slot)| (*id, slot.end)).collect()
    }

    /// The topics that this node's store has yet to create, grow or delete.
    pub(super) fn unsettled_topics(&self) -> BTreeSet<String> {
        let missing = self.slots.values().filter(|slot| slot.partition.is_none()).map(|slot| &slot.topic);
        missing.chain(&self.deleted).cloned().collect()
    }

    pub(super) fn term(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.leader_id.term)
    }
}

/// The initial state of a cluster, which is fixed when it is created. Only nodes with equal seeds talk to each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Seed {
    pub voters: BTreeSet<NodeId>,
    /// A hash of the topics and batches in the initial directory.
    pub fingerprint: u64,
    /// The highest epoch in the initial directory.
    pub base_epoch: i32,
}

impl Seed {
    /// The leader and coordinator epoch of a term, unless it overflows. It is above every epoch in the initial
    /// directory.
    pub(super) fn epoch(&self, term: u64) -> Option<i32> {
        self.base_epoch.checked_add(term.try_into().ok()?)
    }
}

/// The contents of the state file. Every partition is durable up to its end offset in `state`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Saved<S = State> {
    pub node_id: NodeId,
    pub seed: Seed,
    pub state: S,
    /// After a clean shutdown, the partitions end exactly at those offsets.
    pub is_clean: bool,
}
