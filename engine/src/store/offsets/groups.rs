//! The consumer groups of one partition of `__consumer_offsets`, and how each record changes them (Kafka's
//! `OffsetMetadataManager`).
//!
//! The committed offsets may come from a checkpoint file whose blocks are read on demand. So a query must first `read`
//! the part that it needs, and that read may find the checkpoint damaged.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::sync::Arc;

use super::layer::{OFFSET_BYTES, OffsetsLayer};
use super::topic_groups::TopicGroups;
use super::tree::Mergeable;
use crate::format::batch::ControlRecord;
use crate::format::offsets_log::{ClassicGroup, GroupType, Key, OffsetCommit};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::{ProducerId, TopicPartition};
use crate::read_committed::ConsumedRecord;
use crate::replay::{
    CommittedGroups, OffsetRef, StoredOffset, StoredPending, Wanted, awaits_marker, check_offsets_record,
    replaces_group,
};
use crate::store::partition::user_records::is_untyped;
use crate::sys::cold::ColdCollect;
use crate::sys::threshold::Threshold;

/// The size of an offset's key without its two names.
const KEY_BYTES: usize = 10;
/// Looking up one committed offset takes about as long as scanning this many offsets of its group.
const SCANNED_PER_LOOKUP: usize = 16;
/// A transaction that commits fewer offsets than this for a group always looks each one up.
const SCANNING_ENTRIES_MIN: Threshold<usize> = Threshold::new(4, &[1]);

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

type GroupOffsets = BTreeMap<TopicPartition, StoredOffset>;

/// The state of all groups. A group exists while it has metadata or an offset. Before a query, call
/// [`read`](Self::read) for the part that it needs.
pub(crate) struct Groups {
    pub(super) committed: OffsetsLayer,
    /// The index of `committed` by topic.
    by_topic: Arc<TopicGroups>,
    /// The size of the keys and values of the committed offsets.
    live_bytes: u64,
    /// The offsets of open transactions, by group. No map in it is empty.
    pending: HashMap<String, BTreeMap<ProducerId, GroupOffsets>>,
    /// The estimated memory of the pending offsets.
    pending_bytes: u64,
    /// The groups in each open transaction.
    transactions: HashMap<ProducerId, BTreeSet<String>>,
}

/// The groups at one moment, which can be listed without the partition's lock.
pub(super) struct GroupListing {
    committed: OffsetsLayer,
    by_topic: Arc<TopicGroups>,
    /// The ids of the groups that have pending offsets.
    pending: BTreeSet<String>,
}

impl GroupListing {
    /// Reads all groups from the checkpoint. Call it before `ids` or `groups`. Returns `None` if the checkpoint is
    /// damaged.
    pub(super) fn read(self) -> Option<Self> {
        self.committed.read(Wanted::All).then_some(self)
    }

    /// The ids of all groups. Some of these groups may no longer exist.
    pub(super) fn ids(&self) -> BTreeSet<String> {
        let committed = self.committed.ids().into_iter().map(|id| decode_utf8(id).into_owned());
        committed.chain(self.pending.iter().cloned()).cold_collect()
    }

    /// Like [`ids`](Self::ids), but may leave out groups that have no offset for a topic.
    pub(super) fn ids_for(&self, topic: &str) -> BTreeSet<String> {
        if !self.by_topic.is_complete() {
            self.by_topic.complete(&self.committed);
        }
        match self.by_topic.get(topic) {
            Some(with_committed) => &with_committed | &self.pending,
            None => self.ids(),
        }
    }

    /// The id of each group that exists, with its metadata if it has any.
    pub(super) fn groups(&self) -> Vec<(String, Option<ClassicGroup>)> {
        let with_metadata = |id: String| {
            let metadata = find_group(&self.committed, &id, self.pending.contains(&id))?;
            Some((id, metadata))
        };
        self.ids().into_iter().filter_map(with_metadata).collect()
    }
}

