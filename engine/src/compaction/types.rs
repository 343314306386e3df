//! Inputs and results of a compaction pass.

use std::ops::ControlFlow;

use crate::error::Error;
use crate::types::Offset;

/// Where a cleaning begins and ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleaningRange {
    /// Everything below was cleaned before (the cleaner's checkpoint).
    pub first_dirty_offset: Offset,
    /// Base offset of the first segment that must stay as it is.
    pub first_uncleanable_offset: Offset,
}

/// What one cleaning thread may take.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CleanerConfig {
    /// Bytes of the map of keys (`log.cleaner.dedupe.buffer.size` over `log.cleaner.threads`). 64 for three keys;
    /// default 128 MiB.
    pub dedupe_buffer_bytes: usize,
    /// How full it may become, above 0 and at most 1 (`log.cleaner.io.buffer.load.factor`). Default 0.9.
    pub load_factor: f64,
    /// Whether every replacement is checked before it is made, as those of `__transaction_state` always are: that the newest
    /// record of each key stays, as it was. Costs another look at everything that is rewritten. Default false.
    pub checks_all: bool,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self { dedupe_buffer_bytes: 128 << 20, load_factor: 0.9, checks_all: false }
    }
}

/// Where a live record lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LivePosition {
    /// Base offset of its segment.
    pub base_offset: Offset,
    /// Byte position of its batch there.
    pub position: u32,
    /// Its number in the batch, from 0.
    pub index: u32,
}

/// Bytes that have another place after a cleaning: whole batches, copied. Where only some records of a batch are left, it is
/// alone in such a range, and its records are numbered anew in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moved {
    /// Base offset of the segment that had them, and the byte position of the first one there.
    pub from: (Offset, u32),
    /// Bytes that they had.
    pub len: u32,
    /// Where they lie now.
    pub to: (Offset, u32),
    /// Whether tombstones are among the records that are gone from the batch: either all of them are or none.
    pub drops_tombstones: bool,
}

/// What a cleaning did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleaningReport {
    /// The first dirty offset from now on. Below the end of what was to be cleaned where the map of keys was full: the rest
    /// is for the next cleaning.
    pub end_offset: Offset,
    /// Different keys of the part that was new.
    pub keys: usize,
    /// Segments that were looked at.
    pub segments: usize,
    /// Segments that were replaced, and by how many.
    pub replaced: usize,
    /// Segments that took their place.
    pub written: usize,
    /// Bytes of the segments that were looked at, before.
    pub bytes_before: u64,
    /// Their bytes now.
    pub bytes_after: u64,
    /// Records that were looked at, markers among them.
    pub records_before: u64,
    /// Those that are left.
    pub records_after: u64,
    /// Records without a key, which are removed.
    pub invalid_records: u64,
}

/// Bytes after which whoever gives the pace is asked.
const STRIDE: u64 = 1 << 20;

/// Counts bytes, and asks from time to time whether to go on.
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

    /// Tells of what was not told yet, however little it is.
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
