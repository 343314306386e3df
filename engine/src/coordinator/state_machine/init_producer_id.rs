//! InitProducerId: a producer takes over a transactional id.

use super::transaction::{EPOCH_EXHAUSTED, NO_EPOCH};
use super::{
    CoordinatorConfig, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch, Step,
    Transaction, TransactionVersion,
};
use crate::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::types::ProducerId;

/// Time-out of a transaction that takes part in a two-phase commit: none.
const NO_TIMEOUT: i32 = i32::MAX;

/// The fields of an InitProducerId request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitProducerIdRequest {
    /// Time after which the coordinator may abort a transaction, ms.
    pub transaction_timeout_ms: i32,
    /// The producer that the client has been so far; [`ProducerIdAndEpoch::NONE`] for a new one.
    pub producer: ProducerIdAndEpoch,
    /// Whether an outside transaction manager decides (KIP-939).
    pub enable_two_phase_commit: bool,
    /// Whether the open transaction stays (KIP-939). Refused up to Kafka 4.4, and so here.
    pub keep_prepared_transaction: bool,
}

impl InitProducerIdRequest {
    /// That of a client which begins.
    pub const fn new(transaction_timeout_ms: i32) -> Self {
        Self {
            transaction_timeout_ms,
            producer: ProducerIdAndEpoch::NONE,
            enable_two_phase_commit: false,
            keep_prepared_transaction: false,
        }
    }
}

/// An InitProducerId request that is allowed, whatever the state of the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InitProducerId {
    expected: Option<ProducerIdAndEpoch>,
    transaction_timeout_ms: i32,
}

impl InitProducerId {
    /// Checks a request for a transactional id.
    ///
    /// # Errors
    /// In this order: InvalidRequest for half a producer or an empty id, TransactionalIdAuthorizationFailed for a two-phase
    /// commit where it is not enabled, UnsupportedVersion, InvalidTransactionTimeout.
    pub fn new(
        transactional_id: &[u8],
        request: &InitProducerIdRequest,
        config: &CoordinatorConfig,
    ) -> Result<Self, CoordinatorError> {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = request.producer;
        if (producer_id == ProducerId::NONE) != (producer_epoch == NO_EPOCH) || transactional_id.is_empty() {
            return Err(CoordinatorError::InvalidRequest);
        }
        if request.enable_two_phase_commit && !config.two_phase_commit_enable {
            return Err(CoordinatorError::TransactionalIdAuthorizationFailed);
        }
        if request.keep_prepared_transaction {
            return Err(CoordinatorError::UnsupportedVersion);
        }
        let transaction_timeout_ms = match request.transaction_timeout_ms {
            _ if request.enable_two_phase_commit => NO_TIMEOUT,
            timeout if (1..=config.transaction_timeout_ms_max).contains(&timeout) => timeout,
            _ => return Err(CoordinatorError::InvalidTransactionTimeout),
        };
        let expected = (request.producer != ProducerIdAndEpoch::NONE).then_some(request.producer);
        Ok(Self { expected, transaction_timeout_ms })
    }
}

#[doc(hidden)]
impl Transaction {
    /// An id that was not known, with a producer id allocated for it. [`init_producer_id`](Self::init_producer_id) follows at
    /// once with the same request. It stays known where the first record cannot be written, and keeps its producer id.
    pub fn new(producer_id: ProducerId, request: &InitProducerId, now_ms: i64) -> Self {
        Self {
            producer_id,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            start_timestamp_ms: -1,
            last_update_timestamp_ms: now_ms,
            partitions: PartitionSet::EMPTY,
            transaction_timeout_ms: request.transaction_timeout_ms,
            producer_epoch: NO_EPOCH,
            last_producer_epoch: NO_EPOCH,
            state: Empty,
            client_transaction_version: TransactionVersion::V0,
            pending: None,
            has_failed_epoch_fence: false,
        }
    }

    /// A producer takes over the id: older ones are fenced, and an open transaction is aborted first. `server` is the
    /// cluster's version of transactions, `fresh` the producer id for which [`Step::AllocateProducerId`] had asked.
    ///
    /// # Errors
    /// ConcurrentTransactions while something is under way, ProducerFenced where the client is not the last producer that it
    /// says it is, IllegalTransition where it names an impossible epoch.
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
        if request.expected.is_some_and(|expected| !self.may_be(expected)) {
            return Err(CoordinatorError::ProducerFenced);
        }
        match self.state {
            PrepareCommit | PrepareAbort => return Err(CoordinatorError::ConcurrentTransactions),
            // The client asks again once that is done.
            Ongoing => return Ok(self.abort(server, fresh, now_ms)?.answering(None)),
            Dead | PrepareEpochFence => {
                return Err(IllegalTransition::State { from: self.state, to: Empty }.into());
            }
            Empty | CompleteCommit | CompleteAbort => {}
        }
        let current = self.producer_epoch;
        let expected_epoch = request.expected.map(|expected| expected.producer_epoch);
        let (producer_id, producer_epoch, last_producer_epoch) = if current >= EPOCH_EXHAUSTED {
            if expected_epoch.is_some_and(|expected| expected != current) {
                return Err(IllegalTransition::EpochExhausted.into());
            }
            let Some(fresh) = fresh else { return Ok(Step::AllocateProducerId) };
            (fresh, 0, expected_epoch.map_or(NO_EPOCH, |_| current))
        } else {
            match expected_epoch {
                None => (self.producer_id, current + 1, NO_EPOCH),
                Some(expected) if current == NO_EPOCH || expected == current => {
                    (self.producer_id, current + 1, current)
                }
                // It has asked before, and has not heard the answer.
                Some(expected) if expected == self.last_producer_epoch => {
                    (self.producer_id, current, self.last_producer_epoch)
                }
                Some(_) => return Err(CoordinatorError::ProducerFenced),
            }
        };
        let target = Self {
            producer_id,
            producer_epoch,
            last_producer_epoch,
            transaction_timeout_ms: request.transaction_timeout_ms,
            start_timestamp_ms: -1,
            ..self.target(Empty, now_ms)
        };
        let answer = target.producer();
        Ok(Step::Append(self.prepare(target, answer)?))
    }

    /// Whether the client may be the last producer of the id: that of now, or of the last epoch before the rotation to it.
    fn may_be(&self, expected: ProducerIdAndEpoch) -> bool {
        self.producer_epoch == NO_EPOCH
            || expected.producer_id == self.producer_id
            || (expected.producer_id == self.previous_producer_id
                && expected.producer_epoch >= EPOCH_EXHAUSTED)
    }
}