impl Groups {
    pub(super) fn new(committed: Arc<dyn Mergeable>, live_bytes: u64, pending: Vec<StoredPending>) -> Self {
        let by_topic =
            if live_bytes == 0 { TopicGroups::complete_and_empty() } else { TopicGroups::default() };
        let mut groups = Self {
            by_topic: Arc::new(by_topic),
            committed: OffsetsLayer::above(committed),
            live_bytes,
            pending: HashMap::new(),
            pending_bytes: 0,
            transactions: HashMap::new(),
        };
        for StoredPending { producer_id, group, name, offset } in pending {
            groups.add_pending(producer_id, &group, name, offset);
        }
        groups
    }

    /// Reads a part of the checkpoint into memory. Returns false if that part is damaged.
    #[must_use]
    pub(super) fn read(&self, wanted: Wanted<'_>) -> bool {
        self.committed.read(wanted)
    }

    /// Whether a read of the checkpoint has failed. Records that were applied since then may have had no effect.
    pub(super) fn is_damaged(&self) -> bool {
        self.committed.is_damaged()
    }

    pub(super) fn listing(&self) -> GroupListing {
        GroupListing {
            committed: self.committed.clone(),
            by_topic: Arc::clone(&self.by_topic),
            pending: self.pending.keys().cloned().cold_collect(),
        }
    }

    /// The groups that may have a committed or pending offset for a topic. Returns `None` if only a
    /// [listing](Self::listing) can tell.
    pub(super) fn ids_for(&self, topic: &str) -> Option<BTreeSet<String>> {
        let mut ids = self.by_topic.get(topic)?;
        ids.extend(self.pending.keys().cloned());
        Some(ids)
    }

    /// Starts a new index by topic if one is due. The caller [completes](TopicGroups::complete) it from the current
    /// state.
    pub(super) fn restart_topic_index(&mut self) -> Option<Arc<TopicGroups>> {
        if !self.by_topic.needs_rebuild() {
            return None;
        }
        self.by_topic = Arc::default();
        Some(Arc::clone(&self.by_topic))
    }

    /// Returns `None` if the group does not exist, and otherwise its metadata, if it has any.
    pub(super) fn find(&self, group: &str) -> Option<Option<ClassicGroup>> {
        let has_pending = !self.is_stable(group);
        find_group(&self.committed, group, has_pending)
    }

    pub(super) fn get(&self, group: &str, name: &TopicPartition) -> Option<OffsetCommit> {
        self.committed.get(group.as_bytes(), name)?.decode()
    }

    /// A group's committed offsets, by topic and partition.
    pub(super) fn offsets(&self, group: &str) -> Vec<(TopicPartition, OffsetCommit)> {
        self.committed.offsets(group.as_bytes()).filter_map(|it| Some((it.name(), it.decode()?))).collect()
    }

    pub(super) fn is_pending(&self, group: &str, name: &TopicPartition) -> bool {
        self.pending_of(group).any(|entries| entries.contains_key(name))
    }

    /// Whether no open transaction has an offset for the group.
    pub(crate) fn is_stable(&self, group: &str) -> bool {
        !self.pending.contains_key(group)
    }

    /// The selected partitions that have a committed or pending offset.
    pub(super) fn partitions(
        &self,
        group: &str,
        is_selected: &dyn Fn(&TopicPartition) -> bool,
    ) -> BTreeSet<TopicPartition> {
        let committed = self.committed.offsets(group.as_bytes()).map(|offset| offset.name());
        let pending = self.pending_of(group).flat_map(GroupOffsets::keys).cloned();
        committed.chain(pending).filter(is_selected).cold_collect()
    }

