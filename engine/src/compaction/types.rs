//! Inputs and results of a compaction pass.

use std::ops::ControlFlow;

use crate::error::Error;
use crate::types::Offset;

/// The offset range of a compaction pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleaningRange {
    /// The cleaner checkpoint: all lower offsets are already compacted.
    pub first_dirty_offset: Offset,
    /// Base offset of the first segment that must not be compacted.
    pub first_uncleanable_offset: Offset,
}

/// Settings of one cleaner thread.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CleanerConfig {
    /// Size of the key map (`log.cleaner.dedupe.buffer.size` divided by `log.cleaner.threads`). Three keys take 64
    /// bytes. Default 128 MiB.
    ///
    /// The map grows on demand, to at most 31 bytes per dirty offset. If it fills, or after 2²⁷ records, the rest of the log
    /// waits for the next pass. It stores 128-bit keyed hashes, because comparing keys would mean reading and decompressing older
    /// records again. Collisions cannot be crafted, and have a probability of 2⁻¹²⁶ per pair.
    pub dedupe_buffer_bytes: usize,
    /// `log.cleaner.io.buffer.load.factor`: the map's maximum load, above 0 and at most 1. Default 0.9.
    pub load_factor: f64,
    /// Whether to verify before each swap that every key's latest record is intact. `__transaction_state` is always
    /// verified. This rereads all rewritten data. Default false.
    pub checks_all: bool,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self { dedupe_buffer_bytes: 128 << 20, load_factor: 0.9, checks_all: false }
    }
}

/// The position of a live record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LivePosition {
    /// Base offset of its segment.
    pub base_offset: Offset,
    /// Byte position of its batch in the segment.
    pub position: u32,
    /// Its zero-based index in the batch.
    pub index: u32,
}

/// A range of batches that compaction relocated. A partly retained batch has its own range, and its records are
/// reindexed in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moved {
    /// The old segment's base offset and the byte position in it.
    pub from: (Offset, u32),
    /// The old length in bytes.
    pub len: u32,
    /// The new segment's base offset and the byte position in it.
    pub to: (Offset, u32),
    /// Whether the batch's tombstones were deleted. It is always all or none.
    pub drops_tombstones: bool,
}

/// The result of a compaction pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleaningReport {
    /// The new first dirty offset. It is before the end of the requested range if the key map filled up.
    pub end_offset: Offset,
    /// Distinct keys in the dirty range.
    pub keys: usize,
    /// Segments scanned.
    pub segments: usize,
    /// Segments replaced.
    pub replaced: usize,
    /// Segments written.
    pub written: usize,
    /// Size of the scanned segments before compaction.
    pub bytes_before: u64,
    /// Their size after compaction.
    pub bytes_after: u64,
    /// Records scanned, including markers.
    pub records_before: u64,
    /// Records retained.
    pub records_after: u64,
    /// Records without a key, which are removed.
    pub invalid_records: u64,
}

/// Bytes between calls to the throttle.
const STRIDE: u64 = 1 << 20;

/// Counts I/O bytes and periodically calls the throttle, which may cancel.
pub(super) struct Pace<'a> {
    pub(super) ask: &'a dyn Fn(u64) -> ControlFlow<()>,
    pub(super) spent: u64,
}

impl Pace<'_> {
    /// # Errors
    /// [`Error::Cancelled`]
    #[inline]
    pub(super) fn spend(&mut self, bytes: u64) -> Result<(), Error> {
        self.spent += bytes;
        if self.spent < STRIDE { Ok(()) } else { self.settle() }
    }

    /// Reports the outstanding bytes now.
    ///
    /// # Errors
    /// [`Error::Cancelled`]
    pub(super) fn settle(&mut self) -> Result<(), Error> {
        match (self.ask)(std::mem::take(&mut self.spent)) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Error::Cancelled),
        }
    }
}
