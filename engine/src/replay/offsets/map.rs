//! The loaded state of one partition of `__consumer_offsets`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::builder::{Built, table_of};
use super::table::{Entry, Table};
use super::transactions::Open;
use crate::hash::IdHasher;
use crate::offsets_log::{ClassicGroup, GroupType, Key, OffsetCommit, OffsetKey};
use crate::transaction_log::decode_utf8;
use crate::types::{Offset, ProducerId};

/// A group's offset in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedOffset {
    /// The topic that the group reads.
    pub topic: String,
    /// The partition of that topic.
    pub partition: i32,
    /// The position and its metadata.
    pub commit: OffsetCommit,
    /// The offset of the record in `__consumer_offsets`.
    pub log_offset: Offset,
}

impl CommittedOffset {
    fn new(key: OffsetKey<'_>, (log_offset, value): (Offset, &[u8])) -> Option<Self> {
        let commit = OffsetCommit::parse(value).ok()?;
        Some(Self {
            topic: decode_utf8(key.topic).into_owned(),
            partition: key.partition,
            commit,
            log_offset,
        })
    }
}

/// An offset in a transaction that has no marker yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingOffset {
    /// The transaction's producer.
    pub producer_id: ProducerId,
    /// The epoch of its last batch.
    pub producer_epoch: i16,
    /// What a COMMIT marker would commit, unless the key has a committed record with a higher log offset.
    pub offset: CommittedOffset,
}

/// A transaction that has no marker yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenTransaction {
    /// Its producer.
    pub producer_id: ProducerId,
    /// The epoch of its last batch.
    pub producer_epoch: i16,
    /// The base offset of its first batch.
    pub first_offset: Offset,
    /// The largest timestamp of that batch, as Unix time in ms.
    pub first_timestamp_ms: i64,
}

/// Everything that the log has about one group id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Group {
    /// The group id.
    pub id: String,
    /// The type with which Kafka 4.x lists the group; `None` if it does not, because the group was deleted.
    pub group_type: Option<GroupType>,
    /// Whether it is a classic group that exists only through its offset commits.
    pub is_simple: bool,
    /// The last record of a classic group that is not simple.
    pub classic: Option<ClassicGroup>,
    /// The number of members, for a group of any type.
    pub members: usize,
    /// The committed offsets, by topic and partition.
    pub offsets: Vec<CommittedOffset>,
    /// The offsets of open transactions, by topic, partition and producer id.
    pub pending: Vec<PendingOffset>,
    /// The number of offset values in the log, including superseded and aborted ones.
    pub commits: u64,
}

impl Group {
    /// Whether the group has members.
    pub fn has_members(&self) -> bool {
        self.members > 0
    }
}

/// The counts of a partition that [`PartitionStats`](crate::replay::PartitionStats) does not have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OffsetCounts {
    /// Keys that have a committed offset.
    pub offsets: u64,
    /// The size of those keys and their values.
    pub live_bytes: u64,
    /// Offset records in transactions, with any outcome.
    pub transactional_records: u64,
    /// Records of group metadata.
    pub group_records: u64,
}

/// The offsets and groups of one partition of `__consumer_offsets`. It owns its data and reads no file.
#[derive(Debug)]
pub struct OffsetMap {
    tables: Vec<Table>,
    hasher: Arc<IdHasher>,
    open: Vec<Open>,
    open_transactions: Vec<OpenTransaction>,
    counts: OffsetCounts,
}

/// The parts of a group, before they are decoded.
#[derive(Default)]
struct Parts<'a> {
    offsets: Vec<(OffsetKey<'a>, Entry<'a>)>,
    group: Option<Entry<'a>>,
    /// The log offset of each member's record.
    members: Vec<Offset>,
    pending: Vec<PendingOffset>,
}

impl OffsetMap {
    pub(super) fn new(built: Built, hasher: Arc<IdHasher>) -> Self {
        let Built { tables, open, transactional_records, group_records, .. } = built;
        let mut counts = OffsetCounts { transactional_records, group_records, ..OffsetCounts::default() };
        for entry in tables.iter().flat_map(Table::iter).filter(|entry| entry.key().starts_with(&[0, 1])) {
            if let Some((_, value)) = entry.live() {
                counts.offsets += 1;
                counts.live_bytes += (entry.key().len() + value.len()) as u64;
            }
        }
        let mut open_transactions =
            Vec::from_iter(open.iter().filter(|open| open.first.is_transactional).map(|open| {
                OpenTransaction {
                    producer_id: open.first.producer_id,
                    producer_epoch: open.producer_epoch,
                    first_offset: open.first.offset,
                    first_timestamp_ms: open.first.timestamp_ms,
                }
            }));
        open_transactions.sort_unstable_by_key(|open| open.first_offset);
        Self { tables, hasher, open, open_transactions, counts }
    }