    pub(super) fn all_pending(&self) -> Vec<StoredPending> {
        let mut all = Vec::new();
        for (group, producers) in &self.pending {
            for (producer_id, entries) in producers {
                all.extend(entries.iter().map(|(name, offset)| StoredPending {
                    producer_id: *producer_id,
                    group: group.clone(),
                    name: name.clone(),
                    offset: offset.clone(),
                }));
            }
        }
        all
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The estimated memory of all offsets. It does not depend on how they were loaded, or on when they were merged.
    pub(super) fn offset_bytes(&self) -> usize {
        (self.live_bytes + self.pending_bytes) as usize
    }

    fn pending_of(&self, group: &str) -> impl Iterator<Item = &GroupOffsets> {
        self.pending.get(group).into_iter().flat_map(BTreeMap::values)
    }

    /// Applies one record of the log: a marker, an offset, a group's metadata, or a tombstone for one of the last two.
    pub(super) fn apply(&mut self, record: &ConsumedRecord<'_>) -> Result<(), Box<dyn Error>> {
        let producer = record.batch.producer_id();
        if record.batch.is_control() {
            if let Some(marker) = ControlRecord::parse(record)?.marker {
                self.end_transaction(producer, marker.committed);
            }
            return Ok(());
        }

        let raw_key = record.key.unwrap_or_default();
        // A key that is too short to have a record type belongs to no group.
        if is_untyped(raw_key) {
            return Ok(());
        }
        let key = Key::parse(raw_key)?;
        // Validate the record now. An offset's value is decoded only when it is fetched, and must not fail then. Other
        // values are checked too, even if they are not kept, because a load would refuse a malformed one.
        check_offsets_record(key, raw_key, record.value)
            .map_err(|(part, fault)| format!("{part}: {fault}"))?;

        match key {
            Key::Offset(key) => {
                let group = decode_utf8(key.group);
                let name = TopicPartition::new(decode_utf8(key.topic), key.partition);
                let new_offset = record
                    .value
                    .map(|value| StoredOffset { log_offset: record.offset, value: value.to_vec() });
                match new_offset {
                    Some(offset) if awaits_marker(&record.batch) => {
                        self.add_pending(producer, &group, name, offset);
                    }
                    Some(offset) => self.commit(&group, name, offset),
                    None => self.remove(&group, name),
                }
            }
            Key::Group { record_type, group } if replaces_group(record_type, record.value) => {
                // Only a classic group's metadata is kept. Any other record that replaces the group clears it.
                let is_classic = record_type == GroupType::Classic.main_record();
                let metadata = if is_classic { record.value } else { None };
                self.committed.set_metadata(decode_utf8(group).as_bytes(), metadata);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sets a committed offset, unless a later record has already set it. If the checkpoint is damaged, it does
    /// nothing, and the caller finds that out from `is_damaged`.
    fn commit(&mut self, group: &str, name: TopicPartition, offset: StoredOffset) {
        if !self.read(Wanted::Offset(group.as_bytes(), &name)) {
            return;
        }
        let old = self.committed.get(group.as_bytes(), &name);
        let replaces_old =
            account_for_commit(&self.by_topic, &mut self.live_bytes, group, &name, old, &offset);
        if replaces_old {
            self.committed.set_offset(group.as_bytes(), name, Some(offset));
        }
    }

    /// Has the effect of [`commit`](Self::commit) for each entry. Unless the group is much larger than `entries`, it
    /// scans the group once instead of looking up each entry.
    fn commit_all(&mut self, group: &str, mut entries: GroupOffsets) {
        let id = group.as_bytes();
        let scanned_max = entries.len().saturating_mul(SCANNED_PER_LOOKUP);
        if entries.len() < SCANNING_ENTRIES_MIN.get() || !self.committed.has_at_most(id, scanned_max) {
            return entries.into_iter().for_each(|(name, offset)| self.commit(group, name, offset));
        }

        if !self.read(Wanted::Group(id)) {
            return;
        }
        // Keep only the entries that replace their old offset. Both the old offsets and the entries are sorted, so one
        // pass pairs them up.
        let mut old_offsets = self.committed.offsets(id).peekable();
        entries.retain(|name, offset| {
            let key = (name.topic.as_bytes(), name.partition);
            // Skip the old offsets that sort before this entry.
            while old_offsets.next_if(|old| (old.topic, old.partition) < key).is_some() {}
            let old = old_offsets.next_if(|old| (old.topic, old.partition) == key);
            account_for_commit(&self.by_topic, &mut self.live_bytes, group, name, old, offset)
        });
        drop(old_offsets);
        self.committed.set_offsets(id, entries);
    }

    fn add_pending(&mut self, producer: ProducerId, group: &str, name: TopicPartition, offset: StoredOffset) {
        let producers = match self.pending.get_mut(group) {
            Some(producers) => producers,
            None => self.pending.entry(group.to_owned()).or_default(),
        };
        let entries = producers.entry(producer).or_default();
        if entries.is_empty() {
            self.transactions.entry(producer).or_default().insert(group.to_owned());
        }

        // Count the new entry, and subtract the entry that it replaces, which has the same key.
        let added_bytes = pending_bytes(&name, &offset);
        let key_bytes = added_bytes - offset.value.len() as u64;
        self.pending_bytes += added_bytes;
        if let Some(old) = entries.insert(name, offset) {
            self.pending_bytes -= key_bytes + old.value.len() as u64;
        }
    }

    /// Applies a tombstone, which deletes both the pending and the committed offsets of a partition.
    fn remove(&mut self, group: &str, name: TopicPartition) {
        if let Some(producers) = self.pending.get_mut(group) {
            producers.retain(|_, entries| {
                if let Some(old) = entries.remove(&name) {
                    self.pending_bytes -= pending_bytes(&name, &old);
                }
                !entries.is_empty()
            });
            if producers.is_empty() {
                self.pending.remove(group);
            }
        }

        if !self.read(Wanted::Offset(group.as_bytes(), &name)) {
            return;
        }
        if let Some(old) = self.committed.get(group.as_bytes(), &name) {
            self.live_bytes = self.live_bytes.saturating_sub(record_bytes(group, &name, old.value_len()));
            self.committed.set_offset(group.as_bytes(), name, None);
            self.by_topic.note_deletion();
        }
    }

    /// Applies a marker, which commits or discards a transaction's pending offsets.
    fn end_transaction(&mut self, producer: ProducerId, is_committed: bool) {
        for group in self.transactions.remove(&producer).unwrap_or_default() {
            // Tombstones may have removed all pending offsets of the group.
            let Some(producers) = self.pending.get_mut(&group) else { continue };
            let entries = producers.remove(&producer).unwrap_or_default();
            if producers.is_empty() {
                self.pending.remove(&group);
            }
            self.pending_bytes -=
                entries.iter().map(|(name, offset)| pending_bytes(name, offset)).sum::<u64>();
            if is_committed {
                self.commit_all(&group, entries);
            }
        }
    }
}

/// Updates the index by topic and `live_bytes` for a new offset, and returns whether that offset replaces `old`.
///
/// If `old` comes from a later record than `new`, it stays, and nothing is updated. That happens when a transaction
/// commits, and the partition got another offset between the transaction's record and its marker.
fn account_for_commit(
    by_topic: &TopicGroups,
    live_bytes: &mut u64,
    group: &str,
    name: &TopicPartition,
    old: Option<OffsetRef<'_>>,
    new: &StoredOffset,
) -> bool {
    match old {
        Some(old) if old.log_offset > new.log_offset => return false,
        Some(old) => *live_bytes = live_bytes.saturating_sub(record_bytes(group, name, old.value_len())),
        None => by_topic.add(name.topic.as_bytes(), group.as_bytes()),
    }
    *live_bytes += record_bytes(group, name, new.value.len());
    true
}

/// Returns `None` if the group does not exist, and `Some(None)` if it has offsets but no metadata.
fn find_group(committed: &OffsetsLayer, group: &str, has_pending: bool) -> Option<Option<ClassicGroup>> {
    let metadata = committed.metadata(group.as_bytes()).and_then(|value| ClassicGroup::parse(&value).ok());
    let exists = metadata.is_some() || has_pending || committed.offsets(group.as_bytes()).next().is_some();
    exists.then_some(metadata)
}

/// What a committed offset adds to `live_bytes`.
fn record_bytes(group: &str, name: &TopicPartition, value_len: usize) -> u64 {
    (KEY_BYTES + group.len() + name.topic.len() + value_len) as u64
}

/// The estimated memory of a pending offset.
fn pending_bytes(name: &TopicPartition, offset: &StoredOffset) -> u64 {
    (OFFSET_BYTES + name.topic.len() + offset.value.len()) as u64
}
