//! Lets a group coordinator read a replayed map of offsets by group, without copying it.
//!
//! The map consists of one or more hash tables. A row can be found only by the hash of its whole key. So to list a
//! group's offsets, this file adds a small index from the hash of each group id to its rows.

use std::collections::HashSet;
use std::num::NonZero;
use std::thread;

use super::cell::ValueBuffer;
use super::map::OffsetMap;
use super::records::OWN_ROW;
use super::row::{self, OffsetRow, hash_key};
use super::shared_tables::table_of;
use super::slot;
use super::stored::{CommittedGroups, OffsetRef, SortedOffsets, SplitValue, StoredOffset, StoredPending};
use super::table::OffsetTable;
use crate::format::offsets_log::{GroupType, Key, OffsetKey, encode_group_key};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::TopicPartition;
use crate::runtime::pool::map_on_threads;
use crate::sys::cold::ColdSort;
use crate::sys::hash::IdHasher;

/// While the index is built, the key of the row this many places ahead is prefetched.
const PREFETCH_ROWS: usize = 16;

/// An [`OffsetMap`] with an index of 8 bytes for each row.
pub(crate) struct GroupedMap {
    map: OffsetMap,
    /// For each table, a sorted [`IndexEntry`] for each row.
    indexes: Vec<Vec<IndexEntry>>,
}

/// An entry for one row. The upper half is a tag from the hash of the row's group id, so that entries sort by tag. The
/// lower half is the position of the row. This is the format of the table's [slots](super::slot) with the halves
/// swapped.
type IndexEntry = u64;

#[inline]
fn new_entry(tag: u32, row_at: usize) -> IndexEntry {
    slot::new(tag, row_at).rotate_left(32)
}

#[inline]
fn entry_tag(entry: IndexEntry) -> u64 {
    entry >> 32
}

#[inline]
fn entry_row_at(entry: IndexEntry) -> usize {
    slot::position(entry.rotate_left(32))
}

impl GroupedMap {
    pub(crate) fn new(map: OffsetMap) -> Self {
        let threads = match map.tables.len() {
            1 => 1,
            tables => thread::available_parallelism().map_or(1, NonZero::get).min(tables),
        };
        let indexes = map_on_threads(&map.tables, threads, |table| index(table, &map.hasher));
        Self { map, indexes }
    }

    /// The offsets of the open transactions.
    pub(crate) fn pending(&self) -> Vec<StoredPending> {
        let mut pending = Vec::new();
        self.map.for_each_pending(|open, key, (log_offset, value)| {
            pending.push(StoredPending {
                producer_id: open.first.producer_id,
                group: decode_utf8(key.group).into_owned(),
                name: TopicPartition::new(decode_utf8(key.topic), key.partition),
                offset: StoredOffset { log_offset, value: value.to_vec() },
            });
        });
        pending
    }

    /// The size of the keys and values of the committed offsets.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.map.counts().live_bytes
    }

    fn row_of(&self, key: &[u8]) -> Option<OffsetRow<'_>> {
        let hash = hash_key(&self.map.hasher, key);
        self.map.tables[table_of(hash, self.map.tables.len())].row_of(hash, key)
    }
}

impl CommittedGroups for GroupedMap {
    fn ids(&self) -> Vec<&[u8]> {
        let rows = self.map.tables.iter().flat_map(OffsetTable::rows);
        let distinct: HashSet<_> = rows.map(group_of).collect();
        let mut ids = Vec::from_iter(distinct);
        ids.cold_sort();
        ids
    }

    /// A group's record is in column 0 of a row of its own, whose key ends with the extra byte `OWN_ROW`. The stored
    /// value is the record type, followed by the metadata if the type is that of a classic group.
    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        encode_group_key(group, &mut key).ok()?;
        key.push(OWN_ROW);
        let mut scratch = ValueBuffer::default();
        let (_, value) = self.row_of(&key)?.cell(0).live(&mut scratch)?;
        value.strip_prefix(&GroupType::Classic.main_record().to_be_bytes()).map(<[u8]>::to_vec)
    }

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>> {
        let mut key = Vec::new();
        OffsetKey { group, topic: name.topic.as_bytes(), partition: name.partition }.encode(&mut key).ok()?;
        let row = self.row_of(&key)?;
        offset_in(row, first_key(row)?, row::column(*key.last()?))
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        let tag = u64::from(slot::tag(self.map.hasher.hash(group)));
        let mut rows = Vec::new();
        for (table, index) in self.map.tables.iter().zip(&self.indexes) {
            let start = index.partition_point(|entry| entry_tag(*entry) < tag);
            for entry in index[start..].iter().take_while(|entry| entry_tag(**entry) == tag) {
                let row = table.row(entry_row_at(*entry));
                // Keep only rows of offsets. Another group can have the same tag, so also compare the ids.
                if let Some(first) = first_key(row)
                    && first.group == group
                {
                    rows.push((first, row));
                }
            }
        }
        rows.cold_sort_by_key(|(first, _)| (first.topic, first.partition));
        Box::new(rows.into_iter().flat_map(|(first, row)| {
            (0..row.width()).filter_map(move |column| offset_in(row, first, column))
        }))
    }

    fn bytes(&self) -> usize {
        self.map.tables.iter().map(OffsetTable::bytes).sum()
    }
}

/// Builds the index of one table. It takes a copy of the table's slots, and turns each into an entry in place.
fn index(table: &OffsetTable, hasher: &IdHasher) -> Vec<IndexEntry> {
    let mut slots = table.used_slots();
    for number in 0..slots.len() {
        if let Some(later) = slots.get(number + PREFETCH_ROWS) {
            table.prefetch_key(slot::position(*later));
        }
        let position = slot::position(slots[number]);
        let tag = slot::tag(hasher.hash(group_of(table.row(position))));
        slots[number] = new_entry(tag, position);
    }
    slots.sort_unstable();
    slots
}

/// The group id of a row. For the row of a group's member, it returns an empty id: the id in a member's key may not be
/// valid UTF-8, and the member's group is found through the group's own row.
fn group_of(row: OffsetRow<'_>) -> &[u8] {
    match Key::parse(row.key()) {
        Ok(Key::Offset(key)) => key.group,
        Ok(Key::Group { record_type, group }) if record_type == GroupType::Classic.main_record() => group,
        _ => &[],
    }
}

/// The key of column 0, in a row of offsets.
fn first_key(row: OffsetRow<'_>) -> Option<OffsetKey<'_>> {
    match Key::parse(row.key()) {
        Ok(Key::Offset(key)) => Some(key),
        _ => None,
    }
}

/// The committed offset in one column of a row. `first` is the key of column 0.
fn offset_in<'a>(row: OffsetRow<'a>, first: OffsetKey<'a>, column: usize) -> Option<OffsetRef<'a>> {
    let cell = row.cell(column);
    let mut scratch = ValueBuffer::default();
    let (log_offset, value) = cell.live(&mut scratch)?;
    // `value` may be in `scratch`, which ends with this call. So copy its start, and borrow the rest from the table.
    let SplitValue { head, head_len, .. } = SplitValue::new(value);
    Some(OffsetRef {
        topic: first.topic,
        partition: first.partition + column as i32,
        log_offset,
        value: SplitValue { head, head_len, rest: cell.live_rest()? },
    })
}
