//! What the index stores for each id: the address and the [`RecordKind`] of its newest record.
//!
//! The kind lets a query count or select ids by state without reading the log.

use crate::key_index::{CONTENT_BITS, radix_sort, sort_by_rank};
use crate::transaction_log::TransactionState;

/// Bits of an address.
pub(super) const ADDRESS_BITS: u32 = 40;
const MARK_BITS: u32 = CONTENT_BITS - ADDRESS_BITS;

/// The kind of a record, known without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The only record of an uncompressed batch, with the transaction's state.
    State(TransactionState),
    /// The only record of an uncompressed batch, without a value.
    Tombstone,
    /// A record of an uncompressed batch of tombstones. Its address is one batch header before the record, so its key
    /// is found like that of a single record.
    BatchedTombstone,
    /// Any other record; see [`Side`](super::Side).
    Side,
}

impl Mark {
    /// A number from 1 to 11.
    #[inline(always)]
    pub(crate) fn code(self) -> usize {
        match self {
            Self::State(state) => 1 + state as usize,
            Self::Tombstone => 9,
            Self::BatchedTombstone => 10,
            Self::Side => 11,
        }
    }
}

/// An address and its mark in 44 bits, never 0. The address is the upper part, so a newer record compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NewestRecord(pub(super) u64);

impl NewestRecord {
    #[inline(always)]
    pub(crate) fn new(address: u64, mark: Mark) -> Self {
        Self(address << MARK_BITS | mark.code() as u64)
    }

    /// Packs a batch's position with its value's status byte, which is the code of the transaction's state. The fast
    /// path keeps this 32-bit form while it checks a run of adjacent batches. The position is relative to that run, and
    /// is below 2²⁸. [`at`](Self::at) turns the result into an entry.
    #[inline(always)]
    pub(crate) fn relative(position: usize, status: u8) -> u32 {
        ((position as u32) << MARK_BITS) + u32::from(status)
    }

    /// The position that [`relative`](Self::relative) has packed with a valid status.
    #[inline(always)]
    pub(crate) fn position_of(relative: u32) -> u32 {
        relative >> MARK_BITS
    }

    /// The entry for a result of [`relative`](Self::relative). Its position counts from the address `base`, which may
    /// have wrapped below zero.
    ///
    /// This adds one to the status to get the mark's code. So the status must be valid. For a tombstone, the caller
    /// packs the code of `Mark::Tombstone` minus one as the status.
    #[inline(always)]
    pub(crate) fn at(base: u64, relative: u32) -> Self {
        Self(((base << MARK_BITS) + 1).wrapping_add(relative.into()))
    }

    #[inline(always)]
    pub(crate) fn address(self) -> u64 {
        self.0 >> MARK_BITS
    }

    /// The [`Mark::code`], or 0 for an empty slot.
    #[inline(always)]
    pub(super) fn code(self) -> usize {
        self.0 as usize % (1 << MARK_BITS)
    }

    #[inline(always)]
    pub(crate) fn mark(self) -> Mark {
        match self.code() {
            state @ 1..=8 => Mark::State(TransactionState::ALL[state - 1]),
            9 => Mark::Tombstone,
            10 => Mark::BatchedTombstone,
            _ => Mark::Side,
        }
    }

    #[inline(always)]
    pub(crate) fn is_side(self) -> bool {
        self.code() == Mark::Side.code()
    }
}

/// Sorts entries into log order.
pub(crate) fn sort_by_address(entries: &mut Vec<NewestRecord>) {
    // No batch with a record is shorter than this, so only the records of one batch can share a granule.
    const GRANULE: u64 = 64;
    if !sort_by_rank(entries, |entry| entry.address() / GRANULE) {
        radix_sort(entries, NewestRecord::address);
    }
}
