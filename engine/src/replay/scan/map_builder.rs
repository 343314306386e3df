//! The interface through which a scan fills the map of one kind of log.
//!
//! Each thread hands the candidates of its chunk to the partition's [`MapBuilder`], which all threads share. Their
//! addresses tell which of two records is newer, so the order of the chunks does not matter.

use std::fmt::Debug;
use std::ops::Range;

use super::context::LoadContext;
use super::partition_context::PartitionContext;
use super::scan::Candidates;
use crate::format::error::Error;
use crate::log::LogListing;

/// The part of a log that some candidates come from.
pub(crate) struct ScannedChunk<'a> {
    /// The log bytes that the candidates refer to.
    pub(crate) window: &'a [u8],
    /// The addresses of the batches.
    pub(crate) addresses: Range<u64>,
    /// Whether no other thread works on the partition. It is only a hint.
    pub(crate) is_alone: bool,
}

/// A partition's map while it loads. Any thread may apply any part of the log, in any order.
pub(crate) trait MapBuilder: Debug + Send + Sync + Sized {
    /// What a thread collects from a chunk.
    type Candidates: Candidates;
    /// The finished map.
    type Built;
    /// What the builder must know about the partition besides its bytes.
    type Input: Debug + Sync;

    /// Whether the map refers to the log, so that its segments must stay mapped.
    fn keeps_mappings(_log: &LogListing, _context: &LoadContext<'_>) -> bool {
        false
    }

    /// Creates an empty map. It takes over the share of the memory budget that any earlier map of the partition had.
    fn new(partition: &PartitionContext<'_>, input: &Self::Input) -> Result<Self, Error>;

    /// Applies candidates, and updates the partition's memory use and key count.
    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut Self::Candidates,
        scanned: ScannedChunk<'_>,
    ) -> Result<(), Error>;

    /// Completes the map, after the whole log was applied.
    fn finish(self, partition: &PartitionContext<'_>) -> Result<Self::Built, Error>;
}
