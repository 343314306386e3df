//! Applies the batches of an append to the producer state, in two phases, so that a failed write leaves the state
//! unchanged.
//!
//! [`analyze_batch`](ProducerStateManager::analyze_batch) validates each batch without changing state. After the log
//! has written the batches, [`apply_analysis`](ProducerStateManager::apply_analysis) updates the state.
//!
//! | step of an append | call | changes |
//! |---|---|---|
//! | validate | [`begin_analysis`](ProducerStateManager::begin_analysis), [`analyze_batch`](ProducerStateManager::analyze_batch) for each batch | nothing |
//! | write to the log | | |
//! | update the state | [`apply_analysis`](ProducerStateManager::apply_analysis) | producers, transactions |
//! | index aborted transactions | [`complete_transaction`](ProducerStateManager::complete_transaction) for each ended transaction | the last stable offset may advance |

use std::collections::HashMap;

use super::entry::{CachedBatch, StateEntry};
use super::rules::{BatchContent, Data, KnownState, Marker, ProducerAppendOrigin};
use super::transactions::CompletedTransaction;
use super::{BatchMetadata, ProducerRejection, ProducerStateManager, VerificationGuard, rules};
use crate::format::batch::{BatchFrame, decrement_sequence};
use crate::format::types::{Offset, ProducerId};
use crate::sys::producer_hash::ProducerHash;

/// The original append of a retried batch. The leader returns it to the producer and appends nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DuplicateBatch {
    /// Offset originally assigned to the first record.
    pub first_offset: Offset,
    /// Offset originally assigned to the last record.
    pub last_offset: Offset,
    /// The max timestamp, as Unix time in ms.
    pub timestamp: i64,
}

/// The pending producer state updates of one append. Dropping it without applying it has no effect.
///
/// Uses about 100 bytes for each batch after the first, and for each producer after the first.
#[derive(Clone, Debug)]
pub struct AppendAnalysis {
    origin: ProducerAppendOrigin,
    /// The first batch. It is separate from `later_batches` so that a single-batch append does not allocate.
    first_batch: Option<(ProducerId, BatchContent)>,
    later_batches: Vec<(ProducerId, BatchContent)>,
    /// The pending state of the latest batch's producer. It is separate from `other_producers` for the same reason.
    latest_producer: Option<(ProducerId, KnownState)>,
    /// The pending state of the other producers in this append.
    other_producers: HashMap<ProducerId, KnownState, ProducerHash>,
}

impl AppendAnalysis {
    /// Skips the leader's checks for all later batches, as for replicated ones. The caller guarantees that they only
    /// continue the batches that are already validated.
    pub(crate) fn trust_later_batches(&mut self) {
        self.origin = ProducerAppendOrigin::Replication;
    }

    /// The producer's pending state, if this append has changed it.
    fn pending_state(&self, producer_id: ProducerId) -> Option<KnownState> {
        match self.latest_producer {
            Some((id, known)) if id == producer_id => Some(known),
            _ => self.other_producers.get(&producer_id).copied(),
        }
    }

    /// Adds a validated batch. `known` is its producer's state after the batch.
    fn push(&mut self, producer_id: ProducerId, content: BatchContent, known: KnownState) {
        let previous = self.latest_producer.replace((producer_id, known));
        if let Some((previous_id, previous_state)) = previous
            && previous_id != producer_id
        {
            self.other_producers.insert(previous_id, previous_state);
        }
        match self.first_batch {
            None => self.first_batch = Some((producer_id, content)),
            Some(_) => self.later_batches.push((producer_id, content)),
        }
    }
}

impl ProducerStateManager {
    /// Starts the analysis of one append.
    #[doc(hidden)]
    pub fn begin_analysis(&self, origin: ProducerAppendOrigin) -> AppendAnalysis {
        let other_producers = HashMap::with_hasher(self.producers.hasher());
        AppendAnalysis {
            origin,
            first_batch: None,
            later_batches: Vec::new(),
            latest_producer: None,
            other_producers,
        }
    }

