//! Tells the sequential readers of a log which records are live.
//!
//! A lookup for each record would hash its id and miss the cache. Instead, one scan of the index finds all live
//! batches. A reader then gets a bitmap with a bit for each *granule* of 64 bytes of its range of the log, which is set
//! if a live batch starts there.

use std::borrow::Cow;
use std::ops::Range;

use super::checkpoint::IdLocation;
use super::index::{IdIndex, RecordKind};
use crate::format::batch::HEADER_LEN;
use crate::format::transaction_log::TransactionState;

/// The bytes of log for each bit.
const GRANULE: u64 = 64;
/// A record without a key, a value or headers.
const RECORD_BYTES_MIN: usize = 7;
/// The bytes of log for each word of a bitmap.
const WORD_SPAN: u64 = GRANULE * u64::BITS as u64;

// A batch with a record is at least a granule long, so no two of them start in the same granule.
const _: () = assert!((HEADER_LEN + RECORD_BYTES_MIN) as u64 >= GRANULE);

/// The live records of a loaded index.
#[derive(Debug)]
pub(crate) struct LiveRecords {
    singles: LiveSingles,
    /// The live records of compressed and multi-record batches, in log order.
    sides: Vec<IdLocation>,
}

/// The live, uncompressed single-record batches, in the smaller of two forms. They thus take at most 8 bytes each,
/// however long the log is.
#[derive(Debug)]
enum LiveSingles {
    /// The bitmap of the whole log.
    Bitmap(Vec<u64>),
    /// Their sorted addresses.
    Addresses(Vec<u64>),
}

/// The live records in a range of the log. They must be asked for in log order.
pub(crate) struct LiveRange<'a> {
    bits: Cow<'a, [u64]>,
    /// The address of the first granule of `bits`.
    start: u64,
    /// The live records of compressed and multi-record batches that have not been asked for yet.
    sides: &'a [IdLocation],
}

impl LiveRecords {
    /// `sides` are the live records of compressed and multi-record batches, in log order.
    pub(crate) fn new(index: &IdIndex, sides: Vec<IdLocation>, ids: usize, log_bytes: u64) -> Self {
        let kinds = TransactionState::ALL.map(RecordKind::State);
        let single_count = ids.saturating_sub(sides.len());
        let words = log_bytes.div_ceil(WORD_SPAN) as usize;

        let singles = if words <= single_count {
            let mut bits = vec![0; words];
            index.for_each_with_kinds(kinds, |entries| {
                entries.iter().for_each(|newest| set_bit(&mut bits, newest.address()));
            });
            LiveSingles::Bitmap(bits)
        } else {
            let mut addresses = Vec::with_capacity(single_count);
            index.for_each_with_kinds(kinds, |entries| {
                addresses.extend(entries.iter().map(|newest| newest.address()));
            });
            addresses.sort_unstable();
            LiveSingles::Addresses(addresses)
        };
        Self { singles, sides }
    }

    /// The live records of the batches that start in a range of addresses.
    pub(crate) fn range(&self, range: Range<u64>) -> LiveRange<'_> {
        let sides = &self.sides[self.sides.partition_point(|side| side.batch < range.start)..];
        match &self.singles {
            LiveSingles::Bitmap(bits) => LiveRange { bits: Cow::Borrowed(bits), start: 0, sides },
            LiveSingles::Addresses(addresses) => {
                let mut bits = vec![0; range.end.saturating_sub(range.start).div_ceil(WORD_SPAN) as usize];
                let first = addresses.partition_point(|address| *address < range.start);
                for address in addresses[first..].iter().take_while(|address| **address < range.end) {
                    set_bit(&mut bits, address - range.start);
                }
                LiveRange { bits: Cow::Owned(bits), start: range.start, sides }
            }
        }
    }
}

impl LiveRange<'_> {
    /// Whether a live, uncompressed single-record batch starts at byte `batch` of the log.
    #[inline(always)]
    pub(crate) fn has_single(&self, batch: u64) -> bool {
        let (word, mask) = word_and_mask(batch - self.start);
        self.bits.get(word).is_some_and(|word| word & mask != 0)
    }

    /// Whether record number `ordinal` of the batch at byte `batch` of the log is live. The batch may be of any kind.
    pub(crate) fn has(&mut self, batch: u64, ordinal: u32) -> bool {
        match self.sides {
            [side, later @ ..] if (side.batch, side.ordinal) == (batch, ordinal) => {
                self.sides = later;
                true
            }
            _ => ordinal == 0 && self.has_single(batch),
        }
    }
}

/// Sets the bit of the batch that is `distance` bytes after the start of a bitmap.
#[inline(always)]
fn set_bit(bits: &mut [u64], distance: u64) {
    let (word, mask) = word_and_mask(distance);
    if let Some(word) = bits.get_mut(word) {
        *word |= mask;
    }
}

/// The index of the word, and the mask of the bit, for the batch that is `distance` bytes after the start of a bitmap.
#[inline(always)]
fn word_and_mask(distance: u64) -> (usize, u64) {
    ((distance / WORD_SPAN) as usize, 1 << (distance % WORD_SPAN / GRANULE))
}
