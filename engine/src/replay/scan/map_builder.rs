//! The two parts of a scan that depend on the kind of log: reading records, and building a map from them.

use std::fmt::Debug;
use std::ops::Range;

use super::context::Context;
use super::partition_scan::PartitionContext;
use super::scan::{BatchFailure, Scan, SegmentContext, Window};
use crate::batch::Batch;
use crate::error::Error;
use crate::log::LogListing;
use crate::replay::transactions::Group;

/// The records that one thread has read and not yet applied.
pub(crate) trait Candidates: Debug + Default {
    /// Bytes of copied records after which the candidates must be applied.
    const COPIED_BYTES_MAX: usize = 4 << 20;
    /// The most that a single thread scans before it applies, if that is less than a chunk. Several threads take whole
    /// chunks, because each waits until the previous chunk is scanned.
    const STEP_BYTES: usize = usize::MAX;
    /// Whether the candidates refer to the scanned bytes. If not, a chunk can be read in pieces.
    const NEEDS_WINDOW: bool = true;
    /// Whether the log can be older than message format 2. The slow path converts such messages to batches.
    const ACCEPTS_LEGACY: bool = true;

    /// Reads batches that start within `positions` on the fast path, and counts them. Whatever this does not
    /// accept goes to [`read_batch`](Self::read_batch).
    fn read_group(
        scan: &mut Scan<'_, Self>,
        segment: &SegmentContext<'_>,
        window: Window<'_>,
        positions: Range<usize>,
    ) -> Group;

    /// Reads and counts the records of a batch whose CRC and offsets are valid. After an error, no candidate was added.
    fn read_batch(
        scan: &mut Scan<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure>;

    /// The transactional id in a key, for error messages.
    fn transactional_id(_key: &[u8]) -> Option<&[u8]> {
        None
    }

    fn len(&self) -> usize;

    /// Whether the candidates should be applied now.
    fn is_full(&self) -> bool;

    /// Drops the candidates. Keeps the buffers.
    fn clear(&mut self);

    /// Drops whatever belongs to the current partition.
    fn leave(&mut self) {}
}

/// The part of a log that some candidates come from.
pub(crate) struct Scanned<'a> {
    /// The bytes that they refer to.
    pub(crate) window: &'a [u8],
    /// The addresses of the batches.
    pub(crate) addresses: Range<u64>,
    /// Whether no other thread works on the partition. It is only a hint.
    pub(crate) is_alone: bool,
}

/// A partition's map while it loads. Any thread may apply any part of the log, in any order.
pub(crate) trait MapBuilder: Debug + Send + Sync + Sized {
    type Candidates: Candidates;
    type Built;

    /// Whether the map refers to the log, so that its segments must stay mapped.
    fn keeps_mappings(_log: &LogListing, _context: &Context<'_>) -> bool {
        false
    }

    /// An empty map. It replaces any earlier one in the memory budget.
    fn new(partition: &PartitionContext<'_>) -> Result<Self, Error>;

    /// Applies candidates, and updates the partition's memory use and key count.
    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut Self::Candidates,
        scanned: Scanned<'_>,
    ) -> Result<(), Error>;

    /// Completes the map, after the whole log was applied.
    fn finish(self, partition: &PartitionContext<'_>) -> Result<Self::Built, Error>;
}