    /// Validates the next batch, whose offsets must be final. Batches without a producer id always pass.
    ///
    /// | argument | needed for |
    /// |---|---|
    /// | `guard` | a transactional batch that opens a transaction, if [verification](Self::set_transaction_verification) is on |
    /// | `transaction_version` | a marker that is not replicated: 0, 1 or 2 |
    ///
    /// Returns `Some` for a duplicate, in which case the caller must append nothing. Only applied batches
    /// count as originals, so a repeat within one append is rejected as out of order.
    ///
    /// Costs one hash lookup. A single-batch append does not allocate.
    ///
    /// # Errors
    /// [`ProducerRejection`], which maps to a Kafka error. A replicated batch fails only with
    /// [`NotTransactional`](ProducerRejection::NotTransactional) or for an unreadable marker.
    #[doc(hidden)]
    pub fn analyze_batch(
        &self,
        analysis: &mut AppendAnalysis,
        frame: &BatchFrame<'_>,
        guard: Option<VerificationGuard>,
        transaction_version: i16,
    ) -> Result<Option<DuplicateBatch>, ProducerRejection> {
        let producer_id = frame.producer_id();
        if !producer_id.is_some() {
            return Ok(None);
        }

        let content = BatchContent::of(frame)?;
        // `applied` is the producer's state before this append. `known` also includes the append's earlier batches.
        let applied = self.producers.get(producer_id);
        let applied = applied.as_deref();
        let known = analysis
            .pending_state(producer_id)
            .or_else(|| applied.map(KnownState::of))
            .unwrap_or(KnownState::NOTHING);
        let verification = self.verifications.get(producer_id);
        let origin = analysis.origin;

        match &content {
            BatchContent::Data(data) => {
                if origin == ProducerAppendOrigin::Client
                    && let Some(duplicate) = applied.and_then(|entry| entry.duplicate_of(data))
                {
                    return Ok(Some(duplicate));
                }

                let opens_transaction = data.is_transactional
                    && (known.current_txn_first_offset.is_none()
                        || known.producer_epoch != data.producer_epoch);
                if opens_transaction && origin != ProducerAppendOrigin::Replication {
                    // The epoch is checked first, so that a fenced producer gets that error even if it lacks a guard.
                    rules::check_epoch(producer_id, data.producer_epoch, &known, data.base_offset)?;
                    let is_verified = guard.is_some() && guard == verification.map(|entry| entry.guard);
                    if self.verifies_transactions && !is_verified {
                        return Err(ProducerRejection::NotVerified { producer_id, offset: data.base_offset });
                    }
                }

                rules::check_data(producer_id, data, &known, verification, origin)?;
            }
            BatchContent::Marker(marker) if origin != ProducerAppendOrigin::Replication => {
                rules::check_marker(producer_id, marker, &known, transaction_version)?;
            }
            BatchContent::Marker(_) | BatchContent::EmptyControl { .. } => {}
        }

        let known = known.after(&content);
        analysis.push(producer_id, content, known);
        Ok(None)
    }

    /// Applies an analysis after its batches were written, with `log_end_offset` the new end of the log.
    /// Returns the ended transactions in marker order. Each holds back the last stable offset until it is
    /// [completed](Self::complete_transaction), so a failed transaction index write cannot expose aborted records.
    ///
    /// The state must not have changed since the analysis began.
    #[doc(hidden)]
    pub fn apply_analysis(
        &mut self,
        analysis: AppendAnalysis,
        log_end_offset: Offset,
    ) -> Vec<CompletedTransaction> {
        let mut completed = Vec::new();
        for (producer_id, content) in analysis.first_batch.into_iter().chain(analysis.later_batches) {
            let slot = self.producers.insert(producer_id);
            debug_assert!(
                analysis.origin == ProducerAppendOrigin::Replication || {
                    let known = KnownState::of(self.producers.at(slot));
                    known.after(&content).producer_epoch >= known.producer_epoch
                },
                "a leader has appended a fenced batch of {producer_id:?}"
            );
            self.apply_batch(producer_id, slot, &content, &mut completed);
        }

        self.producers.evict_if_due();
        self.map_end_offset = log_end_offset;
        completed
    }

    /// Applies a batch to a producer, and adds any transaction that it ends to `completed`. `slot` is the producer's
    /// place in the table of producers.
    #[inline(always)]
    pub(super) fn apply_batch(
        &mut self,
        producer_id: ProducerId,
        slot: u32,
        content: &BatchContent,
        completed: &mut Vec<CompletedTransaction>,
    ) {
        let entry = self.producers.at_mut(slot);
        match *content {
            BatchContent::Data(data) => {
                entry.append(&data);
                if data.is_transactional {
                    if entry.current_txn_first_offset().is_none() {
                        entry.set_current_txn_first_offset(Some(data.base_offset));
                        self.transactions.begin(producer_id, data.base_offset);
                    }
                    let is_marker = false;
                    self.verifications.on_transactional_batch(producer_id, data.producer_epoch, is_marker);
                }
            }
            BatchContent::Marker(marker) => {
                if let Some(first_offset) = self.record_marker(producer_id, slot, &marker) {
                    let ended =
                        self.transactions.end(producer_id, first_offset, marker.offset, marker.is_aborted);
                    completed.push(ended);
                }
            }
            BatchContent::EmptyControl { producer_epoch, timestamp } => {
                if producer_epoch >= entry.producer_epoch() {
                    entry.set_producer_epoch(producer_epoch);
                    entry.last_timestamp = timestamp;
                }
            }
        }
    }

    /// Applies a marker to the producer's entry only. Returns the first offset of its open transaction, which the
    /// caller must end.
    #[inline(always)]
    pub(super) fn record_marker(
        &mut self,
        producer_id: ProducerId,
        slot: u32,
        marker: &Marker,
    ) -> Option<Offset> {
        let entry = self.producers.at_mut(slot);
        let first_offset = entry.current_txn_first_offset();
        entry.set_producer_epoch(marker.producer_epoch);
        entry.set_current_txn_first_offset(None);
        entry.coordinator_epoch = marker.coordinator_epoch;
        entry.last_timestamp = marker.timestamp;
        if marker.is_transactional {
            let is_marker = true;
            self.verifications.on_transactional_batch(producer_id, marker.producer_epoch, is_marker);
        }
        first_offset
    }

