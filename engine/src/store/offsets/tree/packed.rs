//! The format of one leaf of a [tree](super::tree) of groups: committed offsets and groups as sorted bytes, which are
//! searched in place.
//!
//! ```text
//! │ n × group, by id │ n × position of a group u64 │ n u64 │
//!
//! group    id │ the value of a classic group, or empty │ m u64 │ m × entry, by topic and partition │ shared parts
//! entry    position of its shared part, after the entries u40 │ partition i32 │ log offset i64 │ head of the value, 24 bytes
//! shared   topic │ length of the head u8 │ rest of the value
//! ```
//!
//! A field without a type is a u32 length and that many bytes. The *head* of a value is its first 24 bytes. The topic
//! and the rest of the value are usually equal for neighbouring entries, which then point to one *shared* part. So an
//! offset in a topic of ten partitions takes about 45 bytes.
//!
//! Every read checks its bounds. Detecting damage is left to the checkpoint's checksum.

use bytes::{Buf, BufMut};

use crate::format::types::{Offset, TopicPartition};
use crate::replay::{CommittedGroups, HEAD_BYTES, OffsetRef, SortedOffsets, SplitValue};
use crate::sys::io::Region;

const SHARED_POSITION_BYTES: usize = 5;
pub(crate) const ENTRY_BYTES: usize =
    SHARED_POSITION_BYTES + size_of::<i32>() + size_of::<i64>() + HEAD_BYTES;

type PackedOffset = [u8; ENTRY_BYTES];
type GroupPosition = [u8; size_of::<u64>()];

/// The bytes of one leaf.
#[derive(Clone)]
pub(crate) struct PackedGroups(Region);

impl AsRef<Region> for PackedGroups {
    fn as_ref(&self) -> &Region {
        &self.0
    }
}

#[derive(Clone, Copy, Default)]
struct PackedGroup<'a> {
    id: &'a [u8],
    metadata: &'a [u8],
    entries: &'a [PackedOffset],
    /// From the first shared part to the end of all groups.
    shared: &'a [u8],
}

/// The fields of an offset that neighbouring entries can share.
#[derive(PartialEq, Eq)]
struct SharedPart<'a> {
    topic: &'a [u8],
    /// The length of the value's head, which is stored in the entry.
    head_len: u8,
    /// The value after its head.
    rest: &'a [u8],
}

impl PackedGroups {
    /// Returns `None` if the bytes do not end with the groups' positions.
    pub(super) fn new(bytes: Region) -> Option<Self> {
        Some(Self(bytes)).filter(|groups| groups.positions().is_some())
    }

    /// The position of each group. The leaf's last 8 bytes are their number, and they come just before it.
    fn positions(&self) -> Option<&[GroupPosition]> {
        let (_, words) = self.0.as_rchunks();
        let (count, words) = words.split_last()?;
        let count = usize::try_from(u64::from_be_bytes(*count)).ok()?;
        words.get(words.len().checked_sub(count)?..)
    }

    fn group_at(&self, position: &GroupPosition) -> Option<PackedGroup<'_>> {
        let mut bytes = self.0.get(usize::try_from(u64::from_be_bytes(*position)).ok()?..)?;
        let id = take_sized(&mut bytes)?;
        let metadata = take_sized(&mut bytes)?;
        let count = usize::try_from(bytes.try_get_u64().ok()?).ok()?;
        let (entry_bytes, shared) = bytes.split_at_checked(count.checked_mul(ENTRY_BYTES)?)?;
        let (entries, _) = entry_bytes.as_chunks();
        Some(PackedGroup { id, metadata, entries, shared })
    }

    /// The id, metadata and offsets of each group. The metadata may be empty.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&[u8], &[u8], impl Iterator<Item = OffsetRef<'_>>)> {
        let groups = self.positions().unwrap_or_default().iter().filter_map(|at| self.group_at(at));
        groups.map(|group| (group.id, group.metadata, group.offsets()))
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
        let name_of =
            |entry: &PackedOffset| group.offset(entry).map(|offset| (offset.topic, offset.partition));
        let number = group.entries.binary_search_by(|entry| name_of(entry).cmp(&wanted)).ok()?;
        group.offset(&group.entries[number])
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        Box::new(self.group(group).unwrap_or_default().offsets())
    }

    fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl<'a> PackedGroup<'a> {
    fn offsets(self) -> impl Iterator<Item = OffsetRef<'a>> {
        self.entries.iter().filter_map(move |entry| self.offset(entry))
    }

    fn offset(&self, entry: &PackedOffset) -> Option<OffsetRef<'a>> {
        let mut entry = &entry[..];
        let shared_position = usize::try_from(entry.get_uint(SHARED_POSITION_BYTES)).ok()?;
        let mut shared = self.shared.get(shared_position..)?;
        let SharedPart { topic, head_len, rest } = take_shared(&mut shared)?;
        Some(OffsetRef {
            topic,
            partition: entry.get_i32(),
            log_offset: Offset(entry.get_i64()),
            value: SplitValue { head: *entry.first_chunk()?, head_len, rest },
        })
    }
}

