//! Reads and writes the numbers inside the hash table of committed offsets.
//!
//! Rows and cells are plain bytes in the table's arena.

use crate::format::types::Offset;

/// Rows and cells start at a multiple of this many bytes, so 32 bits can refer to any within 128 GiB.
pub(super) const UNIT: usize = 32;

/// A log offset plus one. Zeroed memory thus means "no record", and compares lower than any record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OffsetRank(u64);

impl OffsetRank {
    pub(super) const NONE: Self = Self(0);

    #[inline(always)]
    pub(super) fn of(offset: Offset) -> Self {
        Self(offset.0.cast_unsigned() + 1)
    }

    pub(super) fn offset(self) -> Option<Offset> {
        self.0.checked_sub(1).map(|offset| Offset(offset.cast_signed()))
    }

    #[inline(always)]
    pub(super) fn read(bytes: &[u8], at: usize) -> Self {
        Self(read_u64(bytes, at))
    }

    #[inline(always)]
    pub(super) fn write(self, bytes: &mut [u8], at: usize) {
        write_u64(bytes, at, self.0);
    }
}

#[inline(always)]
pub(super) fn read_u32(bytes: &[u8], at: usize) -> usize {
    u32::from_be_bytes(bytes[at..at + 4].as_chunks().0[0]) as usize
}

#[inline(always)]
pub(super) fn write_u32(bytes: &mut [u8], at: usize, number: usize) {
    debug_assert!(u32::try_from(number).is_ok());
    bytes[at..at + 4].copy_from_slice(&(number as u32).to_be_bytes());
}

#[inline(always)]
pub(super) fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].as_chunks().0[0])
}

#[inline(always)]
pub(super) fn write_u64(bytes: &mut [u8], at: usize, number: u64) {
    bytes[at..at + 8].copy_from_slice(&number.to_be_bytes());
}
