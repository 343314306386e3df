//! InitProducerId: a producer takes over a transactional id. The request bumps the producer epoch, or rotates the
//! producer id.

use super::state_machine::{EPOCH_EXHAUSTED, NO_EPOCH};
use super::{
    CoordinatorConfig, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch, Step,
    TransactionStateMachine, TransactionVersion,
};
use crate::format::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::format::types::{NO_TIMESTAMP, ProducerId};

/// Two-phase commit transactions never time out.
const NO_TIMEOUT: i32 = i32::MAX;

/// The fields of an InitProducerId request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitProducerIdRequest {
    /// The transaction timeout in ms.
    pub transaction_timeout_ms: i32,
    /// The client's current producer id and epoch, or [`ProducerIdAndEpoch::NONE`] for a new producer.
    pub producer: ProducerIdAndEpoch,
    /// Whether an external transaction manager decides the outcome (KIP-939).
    pub enable_two_phase_commit: bool,
    /// Whether to keep the open transaction (KIP-939). Rejected, as in Kafka 4.4.
    pub keep_prepared_transaction: bool,
}

impl InitProducerIdRequest {
    /// Creates the request of a new producer.
    pub const fn new(transaction_timeout_ms: i32) -> Self {
        Self {
            transaction_timeout_ms,
            producer: ProducerIdAndEpoch::NONE,
            enable_two_phase_commit: false,
            keep_prepared_transaction: false,
        }
    }
}

/// An InitProducerId request that passed the checks that do not depend on the id's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitProducerId {
    /// The producer id and epoch that the client believes the id has, or `None` for a new producer.
    expected: Option<ProducerIdAndEpoch>,
    transaction_timeout_ms: i32,
}

impl InitProducerId {
    /// Validates a request.
    ///
    /// # Errors
    /// In order: InvalidRequest for an empty id, or if only one of producer id and epoch is set;
    /// TransactionalIdAuthorizationFailed if two-phase commit is requested but disabled; UnsupportedVersion;
    /// InvalidTransactionTimeout.
    pub fn new(
        transactional_id: &[u8],
        request: &InitProducerIdRequest,
        config: &CoordinatorConfig,
    ) -> Result<Self, CoordinatorError> {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = request.producer;
        let is_half_set = (producer_id == ProducerId::NONE) != (producer_epoch == NO_EPOCH);
        if is_half_set || transactional_id.is_empty() {
            return Err(CoordinatorError::InvalidRequest);
        }
        if request.enable_two_phase_commit && !config.two_phase_commit_enable {
            return Err(CoordinatorError::TransactionalIdAuthorizationFailed);
        }
        if request.keep_prepared_transaction {
            return Err(CoordinatorError::UnsupportedVersion);
        }

        let transaction_timeout_ms = if request.enable_two_phase_commit {
            NO_TIMEOUT
        } else if (1..=config.transaction_timeout_ms_max).contains(&request.transaction_timeout_ms) {
            request.transaction_timeout_ms
        } else {
            return Err(CoordinatorError::InvalidTransactionTimeout);
        };

        let expected = (request.producer != ProducerIdAndEpoch::NONE).then_some(request.producer);
        Ok(Self { expected, transaction_timeout_ms })
    }
}

impl TransactionStateMachine {
    /// Creates the state of a new id. Call [`init_producer_id`](Self::init_producer_id) next with the same request. The
    /// id keeps its producer id even if the first append fails.
    pub fn new(producer_id: ProducerId, request: &InitProducerId, now_ms: i64) -> Self {
        Self {
            producer_id,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            start_timestamp_ms: NO_TIMESTAMP,
            last_update_timestamp_ms: now_ms,
            partitions: PartitionSet::EMPTY,
            transaction_timeout_ms: request.transaction_timeout_ms,
            producer_epoch: NO_EPOCH,
            last_producer_epoch: NO_EPOCH,
            state: Empty,
            client_transaction_version: TransactionVersion::V0,
            pending: None,
            has_failed_epoch_fence: false,
            stores_last_epoch: false,
        }
    }

    /// Assigns the id to a producer, fencing older ones and first aborting any open transaction. `server` is the
    /// cluster's transaction version. `fresh` is the new producer id that [`Step::AllocateProducerId`] asked for.
    ///
    /// # Errors
    /// ConcurrentTransactions while a transition is pending; ProducerFenced if the client is not the latest producer;
    /// IllegalTransition for an impossible epoch.
    pub fn init_producer_id(
        &mut self,
        request: &InitProducerId,
        server: TransactionVersion,
        fresh: Option<ProducerId>,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        if self.pending.is_some() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }
        if request.expected.is_some_and(|expected| !self.may_be_latest_producer(expected)) {
            return Err(CoordinatorError::ProducerFenced);
        }

        match self.state {
            PrepareCommit | PrepareAbort => return Err(CoordinatorError::ConcurrentTransactions),
            // Abort the open transaction first. The answer `None` makes the client retry after the abort.
            Ongoing => return Ok(self.abort(server, fresh, now_ms)?.with_answer(None)),
            Dead | PrepareEpochFence => {
                return Err(IllegalTransition::State { from: self.state, to: Empty }.into());
            }
            Empty | CompleteCommit | CompleteAbort => {}
        }

        let mut target = Self {
            transaction_timeout_ms: request.transaction_timeout_ms,
            start_timestamp_ms: NO_TIMESTAMP,
            ..self.target(Empty, now_ms)
        };
        let current_epoch = self.producer_epoch;
        let expected_epoch = request.expected.map(|expected| expected.producer_epoch);
        if self.is_epoch_exhausted() {
            // Rotate to a new producer id.
            if expected_epoch.is_some_and(|expected| expected != current_epoch) {
                return Err(IllegalTransition::EpochExhausted.into());
            }
            let Some(fresh) = fresh else { return Ok(Step::AllocateProducerId) };
            target.producer_id = fresh;
            target.producer_epoch = 0;
            target.last_producer_epoch = expected_epoch.unwrap_or(NO_EPOCH);
        } else {
            match expected_epoch {
                // A new producer takes over.
                None => {
                    target.producer_epoch = current_epoch + 1;
                    target.last_producer_epoch = NO_EPOCH;
                }
                // The latest producer bumps its own epoch.
                Some(expected) if current_epoch == NO_EPOCH || expected == current_epoch => {
                    target.producer_epoch = current_epoch + 1;
                    target.last_producer_epoch = current_epoch;
                }
                // A retry after a lost response. The epoch has been bumped already.
                Some(expected) if expected == self.last_producer_epoch => {}
                Some(_) => return Err(CoordinatorError::ProducerFenced),
            }
        }

        let answer = target.producer();
        Ok(Step::Append(self.prepare(target, answer)?))
    }

    /// Whether `expected` can be the id's latest producer: it has the current producer id, or the previous one with an
    /// exhausted epoch. An id that has no epoch yet accepts any producer.
    fn may_be_latest_producer(&self, expected: ProducerIdAndEpoch) -> bool {
        self.producer_epoch == NO_EPOCH
            || expected.producer_id == self.producer_id
            || (expected.producer_id == self.previous_producer_id
                && expected.producer_epoch >= EPOCH_EXHAUSTED.get())
    }
}