/// Packs groups that are given in order.
#[derive(Default)]
pub(super) struct PackedWriter {
    /// The finished groups, followed by the current group's id and metadata.
    bytes: Vec<u8>,
    /// Where each group starts in `bytes`.
    positions: Vec<u64>,
    /// The entries and shared parts of the current group.
    entries: Vec<u8>,
    shared: Vec<u8>,
    /// Where the last part starts in `shared`.
    last_part: usize,
}

impl PackedWriter {
    /// About the size so far.
    pub(super) fn len(&self) -> usize {
        self.bytes.len() + self.entries.len() + self.shared.len()
    }

    pub(super) fn begin_group(&mut self, id: &[u8], metadata: &[u8]) {
        self.end_group();
        self.positions.push(self.bytes.len() as u64);
        put_sized(&mut self.bytes, id);
        put_sized(&mut self.bytes, metadata);
    }

    /// Adds an offset to the current group.
    pub(super) fn push(&mut self, OffsetRef { topic, partition, log_offset, value }: OffsetRef<'_>) {
        let part = SharedPart { topic, head_len: value.head_len, rest: value.rest };
        // Write a new shared part only if it differs from the previous entry's.
        let previous_part = take_shared(&mut &self.shared[self.last_part..]);
        if previous_part != Some(part) {
            self.last_part = self.shared.len();
            put_sized(&mut self.shared, topic);
            self.shared.put_u8(value.head_len);
            put_sized(&mut self.shared, value.rest);
        }
        self.entries.put_uint(self.last_part as u64, SHARED_POSITION_BYTES);
        self.entries.put_i32(partition);
        self.entries.put_i64(log_offset.0);
        self.entries.put_slice(&value.head);
    }

    /// Returns the groups, and starts again without any.
    pub(super) fn finish(&mut self) -> PackedGroups {
        self.end_group();
        self.positions.iter().for_each(|position| self.bytes.put_u64(*position));
        self.bytes.put_u64(self.positions.len() as u64);
        self.positions.clear();
        // Copy the bytes, so that the leaf has no spare capacity and the buffer can be reused.
        let groups = PackedGroups(Region::from(self.bytes.clone()));
        self.bytes.clear();
        groups
    }

    fn end_group(&mut self) {
        if !self.positions.is_empty() {
            self.bytes.put_u64((self.entries.len() / ENTRY_BYTES) as u64);
            self.bytes.append(&mut self.entries);
            self.bytes.append(&mut self.shared);
            self.last_part = 0;
        }
    }
}

fn take_shared<'a>(bytes: &mut &'a [u8]) -> Option<SharedPart<'a>> {
    let topic = take_sized(bytes)?;
    let head_len = bytes.try_get_u8().ok()?;
    let rest = take_sized(bytes)?;
    Some(SharedPart { topic, head_len, rest })
}

/// Writes a field with its length. That fits in a u32, because every field comes from one record.
pub(super) fn put_sized(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(field.len() as u32);
    out.put_slice(field);
}

pub(super) fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = bytes.try_get_u32().ok()?;
    bytes.split_off(..len as usize)
}
