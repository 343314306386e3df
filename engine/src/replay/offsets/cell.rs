//! The formats of compact and full cells.
//!
//! An offset commit without metadata has 24 bytes, which are the head. Since Kafka 4.1 the topic id adds a suffix of 18
//! bytes, which is the same for all partitions of the topic. Such values fit a compact cell. Any other value, and any
//! key with a tombstone, needs a full cell.
//!
//! A *unit* is 32 bytes, and the `units` field is a full cell's size. Byte 8 is the length of a compact value, or 0 in
//! a full cell.
//!
//! ```text
//!          0          8      9      12       16         24     28          32
//! compact  │ value's  │ 24 or│ the head, without its first byte, which is 0 │
//!          │ rank     │ 42   │                                              │
//! full     │ value's  │ 0    │      │ value's│ tombstone's│ units│ the value …
//!          │ rank     │      │      │ length │ rank       │      │
//! ```
//!
//! A unit of zeros is therefore a full cell with no value, no tombstone and no space. It stands for every key that has
//! no cell.

use super::fields::{OffsetRank, UNIT, read_u32, write_u32};
use crate::format::types::Offset;

// The positions of the fields in the drawing.
const VALUE_RANK: usize = 0;
/// The length of a compact cell's value, or [`FULL`].
const FORM: usize = 8;
const VALUE_LEN: usize = 12;
const TOMBSTONE_RANK: usize = 16;
const UNITS: usize = 24;
const VALUE: usize = 28;

const FULL: u8 = 0;
pub(crate) const HEAD_BYTES: usize = 24;
pub(super) const SUFFIX_BYTES: usize = 18;
pub(super) const COMPACT_BYTES_MAX: usize = HEAD_BYTES + SUFFIX_BYTES;

const _: () = assert!(FORM + HEAD_BYTES == UNIT && VALUE <= UNIT);

pub(crate) type Head = [u8; HEAD_BYTES];
pub(super) type ValueSuffix = [u8; SUFFIX_BYTES];

/// Space in which the value of a compact cell is put together.
pub(super) struct ValueBuffer([u8; COMPACT_BYTES_MAX]);

impl Default for ValueBuffer {
    fn default() -> Self {
        Self([0; _])
    }
}

/// The head of a value that fits a compact cell, and its suffix if it has one.
#[inline(always)]
pub(super) fn split(value: &[u8]) -> Option<(&Head, Option<&ValueSuffix>)> {
    let (head, rest) = value.split_first_chunk::<HEAD_BYTES>()?;
    let suffix = if rest.is_empty() { None } else { Some(rest.try_into().ok()?) };
    (head[0] == 0).then_some((head, suffix))
}

/// A cell, for reading.
#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    /// From the start of the cell to the end of the table.
    bytes: &'a [u8],
    suffix: &'a ValueSuffix,
}

impl<'a> Cell<'a> {
    #[inline(always)]
    pub(super) fn new(bytes: &'a [u8], suffix: &'a ValueSuffix) -> Self {
        assert!(bytes.len() >= UNIT, "one check for all fields");
        Self { bytes, suffix }
    }

    #[inline(always)]
    pub(super) fn is_compact(self) -> bool {
        self.bytes[FORM] != FULL
    }

    /// The space that the cell has, in bytes.
    pub(super) fn size(self) -> usize {
        if self.is_compact() { UNIT } else { read_u32(self.bytes, UNITS) * UNIT }
    }

    /// The rank of the last committed value, even if a tombstone follows it.
    #[inline(always)]
    pub(super) fn value_rank(self) -> OffsetRank {
        OffsetRank::read(self.bytes, VALUE_RANK)
    }

    #[inline(always)]
    pub(super) fn tombstone_rank(self) -> OffsetRank {
        if self.is_compact() { OffsetRank::NONE } else { OffsetRank::read(self.bytes, TOMBSTONE_RANK) }
    }

    /// The log offset of the last tombstone.
    pub(super) fn tombstone_offset(self) -> Option<Offset> {
        self.tombstone_rank().offset()
    }

    /// The length of the committed value, unless a tombstone follows it.
    #[inline(always)]
    pub(super) fn live_len(self) -> Option<usize> {
        if self.is_compact() {
            return Some(self.bytes[FORM].into());
        }
        (self.value_rank() > self.tombstone_rank()).then(|| read_u32(self.bytes, VALUE_LEN))
    }

