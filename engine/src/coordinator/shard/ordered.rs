//! The coordinator's part of an *ordered* commit: a `Store` commit whose steps follow each other without waiting for
//! syncs.
//!
//! A transaction writes three records: Ongoing, PrepareCommit (or PrepareAbort) and the final record. Normally each
//! must be durable before the next step. A store's journal keeps the appends of all logs in order, so here they can
//! all be queued at once.
//!
//! No request, timeout or expiration can touch a pending id. Here the id stays pending from the first step to the last.
//! The steps run on a copy of its state, which replaces the original once all three records are durable.
//!
//! The store calls `begin_ordered`, `decide` and `complete`, each followed by `queue_ordered`, and then
//! `finish_ordered`.

use std::sync::Arc;

use super::shard::Shard;
use crate::coordinator::state_machine::TransactionVersion::V2;
use crate::coordinator::state_machine::{
    AppendFailure, Completion, CoordinatorError, PartitionSet, ProducerIdAndEpoch, Step,
    TransactionStateMachine, TransitMetadata, known as require_known,
};
use crate::format::error::kafka;
use crate::format::transaction_log::{TransactionState, encode_key};
use crate::format::types::{Offset, ProducerId};
use crate::log::append::CoordinatorRecord;
use crate::log::{AppendError, MarkerRequest};

/// An upper bound for a batch's framing plus the bytes by which a PrepareCommit record exceeds the Ongoing record.
const RECORD_OVERHEAD: usize = 128;

/// A transaction between [`Shard::begin_ordered`] and [`Shard::finish_ordered`].
#[derive(Debug)]
pub(crate) struct OrderedTransaction {
    /// The shard that serves the id's partition of `__transaction_state`.
    pub(crate) shard: Arc<Shard>,
    /// The index of the id's original state in the shard's memory.
    slot: usize,
    /// The copy of the id's state on which the steps run.
    state: TransactionStateMachine,
    /// The next producer id, if this transaction exhausts the epoch.
    fresh: Option<ProducerId>,
    /// The marker and the final record, once the transaction is decided.
    completion: Option<Completion>,
    /// The key and the value of the record for `state`.
    record: Vec<u8>,
    /// The length of the key at the start of `record`.
    key_bytes: usize,
    /// The offset of the last record that was queued.
    offset: Offset,
    /// The transaction state in the last record that was queued.
    queued: Option<TransactionState>,
}

impl Shard {
    /// Starts a transaction, whose Ongoing record must be [queued](Self::queue_ordered) next. `bytes_max` is the log's
    /// limit for a batch.
    pub(crate) fn begin_ordered(
        self: &Arc<Self>,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        bytes_max: usize,
        now_ms: i64,
    ) -> Result<OrderedTransaction, CoordinatorError> {
        self.with_id(id, |inner, slot| {
            let slot = require_known(slot)?;
            let decoded = require_known(inner.ids.get_mut(slot))?;
            let mut state = decoded.transaction.clone();
            let transit = require_append(state.add_partitions(producer, partitions, V2, now_ms)?)?;
            // `add_partitions` has only marked `state` as pending. The shard gets that version below, once nothing can
            // fail any more, and keeps it until `finish_ordered`.
            let pending = state.clone();

            let mut record = Vec::with_capacity(RECORD_OVERHEAD);
            let too_large = CoordinatorError::from(AppendFailure::new(kafka::MESSAGE_TOO_LARGE));
            encode_key(id, &mut record).map_err(|_| too_large)?;
            let mut begun = OrderedTransaction {
                shard: Arc::clone(self),
                slot,
                state,
                fresh: None,
                completion: None,
                key_bytes: record.len(),
                record,
                offset: Offset(-1),
                queued: None,
            };
            begun.advance(transit, now_ms)?;

            // The later steps must not fail. So check now that their records will fit, and allocate the new producer id
            // if the commit will need one.
            if begun.record.len() + RECORD_OVERHEAD > bytes_max {
                return Err(too_large);
            }
            if begun.state.is_epoch_exhausted() {
                begun.fresh =
                    Some(self.producer_ids.next().ok_or(CoordinatorError::CoordinatorNotAvailable)?);
            }

            decoded.transaction = pending;
            Ok(begun)
        })?
    }

