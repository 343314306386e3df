//! What a table's index stores for a key: the location of its latest record, in 44 bits.
//!
//! ```text
//! │ address or ordinal, 41 bits │ 1 │ compressed │ tombstone │
//! ```

/// Bits of an address or an ordinal.
pub(super) const NUMBER_BITS: u32 = 41;
const FLAG_BITS: u32 = 3;
/// Always set, because the hash table takes a slot for empty if the low bits of its content are all 0.
const PRESENT: u64 = 4;
const COMPRESSED: u64 = 2;
const TOMBSTONE: u64 = 1;

/// Where a record is, and whether it is a tombstone.
///
/// An ordinal must fit in 41 bits. So ordinals start at 0 in the first segment, and each segment takes at most 2³¹ of
/// them, however far away the next segment's base offset is.
///
/// Of two locations of one kind, the later record compares greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyLocation(pub(super) u64);

impl KeyLocation {
    #[inline(always)]
    pub(super) fn in_place(address: u64, is_tombstone: bool) -> Self {
        Self(address << FLAG_BITS | PRESENT | u64::from(is_tombstone))
    }

    #[inline(always)]
    pub(super) fn compressed(ordinal: u64, is_tombstone: bool) -> Self {
        Self(Self::in_place(ordinal, is_tombstone).0 | COMPRESSED)
    }

    /// The address or the ordinal.
    #[inline(always)]
    pub(super) fn number(self) -> u64 {
        self.0 >> FLAG_BITS
    }

    /// A shorter sort key: the location without its constant bit and its tombstone bit. Two different records already
    /// differ in the remaining bits, so they sort as their locations do.
    #[inline(always)]
    pub(super) fn sort_key(self) -> u64 {
        self.number() << 1 | u64::from(self.is_compressed())
    }

    #[inline(always)]
    pub(super) fn is_compressed(self) -> bool {
        self.0 & COMPRESSED != 0
    }

    #[inline(always)]
    pub(super) fn is_tombstone(self) -> bool {
        self.0 & TOMBSTONE != 0
    }
}

/// A point in the log, as the lowest in-place and the lowest compressed location after it. Both are needed, because an
/// in-place location cannot be compared with a compressed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LowerBound {
    pub(super) in_place: KeyLocation,
    pub(super) compressed: KeyLocation,
}

impl LowerBound {
    /// Before every record.
    pub(super) const START: Self = Self { in_place: KeyLocation(0), compressed: KeyLocation(0) };

    /// Whether a record is after this point.
    #[inline]
    pub(super) fn admits(self, location: KeyLocation) -> bool {
        let lowest = if location.is_compressed() { self.compressed } else { self.in_place };
        location >= lowest
    }
}
