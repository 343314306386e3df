//! The interface through which a scan fills the map of one kind of log.

use std::fmt::Debug;
use std::ops::Range;

use super::context::Context;
use super::partition_context::PartitionContext;
use super::scan::Candidates;
use crate::error::Error;
use crate::log::LogListing;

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
    /// What it must know about the partition besides its bytes.
    type Input: Debug + Sync;

    /// Whether the map refers to the log, so that its segments must stay mapped.
    fn keeps_mappings(_log: &LogListing, _context: &Context<'_>) -> bool {
        false
    }

    /// An empty map. It replaces any earlier one in the memory budget.
    fn new(partition: &PartitionContext<'_>, input: &Self::Input) -> Result<Self, Error>;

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