    /// Completes a transaction returned by [`apply_analysis`](Self::apply_analysis). An aborted one must already be in
    /// the transaction index. It stays unstable until its marker is replicated. Returns false if it was not awaiting
    /// completion.
    #[inline(always)]
    #[doc(hidden)]
    pub fn complete_transaction(&mut self, transaction: &CompletedTransaction) -> bool {
        self.transactions.complete(transaction)
    }

    /// Like [`complete_transaction`](Self::complete_transaction) for each of the transactions.
    #[inline]
    pub(crate) fn complete_all(&mut self, transactions: &[CompletedTransaction]) {
        self.transactions.complete_all(transactions);
    }

    /// Keeps transactions that have just ended undecided, so that they continue to hold back the last stable offset.
    pub(crate) fn leave_undecided(&mut self, transactions: &[CompletedTransaction]) {
        self.transactions.leave_undecided(transactions);
    }

    /// Applies a batch that is already in the log, during loading, truncation or recovery. Returns the
    /// transaction it ended, already completed. The caller updates the transaction index.
    ///
    /// Costs one hash lookup for a data batch.
    ///
    /// # Errors
    /// The same as [`analyze_batch`](Self::analyze_batch) for a replicated batch; no leader writes such a batch. The
    /// state is left unchanged.
    #[doc(hidden)]
    pub fn replay_batch(
        &mut self,
        frame: &BatchFrame<'_>,
    ) -> Result<Option<CompletedTransaction>, ProducerRejection> {
        if frame.is_control() || !self.verifications.is_empty() {
            return self.replay_by_steps(frame);
        }

        // Fast path for data batches, which the leader has already validated.
        let producer_id = frame.producer_id();
        if producer_id.is_some() {
            let entry = self.producers.get_or_insert(producer_id);
            let data = Data::of(frame);
            match entry.current_txn_first_offset() {
                // A plain batch inside a transaction is invalid, and the slow path returns the error.
                Some(_) if !data.is_transactional => return self.replay_by_steps(frame),
                None if data.is_transactional => {
                    entry.set_current_txn_first_offset(Some(data.base_offset));
                    self.transactions.begin(producer_id, data.base_offset);
                }
                _ => {}
            }
            entry.append(&data);
            self.producers.evict_if_due();
        }
        self.map_end_offset = frame.last_offset().next();
        Ok(None)
    }

    /// Slow path of [`replay_batch`](Self::replay_batch), through `analyze_batch` and `apply_analysis`.
    fn replay_by_steps(
        &mut self,
        frame: &BatchFrame<'_>,
    ) -> Result<Option<CompletedTransaction>, ProducerRejection> {
        let mut analysis = self.begin_analysis(ProducerAppendOrigin::Replication);
        // A replicated batch needs no guard, and its transaction version is not checked.
        let guard = None;
        let transaction_version = 0;
        self.analyze_batch(&mut analysis, frame, guard, transaction_version)?;
        let completed = self.apply_analysis(analysis, frame.last_offset().next()).pop();
        if let Some(completed) = &completed {
            self.complete_transaction(completed);
        }
        Ok(completed)
    }
}

impl KnownState {
    pub(super) fn of(entry: &StateEntry) -> Self {
        Self {
            producer_epoch: entry.producer_epoch(),
            coordinator_epoch: entry.coordinator_epoch,
            last_sequence: entry.last_batch().map(|batch| batch.metadata.last_sequence),
            current_txn_first_offset: entry.current_txn_first_offset(),
        }
    }
}

impl StateEntry {
    /// Caches a data batch, and takes over its epoch and timestamp.
    #[inline(always)]
    fn append(&mut self, data: &Data) {
        self.set_producer_epoch(data.producer_epoch);
        self.last_timestamp = data.timestamp;
        let delta = data.last_offset.0.saturating_sub(data.base_offset.0);
        self.push(CachedBatch {
            metadata: BatchMetadata {
                last_sequence: data.last_sequence,
                last_offset: data.last_offset,
                // The header stores the delta in 31 bits.
                offset_delta: i32::try_from(delta).unwrap_or(i32::MAX),
            },
            timestamp: data.timestamp,
        });
    }

    /// Finds the cached batch with the same epoch and sequence range.
    fn duplicate_of(&self, data: &Data) -> Option<DuplicateBatch> {
        if self.producer_epoch() != data.producer_epoch {
            return None;
        }
        self.batches()
            .find(|batch| {
                let BatchMetadata { last_sequence, offset_delta, .. } = batch.metadata;
                last_sequence == data.last_sequence
                    && decrement_sequence(last_sequence, offset_delta) == data.base_sequence
            })
            .map(|batch| DuplicateBatch {
                first_offset: batch.metadata.first_offset(),
                last_offset: batch.metadata.last_offset,
                timestamp: batch.timestamp,
            })
    }
}
