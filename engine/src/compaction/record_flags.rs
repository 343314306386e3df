//! What the sweep knows about each record: whether it is dead, whether it is a tombstone, and the size of its batch.

use std::iter::successors;
use std::num::NonZero;
use std::ops::Range;

use crate::format::types::Offset;
use crate::sys::threshold::Threshold;

/// The number of records whose batch sizes are kept, in 16 MiB.
const SIZES_MAX: Threshold<usize> = Threshold::new(1 << 23, &[5]);
/// The bits in a word of the bitmaps.
const WORD: usize = u64::BITS as usize;

/// A key's 128-bit hash.
pub(super) type KeyHash = [u64; 2];

/// What a pass needs to know about a data record.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScannedRecord {
    /// The hash of its key, if it has one.
    pub(super) hash: KeyHash,
    pub(super) offset: Offset,
    /// The size of its batch, if that is a single-record batch which directly follows another. Otherwise 0. The sweep
    /// can step over such a batch without reading it.
    pub(super) single_size: u16,
    pub(super) has_key: bool,
    pub(super) is_tombstone: bool,
}

/// The flags of a range's data records, indexed by their `number`: their position in that range.
#[derive(Debug, Default)]
pub(super) struct RecordFlags {
    /// Records that are superseded or have no key.
    dead: Vec<u64>,
    /// Records without a value.
    tombstones: Vec<u64>,
    /// The [`single_size`](ScannedRecord::single_size) of the first records.
    single_sizes: Vec<u16>,
    len: usize,
}

impl RecordFlags {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn clear(&mut self) {
        self.dead.clear();
        self.tombstones.clear();
        self.single_sizes.clear();
        self.len = 0;
    }

    /// Adds a record without a size, and returns its number.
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

    /// Adds scanned records. Those without a key are dead at once.
    pub(super) fn extend(&mut self, records: &[ScannedRecord]) {
        if self.single_sizes.len() == self.len {
            let sized = records.iter().take(SIZES_MAX.get().saturating_sub(self.len));
            self.single_sizes.extend(sized.map(|record| record.single_size));
        }

        let first = self.len;
        self.len += records.len();
        self.dead.resize(self.len.div_ceil(WORD), 0);
        self.tombstones.resize(self.len.div_ceil(WORD), 0);
        for (record, number) in records.iter().zip(first..) {
            if !record.has_key | record.is_tombstone {
                self.dead[number / WORD] |= u64::from(!record.has_key) << (number % WORD);
                self.tombstones[number / WORD] |= u64::from(record.is_tombstone) << (number % WORD);
            }
        }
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

    /// The size of a record's batch, if the sweep may step over that batch.
    #[inline]
    pub(super) fn single_size(&self, number: usize) -> Option<usize> {
        self.single_sizes.get(number).map(|size| usize::from(*size)).filter(|size| *size > 0)
    }

    pub(super) fn dead_numbers(&self) -> impl Iterator<Item = usize> {
        self.dead.iter().zip((0..).step_by(WORD)).flat_map(|(word, first)| {
            // Each step clears the lowest bit that is set.
            let without_lowest = |bits: &NonZero<u64>| NonZero::new(bits.get() & (bits.get() - 1));
            successors(NonZero::new(*word), without_lowest)
                .map(move |bits| first + bits.trailing_zeros() as usize)
        })
    }

    pub(super) fn live_count(&self) -> usize {
        self.len - self.dead_count(0..self.len)
    }

    #[inline]
    pub(super) fn dead_count(&self, numbers: Range<usize>) -> usize {
        count_ones(&self.dead, numbers)
    }

    #[inline]
    pub(super) fn has_tombstone(&self, numbers: Range<usize>) -> bool {
        count_ones(&self.tombstones, numbers) > 0
    }
}

/// The number of set bits in a range of a bitmap.
#[inline]
fn count_ones(words: &[u64], bits: Range<usize>) -> usize {
    let mut count = 0;
    let mut at = bits.start;
    while at < bits.end {
        let len = (WORD - at % WORD).min(bits.end - at);
        // The two shifts drop the bits below and above the range.
        count += (words[at / WORD] >> (at % WORD) << (WORD - len)).count_ones() as usize;
        at += len;
    }
    count
}
