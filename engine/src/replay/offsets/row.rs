//! The format of a row.
//!
//! The key of an offset commit ends with the partition. Keys that differ only in their last four bits share a row, and
//! those bits select the column. The row has one copy of the group, the topic and the topic id, and takes one slot of
//! the hash table. The row's *width* is the number of columns that it has space for.
//!
//! A row is laid out like this. The constants below describe its fields.
//!
//! ```text
//! 0        8             16       20      21           22       40
//! │ values │ uncommitted │ key's  │ width │ has suffix │ suffix │ the key of column 0 │ a cell for each column │
//! │        │ rank        │ length │       │            │        │                     │ in the width, as u32   │
//! ```

use super::cell::{self, Cell, Head, SUFFIX_BYTES, ValueSuffix};
use super::fields::{OffsetRank, UNIT, read_u32, read_u64, write_u32, write_u64};
use super::update::Update;
use crate::format::types::Offset;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::{BLOCK, Cpu};

/// The position of the number of values in the log for this row, including superseded and aborted ones.
const VALUES: usize = 0;
/// The position of the rank (log offset plus one) of the last value that was aborted, or is still open.
const UNCOMMITTED: usize = 8;
const KEY_LEN: usize = 16;
/// The position of the number of columns that the row has space for. That is 0 once the row was moved.
const WIDTH: usize = 20;
const HAS_SUFFIX: usize = 21;
const SUFFIX: usize = 22;
pub(super) const KEY: usize = SUFFIX + SUFFIX_BYTES;

pub(super) const COLUMNS: usize = 16;
pub(super) const POINTER_BYTES: usize = 4;
/// The cell position of a key that has no cell. The table starts with zeros, which read as a cell without a value.
pub(super) const NO_CELL: usize = 0;

/// One more than the longest key that [`share_row`] takes.
const SHORT_KEY_END: usize = 4 * BLOCK;
/// Masks for comparing a key with a row's key. A mask selects the bits that all keys of a row share: all but the last
/// four. The array is a run of `ff`, one `f0`, and a run of zeros. So the mask for a key of `n` bytes is the part that
/// starts at position `SHORT_KEY_END - n`.
static KEY_MASKS: [u8; 2 * SHORT_KEY_END] = {
    let mut masks = [0; _];
    let mut at = 0;
    while at < SHORT_KEY_END {
        masks[at] = if at == SHORT_KEY_END - 1 { first_in_row(0xff) } else { 0xff };
        at += 1;
    }
    masks
};

/// Whether a key is that of an offset commit, and not of a group or member.
#[inline(always)]
pub(super) fn is_offset_key(key: &[u8]) -> bool {
    // A key starts with its record type, and offset commits are stored as type 1.
    key.starts_with(&[0, 1])
}

/// The column of a key with this last byte.
#[inline(always)]
pub(super) fn column(last_byte: u8) -> usize {
    usize::from(last_byte) % COLUMNS
}

/// The last byte of the key of column 0 in the same row.
#[inline(always)]
const fn first_in_row(last_byte: u8) -> u8 {
    last_byte & !(COLUMNS as u8 - 1)
}

