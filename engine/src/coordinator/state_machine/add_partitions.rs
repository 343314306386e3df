//! AddPartitionsToTxn and AddOffsetsToTxn: a transaction begins, or grows.

use super::{CoordinatorError, PartitionSet, ProducerIdAndEpoch, Step, Transaction, TransactionVersion};
use crate::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, Empty, Ongoing, PrepareAbort, PrepareCommit, PrepareEpochFence,
};

#[doc(hidden)]
impl Transaction {
    /// Adds partitions to the transaction of `producer`, and begins it where there is none: a partition of the offsets topic
    /// for AddOffsetsToTxn. `client` is the version of transactions that the producer uses.
    ///
    /// # Errors
    /// ConcurrentTransactions while something is under way, else InvalidProducerIdMapping and ProducerFenced where the id has
    /// another producer.
    pub fn add_partitions(
        &mut self,
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        client: TransactionVersion,
        now_ms: i64,
    ) -> Result<Step, CoordinatorError> {
        // Before who it is: a client may know the producer id that it has only once this transaction is complete.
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
            // Those two are in no log; the transition is refused below.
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

    /// Which of `partitions` are not in the transaction of `producer`: TransactionAbortable is the answer for those. Changes
    /// nothing, and does not care for what is under way.
    ///
    /// # Errors
    /// For all partitions: InvalidProducerIdMapping, ProducerFenced, ConcurrentTransactions for a transaction that ends.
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
