//! Completes decided transactions: hands their markers to the sender, then queues their final records.
//!
//! The final record, CompleteCommit or CompleteAbort, may be written only after every partition has its marker.

use std::sync::Arc;

use super::append_queue::IdChange;
use super::ids::IdStatus;
use super::replies::Replies;
use super::shard::{Shard, ShardState};
use crate::coordinator::state_machine::{Completion, PartitionSet, TransactionVersion};
use crate::format::batch::TransactionMarker;
use crate::format::transaction_log::TransactionState::{PrepareAbort, PrepareCommit};

/// A committed or aborted transaction whose marker must be written to its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecidedTransaction {
    /// The transactional id.
    pub transactional_id: Arc<[u8]>,
    /// The marker.
    pub marker: TransactionMarker,
    /// The transaction version with which leaders validate the marker.
    pub transaction_version: TransactionVersion,
    /// The partitions that still need the marker.
    pub partitions: PartitionSet,
}

impl Shard {
    /// Takes up to `count_max` newly decided transactions. The caller must retry their markers until it can call
    /// [`markers_written`](Self::markers_written). Returns none until the loaded records are replicated.
    pub fn take_decided(&self, count_max: usize) -> Vec<DecidedTransaction> {
        let mut inner = self.inner.lock();
        if inner.has_ended || !self.is_load_replicated() {
            return Vec::new();
        }

        let count = inner.decided.len().min(count_max);
        let slots: Vec<usize> = inner.decided.drain(..count).collect();
        let decided_transaction = |slot: usize| {
            let id_state = inner.ids.get(slot)?;
            let completion = inner.completions.get(&slot)?;
            let marker = completion.marker(self.leadership.epoch);
            // Assert this in release builds too, because a wrong marker cannot be undone.
            let decision = if marker.end.committed { PrepareCommit } else { PrepareAbort };
            assert_eq!(
                id_state.transaction.state(),
                decision,
                "a marker does not match the acknowledged decision"
            );
            debug_assert!(id_state.offset < self.log.high_watermark(), "the decision can still be truncated");
            Some(DecidedTransaction {
                transactional_id: Arc::clone(&id_state.id),
                marker,
                transaction_version: completion.transaction_version(),
                partitions: id_state.transaction.partitions().clone(),
            })
        };
        slots.into_iter().filter_map(decided_transaction).collect()
    }

    /// Returns whether [`take_decided`](Self::take_decided) would return a transaction.
    pub fn has_decided(&self) -> bool {
        let inner = self.inner.lock();
        !inner.has_ended && !inner.decided.is_empty() && self.is_load_replicated()
    }

    /// Records that `partitions` have the marker or were deleted. Queues the transaction's final record once no
    /// partition remains.
    pub fn markers_written(&self, decided: &DecidedTransaction, partitions: &PartitionSet, now_ms: i64) {
        let mut inner = self.inner.lock();
        let IdStatus::Decoded(slot) = inner.ids.find(&decided.transactional_id) else { return };
        if inner.has_ended {
            return;
        }

        // A late response may belong to an earlier transaction of the id.
        let is_same = |completion: &Completion| completion.marker(self.leadership.epoch) == decided.marker;
        if !inner.completions.get(&slot).is_some_and(is_same) {
            return;
        }

        let Some(id_state) = inner.ids.get_mut(slot) else { return };
        let removed = id_state.transaction.remove_partitions(partitions);
        if removed.is_ok() {
            self.try_complete(&mut inner, slot, now_ms);
        }
    }

    /// Schedules the markers of a decided transaction, if it has any partitions.
    pub(super) fn begin_completion(
        &self,
        inner: &mut ShardState,
        slot: usize,
        completion: Completion,
        now_ms: i64,
    ) {
        let earlier = inner.completions.insert(slot, completion);
        debug_assert!(earlier.is_none(), "an id has two transactions that await markers");
        self.try_complete(inner, slot, now_ms);
        // If the transaction has no partitions, `try_complete` has just queued its final record and removed it.
        if inner.completions.contains_key(&slot) {
            inner.decided.push_back(slot);
            // Any thread may acknowledge the decision, but only the serving thread sends markers. Wake it when the
            // queue becomes non-empty.
            if inner.decided.len() == 1 {
                self.notify();
            }
        }
    }

    /// Queues the final record if all markers are written.
    fn try_complete(&self, inner: &mut ShardState, slot: usize, now_ms: i64) {
        let Some(completion) = inner.completions.get(&slot) else { return };
        let Some(id_state) = inner.ids.get(slot) else { return };
        let Some(transit) = completion.transit(&id_state.transaction) else { return };

        inner.completions.remove(&slot);
        let change = IdChange { slot, transit, reply: None };
        // No request waits for this record.
        self.enqueue(inner, change, now_ms, &mut Replies::default());
    }
}