/// The hash of a key's row, from the hash of its [stem](super).
#[inline(always)]
pub(super) fn row_hash(stem_hash: u64, last_byte: u8) -> u64 {
    // Steps of the golden ratio spread the rows of one stem evenly.
    let row = u64::from(last_byte) / COLUMNS as u64;
    stem_hash.wrapping_add(row.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// The hash of an update's stem, which reverses [`row_hash`].
#[inline(always)]
pub(super) fn stem_hash(update: &Update) -> u64 {
    update.hash.wrapping_sub(row_hash(0, update.last_byte))
}

/// The hash of a key's row.
pub(super) fn hash_key(hasher: &IdHasher, key: &[u8]) -> u64 {
    let stem_len = key.len() - 1;
    row_hash(hasher.hash(&key[..stem_len]), key[stem_len])
}

/// The position of a column's pointer in a row with a key of this length.
#[inline(always)]
pub(super) const fn pointer_at(key_len: usize, column: usize) -> usize {
    KEY + key_len + POINTER_BYTES * column
}

/// The position of an update's pointer in its row.
#[inline(always)]
pub(super) fn pointer_of(update: &Update) -> usize {
    pointer_at(update.key_len as usize, column(update.last_byte))
}

/// The size of a row with at least this width.
pub(super) const fn size(key_len: usize, width: usize) -> usize {
    pointer_at(key_len, width).next_multiple_of(UNIT)
}

/// A row, for reading.
#[derive(Clone, Copy)]
pub(super) struct OffsetRow<'a> {
    /// All rows and cells of its table.
    table: &'a [u8],
    /// From the start of the row to the end of the table.
    bytes: &'a [u8],
}

impl<'a> OffsetRow<'a> {
    #[inline(always)]
    pub(super) fn new(table: &'a [u8], at: usize) -> Self {
        assert!(at + KEY <= table.len(), "one check for all fields");
        Self { table, bytes: &table[at..] }
    }

    /// The key of column 0.
    pub(super) fn key(self) -> &'a [u8] {
        &self.bytes[KEY..][..read_u32(self.bytes, KEY_LEN)]
    }

    #[inline(always)]
    pub(super) fn width(self) -> usize {
        self.bytes[WIDTH].into()
    }

    /// Whether a key belongs in this row.
    pub(super) fn is_for(self, key: &[u8]) -> bool {
        let stem_len = key.len() - 1;
        // The row stores the key of column 0, which has the same stem, but the last byte without the column's bits.
        self.key().split_last() == Some((&first_in_row(key[stem_len]), &key[..stem_len]))
    }

    /// [`is_for`](Self::is_for) for a key of `key_len` bytes at the start of `record`. Both the row and the record must
    /// be followed by enough bytes to compare whole blocks of 64 bytes.
    #[inline(always)]
    pub(super) fn is_for_short(self, cpu: impl Cpu, record: &[u8], key_len: u8) -> bool {
        read_u32(self.bytes, KEY_LEN) == usize::from(key_len)
            && share_row(cpu, &self.bytes[KEY..], record, key_len)
    }

    #[inline(always)]
    pub(super) fn suffix(self) -> &'a ValueSuffix {
        &self.bytes[SUFFIX..KEY].as_chunks().0[0]
    }

    /// The start of a value, if a compact cell of this row can store the value. A compact cell holds only that start.
    /// So the value must either have no suffix, or have the same suffix as the row.
    #[inline(always)]
    pub(super) fn head_of(self, value: &[u8]) -> Option<&Head> {
        match cell::split(value)? {
            (head, None) => Some(head),
            (head, Some(suffix)) => {
                (self.bytes[HAS_SUFFIX] != 0 && is_same_suffix(self.suffix(), suffix)).then_some(head)
            }
        }
    }

    /// The cell at a position in the table, which must be one of this row's.
    #[inline(always)]
    pub(super) fn cell_at(self, at: usize) -> Cell<'a> {
        Cell::new(&self.table[at..], self.suffix())
    }

    /// The cell of a column. A column beyond the width has the empty cell.
    pub(super) fn cell(self, column: usize) -> Cell<'a> {
        let pointer_at = pointer_at(self.key().len(), column);
        self.cell_at(if column < self.width() { read_pointer(self.bytes, pointer_at) } else { NO_CELL })
    }

    /// The cells of the columns within the width.
    pub(super) fn cells(self) -> impl Iterator<Item = Cell<'a>> {
        (0..self.width()).map(move |column| self.cell(column))
    }

    /// How many values the log has for the keys of this row.
    pub(super) fn value_count(self) -> u64 {
        read_u64(self.bytes, VALUES)
    }

    /// The log offset of the last value in the log for this row, whether or not it was committed.
    pub(super) fn last_value_offset(self) -> Option<Offset> {
        self.cells().map(Cell::value_rank).fold(self.uncommitted_rank(), OffsetRank::max).offset()
    }

    /// The rank of the last value that was aborted, or is still open.
    pub(super) fn uncommitted_rank(self) -> OffsetRank {
        OffsetRank::read(self.bytes, UNCOMMITTED)
    }
}

