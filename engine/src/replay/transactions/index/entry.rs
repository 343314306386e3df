//! What the index stores for each id: the address and the [`RecordKind`] of its newest record.
//!
//! The kind lets a query count or select ids by state without reading the log.

use crate::format::transaction_log::TransactionState;
use crate::replay::key_index::{CONTENT_BITS, radix_sort, sort_by_rank};

/// Bits of an address.
pub(super) const ADDRESS_BITS: u32 = 40;
const KIND_BITS: u32 = CONTENT_BITS - ADDRESS_BITS;

/// The kind of a record, known without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// The only record of an uncompressed batch, with the transaction's state.
    State(TransactionState),
    /// The only record of an uncompressed batch, without a value.
    Tombstone,
    /// A record of an uncompressed batch of tombstones. Its address is the record's position minus `HEADER_LEN`, as if
    /// it were the first of a batch. So its key is found like that of a single record.
    BatchedTombstone,
    /// Any other record; see [`Side`](super::Side).
    Side,
}

impl RecordKind {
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

/// A record's address and kind in 44 bits, never 0. The address is the upper part, so a newer record compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NewestRecord(pub(super) u64);

impl NewestRecord {
    #[inline(always)]
    pub(crate) fn new(address: u64, kind: RecordKind) -> Self {
        Self(address << KIND_BITS | kind.code() as u64)
    }

    #[inline(always)]
    pub(crate) fn address(self) -> u64 {
        self.0 >> KIND_BITS
    }

    /// The [`RecordKind::code`], or 0 for an empty slot.
    #[inline(always)]
    pub(super) fn code(self) -> usize {
        self.0 as usize % (1 << KIND_BITS)
    }

    #[inline(always)]
    pub(crate) fn kind(self) -> RecordKind {
        match self.code() {
            state @ 1..=8 => RecordKind::State(TransactionState::ALL[state - 1]),
            9 => RecordKind::Tombstone,
            10 => RecordKind::BatchedTombstone,
            _ => RecordKind::Side,
        }
    }

    #[inline(always)]
    pub(crate) fn is_side(self) -> bool {
        self.code() == RecordKind::Side.code()
    }
}

/// A short form of [`NewestRecord`], which the [fast path](crate::replay::transactions::batches) keeps while it checks a
/// run of batches. That module defines run, view and status.
///
/// ```text
/// RelativeRecord   │ position of the batch in the view: 28 bits │ status: 4 bits     │
/// NewestRecord     │ address of the view + position: 40 bits    │ status + 1: 4 bits │
/// ```
///
/// The status byte is stored before it is validated. An invalid one may overflow into the position.
#[derive(Clone, Copy, Debug, Default)]
#[repr(transparent)]
pub(crate) struct RelativeRecord(u32);

impl RelativeRecord {
    /// `position` is within the run's view, and is below 2²⁸. For a tombstone, `status` is the code of
    /// [`RecordKind::Tombstone`] minus one.
    #[inline(always)]
    pub(crate) fn new(position: usize, status: u8) -> Self {
        Self(((position as u32) << KIND_BITS) + u32::from(status))
    }

    /// The batch's position. It is right only if the status is valid.
    #[inline(always)]
    pub(crate) fn position(self) -> usize {
        (self.0 >> KIND_BITS) as usize
    }

    /// Equals `NewestRecord::new(base + position, kind)`, where the kind's code is the status plus one. The status must
    /// be valid.
    ///
    /// `base` is the address of the view. A view starts before its first batch, so at the start of the log `base` has
    /// wrapped below zero. Adding the position wraps it back.
    #[inline(always)]
    pub(crate) fn at(self, base: u64) -> NewestRecord {
        NewestRecord(((base << KIND_BITS) + 1).wrapping_add(self.0.into()))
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
