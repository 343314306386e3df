//! Two flags per record, which say whether it is dead and whether it is a tombstone. The key scan sets them, and the
//! sweep decides from them which records to keep.

use std::ops::Range;

/// The flags of a range's data records, indexed by their `number`: their position in that range.
#[derive(Debug, Default)]
pub(super) struct RecordFlags {
    /// Records that are superseded or have no key.
    dead: Vec<u64>,
    /// Records without a value.
    tombstones: Vec<u64>,
    len: usize,
}

/// The bits in a word of the bitmaps.
const WORD: usize = u64::BITS as usize;

impl RecordFlags {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a record, and returns its number.
    #[inline]
    pub(super) fn push(&mut self, is_dead: bool, is_tombstone: bool) -> usize {
        let number = self.len;
        if number.is_multiple_of(WORD) {
            self.dead.push(0);
            self.tombstones.push(0);
        }
        self.dead[number / WORD] |= u64::from(is_dead) << (number % WORD);
        self.tombstones[number / WORD] |= u64::from(is_tombstone) << (number % WORD);
        self.len += 1;
        number
    }

    /// Adds a record that is neither dead nor a tombstone.
    #[inline(always)]
    pub(super) fn push_plain(&mut self) {
        self.push(false, false);
    }

    /// Flags a record as dead.
    #[inline]
    pub(super) fn kill(&mut self, number: usize) {
        self.dead[number / WORD] |= 1 << (number % WORD);
    }

    /// Flags all records from `number` onward as live.
    pub(super) fn revive_from(&mut self, number: usize) {
        for number in number..self.len {
            self.dead[number / WORD] &= !(1 << (number % WORD));
        }
    }

    #[inline]
    pub(super) fn is_dead(&self, number: usize) -> bool {
        self.dead[number / WORD] >> (number % WORD) & 1 == 1
    }

    #[inline]
    pub(super) fn is_tombstone(&self, number: usize) -> bool {
        self.tombstones[number / WORD] >> (number % WORD) & 1 == 1
    }

    /// Whether all these records are live and none is a tombstone.
    pub(super) fn are_plain(&self, numbers: Range<usize>) -> bool {
        numbers.into_iter().all(|number| !self.is_dead(number) && !self.is_tombstone(number))
    }
}
