//! Decides a transaction's outcome: a client's EndTxn request, or an abort that the coordinator initiates.
//!
//! The decision is a PrepareCommit or PrepareAbort record. From transaction version 2 on, it also bumps the producer
//! epoch, or rotates the producer id.
//!
//! The producer in a response is the one that the client must use next, and `ProducerIdAndEpoch::NONE` tells the client
//! to keep its own.

use super::state_machine::{EPOCH_EXHAUSTED, NO_EPOCH};
use super::{
    CoordinatorError, IllegalTransition, ProducerIdAndEpoch, Step, TransactionStateMachine,
    TransactionVersion,
};
use crate::format::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::format::types::ProducerId;

impl TransactionStateMachine {
    /// Commits or aborts the transaction of `producer`. `client` is the
    /// [request's transaction version](TransactionVersion::of_end_txn). `fresh` is the new producer id that
    /// [`Step::AllocateProducerId`] asked for.
    ///
    /// A version 2 client receives the producer id and epoch for its next transaction; others receive
    /// [`ProducerIdAndEpoch::NONE`]. The response means that the decision is final. Markers follow it.
    ///
    /// # Errors
    /// ConcurrentTransactions while a transition is pending; InvalidProducerIdMapping or ProducerFenced if the id has
    /// another producer; InvalidTxnState if the transaction had the opposite outcome or, before version 2, never
    /// started.
    pub fn end(
        &mut self,
        producer: ProducerIdAndEpoch,
        committed: bool,
        client: TransactionVersion,
        fresh: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        if client.raises_epoch() {
            self.end_and_raise_epoch(producer, committed, fresh, now_ms)
        } else {
            self.end_in_epoch(producer, committed, now_ms)
        }
    }

    /// Versions 0 and 1: the producer keeps its epoch.
    fn end_in_epoch(
        &mut self,
        producer: ProducerIdAndEpoch,
        committed: bool,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        self.check_producer(producer)?;
        if self.pending.is_some() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }

