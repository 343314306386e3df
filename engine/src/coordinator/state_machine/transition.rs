//! State transitions: which are valid, and how one is prepared, checked and rolled back.
//!
//! While an id is pending, a [`TransitMetadata`] holds the state that it will get.

use super::{
    AppendFailure, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch,
    TransactionStateMachine,
};
use crate::format::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::format::types::{NO_TIMESTAMP, ProducerId};

/// The action that an operation requires.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a transition is pending until it is completed or has failed"]
pub enum Step {
    /// Respond to the client. Nothing is changed or written.
    Answer(ProducerIdAndEpoch),
    /// Append this record, report the result to the transaction, then respond.
    Append(TransitMetadata),
    /// Allocate a producer id and repeat the operation, which may then fail. Nothing has changed.
    AllocateProducerId,
}

impl Step {
    /// Overrides the response sent on acknowledgement. `None` makes the client retry.
    #[inline]
    pub(super) fn with_answer(self, answer: Option<ProducerIdAndEpoch>) -> Self {
        match self {
            Self::Append(transit) => Self::Append(TransitMetadata { answer, ..transit }),
            step => step,
        }
    }
}

/// A transition in flight (Kafka's TxnTransitMetadata). The transaction is pending until this is passed to
/// [`complete`](TransactionStateMachine::complete) or [`fail`](TransactionStateMachine::fail).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "a transition is pending until it is completed or has failed"]
pub struct TransitMetadata {
    pub(super) target: TransactionStateMachine,
    /// The response, or `None` if the client must retry.
    pub(super) answer: Option<ProducerIdAndEpoch>,
    /// Whether the epoch was bumped before the append, to fence the producer at once. A rollback keeps that bump.
    is_epoch_already_bumped: bool,
}

impl TransitMetadata {
    /// Returns the state that the record stores.
    pub fn target(&self) -> &TransactionStateMachine {
        &self.target
    }

    pub(super) fn with_epoch_already_bumped(self) -> Self {
        Self { is_epoch_already_bumped: true, ..self }
    }
}

/// Whether a transaction can go from one state to another.
pub const fn is_valid_transition(from: TransactionState, to: TransactionState) -> bool {
    match to {
        Empty | Dead => matches!(from, Empty | CompleteCommit | CompleteAbort),
        Ongoing => matches!(from, Ongoing | Empty | CompleteCommit | CompleteAbort),
        PrepareEpochFence => matches!(from, Ongoing),
        PrepareCommit => matches!(from, Ongoing | Empty | CompleteCommit | CompleteAbort),
        PrepareAbort => {
            matches!(from, Ongoing | PrepareEpochFence | Empty | CompleteCommit | CompleteAbort)
        }
        CompleteCommit => matches!(from, PrepareCommit),
        CompleteAbort => matches!(from, PrepareAbort),
    }
}

impl TransactionStateMachine {
    /// Rolls back a transition whose append failed, and returns the client's error.
    ///
    /// There is one exception. If the error is [`CoordinatorError::CoordinatorNotAvailable`], a transition to
    /// CompleteCommit or CompleteAbort stays pending, and its record must be appended again.
    ///
    /// A timed-out record may still be in the log. That is safe, because only acknowledged records are ever exposed and
    /// the next record supersedes it. Do not call this while the failed record could still be written after the next
    /// one.
    pub fn fail(&mut self, transit: &TransitMetadata, failure: AppendFailure) -> CoordinatorError {
        let error = CoordinatorError::from(failure);
        let state = transit.target.state;
        let is_final_record = matches!(state, CompleteCommit | CompleteAbort);
        let stays_pending = is_final_record && error == CoordinatorError::CoordinatorNotAvailable;
        if self.pending == Some(state) && !stays_pending {
            self.pending = None;
            self.has_failed_epoch_fence |= transit.is_epoch_already_bumped;
        }
        error
    }

    /// Returns the base for the target of a transition: a copy in `state`, without partitions or a next producer id.
    #[inline]
    pub(super) fn target(&self, state: TransactionState, now_ms: i64) -> Self {
        Self {
            state,
            partitions: PartitionSet::EMPTY,
            last_update_timestamp_ms: now_ms,
            next_producer_id: ProducerId::NONE,
            ..*self
        }
    }

    /// Marks the transition to `target` as pending. The client gets `answer` when it completes.
    #[inline]
    pub(super) fn prepare(
        &mut self,
        target: Self,
        answer: ProducerIdAndEpoch,
    ) -> Result<TransitMetadata, IllegalTransition> {
        self.check_transition(target.state)?;
        if target.producer_id.0 < 0 || target.producer_epoch < 0 {
            return Err(IllegalTransition::NoProducer { to: target.state });
        }
        self.pending = Some(target.state);
        let target = Self { previous_producer_id: self.producer_id, pending: None, ..target };
        Ok(TransitMetadata { target, answer: Some(answer), is_epoch_already_bumped: false })
    }

    #[inline]
    pub(super) fn check_transition(&self, to: TransactionState) -> Result<(), IllegalTransition> {
        match self.pending {
            Some(pending) => Err(IllegalTransition::Pending { pending, to }),
            None if is_valid_transition(self.state, to) => Ok(()),
            None => Err(IllegalTransition::State { from: self.state, to }),
        }
    }

    /// Validates an acknowledged record against the current state (Kafka's `completeTransitionTo`).
    pub(super) fn check_acknowledged(&self, target: &Self) -> Result<(), IllegalTransition> {
        let appended = target.state;
        if self.pending != Some(appended) {
            return Err(IllegalTransition::NotPending { appended });
        }

        if self.can_lead_to(target) { Ok(()) } else { Err(IllegalTransition::Diverged { appended }) }
    }

    /// Whether the producer, timeout, partitions and start time of `target` can follow from the current ones.
    #[inline]
    fn can_lead_to(&self, target: &Self) -> bool {
        let same_producer = target.producer() == self.producer();
        let same_timeout = target.transaction_timeout_ms == self.transaction_timeout_ms;
        let raises_epoch = target.client_transaction_version.raises_epoch();
        match target.state {
            Empty => {
                let epoch = target.producer_epoch;
                let is_same_or_next_epoch =
                    epoch == self.producer_epoch || epoch == self.producer_epoch.saturating_add(1);
                let is_new_producer_id = epoch == 0 && target.producer_id != self.producer_id;
                (is_same_or_next_epoch || is_new_producer_id)
                    && target.partitions.is_empty()
                    && target.start_timestamp_ms == NO_TIMESTAMP
            }
            Ongoing => same_producer && same_timeout && target.partitions.includes(&self.partitions),
            PrepareCommit | PrepareAbort => {
                let is_valid_producer = if raises_epoch {
                    target.producer_id == self.producer_id
                        && target.last_producer_epoch == self.producer_epoch
                } else {
                    same_producer
                };
                // Ending without an open transaction sets a new start time.
                let is_valid_start =
                    self.state != Ongoing || target.start_timestamp_ms == self.start_timestamp_ms;
                is_valid_producer && same_timeout && target.partitions == self.partitions && is_valid_start
            }
            CompleteCommit | CompleteAbort => {
                // Transaction version 2 has bumped the epoch, so it can be 0 only for a new producer id.
                let is_new_producer_id = raises_epoch && target.producer_epoch == 0;
                let is_valid_producer = if is_new_producer_id {
                    target.previous_producer_id == self.producer_id
                        && target.last_producer_epoch == self.last_producer_epoch
                } else {
                    same_producer
                };
                is_valid_producer && same_timeout && target.start_timestamp_ms != NO_TIMESTAMP
            }
            Dead | PrepareEpochFence => false,
        }
    }
}
