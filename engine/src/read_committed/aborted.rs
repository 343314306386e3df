//! Tells a reader which batches belong to aborted transactions.
//!
//! A fetch lists each aborted transaction only by its producer and first offset. From that offset to the producer's
//! ABORT marker, all of the producer's transactional batches are aborted.

use std::collections::BTreeSet;

use crate::batch::BatchFrame;
use crate::types::{Offset, ProducerId};

/// The aborted transactions that a reader has not finished. The filter must see the batches in log order.
#[derive(Debug, Default)]
pub(super) struct AbortFilter {
    /// The transactions that the reader has not reached yet, in descending order of first offset.
    ahead: Vec<(Offset, ProducerId)>,
    /// The producers whose aborted transaction has begun, and whose marker is still to come.
    open: BTreeSet<ProducerId>,
}

impl AbortFilter {
    pub(super) fn new(aborted: impl IntoIterator<Item = (ProducerId, Offset)>) -> Self {
        let mut ahead: Vec<_> = aborted.into_iter().map(|(producer, first)| (first, producer)).collect();
        ahead.sort_unstable_by(|one, other| other.cmp(one));
        Self { ahead, open: BTreeSet::new() }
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
