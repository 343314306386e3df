//! From one state to the next: prepared, appended, completed.

use super::{
    AppendFailure, Completion, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch,
    Transaction,
};
use crate::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};
use crate::types::ProducerId;

/// What an operation comes to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a transition under way is pending until it is completed or has failed"]
pub enum Step {
    /// Answer the client with this. Nothing changes, and nothing is written.
    Answer(ProducerIdAndEpoch),
    /// Append this record, and tell the transaction what became of it. The client is answered then.
    Append(TransitMetadata),
    /// Allocate a producer id, and ask again with it. Nothing has changed; what was asked for may be refused by then.
    AllocateProducerId,
}

impl Step {
    /// The same, but the client gets this once the record is acknowledged: nothing if it has to ask again.
    #[inline]
    pub(super) fn answering(self, answer: Option<ProducerIdAndEpoch>) -> Self {
        match self {
            Self::Append(transit) => Self::Append(TransitMetadata { answer, ..transit }),
            step => step,
        }
    }
}

/// A transaction on its way to the next state (Kafka's TxnTransitMetadata). The transaction is pending until it is given to
/// [`complete`](Transaction::complete) or [`fail`](Transaction::fail).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "a transition under way is pending until it is completed or has failed"]
pub struct TransitMetadata {
    target: Transaction,
    /// What the client gets in the end; nothing where it has to try again.
    answer: Option<ProducerIdAndEpoch>,
    /// Whether the epoch was raised before the record is written.
    is_early_fence: bool,
}

impl TransitMetadata {
    /// The transaction as it will be, and as the record says.
    pub fn target(&self) -> &Transaction {
        &self.target
    }

    pub(super) fn after_early_fence(self) -> Self {
        Self { is_early_fence: true, ..self }
    }
}

/// What follows from a record that was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a client waits for the answer, and partitions for their markers"]
pub struct Completed {
    /// What the client gets: ConcurrentTransactions where another client's transaction had to be aborted first, so that it has
    /// to ask again.
    pub answer: Result<ProducerIdAndEpoch, CoordinatorError>,
    /// What is left to do where the record was the decision to commit or abort.
    pub completion: Option<Completion>,
}

/// Whether a transaction can go from one state to another.
pub const fn is_valid_transition(from: TransactionState, to: TransactionState) -> bool {
    match to {
        Empty | Dead => matches!(from, Empty | CompleteCommit | CompleteAbort),
        Ongoing => matches!(from, Ongoing | Empty | CompleteCommit | CompleteAbort),
        PrepareCommit | PrepareEpochFence => matches!(from, Ongoing),
        PrepareAbort => {
            matches!(from, Ongoing | PrepareEpochFence | Empty | CompleteCommit | CompleteAbort)
        }
        CompleteCommit => matches!(from, PrepareCommit),
        CompleteAbort => matches!(from, PrepareAbort),
    }
}

#[doc(hidden)]
impl Transaction {
    /// The record was appended and acknowledged: the transaction is now what it says.
    ///
    /// # Errors
    /// [`IllegalTransition`] where the record does not belong here; nothing has changed then.
    pub fn complete(
        &mut self,
        transit: TransitMetadata,
        now_ms: i64,
    ) -> Result<Completed, IllegalTransition> {
        self.check(&transit.target)?;
        *self = transit.target;
        let is_decided = self.state.is_pending_completion();
        let completion = if is_decided { Some(self.begin_completion(now_ms)?) } else { None };
        Ok(Completed { answer: transit.answer.ok_or(CoordinatorError::ConcurrentTransactions), completion })
    }

    /// The record was not appended: the transaction stays what it is. Returns what the client gets.
    ///
    /// CompleteCommit and CompleteAbort stay pending where the answer is [`CoordinatorError::CoordinatorNotAvailable`]: the
    /// record has to be appended again.
    ///
    /// The record may be in the log all the same, if an append ran out of time. That does no harm: whatever a client or a
    /// partition is told of a change stands in a record that was acknowledged, and the next one supersedes the lost one. It must
    /// not get into the log later than the next one, though: until that is certain, the transaction has to stay pending.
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

    /// The transaction as it will be in another state: without partitions, the rest as it is now.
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

    /// Marks the transaction as pending on its way to `target`, after which the client gets `answer`.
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

    /// Whether a record follows from the transaction as it is (Kafka's `completeTransitionTo`).
    fn check(&self, target: &Self) -> Result<(), IllegalTransition> {
        let appended = target.state;
        if self.pending != Some(appended) {
            return Err(IllegalTransition::NotPending { appended });
        }
        let same_producer = target.producer() == self.producer();
        let same_timeout = target.transaction_timeout_ms == self.transaction_timeout_ms;
        let raises_epoch = target.client_transaction_version.raises_epoch();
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
                // Nothing was started where a client aborts what it has not begun.
                let starts = appended == PrepareAbort && self.state != Ongoing;
                follows
                    && same_timeout
                    && target.partitions == self.partitions
                    && (starts || target.start_timestamp_ms == self.start_timestamp_ms)
            }
            CompleteCommit | CompleteAbort => {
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
