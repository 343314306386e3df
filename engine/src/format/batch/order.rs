//! The rule for the offsets of a segment's batches.
//!
//! No CRC covers a base offset, so only the neighbouring batches can confirm it. A batch that starts exactly where the
//! previous batch ended is accepted. A batch that starts after a gap must also end before the next batch starts. Every
//! batch must end within the segment's range.
//!
//! So in a log without gaps, a corrupt base offset is detected at the batch that has it. If it is too low, it overlaps
//! the previous batch. If it is too high, it leaves a gap and reaches into the next batch.

use crate::format::types::Offset;

/// An offset that contradicts its neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OffsetError {
    /// The offset is not above the previous offset.
    #[error("offset out of order: found {found}, expected at least {expected}")]
    GoesBack {
        /// The minimum valid offset.
        expected: Offset,
        /// The offset found.
        found: Offset,
    },
    /// The offset is outside its segment, or reaches into the next batch.
    #[error("offset {found} is above {last}, the maximum for its batch or segment")]
    TooLarge {
        /// The offset found.
        found: Offset,
        /// The maximum valid offset.
        last: Offset,
    },
}

/// The offsets that the remaining batches of a segment may have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OffsetOrder {
    /// The offset after the previous batch.
    pub(crate) next: Offset,
    /// The highest offset of the segment.
    pub(crate) last: Offset,
}

impl OffsetOrder {
    /// Checks the base and last offset of the next batch. `after` is the bytes of the segment that follow this batch.
    #[inline(always)]
    pub(crate) fn check(&self, base: Offset, last: Offset, after: &[u8]) -> Result<(), OffsetError> {
        if base < self.next {
            return Err(OffsetError::GoesBack { expected: self.next, found: base });
        }
        if last > self.last {
            return Err(OffsetError::TooLarge { found: last, last: self.last });
        }
        if base == self.next { Ok(()) } else { check_before_next_batch(last, after) }
    }
}

/// Checks that the last offset of a batch is below the base offset of the batch at the start of `after`, if there is
/// one.
#[inline(always)]
pub(crate) fn check_before_next_batch(last: Offset, after: &[u8]) -> Result<(), OffsetError> {
    match after.first_chunk().map(|field| i64::from_be_bytes(*field)) {
        Some(next) if next <= last.0 => {
            Err(OffsetError::TooLarge { found: last, last: Offset(next.saturating_sub(1)) })
        }
        _ => Ok(()),
    }
}