/// Compares three overlapping words, which takes fewer instructions than the compiler's code for `==`.
#[inline(always)]
fn is_same_suffix(one: &ValueSuffix, other: &ValueSuffix) -> bool {
    one[..8] == other[..8]
        && one[8..16] == other[8..16]
        && one[SUFFIX_BYTES - 8..] == other[SUFFIX_BYTES - 8..]
}

/// Whether two keys of `key_len` bytes belong in one row. Each must be followed by enough bytes to compare whole blocks.
#[inline(always)]
fn share_row(cpu: impl Cpu, one: &[u8], other: &[u8], key_len: u8) -> bool {
    let key_len = usize::from(key_len);
    let masks = &KEY_MASKS[SHORT_KEY_END - key_len..];
    // A key has up to four blocks. The mask is 0 after the key, so comparing one block too many does no harm.
    is_same_block(cpu, one, other, masks, 0)
        && (key_len <= BLOCK || is_same_block(cpu, one, other, masks, 1))
        && (key_len <= 2 * BLOCK
            || (is_same_block(cpu, one, other, masks, 2) && is_same_block(cpu, one, other, masks, 3)))
}

/// Whether block `number` of two keys is the same in the bits that `masks` selects.
#[inline(always)]
fn is_same_block(cpu: impl Cpu, one: &[u8], other: &[u8], masks: &[u8], number: usize) -> bool {
    cpu.is_like(&one.as_chunks().0[number], &other.as_chunks().0[number], &masks.as_chunks().0[number])
}

/// The position of the cell that a pointer refers to, or `NO_CELL`. A pointer counts in multiples of `UNIT` bytes.
#[inline(always)]
pub(super) fn read_pointer(bytes: &[u8], at: usize) -> usize {
    read_u32(bytes, at) * UNIT
}

#[inline(always)]
pub(super) fn write_pointer(bytes: &mut [u8], at: usize, cell_at: usize) {
    write_u32(bytes, at, cell_at / UNIT);
}

/// Writes a row without values into zeroed bytes.
pub(super) fn write_new(row: &mut [u8], key: &[u8]) {
    write_u32(row, KEY_LEN, key.len());
    row[KEY..][..key.len()].copy_from_slice(key);
    row[KEY + key.len() - 1] = first_in_row(key[key.len() - 1]);
    fill_width(row);
}

/// Gives a row as many columns as fit into `row`.
pub(super) fn fill_width(row: &mut [u8]) {
    let pointers = &row[pointer_at(read_u32(row, KEY_LEN), 0)..];
    row[WIDTH] = COLUMNS.min(pointers.len() / POINTER_BYTES) as u8;
}

/// Marks the old copy of a moved row, so that it accepts no update.
pub(super) fn mark_moved(row: &mut [u8]) {
    row[WIDTH] = 0;
}

/// Adds to the row's count of values in the log.
#[inline(always)]
pub(super) fn count_values(row: &mut [u8], values: u64) {
    write_u64(row, VALUES, read_u64(row, VALUES) + values);
}

/// Records the rank of an aborted or still open value, unless the row has a later one.
#[inline(always)]
pub(super) fn note_uncommitted(row: &mut [u8], rank: OffsetRank) {
    rank.max(OffsetRank::read(row, UNCOMMITTED)).write(row, UNCOMMITTED);
}

/// Stores a suffix unless the row has one. A suffix never changes, because cells depend on it.
pub(super) fn offer_suffix(row: &mut [u8], suffix: &ValueSuffix) {
    if row[HAS_SUFFIX] == 0 {
        row[HAS_SUFFIX] = 1;
        row[SUFFIX..KEY].copy_from_slice(suffix);
    }
}