        match (self.state, committed) {
            (Ongoing, _) => {
                let target = self.prepared_target(committed, now_ms);
                Ok(Step::Append(self.prepare(target, ProducerIdAndEpoch::NONE)?))
            }
            // A retry after a lost response.
            (CompleteCommit, true) | (CompleteAbort, false) => Ok(Step::Answer(ProducerIdAndEpoch::NONE)),
            (PrepareCommit, true) | (PrepareAbort, false) => Err(CoordinatorError::ConcurrentTransactions),
            (Empty | PrepareCommit | PrepareAbort | CompleteCommit | CompleteAbort, _) => {
                Err(CoordinatorError::InvalidTxnState)
            }
            (Dead | PrepareEpochFence, _) => Err(self.illegal_end_error(committed)),
        }
    }

    /// Version 2: each transaction bumps the epoch, so a retry carries the previous one.
    fn end_and_raise_epoch(
        &mut self,
        producer: ProducerIdAndEpoch,
        committed: bool,
        fresh: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        if self.pending.is_some() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }

        let ProducerIdAndEpoch { producer_id, producer_epoch: request_epoch } = producer;
        // A retry of the request that rotated the producer id still carries the old id and its last epoch.
        let is_retry_of_rotation = producer_id == self.previous_producer_id
            && request_epoch == EPOCH_EXHAUSTED.get()
            && self.producer_epoch == 0;
        if producer_id != self.producer_id && !is_retry_of_rotation {
            return Err(CoordinatorError::InvalidProducerIdMapping);
        }

        let is_current_epoch = request_epoch == self.producer_epoch;
        let is_previous_epoch = request_epoch.checked_add(1) == Some(self.producer_epoch);
        let is_retry = is_retry_of_rotation || is_previous_epoch;
        let is_valid_epoch = match self.state {
            Empty | Ongoing => is_current_epoch,
            // The producer id rotates only when a transaction completes. So the request that caused a rotation cannot
            // be the one that prepared this transaction, which is still incomplete.
            PrepareCommit | PrepareAbort => is_previous_epoch && !is_retry_of_rotation,
            CompleteCommit | CompleteAbort => is_retry || is_current_epoch,
            Dead | PrepareEpochFence => return Err(self.illegal_end_error(committed)),
        };
        if !is_valid_epoch {
            return Err(CoordinatorError::ProducerFenced);
        }

        match (self.state, committed) {
            (Ongoing, _) => self.raise_epoch_and_end(committed, fresh, now_ms),
            (PrepareCommit, true) | (PrepareAbort, false) => Err(CoordinatorError::ConcurrentTransactions),
            (CompleteCommit, true) | (CompleteAbort, false) if is_retry => {
                // No client is ever given an epoch above `EPOCH_EXHAUSTED`. If the id has such an epoch, the
                // coordinator has used it to fence this client.
                if self.producer_epoch > EPOCH_EXHAUSTED.get() {
                    return Err(CoordinatorError::ProducerFenced);
                }
                Ok(Step::Answer(self.producer()))
            }
            // The coordinator aborted the transaction before this commit arrived, so the outcome is known. The abort
            // bumped the epoch, which is why the request looks like a retry.
            (CompleteAbort, true) if is_retry => Err(CoordinatorError::ProducerFenced),
            // No transaction is open. End an empty one instead of failing with InvalidTxnState, which is fatal to the
            // client (KAFKA-21181). The request can be legitimate for two reasons:
            // - The client does not know whether it has added any partition.
            // - The transaction began on a newer coordinator, and this one does not know yet that it was replaced. Its
            //   append will then fail with a retriable error, and the client will find the new coordinator.
            (Empty | CompleteCommit | CompleteAbort, _) if !is_retry => {
                self.raise_epoch_and_end(committed, fresh, now_ms)
            }
            _ => Err(CoordinatorError::InvalidTxnState),
        }
    }

    /// Atomically fences the producer and aborts its transaction, after a timeout or when a new producer takes the id.
    /// `server` is the cluster's transaction version.
    ///
    /// # Errors
    /// ConcurrentTransactions while a transition is pending; IllegalTransition if no transaction is open.
    pub fn abort(
        &mut self,
        server: TransactionVersion,
        fresh: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        if self.pending.is_some() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }
        if self.state != Ongoing {
            return Err(IllegalTransition::State { from: self.state, to: PrepareEpochFence }.into());
        }

        let committed = false;
        if server.raises_epoch() {
            let step = self.raise_epoch_and_end(committed, fresh, now_ms)?;
            // No client asked for this abort, so the response must not hand out the bumped epoch.
            return Ok(step.with_answer(Some(ProducerIdAndEpoch::NONE)));
        }

        // If an earlier attempt failed in its append, it has already bumped the epoch, so do not bump it again.
        let producer_epoch = match self.has_failed_epoch_fence {
            true => self.producer_epoch,
            false => self.producer_epoch.saturating_add(1),
        };
        let target =
            Self { producer_epoch, last_producer_epoch: NO_EPOCH, ..self.prepared_target(committed, now_ms) };
        let transit = self.prepare(target, ProducerIdAndEpoch::NONE)?;
        // Bump now, so that the old client stays fenced even if the append fails.
        self.producer_epoch = producer_epoch;
        self.last_producer_epoch = NO_EPOCH;
        Ok(Step::Append(transit.with_epoch_already_bumped()))
    }

    /// Returns whether the transaction has timed out with no transition pending. If so, [`abort`](Self::abort) it
    /// before any other operation.
    pub fn is_timed_out(&self, now_ms: i64) -> bool {
        self.state == Ongoing
            && self.pending.is_none()
            && self.transaction_timeout_ms != i32::MAX
            && self.start_timestamp_ms.saturating_add(i64::from(self.transaction_timeout_ms)) < now_ms
    }

    /// Ends the transaction with an epoch bump. If the epoch is exhausted, the producer id rotates on completion;
    /// markers still carry the old id.
    fn raise_epoch_and_end(
        &mut self,
        committed: bool,
        fresh: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        let next_producer_id = if self.is_epoch_exhausted() {
            let Some(fresh) = fresh else { return Ok(Step::AllocateProducerId) };
            fresh
        } else {
            ProducerId::NONE
        };

        let target = Self {
            producer_epoch: self.producer_epoch.saturating_add(1),
            last_producer_epoch: self.producer_epoch,
            next_producer_id,
            client_transaction_version: TransactionVersion::V2,
            start_timestamp_ms: if self.state == Ongoing { self.start_timestamp_ms } else { now_ms },
            ..self.prepared_target(committed, now_ms)
        };

        let answer = match next_producer_id {
            ProducerId::NONE => target.producer(),
            next => ProducerIdAndEpoch::first(next),
        };
        Ok(Step::Append(self.prepare(target, answer)?))
    }

    /// The state that the PrepareCommit or PrepareAbort record stores, before any epoch bump.
    #[inline]
    fn prepared_target(&self, committed: bool, now_ms: i64) -> Self {
        Self {
            partitions: self.partitions.clone(),
            client_transaction_version: TransactionVersion::V0,
            ..self.target(prepare_state(committed), now_ms)
        }
    }

    /// The error for ending a transaction in Dead or PrepareEpochFence, which a coordinator never writes to its log.
    fn illegal_end_error(&self, committed: bool) -> CoordinatorError {
        IllegalTransition::State { from: self.state, to: prepare_state(committed) }.into()
    }
}

fn prepare_state(committed: bool) -> TransactionState {
    if committed { PrepareCommit } else { PrepareAbort }
}
