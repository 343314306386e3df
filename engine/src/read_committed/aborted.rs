//! Tells a reader which batches belong to aborted transactions.
//!
//! A fetch lists each aborted transaction only by its producer and first offset. From that offset to the producer's
//! ABORT marker, all of the producer's transactional batches are aborted.

use std::collections::HashSet;
use std::sync::LazyLock;

use crate::format::batch::BatchFrame;
use crate::format::types::{Offset, ProducerId};
use crate::sys::producer_hash::ProducerHash;

/// The keys that all filters hash with. Drawing new ones would take a noticeable part of a small fetch.
static HASH: LazyLock<ProducerHash> = LazyLock::new(ProducerHash::default);

/// The aborted transactions that a reader has not finished. The filter must see the batches in log order.
#[derive(Debug)]
pub(super) struct AbortFilter {
    /// The transactions that the reader has not reached yet, in descending order of first offset.
    ahead: Vec<(Offset, ProducerId)>,
    /// The producers whose aborted transaction has begun, and whose marker is still to come.
    open: HashSet<ProducerId, ProducerHash>,
}

impl Default for AbortFilter {
    #[inline]
    fn default() -> Self {
        Self { ahead: Vec::new(), open: HashSet::with_hasher(*HASH) }
    }
}

impl AbortFilter {
    /// A filter for batches of which the first ends at or after `reached`.
    pub(super) fn new(aborted: impl IntoIterator<Item = (ProducerId, Offset)>, reached: Offset) -> Self {
        // Among many producers, most transactions have begun before the first batch. Only the others need sorting.
        let mut filter = Self::default();
        let mut begun = Vec::new();
        for (producer_id, first_offset) in aborted {
            if first_offset <= reached {
                begun.push(producer_id);
            } else {
                filter.ahead.push((first_offset, producer_id));
            }
        }
        filter.open.extend(begun);
        filter.ahead.sort_unstable_by_key(|(first_offset, _)| std::cmp::Reverse(*first_offset));
        filter
    }

    /// Whether a batch or marker belongs to an aborted transaction. The call also advances the filter to this batch.
    #[inline(always)]
    pub(super) fn contains(&mut self, frame: &BatchFrame<'_>) -> bool {
        let has_no_aborts = self.ahead.is_empty() && self.open.is_empty();
        // A negative id means that the batch has no producer.
        if has_no_aborts || frame.producer_id().0 < 0 {
            return false;
        }

        while let Some(&(first_offset, producer_id)) = self.ahead.last()
            && first_offset <= frame.last_offset()
        {
            self.ahead.pop();
            self.open.insert(producer_id);
        }
        frame.is_transactional() && self.open.contains(&frame.producer_id())
    }

    /// Ends a producer's transaction at its ABORT marker.
    pub(super) fn end(&mut self, producer_id: ProducerId) {
        self.open.remove(&producer_id);
    }
}