    /// Queues the current record of each transaction in the journal, in appends of at most `bytes_max`. Returns the
    /// offset after the last one.
    pub(crate) fn queue_ordered(
        &self,
        mut transactions: &mut [&mut OrderedTransaction],
        bytes_max: usize,
        now_ms: i64,
    ) -> Result<Offset, AppendError> {
        let _appending = self.appending.lock();
        let mut end = Offset(0);
        while !transactions.is_empty() {
            let count = count_fitting(transactions, bytes_max);
            let piece = transactions.split_off_mut(..count).unwrap_or_default();

            let records = piece.iter().map(|transaction| {
                let (key, value) = transaction.record.split_at(transaction.key_bytes);
                let timestamp_ms = now_ms.max(transaction.state.last_update_timestamp_ms());
                CoordinatorRecord { timestamp_ms, key, value: Some(value) }
            });
            let Some(info) = self.log.queue_records(records, self.leadership.epoch, now_ms)? else { break };
            for (transaction, offset) in piece.iter_mut().zip(info.first_offset.0..) {
                transaction.offset = Offset(offset);
                transaction.queued = Some(transaction.state.state());
            }
            end = info.last_offset.next();
        }
        Ok(end)
    }

    /// Publishes the final states, once the high watermark has passed their records.
    pub(crate) fn finish_ordered(&self, transactions: &[&mut OrderedTransaction], now_ms: i64) {
        self.acknowledge(now_ms);
        let mut inner = self.inner.lock();
        for OrderedTransaction { slot, state, offset, .. } in transactions.iter().map(|one| &**one) {
            debug_assert!(
                *offset < self.log.durable_offset(),
                "a commit ends before offset {offset} is durable"
            );
            inner.acknowledged_to = inner.acknowledged_to.max(offset.next());
            if let Some(decoded) = inner.ids.get_mut(*slot) {
                debug_assert_eq!(
                    decoded.transaction.pending_state(),
                    Some(TransactionState::Ongoing),
                    "an id has changed during its commit"
                );
                decoded.transaction = state.clone();
                decoded.offset = *offset;
            }
        }
    }
}

impl OrderedTransaction {
    /// Moves to PrepareCommit or PrepareAbort, and returns the marker to write after that record.
    pub(crate) fn decide(&mut self, committed: bool, now_ms: i64) -> Result<MarkerRequest, CoordinatorError> {
        let transit =
            require_append(self.state.end(self.state.producer(), committed, V2, self.fresh, now_ms)?)?;
        self.advance(transit, now_ms)?;
        let completion = self.completion.as_ref().ok_or(CoordinatorError::InvalidTxnState)?;
        Ok(MarkerRequest {
            marker: completion.marker(self.shard.leadership.epoch),
            transaction_version: V2.level(),
        })
    }

    /// Moves to CompleteCommit or CompleteAbort, once the markers are queued.
    pub(crate) fn complete(&mut self, now_ms: i64) -> Result<(), CoordinatorError> {
        self.state.partitions = PartitionSet::EMPTY;
        let transit = self.completion.take().and_then(|completion| completion.transit(&self.state));
        self.advance(transit.ok_or(CoordinatorError::InvalidTxnState)?, now_ms)
    }

    /// The transaction state in the latest record that was queued in the journal.
    pub(crate) fn queued_state(&self) -> Option<TransactionState> {
        self.queued
    }

    /// The current producer id and epoch. After completion, they are the ones for the next transaction.
    pub(crate) fn producer(&self) -> ProducerIdAndEpoch {
        self.state.producer()
    }

    /// Encodes the record of a transition and applies it to the copy, without waiting for an acknowledgement.
    fn advance(&mut self, transit: TransitMetadata, now_ms: i64) -> Result<(), CoordinatorError> {
        let version = self.shard.leadership.transaction_version.value_version();
        self.record.truncate(self.key_bytes);
        let encoded = transit.target().encode(version, &mut self.record);
        encoded.map_err(|_| AppendFailure::new(kafka::UNKNOWN_SERVER_ERROR))?;
        self.completion = self.state.complete(transit, now_ms)?.completion;
        Ok(())
    }
}

/// The number of leading `transactions` whose records fit in one append of `bytes_max`. It is at least one.
fn count_fitting(transactions: &[&mut OrderedTransaction], bytes_max: usize) -> usize {
    let mut bytes = 0;
    for (index, transaction) in transactions.iter().enumerate() {
        bytes += transaction.record.len() + RECORD_OVERHEAD;
        if bytes > bytes_max {
            return index.max(1);
        }
    }
    transactions.len().max(1)
}

/// The transition of a step that must append a record.
fn require_append(step: Step) -> Result<TransitMetadata, CoordinatorError> {
    match step {
        Step::Append(transit) => Ok(transit),
        Step::Answer(_) | Step::AllocateProducerId => Err(CoordinatorError::InvalidTxnState),
    }
}
