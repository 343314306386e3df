//! [`OffsetMap`], the loaded offsets and groups of one partition of `__consumer_offsets`, and the values that it
//! returns.
//!
//! The map keeps records undecoded. The record of a group, and that of each member, has a row to itself with one cell.
//! A query decodes only what it returns.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::builder::BuiltOffsets;
use super::cell::{Cell, ValueBuffer};
use super::row::{OffsetRow, hash_key};
use super::shared_tables::table_of;
use super::table::OffsetTable;
use super::transactions::UndecidedTransaction;
use crate::format::offsets_log::{ClassicGroup, GroupType, Key, OffsetCommit, OffsetKey};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::{Offset, ProducerId};
use crate::sys::hash::IdHasher;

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
    /// Decodes a stored value. Returns `None` if it is not a valid offset commit.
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
    /// The producer epoch of the transaction's last batch.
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
    /// The largest timestamp of its first batch, as Unix time in ms.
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
    pub(super) tables: Vec<OffsetTable>,
    pub(super) hasher: Arc<IdHasher>,
    /// For each producer, the offsets that still wait for a marker. As in Kafka, every batch with a producer id waits,
    /// even if it lacks the transactional flag.
    undecided: Vec<UndecidedTransaction>,
    /// The public summary of those entries of `undecided` whose first batch has the transactional flag.
    open_transactions: Vec<OpenTransaction>,
    counts: OffsetCounts,
}

/// The parts of a group, before they are decoded.
#[derive(Default)]
struct GroupParts<'a> {
    /// The rows of the group's committed offsets.
    offsets: Vec<OffsetRow<'a>>,
    /// The cell of the record that describes the group itself.
    group: Option<Cell<'a>>,
    /// The log offset of each member's record.
    members: Vec<Offset>,
    pending: Vec<PendingOffset>,
}

impl OffsetMap {
    pub(super) fn new(built: BuiltOffsets, hasher: Arc<IdHasher>) -> Self {
        let BuiltOffsets { tables, open: undecided, transactional_records, group_records, .. } = built;
        let counts = OffsetCounts {
            offsets: tables.iter().map(|table| table.live().offsets).sum(),
            live_bytes: tables.iter().map(|table| table.live().bytes).sum(),
            transactional_records,
            group_records,
        };

        let transactional = undecided.iter().filter(|open| open.first.is_transactional);
        let mut open_transactions = Vec::from_iter(transactional.map(|open| OpenTransaction {
            producer_id: open.first.producer_id,
            producer_epoch: open.producer_epoch,
            first_offset: open.first.offset,
            first_timestamp_ms: open.first.timestamp_ms,
        }));
        open_transactions.sort_unstable_by_key(|open| open.first_offset);
        Self { tables, hasher, undecided, open_transactions, counts }
    }

    /// A group's committed offset in one partition. Pending offsets do not count.
    pub fn get(&self, group: &str, topic: &str, partition: i32) -> Option<CommittedOffset> {
        let key = OffsetKey { group: group.as_bytes(), topic: topic.as_bytes(), partition };
        let mut bytes = Vec::new();
        key.encode(&mut bytes).ok()?;
        let cell = self.cell(hash_key(&self.hasher, &bytes), &bytes)?;
        CommittedOffset::new(key, cell.live(&mut ValueBuffer::default())?)
    }

