//! Validates an offset commit by comparing it with an earlier one, instead of parsing it.
//!
//! Parsing an offset commit takes about a dozen dependent reads of lengths and versions. But records whose names and
//! metadata have the same lengths differ only in bytes that cannot make them invalid. So one record is parsed into a
//! *shape*: its bytes, and a mask of the bits that the parser depended on. A record with the same bits is valid and has
//! its fields in the same places, which two vector comparisons prove.
//!
//! # The common record
//!
//! The mask keeps all bits of a byte (`ff`), its top bit (`80`) or none (`00`). The top bit gives the width of a
//! varint, and shows that a name is ASCII. "v" marks a zigzag varint.
//!
//! ```text
//! at      bytes  field                 mask
//!  0        2 v  record length         ff
//!  2        1    attributes            ff
//!  3        1 v  timestamp delta       80
//!  4        1 v  offset delta          80
//!  5        1 v  key length            ff
//!  6        2    record type 1         ff     ┐
//!  8        2    group length g        ff     │
//! 10        g    group                 80     │ the key
//! 10 + g    2    topic length t        ff     │
//! 12 + g    t    topic                 80     │
//!           4    partition             00     ┘
//!           1 v  value length          ff
//!  + 0      2    version 3 or 4        ff     ┐
//!  + 2      8    offset                00     │
//!  + 10     4    leader epoch          00     │
//!  + 14   2, 1   metadata length       ff     │ the value
//!                metadata              00     │
//!           8    commit time           00     │
//!                tags, in version 4    ff, and 00 for a topic id
//!           1 v  header count 0        ff
//! ```

use super::update::{Effect, Update};
use crate::format::batch::{read_varint, read_varlong};
use crate::format::offsets_log::{Key, OffsetCommit};
use crate::sys::machine::cpu::{BLOCK, Cpu};

/// The largest record that has a shape.
const RECORD_BYTES_MAX: usize = 4 * BLOCK;
/// No record with a shape is smaller: a tombstone has seven bytes around its key, and a key with empty names has ten.
pub(super) const RECORD_BYTES_MIN: usize = 7 + 10;
const CACHED_SHAPES: usize = 128;
/// The bits of a common record's first eight bytes that help to tell shapes apart: the record length, the widths of
/// both deltas, and the key length. All records of one shape have the same bits here.
const LEAD_MASK: u64 = u64::from_be_bytes([0xff, 0xff, 0, 0x80, 0x80, 0xff, 0, 0]);
/// The position of the group length's low byte in a common record. If one of the varints before it has an extra byte,
/// the position is one higher. So the cache of shapes hashes the bytes at both positions.
const GROUP_LENGTH_LOW_AT: usize = 9;
/// The value length of a tombstone.
const NULL_LENGTH: i32 = -1;

const _: () = assert!(RECORD_BYTES_MAX <= u8::MAX as usize + 1, "a position in a record fits a byte");

/// The bytes from the start of a record: enough to load a block from any position in the largest.
pub(super) type RecordView = [u8; RECORD_BYTES_MAX + BLOCK];

/// The layout of an offset commit or its tombstone.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(super) struct RecordShape {
    /// The record from which the shape was made.
    expected: [u8; RECORD_BYTES_MAX],
    /// The bits in which another record must equal `expected`.
    mask: [u8; RECORD_BYTES_MAX],
    /// The same, and all bits of the key's [stem](super).
    mask_with_stem: [u8; RECORD_BYTES_MAX],
    /// The size of such a record in bytes.
    pub(super) size: usize,
    /// The position of the offset delta, which has one or two bytes.
    delta_at: u8,
    /// The value of a 1 in the byte after `delta_at`: 128 if that byte belongs to the delta, and otherwise 0.
    second_byte_weight: u64,
    /// The update for such a record at position 0, without its hash and offset.
    pub(super) update: Update,
}

