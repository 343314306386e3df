//! The groups of one partition, and how each record changes them (Kafka's OffsetMetadataManager).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;

use super::user_records::is_untyped;
use crate::batch::ControlRecord;
use crate::cold::ColdCollect;
use crate::offsets_log::{ClassicGroup, Key, OffsetCommit};
use crate::producer_state::ConsumedRecord;
use crate::replay::{CommittedOffset, OffsetMap, awaits_marker, check_offsets_record, replaces_group};
use crate::transaction_log::decode_utf8;
use crate::types::{Offset, ProducerId, TopicPartition};

const CLASSIC_GROUP_TYPE: i16 = 2;
/// About the memory of an entry, without its strings.
const ENTRY_BYTES: usize = 200;

/// The result of an offset fetch for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchedOffset {
    /// The latest commit.
    Committed(OffsetCommit),
    /// Nothing is committed. Kafka reports offset −1.
    None,
    /// A stable offset was required, and an open transaction has committed one (UNSTABLE_OFFSET_COMMIT).
    Unstable,
}

/// Each commit with the offset of its record.
type Entries = BTreeMap<TopicPartition, (Offset, OffsetCommit)>;

#[derive(Default)]
pub(super) struct StoredGroup {
    pub(super) metadata: Option<ClassicGroup>,
    pub(super) committed: Entries,
    pending: BTreeMap<ProducerId, Entries>,
}

impl StoredGroup {
    pub(super) fn fetch(&self, partition: &TopicPartition, require_stable: bool) -> FetchedOffset {
        match self.committed.get(partition) {
            _ if require_stable && self.is_pending(partition) => FetchedOffset::Unstable,
            Some((_, commit)) => FetchedOffset::Committed(commit.clone()),
            None => FetchedOffset::None,
        }
    }

    pub(super) fn is_pending(&self, partition: &TopicPartition) -> bool {
        self.pending.values().any(|entries| entries.contains_key(partition))
    }

    pub(super) fn is_stable(&self) -> bool {
        self.pending.is_empty()
    }

    /// The partitions with a committed or pending offset.
    pub(super) fn partitions(&self) -> BTreeSet<&TopicPartition> {
        self.pending.values().chain([&self.committed]).flat_map(Entries::keys).cold_collect()
    }
}

/// A group exists while it has metadata or an offset.
#[derive(Default)]
pub(super) struct Groups {
    pub(super) by_id: HashMap<String, StoredGroup>,
    /// The groups in each open transaction.
    transactions: HashMap<ProducerId, BTreeSet<String>>,
    /// About the memory of all offsets.
    pub(super) offset_bytes: usize,
}

impl Groups {
    pub(super) fn new(map: &OffsetMap) -> Self {
        let mut groups = Self::default();
        for group in map.groups() {
            let committed = group.offsets.into_iter().map(|offset| (None, offset));
            let pending =
                group.pending.into_iter().map(|pending| (Some(pending.producer_id), pending.offset));
            for (producer, offset) in committed.chain(pending) {
                let CommittedOffset { topic, partition, commit, log_offset, .. } = offset;
                groups.insert(
                    &group.id,
                    producer,
                    TopicPartition::new(topic, partition),
                    (log_offset, commit),
                );
            }
            groups.set_metadata(&group.id, group.classic);
        }
        groups
    }

    pub(super) fn apply(&mut self, record: &ConsumedRecord<'_>) -> Result<(), Box<dyn Error>> {
        let producer = record.batch.producer_id();
        if record.batch.is_control() {
            if let Some(marker) = ControlRecord::parse(record)?.marker {
                self.complete(producer, marker.committed);
            }
            return Ok(());
        }
        let stored = record.key.unwrap_or_default();
        if is_untyped(stored) {
            return Ok(());
        }
        let key = Key::parse(stored)?;
        if let Key::Group { .. } = key {
            // Most of these are not kept, but a load would refuse a malformed one.
            check_offsets_record(key, stored, record.value)
                .map_err(|(part, fault)| format!("{part}: {fault}"))?;
        }
        match key {
            Key::Offset(key) => {
                let group = decode_utf8(key.group);
                let partition = TopicPartition::new(decode_utf8(key.topic), key.partition);
                let producer = awaits_marker(&record.batch).then_some(producer);
                match record.value.map(OffsetCommit::parse).transpose()? {
                    Some(commit) => self.insert(&group, producer, partition, (record.offset, commit)),
                    None => self.remove(&group, &partition),
                }
            }
            Key::Group { record_type, group } if replaces_group(record_type, record.value) => {
                let classic = record.value.filter(|_| record_type == CLASSIC_GROUP_TYPE);
                self.set_metadata(&decode_utf8(group), classic.map(ClassicGroup::parse).transpose()?);
            }
            _ => {}
        }
        Ok(())
    }

    /// Keeps the entry with the later record. That matters only when a transaction commits.
    fn insert(
        &mut self,
        id: &str,
        producer: Option<ProducerId>,
        partition: TopicPartition,
        entry: (Offset, OffsetCommit),
    ) {
        let group = self.by_id.entry(id.to_owned()).or_default();
        let entries = match producer {
            Some(producer) => {
                self.transactions.entry(producer).or_default().insert(id.to_owned());
                group.pending.entry(producer).or_default()
            }
            None => &mut group.committed,
        };
        let old = entries.get(&partition);
        if old.is_none_or(|old| old.0 < entry.0) {
            self.offset_bytes += bytes(&partition, &entry.1);
            self.offset_bytes -= old.map_or(0, |old| bytes(&partition, &old.1));
            entries.insert(partition, entry);
        }
    }

    fn remove(&mut self, id: &str, partition: &TopicPartition) {
        let Some(group) = self.by_id.get_mut(id) else { return };
        for entries in group.pending.values_mut().chain([&mut group.committed]) {
            self.offset_bytes -= entries.remove(partition).map_or(0, |old| bytes(partition, &old.1));
        }
        group.pending.retain(|_, entries| !entries.is_empty());
        self.drop_if_empty(id);
    }

    fn complete(&mut self, producer: ProducerId, is_committed: bool) {
        for id in self.transactions.remove(&producer).unwrap_or_default() {
            let pending = self.by_id.get_mut(&id).and_then(|group| group.pending.remove(&producer));
            for (partition, entry) in pending.unwrap_or_default() {
                self.offset_bytes -= bytes(&partition, &entry.1);
                if is_committed {
                    self.insert(&id, None, partition, entry);
                }
            }
            self.drop_if_empty(&id);
        }
    }

    fn set_metadata(&mut self, id: &str, metadata: Option<ClassicGroup>) {
        self.by_id.entry(id.to_owned()).or_default().metadata = metadata;
        self.drop_if_empty(id);
    }

    fn drop_if_empty(&mut self, id: &str) {
        let is_empty =
            |group: &StoredGroup| group.metadata.is_none() && group.committed.is_empty() && group.is_stable();
        if self.by_id.get(id).is_some_and(is_empty) {
            self.by_id.remove(id);
        }
    }
}

fn bytes(partition: &TopicPartition, commit: &OffsetCommit) -> usize {
    ENTRY_BYTES + partition.topic.len() + commit.metadata.len()
}
