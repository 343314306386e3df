//! The reference model: Kafka 4.x's group coordinator applying records one by one. It sees no bytes.

use std::collections::{BTreeMap, BTreeSet};

/// Group, topic and partition.
pub(super) type Key = (String, String, i32);

/// A committed offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) offset: i64,
    pub(super) leader_epoch: i32,
    pub(super) metadata: String,
    pub(super) commit_ms: i64,
    pub(super) expire_ms: Option<i64>,
    pub(super) topic_id: Option<[u8; 16]>,
}

/// The meaning of a record.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A commit, or its tombstone.
    Offset(Key, Option<Value>),
    /// A value of a record type that describes this type of group.
    Group(String, &'static str),
    DeleteGroup(String),
    Marker {
        commits: bool,
    },
    Ignored,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// With the log offset of the record.
    pub(super) committed: BTreeMap<Key, (i64, Value)>,
    /// By producer id.
    pub(super) pending: BTreeMap<(i64, Key), (i64, Value)>,
    /// The type of each group, or `simple`.
    pub(super) groups: BTreeMap<String, &'static str>,
    /// The number of commit records of each group.
    pub(super) commits: BTreeMap<String, u64>,
    pub(super) open_producers: BTreeSet<i64>,
}

impl State {
    pub(super) fn apply(&mut self, log_offset: i64, producer_id: i64, step: &Step) {
        if producer_id != -1 {
            self.open_producers.insert(producer_id);
        }
        match step.clone() {
            Step::Offset(key, Some(value)) => {
                self.groups.entry(key.0.clone()).or_insert("simple");
                *self.commits.entry(key.0.clone()).or_default() += 1;
                match producer_id {
                    -1 => self.committed.insert(key, (log_offset, value)),
                    _ => self.pending.insert((producer_id, key), (log_offset, value)),
                };
            }
            Step::Offset(key, None) => {
                self.committed.remove(&key);
                self.pending.retain(|(_, pending), _| *pending != key);
            }
            Step::Group(group, group_type) => _ = self.groups.insert(group, group_type),
            Step::DeleteGroup(group) => _ = self.groups.remove(&group),
            Step::Marker { commits } => {
                self.open_producers.remove(&producer_id);
                self.pending.retain(|(producer, key), entry| {
                    let is_newer = self.committed.get(key).is_none_or(|committed| committed.0 < entry.0);
                    if *producer == producer_id && commits && is_newer {
                        self.committed.insert(key.clone(), entry.clone());
                    }
                    *producer != producer_id
                });
            }
            Step::Ignored => {}
        }
    }
}