impl RecordShape {
    /// The zigzag-encoded offset delta of a record that has this shape.
    #[inline(always)]
    pub(super) fn encoded_delta(&self, record: &RecordView) -> u64 {
        let at = usize::from(self.delta_at);
        u64::from(record[at] & 0x7f) + u64::from(record[at + 1]) * self.second_byte_weight
    }

    #[inline(always)]
    pub(super) fn matches(&self, cpu: impl Cpu, record: &RecordView) -> bool {
        self.is_like(cpu, record, &self.expected, &self.mask)
    }

    /// Whether `record` has this shape and the same stem as `first`, which must have this shape.
    #[inline(always)]
    pub(super) fn matches_with_stem(&self, cpu: impl Cpu, record: &RecordView, first: &RecordView) -> bool {
        self.is_like(cpu, record, first, &self.mask_with_stem)
    }

    #[inline(always)]
    fn is_like(
        &self,
        cpu: impl Cpu,
        record: &RecordView,
        expected: &[u8],
        mask: &[u8; RECORD_BYTES_MAX],
    ) -> bool {
        let record = record.as_chunks().0;
        let expected = expected.as_chunks().0;
        let mask = mask.as_chunks().0;
        // Most records fit two blocks of 64 bytes, and need no comparison of the other two.
        let first_half_matches = cpu.is_like(&record[0], &expected[0], &mask[0])
            && cpu.is_like(&record[1], &expected[1], &mask[1]);
        first_half_matches
            && (self.size <= 2 * BLOCK
                || (cpu.is_like(&record[2], &expected[2], &mask[2])
                    && cpu.is_like(&record[3], &expected[3], &mask[3])))
    }

    /// Parses a record into its shape. Returns `None` unless the record is valid, has no headers, and has a key and
    /// value as brokers write them.
    fn of(record: &RecordView) -> Option<Self> {
        let mut rest = &record[..];
        let length = usize::try_from(read_varint(&mut rest)?).ok()?;
        let size = record.len() - rest.len() + length;
        if size > RECORD_BYTES_MAX {
            return None;
        }

        // At first every bit of the record must match. The steps below clear the bits that may differ.
        let mut mask = [0; RECORD_BYTES_MAX];
        mask[..size].fill(0xff);
        // Skip the attributes.
        rest = rest[..length].get(1..)?;
        let position = |rest: &[u8]| size - rest.len();

        // Of the deltas, only the bits that give their width matter.
        let timestamp_at = position(rest);
        read_varlong(&mut rest)?;
        let delta_at = position(rest);
        read_varint(&mut rest)?;
        let delta_bytes = position(rest) - delta_at;
        if delta_bytes > 2 {
            return None;
        }
        mask[timestamp_at..position(rest)].fill(0x80);

        let key_len = usize::try_from(read_varint(&mut rest)?).ok()?;
        let key_at = position(rest);
        let key = rest.split_off(..key_len)?;
        relax_key(key, &mut mask[key_at..][..key_len])?;
        let value_len = read_varint(&mut rest)?;
        let value_at = position(rest);
        if value_len != NULL_LENGTH {
            let value = rest.split_off(..usize::try_from(value_len).ok()?)?;
            relax_value(value, &mut mask[value_at..][..value.len()])?;
        }

        let update = Update {
            key_at: key_at as u32,
            key_len: key_len as u32,
            value_len: value_len.max(0).unsigned_abs(),
            gap: (value_at - key_at - key_len) as u8,
            effect: if value_len == NULL_LENGTH { Effect::Delete } else { Effect::Commit },
            ..Update::NONE
        };
        let mut mask_with_stem = mask;
        mask_with_stem[key_at..][..key_len - 1].fill(0xff);
        let shape = Self {
            expected: *record.first_chunk()?,
            mask,
            mask_with_stem,
            size,
            delta_at: delta_at as u8,
            second_byte_weight: if delta_bytes == 2 { 128 } else { 0 },
            update,
        };
        // All that may follow the value is a header count of 0.
        (rest == [0]).then_some(shape)
    }
}