    /// A group's committed offset in one partition. Pending offsets do not count.
    pub fn get(&self, group: &str, topic: &str, partition: i32) -> Option<CommittedOffset> {
        let key = OffsetKey { group: group.as_bytes(), topic: topic.as_bytes(), partition };
        let mut bytes = Vec::new();
        key.encode(&mut bytes).ok()?;
        CommittedOffset::new(key, self.entry(self.hasher.hash(&bytes), &bytes)?.live()?)
    }

    fn entry(&self, hash: u64, key: &[u8]) -> Option<Entry<'_>> {
        self.tables[table_of(hash, self.tables.len())].get(hash, key)
    }

    /// Every group id in the log, in the order of its UTF-8 bytes. The call sorts all keys, which takes about 60 bytes for
    /// each; the iterator decodes one group at a time.
    pub fn groups(&self) -> impl Iterator<Item = Group> + '_ {
        let mut groups: BTreeMap<Cow<'_, str>, Parts<'_>> = BTreeMap::new();
        for entry in self.tables.iter().flat_map(Table::iter) {
            match Key::parse(entry.key()) {
                Ok(Key::Offset(key)) => {
                    groups.entry(decode_utf8(key.group)).or_default().offsets.push((key, entry))
                }
                Ok(Key::Group { record_type, group }) => {
                    let parts = groups.entry(decode_utf8(group)).or_default();
                    if record_type == GroupType::Classic.main_record() {
                        parts.group = Some(entry);
                    } else {
                        parts.members.extend(entry.live().map(|(offset, _)| offset));
                    }
                }
                Ok(Key::Unknown { .. }) | Err(_) => {}
            }
        }
        for open in &self.open {
            let producer_id = open.first.producer_id;
            let producer_epoch = open.producer_epoch;
            let buffers = open.held.buffers();
            for update in &open.held.updates {
                // A tombstone also removes the key from every open transaction.
                let deleted = self.entry(update.hash, update.key(&buffers)).and_then(Entry::deleted);
                if deleted < Some(update.offset)
                    && let Ok(Key::Offset(key)) = Key::parse(update.key(&buffers))
                    && let Some(offset) = CommittedOffset::new(key, (update.offset, update.value(&buffers)))
                {
                    let pending = PendingOffset { producer_id, producer_epoch, offset };
                    groups.entry(decode_utf8(key.group)).or_default().pending.push(pending);
                }
            }
        }
        groups.into_iter().map(|(id, parts)| parts.decode(id.into_owned()))
    }

    /// The transactions without a marker, oldest first. Kafka's cleaner stops at the first of them.
    pub fn open_transactions(&self) -> &[OpenTransaction] {
        &self.open_transactions
    }

    /// Counts of the keys and records.
    pub fn counts(&self) -> OffsetCounts {
        self.counts
    }
}

impl Parts<'_> {
    fn decode(self, id: String) -> Group {
        let Self { mut offsets, group, members, mut pending } = self;
        offsets.sort_unstable_by_key(|(key, _)| (key.topic, key.partition));
        pending.sort_unstable_by(|a, b| {
            let x = &a.offset;
            let y = &b.offset;
            (&x.topic, x.partition, a.producer_id).cmp(&(&y.topic, y.partition, b.producer_id))
        });
        let deleted = group.and_then(Entry::deleted);
        let record = group.and_then(Entry::live).and_then(|(_, value)| value.split_first_chunk());
        let stated =
            record.and_then(|(record_type, _)| GroupType::of_record(i16::from_be_bytes(*record_type)));
        // Any offset value creates a simple group, even an aborted one.
        let is_simple = stated.is_none() && offsets.iter().any(|(_, entry)| entry.written() > deleted);
        let classic = record.filter(|_| stated == Some(GroupType::Classic));
        let classic = classic.and_then(|(_, value)| ClassicGroup::parse(value).ok());
        Group {
            id,
            group_type: stated.or(is_simple.then_some(GroupType::Classic)),
            is_simple,
            members: match &classic {
                Some(classic) => classic.members.len(),
                None => members.into_iter().filter(|offset| Some(*offset) > deleted).count(),
            },
            classic,
            commits: offsets.iter().map(|(_, entry)| entry.values()).sum(),
            offsets: offsets
                .into_iter()
                .filter_map(|(key, entry)| CommittedOffset::new(key, entry.live()?))
                .collect(),
            pending,
        }
    }
}
