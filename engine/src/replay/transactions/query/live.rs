//! Tells a sequential reader of a log which records are *live*: the newest of their ids.
//!
//! A lookup for each record would hash its id and miss the cache. Instead, one scan of the index fills a bitmap with a
//! bit for each *granule* of 64 bytes of the log, which is set if a live batch starts there.

use crate::batch::HEADER_LEN;
use crate::replay::transactions::index::{IdIndex, Mark};
use crate::replay::transactions::resume::checkpoint::IdLocation;
use crate::transaction_log::TransactionState;

/// The bytes of log for each bit.
const GRANULE: u64 = 64;
/// A record without a key, a value or headers.
const RECORD_BYTES_MIN: usize = 7;
/// The size of the bitmap, in words for each line of the index. The bitmap thus takes at most half the index's memory,
/// and covers 16 KiB of log per line. When the reader passes its end, it is filled again.
const WORDS_PER_LINE: usize = 4;

// A batch with a record is at least a granule long, so no two of them start in the same granule.
const _: () = assert!((HEADER_LEN + RECORD_BYTES_MIN) as u64 >= GRANULE);

/// The live records of a loaded index. They must be asked for in log order.
pub(crate) struct LiveRecords<'a> {
    index: &'a IdIndex,
    /// A bit for each granule from `first_granule` on: whether a live single-record batch starts in it.
    bits: Vec<u64>,
    first_granule: u64,
    /// The live records of compressed and multi-record batches that have not been asked for yet.
    sides: std::iter::Peekable<std::vec::IntoIter<IdLocation>>,
}

impl<'a> LiveRecords<'a> {
    /// `sides` are the live records of compressed and multi-record batches, in log order.
    pub(crate) fn new(index: &'a IdIndex, sides: Vec<IdLocation>, log_bytes: u64) -> Self {
        let whole_log = log_bytes / GRANULE / u64::from(u64::BITS) + 1;
        let words = (index.lines().max(1) * WORDS_PER_LINE).min(whole_log as usize);
        let sides = sides.into_iter().peekable();
        let mut live = Self { index, bits: vec![0; words], first_granule: 0, sides };
        live.fill_from(0);
        live
    }

    /// Whether a live, uncompressed single-record batch starts at byte `batch` of the log.
    #[inline(always)]
    pub(crate) fn has_single(&mut self, batch: u64) -> bool {
        let granule = batch / GRANULE;
        let (word, bit) = word_and_mask(granule - self.first_granule);
        match self.bits.get(word) {
            Some(word) => word & bit != 0,
            None => {
                // The reader has passed the end of the bitmap. After the refill, this granule has the first bit.
                self.fill_from(granule);
                self.bits[0] & 1 != 0
            }
        }
    }

    /// Whether record number `ordinal` of the batch at byte `batch` of the log is live. The batch may be of any kind.
    pub(crate) fn has(&mut self, batch: u64, ordinal: u32) -> bool {
        let is_side = self.sides.next_if(|side| (side.batch, side.ordinal) == (batch, ordinal)).is_some();
        is_side || (ordinal == 0 && self.has_single(batch))
    }

    /// Fills the bitmap for the part of the log that starts at `first_granule`.
    #[cold]
    fn fill_from(&mut self, first_granule: u64) {
        self.first_granule = first_granule;
        let bits = &mut self.bits[..];
        bits.fill(0);
        self.index.for_each_with_marks(TransactionState::ALL.map(Mark::State), |entries| {
            for newest in entries {
                // For a granule before the bitmap, the subtraction wraps. It is then skipped like one after the bitmap.
                let (word, bit) = word_and_mask((newest.address() / GRANULE).wrapping_sub(first_granule));
                if let Some(word) = bits.get_mut(word) {
                    *word |= bit;
                }
            }
        });
    }
}

/// The index of the word that has bit `number` of the bitmap, and the mask of that bit.
#[inline(always)]
fn word_and_mask(number: u64) -> (usize, u64) {
    let word_bits = u64::from(u64::BITS);
    ((number / word_bits) as usize, 1 << (number % word_bits))
}
