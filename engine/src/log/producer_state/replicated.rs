//! Applies the batches that a follower has fetched. The phases match [those of a leader](super::append).
//!
//! The leader has validated these batches, so only two things can be wrong: a marker is unreadable, or a batch that is
//! not transactional is inside its producer's transaction. Ruling those out rarely needs any producer's state. So the
//! first phase keeps none, and the second reads the headers again.

use std::collections::HashSet;

use super::rules::{BatchContent, ProducerAppendOrigin};
use super::transactions::CompletedTransaction;
use super::{ProducerRejection, ProducerStateManager};
use crate::format::batch::BatchFrame;
use crate::format::types::{Offset, ProducerId};

/// The kinds of batch in one append, among those that have a producer id.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchKinds {
    has_transactional: bool,
    /// Whether a data batch is not transactional.
    has_idempotent: bool,
    has_unreadable_marker: bool,
}

impl BatchKinds {
    #[inline(always)]
    pub(crate) fn add(&mut self, frame: &BatchFrame<'_>) {
        if !frame.producer_id().is_some() {
            return;
        }
        if frame.is_control() {
            self.has_unreadable_marker |= BatchContent::of(frame).is_err();
        } else if frame.is_transactional() {
            self.has_transactional = true;
        } else {
            self.has_idempotent = true;
        }
    }
}

impl ProducerStateManager {
    /// Accepts the same batches as [`analyze_batch`](Self::analyze_batch) does for replicated ones, and changes nothing.
    /// `kinds` must describe `frames`.
    pub(crate) fn check_replicated<'b>(
        &self,
        kinds: BatchKinds,
        frames: impl Iterator<Item = BatchFrame<'b>> + Clone,
    ) -> Result<(), ProducerRejection> {
        let frames = frames.filter(|frame| frame.producer_id().is_some());
        if self.are_surely_valid(kinds, frames.clone()) {
            return Ok(());
        }

        // A replicated batch needs no guard, and its transaction version is not checked.
        let guard = None;
        let transaction_version = 0;
        let mut analysis = self.begin_analysis(ProducerAppendOrigin::Replication);
        for frame in frames {
            self.analyze_batch(&mut analysis, &frame, guard, transaction_version)?;
        }
        Ok(())
    }

    /// Whether all markers are readable, and no producer mixes transactions with other batches. No client does that.
    fn are_surely_valid<'b>(&self, kinds: BatchKinds, frames: impl Iterator<Item = BatchFrame<'b>>) -> bool {
        if kinds.has_unreadable_marker {
            return false;
        }
        let has_transactions = kinds.has_transactional || self.transactions.open().next().is_some();
        if !kinds.has_idempotent || !has_transactions {
            return true;
        }

        // The partition has both kinds of producer.
        let mut data = frames.filter(|frame| !frame.is_control());
        let mut transactional = HashSet::with_hasher(self.producers.hasher());
        let is_open = |producer_id: ProducerId| {
            self.producers.active(producer_id).is_some_and(|entry| entry.current_txn_first_offset().is_some())
        };
        data.all(|frame| {
            let producer_id = frame.producer_id();
            if frame.is_transactional() {
                transactional.insert(producer_id);
                return true;
            }
            !transactional.contains(&producer_id) && !is_open(producer_id)
        })
    }

    /// Like [`apply_analysis`](Self::apply_analysis), for written batches that have passed
    /// [`check_replicated`](Self::check_replicated).
    pub(crate) fn apply_replicated<'b>(
        &mut self,
        frames: impl Iterator<Item = BatchFrame<'b>>,
        log_end_offset: Offset,
    ) -> Vec<CompletedTransaction> {
        let mut completed = Vec::new();
        for frame in frames.filter(|frame| frame.producer_id().is_some()) {
            let content = BatchContent::of(&frame).expect("the markers were read before they were written");
            let slot = self.producers.insert(frame.producer_id());
            self.apply_batch(frame.producer_id(), slot, &content, &mut completed);
        }

        self.producers.evict_if_due();
        self.map_end_offset = log_end_offset;
        completed
    }
}