    /// The log offset of the committed value, unless a tombstone follows it.
    pub(super) fn live_offset(self) -> Option<Offset> {
        self.live_len().and(self.value_rank().offset())
    }

    /// The bytes after the head of the committed value, unless a tombstone follows it. They are not copied.
    pub(super) fn live_rest(self) -> Option<&'a [u8]> {
        let rest_len = self.live_len()?.saturating_sub(HEAD_BYTES);
        if self.is_compact() {
            self.suffix.get(..rest_len)
        } else {
            self.bytes[VALUE + HEAD_BYTES..].get(..rest_len)
        }
    }

    /// The committed value with its log offset, unless a tombstone follows it. A compact value is put together in
    /// `scratch`.
    pub(super) fn live<'s>(self, ValueBuffer(scratch): &'s mut ValueBuffer) -> Option<(Offset, &'s [u8])>
    where
        'a: 's,
    {
        let offset = self.value_rank().offset()?;
        let len = self.live_len()?;
        if !self.is_compact() {
            return Some((offset, &self.bytes[VALUE..][..len]));
        }
        scratch[..HEAD_BYTES].copy_from_slice(&self.bytes[FORM..UNIT]);
        // The cell stores the value's length in place of the head's first byte, which is always 0.
        scratch[0] = 0;
        scratch[HEAD_BYTES..].copy_from_slice(self.suffix);
        Some((offset, &scratch[..len]))
    }
}

/// Writes a compact cell for a value of `len` bytes.
#[inline(always)]
pub(super) fn write_compact(cell: &mut [u8], rank: OffsetRank, head: &Head, len: usize) {
    debug_assert!(len == HEAD_BYTES || len == COMPACT_BYTES_MAX);
    let cell = &mut cell[..UNIT];
    rank.write(cell, VALUE_RANK);
    cell[FORM..].copy_from_slice(head);
    cell[FORM] = len as u8;
}

/// The least size of a full cell for a value of `len` bytes.
pub(super) fn full_size(len: usize) -> usize {
    (VALUE + len).next_multiple_of(UNIT)
}

/// The contents of a full cell.
#[derive(Clone, Copy)]
pub(super) struct Full<'a> {
    pub(super) value_rank: OffsetRank,
    pub(super) tombstone_rank: OffsetRank,
    /// The value. If the tombstone has the higher rank, it is never read.
    pub(super) value: &'a [u8],
}

impl Full<'_> {
    /// Writes the cell, which takes all the space of `cell`.
    pub(super) fn write(self, cell: &mut [u8]) {
        self.value_rank.write(cell, VALUE_RANK);
        cell[FORM] = FULL;
        write_u32(cell, VALUE_LEN, self.value.len());
        self.tombstone_rank.write(cell, TOMBSTONE_RANK);
        write_u32(cell, UNITS, cell.len() / UNIT);
        cell[VALUE..][..self.value.len()].copy_from_slice(self.value);
    }
}

/// Replaces the value of a full cell by one of the same length.
#[inline(always)]
pub(super) fn overwrite_full(cell: &mut [u8], rank: OffsetRank, value: &[u8]) {
    rank.write(cell, VALUE_RANK);
    let to = &mut cell[VALUE..][..value.len()];
    match value.len() {
        32..=64 => copy_ends::<32>(to, value),
        65..=128 => copy_ends::<64>(to, value),
        16..32 => copy_ends::<16>(to, value),
        _ => to.copy_from_slice(value),
    }
}

/// Copies `N` to `2 * N` bytes with two overlapping moves, which is faster than a call.
#[inline(always)]
fn copy_ends<const N: usize>(to: &mut [u8], from: &[u8]) {
    to[..N].copy_from_slice(&from[..N]);
    to[from.len() - N..][..N].copy_from_slice(&from[from.len() - N..]);
}

/// Sets the tombstone of a full cell.
pub(super) fn set_tombstone(cell: &mut [u8], rank: OffsetRank) {
    debug_assert_eq!(cell[FORM], FULL);
    rank.write(cell, TOMBSTONE_RANK);
}
