//! Transactions that are decided: their markers, and their last record.

use std::sync::Arc;

use super::append_queue::Change;
use super::replies::Replies;
use super::state::{Inner, Shard};
use crate::batch::TransactionMarker;
use crate::coordinator::state_machine::{Completion, PartitionSet, TransactionVersion};

/// Markers that are to be written: the same one to each of the partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecidedTransaction {
    /// Whose transaction it is.
    pub transactional_id: Arc<[u8]>,
    /// The marker.
    pub marker: TransactionMarker,
    /// The version of transactions by which leaders judge it.
    pub transaction_version: TransactionVersion,
    /// Where it is missing.
    pub partitions: PartitionSet,
}

impl Shard {
    /// Some of the transactions that were decided since the last call: their markers are to be written now, and again until
    /// [`markers_written`](Self::markers_written) says that they are. None as long as what was loaded may yet be lost.
    pub fn take_decided(&self, count_max: usize) -> Vec<DecidedTransaction> {
        let mut inner = self.inner.lock();
        if inner.has_ended || self.log.high_watermark() < self.elected_at {
            return Vec::new();
        }
        let count = inner.decided.len().min(count_max);
        let decided: Vec<usize> = inner.decided.drain(..count).collect();
        let task = |slot: usize| {
            let (known, completion) = (inner.ids.get(slot)?, inner.completions.get(&slot)?);
            Some(DecidedTransaction {
                transactional_id: Arc::clone(&known.id),
                marker: completion.marker(self.leadership.epoch),
                transaction_version: completion.transaction_version(),
                partitions: known.transaction.partitions().clone(),
            })
        };
        decided.into_iter().filter_map(task).collect()
    }

    /// Whether [`take_decided`](Self::take_decided) would give any.
    pub fn has_decided(&self) -> bool {
        let inner = self.inner.lock();
        !inner.has_ended && !inner.decided.is_empty() && self.log.high_watermark() >= self.elected_at
    }

    /// The markers of a transaction are written to these partitions, or are not needed there, as they were deleted. Once none
    /// is missing the last record of the transaction waits to be appended.
    pub fn markers_written(&self, decided: &DecidedTransaction, partitions: &PartitionSet, now_ms: i64) {
        let mut inner = self.inner.lock();
        let slot = inner.ids.find(&decided.transactional_id).ok().flatten();
        let Some(slot) = slot.filter(|_| !inner.has_ended) else { return };
        // An answer that comes late may be about another transaction of the id.
        let is_same = |completion: &Completion| completion.marker(self.leadership.epoch) == decided.marker;
        if !inner.completions.get(&slot).is_some_and(is_same) {
            return;
        }
        let known = inner.ids.get_mut(slot);
        if known.is_some_and(|known| known.transaction.remove_partitions(partitions).is_ok()) {
            self.try_complete(&mut inner, slot, now_ms);
        }
    }

    /// Has the markers of a decided transaction sent. One without a partition waits for none.
    pub(super) fn begin_completion(
        &self,
        inner: &mut Inner,
        slot: usize,
        completion: Completion,
        now_ms: i64,
    ) {
        inner.completions.insert(slot, completion);
        self.try_complete(inner, slot, now_ms);
        if inner.completions.contains_key(&slot) {
            inner.decided.push_back(slot);
        }
    }

    /// Has the last record of a decided transaction written if no marker is missing.
    fn try_complete(&self, inner: &mut Inner, slot: usize, now_ms: i64) {
        let (completion, known) = (inner.completions.get(&slot), inner.ids.get(slot));
        let transit =
            completion.zip(known).and_then(|(completion, known)| completion.transit(&known.transaction));
        if let Some(transit) = transit {
            inner.completions.remove(&slot);
            let change = Change { slot, transit, reply: None };
            // Nobody waits for an answer.
            self.enqueue(inner, change, now_ms, &mut Replies::default());
        }
    }
}
