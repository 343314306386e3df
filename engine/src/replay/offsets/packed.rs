//! Committed offsets and groups as sorted bytes, which are searched in place, on the heap or in a checkpoint.
//!
//! ```text
//! │ n × group, by id │ n × position of a group u64 │ n u64 │
//!
//! group    id │ the value of a classic group, or empty │ m u64 │ m × entry, by topic and partition │ shared parts
//! entry    position of its shared part, after the entries u40 │ partition i32 │ log offset i64 │ head of the value, 24 bytes
//! shared   topic │ length of the head u8 │ rest of the value
//! ```
//!
//! A field without a type is a u32 length and that many bytes. Neighbouring entries use one shared part if they can, so
//! an offset in a topic of ten partitions takes about 45 bytes.
//!
//! Every read checks its bounds. Detecting damage is left to the checkpoint's checksum.

use bytes::{Buf, BufMut};

use super::cell::HEAD_BYTES;
use super::stored::{CommittedGroups, OffsetRef, SortedOffsets, SplitValue};
use crate::io::Region;
use crate::types::{Offset, TopicPartition};

const SHARED_POSITION_BYTES: usize = 5;
const ENTRY_BYTES: usize = SHARED_POSITION_BYTES + size_of::<i32>() + size_of::<i64>() + HEAD_BYTES;

type Entry = [u8; ENTRY_BYTES];
type Position = [u8; size_of::<u64>()];

/// Cloning shares the bytes.
#[derive(Clone)]
pub(crate) struct PackedGroups(pub(super) Region);

#[derive(Clone, Copy, Default)]
struct PackedGroup<'a> {
    id: &'a [u8],
    metadata: &'a [u8],
    entries: &'a [Entry],
    /// From the first shared part to the end of all groups.
    shared: &'a [u8],
}

impl PackedGroups {
    pub(crate) fn empty() -> Self {
        Self(Region::from(0_u64.to_be_bytes().to_vec()))
    }

    /// Copies the groups that have metadata or an offset.
    pub(crate) fn of(groups: &dyn CommittedGroups) -> Self {
        let mut bytes = Vec::new();
        let mut positions = Vec::new();
        let mut entries = Vec::new();
        let mut shared = Vec::new();
        for id in groups.ids() {
            let metadata = groups.metadata(id).unwrap_or_default();
            put_offsets(groups.offsets(id), &mut entries, &mut shared);
            if metadata.is_empty() && entries.is_empty() {
                continue;
            }
            positions.push(bytes.len() as u64);
            put_sized(&mut bytes, id);
            put_sized(&mut bytes, &metadata);
            bytes.put_u64((entries.len() / ENTRY_BYTES) as u64);
            bytes.append(&mut entries);
            bytes.append(&mut shared);
        }
        positions.iter().for_each(|position| bytes.put_u64(*position));
        bytes.put_u64(positions.len() as u64);
        bytes.shrink_to_fit();
        Self(Region::from(bytes))
    }

    pub(super) fn positions(&self) -> Option<&[Position]> {
        let (count, words) = self.0.as_rchunks().1.split_last()?;
        let count = usize::try_from(u64::from_be_bytes(*count)).ok()?;
        words.get(words.len().checked_sub(count)?..)
    }

    fn group_at(&self, position: &Position) -> Option<PackedGroup<'_>> {
        let mut bytes = self.0.get(usize::try_from(u64::from_be_bytes(*position)).ok()?..)?;
        let id = take_sized(&mut bytes)?;
        let metadata = take_sized(&mut bytes)?;
        let count = usize::try_from(bytes.try_get_u64().ok()?).ok()?;
        let (entries, shared) = bytes.split_at_checked(count.checked_mul(ENTRY_BYTES)?)?;
        Some(PackedGroup { id, metadata, entries: entries.as_chunks().0, shared })
    }

    fn group(&self, id: &[u8]) -> Option<PackedGroup<'_>> {
        let positions = self.positions()?;
        let number =
            positions.binary_search_by(|at| self.group_at(at).unwrap_or_default().id.cmp(id)).ok()?;
        self.group_at(&positions[number])
    }
}

impl CommittedGroups for PackedGroups {
    fn ids(&self) -> Vec<&[u8]> {
        self.positions().unwrap_or_default().iter().filter_map(|at| Some(self.group_at(at)?.id)).collect()
    }

    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>> {
        Some(self.group(group)?.metadata.to_vec()).filter(|value| !value.is_empty())
    }

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>> {
        let group = self.group(group)?;
        let wanted = Some((name.topic.as_bytes(), name.partition));
        let name_of = |entry: &Entry| group.offset(entry).map(|offset| (offset.topic, offset.partition));
        let number = group.entries.binary_search_by(|entry| name_of(entry).cmp(&wanted)).ok()?;
        group.offset(&group.entries[number])
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        let group = self.group(group).unwrap_or_default();
        Box::new(group.entries.iter().filter_map(move |entry| group.offset(entry)))
    }

    fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl<'a> PackedGroup<'a> {
    fn offset(&self, entry: &Entry) -> Option<OffsetRef<'a>> {
        let mut entry = &entry[..];
        let mut shared = self.shared.get(usize::try_from(entry.get_uint(SHARED_POSITION_BYTES)).ok()?..)?;
        Some(OffsetRef {
            topic: take_sized(&mut shared)?,
            partition: entry.get_i32(),
            log_offset: Offset(entry.get_i64()),
            value: SplitValue {
                head: *entry.first_chunk()?,
                head_len: shared.try_get_u8().ok()?,
                rest: take_sized(&mut shared)?,
            },
        })
    }
}

fn put_offsets(offsets: SortedOffsets<'_>, entries: &mut Vec<u8>, shared: &mut Vec<u8>) {
    let mut last_part = None;
    let mut position = 0;
    for OffsetRef { topic, partition, log_offset, value } in offsets {
        let part = Some((topic, value.head_len, value.rest));
        if part != last_part {
            last_part = part;
            position = shared.len() as u64;
            put_sized(shared, topic);
            shared.put_u8(value.head_len);
            put_sized(shared, value.rest);
        }
        entries.put_uint(position, SHARED_POSITION_BYTES);
        entries.put_i32(partition);
        entries.put_i64(log_offset.0);
        entries.put_slice(&value.head);
    }
}

/// Every field is from one record, whose length is an i32.
pub(super) fn put_sized(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(field.len() as u32);
    out.put_slice(field);
}

pub(super) fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = bytes.try_get_u32().ok()?;
    bytes.split_off(..len as usize)
}
