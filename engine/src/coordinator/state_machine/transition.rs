//! State transitions: which are valid, and how one is prepared, checked and rolled back.
//!
//! A transition takes effect only when its record is acknowledged. Until then the id is *pending*, and a
//! [`TransitMetadata`] holds the state that it will get.

use super::{
    AppendFailure, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch,
    TransactionStateMachine,
};
use crate::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::types::ProducerId;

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
    pub(super) fn answering(self, answer: Option<ProducerIdAndEpoch>) -> Self {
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
    is_early_fence: bool,
}

impl TransitMetadata {
    /// Returns the state that the record stores.
    pub fn target(&self) -> &TransactionStateMachine {
        &self.target
    }

    pub(super) fn after_early_fence(self) -> Self {
        Self { is_early_fence: true, ..self }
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
        let is_last = matches!(state, CompleteCommit | CompleteAbort);
        if self.pending == Some(state) && !(is_last && error == CoordinatorError::CoordinatorNotAvailable) {
            self.pending = None;
            self.has_failed_epoch_fence |= transit.is_early_fence;
        }
        error
    }

    /// Returns a copy in `state`, without partitions.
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
        Ok(TransitMetadata { target, answer: Some(answer), is_early_fence: false })
    }

    #[inline]
    pub(super) fn check_transition(&self, to: TransactionState) -> Result<(), IllegalTransition> {
        match self.pending {
            Some(pending) => Err(IllegalTransition::Pending { pending, to }),
            None if is_valid_transition(self.state, to) => Ok(()),
            None => Err(IllegalTransition::State { from: self.state, to }),
        }
    }

    /// Validates a record against the current state (Kafka's `completeTransitionTo`).
    pub(super) fn check(&self, target: &Self) -> Result<(), IllegalTransition> {
        let appended = target.state;
        if self.pending != Some(appended) {
            return Err(IllegalTransition::NotPending { appended });
        }

        let same_producer = target.producer() == self.producer();
        let same_timeout = target.transaction_timeout_ms == self.transaction_timeout_ms;
        let raises_epoch = target.client_transaction_version.raises_epoch();
        // Whether the target can follow from the current state.
        let follows = match appended {
            Empty => {
                let epoch = target.producer_epoch;
                let is_next = epoch == self.producer_epoch || epoch == self.producer_epoch.saturating_add(1);
                (is_next || (epoch == 0 && target.producer_id != self.producer_id))
                    && target.partitions.is_empty()
                    && target.start_timestamp_ms == -1
            }
            Ongoing => same_producer && same_timeout && target.partitions.includes(&self.partitions),
            PrepareCommit | PrepareAbort => {
                let follows = match raises_epoch {
                    true => {
                        target.producer_id == self.producer_id
                            && target.last_producer_epoch == self.producer_epoch
                    }
                    false => same_producer,
                };
                // Ending without an open transaction sets a new start time.
                let starts = self.state != Ongoing;
                follows
                    && same_timeout
                    && target.partitions == self.partitions
                    && (starts || target.start_timestamp_ms == self.start_timestamp_ms)
            }
            CompleteCommit | CompleteAbort => {
                // Under version 2, a target epoch of 0 means that the id has rotated to a new producer id.
                let follows = match raises_epoch && target.producer_epoch == 0 {
                    true => {
                        target.previous_producer_id == self.producer_id
                            && target.last_producer_epoch == self.last_producer_epoch
                    }
                    false => same_producer,
                };
                follows && same_timeout && target.start_timestamp_ms != -1
            }
            Dead | PrepareEpochFence => false,
        };

        if follows { Ok(()) } else { Err(IllegalTransition::Diverged { appended }) }
    }
}