/// Validates a key, and clears the bits of its mask that do not matter.
fn relax_key(key: &[u8], mask: &mut [u8]) -> Option<()> {
    let Ok(Key::Offset(names)) = Key::parse(key) else { return None };
    // After the record type. Each name follows a length of two bytes.
    let mut at = 2;
    for name in [names.group, names.topic] {
        // Any ASCII name is valid, so only the top bits must match. Any other name must match exactly.
        if str::from_utf8(name).ok()?.is_ascii() {
            mask[at + 2..][..name.len()].fill(0x80);
        }
        at += 2 + name.len();
    }
    // Any partition is valid.
    mask[at..].fill(0);

    let record_type = key[1];
    let ends_after_partition = key.len() == at + size_of_val(&names.partition);
    (record_type == 1 && ends_after_partition).then_some(())
}

/// Validates a value, and clears its mask except for the version, the length of the metadata and the tags.
fn relax_value(value: &[u8], mask: &mut [u8]) -> Option<()> {
    /// After the version, the offset and the leader epoch.
    const METADATA_AT: usize = 2 + 8 + 4;
    /// The tagged fields before their data: none, or one with tag 0 and 16 bytes, the topic id.
    const TAGS: [&[u8]; 2] = [&[0], &[1, 0, 16]];

    OffsetCommit::check(value).ok()?;
    mask[2..].fill(0);
    let version = value[1];
    match version {
        // Version 3 stores the metadata's length in two bytes.
        3 => mask[METADATA_AT..][..2].fill(0xff),
        // Version 4 stores the metadata's length as a varint. Accept it only if that has one byte.
        4 if value[METADATA_AT] < 0x80 => {
            mask[METADATA_AT] = 0xff;
            // The stored length is one more than the metadata's, so it also covers its own byte. The commit time of 8
            // bytes follows the metadata.
            let tags_at = METADATA_AT + usize::from(value[METADATA_AT]) + 8;
            let tags = TAGS.into_iter().find(|tags| value[tags_at..].starts_with(tags))?;
            mask[tags_at..][..tags.len()].fill(0xff);
        }
        _ => return None,
    }
    Some(())
}

/// The shapes that share a slot of the cache, the newest first. With only one, two topics of one consumer could evict each
/// other in every commit.
type ShapeSlot = [Option<Box<RecordShape>>; 2];

/// The shapes that a thread has met.
#[derive(Debug)]
pub(super) struct Shapes([ShapeSlot; CACHED_SHAPES]);

impl Default for Shapes {
    fn default() -> Self {
        Self([const { [None, None] }; CACHED_SHAPES])
    }
}

impl Shapes {
    /// The shape of a record, if it has one.
    #[inline(always)]
    pub(super) fn find(&mut self, cpu: impl Cpu, record: &RecordView) -> Option<&RecordShape> {
        // These bytes only choose a slot. In a record of an unusual layout they are other fields. At worst the slot
        // then has another shape, and the record is parsed.
        let lead = u64::from_be_bytes(*record.first_chunk()?) & LEAD_MASK;
        let group_length = [record[GROUP_LENGTH_LOW_AT], record[GROUP_LENGTH_LOW_AT + 1]];
        let cache_key = lead | u64::from(u16::from_be_bytes(group_length));
        let slot = &mut self.0[crate::sys::hash::mix(cache_key) as usize % CACHED_SHAPES];
        let found = match slot {
            [Some(shape), _] if shape.matches(cpu, record) => 0,
            [_, Some(shape)] if shape.matches(cpu, record) => 1,
            _ => replace(slot, record).map(|()| 0)?,
        };
        slot[found].as_deref()
    }
}

/// Parses a record, and stores its shape first in a slot of the cache. That evicts the older shape.
#[inline(never)]
fn replace(slot: &mut ShapeSlot, record: &RecordView) -> Option<()> {
    let new = RecordShape::of(record)?;
    slot.swap(0, 1);
    match &mut slot[0] {
        Some(old) => **old = new,
        empty => *empty = Some(Box::new(new)),
    }
    Some(())
}
