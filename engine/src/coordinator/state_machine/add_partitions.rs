//! AddPartitionsToTxn and AddOffsetsToTxn: start or extend a transaction.
//!
//! These requests do not change the producer, so they answer with `ProducerIdAndEpoch::NONE`.

use super::{
    CoordinatorError, PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine, TransactionVersion,
};
use crate::format::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};

impl TransactionStateMachine {
    /// Adds partitions to the transaction of `producer`, starting one if needed. For AddOffsetsToTxn, pass a partition
    /// of the offsets topic. `client` is the producer's transaction version.
    ///
    /// # Errors
    /// ConcurrentTransactions while a transition is pending. With none pending, InvalidProducerIdMapping or
    /// ProducerFenced if the id has another producer.
    pub fn add_partitions(
        &mut self,
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        client: TransactionVersion,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        // Check this before the producer. The client may already use a new producer id that takes effect only when the
        // pending transition completes, and it must then get a retriable error.
        if self.pending.is_some() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }
        self.check_producer(producer)?;
        let start_timestamp_ms = match self.state {
            PrepareCommit | PrepareAbort => return Err(CoordinatorError::ConcurrentTransactions),
            Ongoing if self.partitions.includes(partitions) => {
                return Ok(Step::Answer(ProducerIdAndEpoch::NONE));
            }
            Ongoing => self.start_timestamp_ms,
            // Dead and PrepareEpochFence are never logged; `prepare` rejects them.
            Empty | CompleteCommit | CompleteAbort | Dead | PrepareEpochFence => now_ms,
        };
        let target = Self {
            partitions: self.partitions.with(partitions),
            start_timestamp_ms,
            client_transaction_version: client,
            ..self.target(Ongoing, now_ms)
        };
        Ok(Step::Append(self.prepare(target, ProducerIdAndEpoch::NONE)?))
    }

    /// Returns the `partitions` that are not in the transaction of `producer`; these get TransactionAbortable. Ignores
    /// a pending transition.
    ///
    /// # Errors
    /// For the whole request: InvalidProducerIdMapping, ProducerFenced, or ConcurrentTransactions if the transaction is
    /// completing.
    pub fn verify_partitions(
        &self,
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
    ) -> Result<PartitionSet, CoordinatorError> {
        self.check_producer(producer)?;
        if self.state.is_pending_completion() {
            return Err(CoordinatorError::ConcurrentTransactions);
        }
        Ok(partitions.without(&self.partitions))
    }

    pub(super) fn check_producer(&self, producer: ProducerIdAndEpoch) -> Result<(), CoordinatorError> {
        if producer.producer_id != self.producer_id {
            return Err(CoordinatorError::InvalidProducerIdMapping);
        }
        if producer.producer_epoch != self.producer_epoch {
            return Err(CoordinatorError::ProducerFenced);
        }
        Ok(())
    }
}
