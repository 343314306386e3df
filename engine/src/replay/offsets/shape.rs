//! Validating a record by comparing it with an earlier one.
//!
//! Parsing an offset commit takes about a dozen dependent reads of lengths and versions. But records whose names and
//! metadata have the same lengths differ only in bytes that cannot make them invalid. So one record is parsed into a
//! *shape*: its bytes, and a mask of the bits that the parser depended on. A record with the same bits is valid and has
//! its fields in the same places, which two vector comparisons prove.

use super::table::{Effect, Update};
use crate::batch::{read_varint, read_varlong};
use crate::machine::cpu::{BLOCK, Cpu};
use crate::offsets_log::{Key, OffsetCommit};

/// The largest record that has a shape.
const RECORD_BYTES_MAX: usize = 4 * BLOCK;
const CACHED_SHAPES: usize = 128;

/// The bytes from the start of a record. The slack saves bounds checks.
pub(super) type View = [u8; RECORD_BYTES_MAX + BLOCK];

/// The layout of an offset commit or its tombstone.
#[derive(Clone, Debug)]
#[repr(C, align(64))]
pub(super) struct Shape {
    expected: [u8; RECORD_BYTES_MAX],
    mask: [u8; RECORD_BYTES_MAX],
    pub(super) size: usize,
    /// The position of the offset delta, which has one or two bytes.
    pub(super) delta_at: u8,
    /// The update for a record at position 0, without hash and offset.
    pub(super) update: Update,
}

impl Shape {
    #[inline(always)]
    pub(super) fn matches(&self, cpu: impl Cpu, record: &View) -> bool {
        let record = record.as_chunks().0;
        let expected = self.expected.as_chunks().0;
        let mask = self.mask.as_chunks().0;
        let short = cpu.is_like(&record[0], &expected[0], &mask[0])
            && cpu.is_like(&record[1], &expected[1], &mask[1]);
        short
            && (self.size <= 2 * BLOCK
                || cpu.is_like(&record[2], &expected[2], &mask[2])
                    && cpu.is_like(&record[3], &expected[3], &mask[3]))
    }

    /// Parses a record. `None` unless it is valid, has no headers, and has a key and value as brokers write them.
    fn of(record: &View) -> Option<Self> {
        let mut rest = &record[..];
        let length = usize::try_from(read_varint(&mut rest)?).ok()?;
        let size = Some(record.len() - rest.len() + length).filter(|size| *size <= RECORD_BYTES_MAX)?;
        let mut mask = [0; RECORD_BYTES_MAX];
        mask[..size].fill(0xff);
        // Skip the attributes.
        rest = rest[..length].get(1..)?;
        let position = |rest: &[u8]| size - rest.len();

        // Of the deltas, only the bits that give their width matter.
        let timestamp_at = position(rest);
        read_varlong(&mut rest)?;
        let delta_at = position(rest);
        read_varint(&mut rest).filter(|_| position(rest) - delta_at <= 2)?;
        mask[timestamp_at..position(rest)].fill(0x80);

        let key_len = usize::try_from(read_varint(&mut rest)?).ok()?;
        let key_at = position(rest);
        let key = rest.split_off(..key_len)?;
        relax_key(key, &mut mask[key_at..][..key_len])?;
        let value_len = read_varint(&mut rest)?;
        let value_at = position(rest);
        if value_len != -1 {
            let value = rest.split_off(..usize::try_from(value_len).ok()?)?;
            relax_value(value, &mut mask[value_at..][..value.len()])?;
        }
        let update = Update {
            key_at: key_at as u32,
            key_len: key_len as u32,
            value_len: value_len.max(0).unsigned_abs(),
            gap: (value_at - key_at - key_len) as u8,
            effect: if value_len == -1 { Effect::Delete } else { Effect::Commit },
            ..Update::NONE
        };
        let shape = Self { expected: *record.first_chunk()?, mask, size, delta_at: delta_at as u8, update };
        // No headers.
        (rest == [0]).then_some(shape)
    }
}

/// Validates a key, and clears the bits of its mask that do not matter.
fn relax_key(key: &[u8], mask: &mut [u8]) -> Option<()> {
    let Ok(Key::Offset(names)) = Key::parse(key) else { return None };
    let mut at = 2;
    for name in [names.group, names.topic] {
        // Any ASCII text is valid, but other text only as it is.
        if str::from_utf8(name).ok()?.is_ascii() {
            mask[at + 2..][..name.len()].fill(0x80);
        }
        at += 2 + name.len();
    }
    mask[at..].fill(0);
    (key[1] == 1 && key.len() == at + size_of_val(&names.partition)).then_some(())
}

/// Validates a value, and clears its mask except for the version, the length of the metadata and the tags.
fn relax_value(value: &[u8], mask: &mut [u8]) -> Option<()> {
    /// After the version, the offset and the leader epoch.
    const METADATA_AT: usize = 14;
    OffsetCommit::check(value).ok()?;
    mask[2..].fill(0);
    match value[1] {
        3 => mask[METADATA_AT..][..2].fill(0xff),
        4 if value[METADATA_AT] < 0x80 => {
            mask[METADATA_AT] = 0xff;
            // The stored length counts its own byte. The commit time follows the metadata.
            let tags_at = METADATA_AT + usize::from(value[METADATA_AT]) + 8;
            let tags = [&[0][..], &[1, 0, 16]].into_iter().find(|tags| value[tags_at..].starts_with(tags))?;
            mask[tags_at..][..tags.len()].fill(0xff);
        }
        _ => return None,
    }
    Some(())
}

/// The shapes that a thread has met, in a direct-mapped cache.
#[derive(Debug)]
pub(super) struct Shapes([Option<Box<Shape>>; CACHED_SHAPES]);

impl Default for Shapes {
    fn default() -> Self {
        Self([const { None }; CACHED_SHAPES])
    }
}

impl Shapes {
    /// The shape of a record, if it has one.
    #[inline(always)]
    pub(super) fn find(&mut self, cpu: impl Cpu, record: &View) -> Option<&Shape> {
        // In most records these are the record length, the widths of the deltas, the key length and the group's length.
        let lead = u64::from_be_bytes(*record.first_chunk()?) & 0xffff_0080_80ff_0000;
        let lead = lead | u64::from(u16::from_be_bytes([record[9], record[10]]));
        let slot = &mut self.0[crate::hash::mix(lead) as usize % CACHED_SHAPES];
        match slot {
            Some(shape) if shape.matches(cpu, record) => {}
            _ => replace(slot, record)?,
        }
        slot.as_deref()
    }
}

#[inline(never)]
fn replace(slot: &mut Option<Box<Shape>>, record: &View) -> Option<()> {
    match (slot, Shape::of(record)?) {
        (Some(old), new) => **old = new,
        (empty, new) => *empty = Some(Box::new(new)),
    }
    Some(())
}