    fn cell(&self, hash: u64, key: &[u8]) -> Option<Cell<'_>> {
        self.tables[table_of(hash, self.tables.len())].get(hash, key)
    }

    /// Every group id in the log, in the order of its UTF-8 bytes. The call allocates about 300 bytes for each group,
    /// and 40 bytes for every 16 partitions (or fewer) of each of its topics. The iterator decodes one group at a time.
    pub fn groups(&self) -> impl Iterator<Item = Group> + '_ {
        self.selected_groups(&|_| true)
    }

    /// Like [`Self::groups`], but decodes only the groups whose ids are wanted.
    #[doc(hidden)]
    pub fn selected_groups(&self, is_wanted: &dyn Fn(&str) -> bool) -> impl Iterator<Item = Group> + use<'_> {
        let mut groups: BTreeMap<Cow<'_, str>, GroupParts<'_>> = BTreeMap::new();
        for row in self.tables.iter().flat_map(OffsetTable::rows) {
            // The stored key of a group or member has one byte appended, so that it shares its row with no other key.
            // `Key::parse` ignores that byte.
            match Key::parse(row.key()) {
                Ok(Key::Offset(key)) => groups.entry(decode_utf8(key.group)).or_default().offsets.push(row),
                Ok(Key::Group { record_type, group }) => {
                    let parts = groups.entry(decode_utf8(group)).or_default();
                    let cell = row.cell(0);
                    // The record of a group of any type is stored under a classic group's key. Other keys are members.
                    if record_type == GroupType::Classic.main_record() {
                        parts.group = Some(cell);
                    } else {
                        parts.members.extend(cell.live_offset());
                    }
                }
                Ok(Key::Unknown { .. }) | Err(_) => {}
            }
        }

        self.for_each_pending(|open, key, value| {
            let pending = CommittedOffset::new(key, value).map(|offset| PendingOffset {
                producer_id: open.first.producer_id,
                producer_epoch: open.producer_epoch,
                offset,
            });
            groups.entry(decode_utf8(key.group)).or_default().pending.extend(pending);
        });

        groups.retain(|id, _| is_wanted(id));
        groups.into_iter().map(|(id, parts)| parts.decode(id.into_owned()))
    }

    /// Visits the values of open transactions, each with its log offset.
    pub(super) fn for_each_pending<'a>(
        &'a self,
        mut visit: impl FnMut(&UndecidedTransaction, OffsetKey<'a>, (Offset, &[u8])),
    ) {
        for open in &self.undecided {
            let buffers = open.held.buffers();
            for update in &open.held.updates {
                // A tombstone also removes the key from every open transaction. So skip a value that a tombstone
                // follows.
                let tombstone = self.cell(update.hash, update.key(&buffers)).and_then(Cell::tombstone_offset);
                if follows_tombstone(Some(update.offset), tombstone)
                    && let Ok(Key::Offset(key)) = Key::parse(update.key(&buffers))
                {
                    visit(open, key, (update.offset, update.value(&buffers)));
                }
            }
        }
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

impl GroupParts<'_> {
    fn decode(self, id: String) -> Group {
        let Self { offsets: rows, group, members, mut pending } = self;
        pending.sort_unstable_by(|a, b| pending_order(a).cmp(&pending_order(b)));

        let tombstone = group.and_then(Cell::tombstone_offset);
        let StoredGroup { group_type, classic } = group.and_then(StoredGroup::decode).unwrap_or_default();
        // A group without a record of its own is simple if an offset value follows the group's last tombstone. Even an
        // aborted value counts.
        let is_simple = group_type.is_none()
            && rows.iter().any(|row| follows_tombstone(row.last_value_offset(), tombstone));

        Group {
            id,
            group_type: if is_simple { Some(GroupType::Classic) } else { group_type },
            is_simple,
            members: match &classic {
                Some(classic) => classic.members.len(),
                None => {
                    members.into_iter().filter(|offset| follows_tombstone(Some(*offset), tombstone)).count()
                }
            },
            classic,
            commits: rows.iter().map(|row| row.value_count()).sum(),
            offsets: committed_offsets(&rows),
            pending,
        }
    }
}

/// The sort key of a group's pending offsets.
fn pending_order(pending: &PendingOffset) -> (&str, i32, ProducerId) {
    (pending.offset.topic.as_str(), pending.offset.partition, pending.producer_id)
}

/// The decoded record of a group. The default stands for a group without a live record.
#[derive(Default)]
struct StoredGroup {
    group_type: Option<GroupType>,
    /// The metadata, if the group is classic.
    classic: Option<ClassicGroup>,
}

impl StoredGroup {
    /// Decodes the live value of a group's cell. Its first two bytes are the type of the record that decided the
    /// group's type. For a classic group, the metadata follows.
    fn decode(cell: Cell<'_>) -> Option<Self> {
        let mut scratch = ValueBuffer::default();
        let (_, value) = cell.live(&mut scratch)?;
        let (record_type, metadata) = value.split_first_chunk::<2>()?;
        let group_type = GroupType::of_record(i16::from_be_bytes(*record_type));
        let is_classic = group_type == Some(GroupType::Classic);
        let classic = if is_classic { ClassicGroup::parse(metadata).ok() } else { None };
        Some(Self { group_type, classic })
    }
}

/// Whether there is a record, and it is later in the log than the tombstone, if there is one. Both are log offsets.
fn follows_tombstone(record: Option<Offset>, tombstone: Option<Offset>) -> bool {
    // `None` compares lower than any offset.
    record > tombstone
}

/// The offsets in the rows of one group, by topic and partition.
fn committed_offsets(rows: &[OffsetRow<'_>]) -> Vec<CommittedOffset> {
    // A row's key is that of its first partition. Its cells are those of consecutive partitions.
    let mut rows = Vec::from_iter(rows.iter().filter_map(|row| match Key::parse(row.key()) {
        Ok(Key::Offset(first)) => Some((first, row)),
        _ => None,
    }));
    rows.sort_unstable_by_key(|(first, _)| (first.topic, first.partition));

    let live_cells = |row: &OffsetRow<'_>| row.cells().filter_map(Cell::live_offset).count();
    let mut offsets = Vec::with_capacity(rows.iter().map(|(_, row)| live_cells(row)).sum());
    let mut scratch = ValueBuffer::default();
    for (first, row) in rows {
        for (cell, column) in row.cells().zip(0..) {
            let key = OffsetKey { partition: first.partition + column, ..first };
            let Some(value) = cell.live(&mut scratch) else { continue };
            offsets.extend(CommittedOffset::new(key, value));
        }
    }
    offsets
}
