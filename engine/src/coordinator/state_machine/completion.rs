//! After the decision: markers, the record that says complete, and the end of an id.

use super::{
    CoordinatorConfig, IllegalTransition, PartitionSet, ProducerIdAndEpoch, Transaction, TransactionVersion,
    TransitMetadata,
};
use crate::batch::{EndTransactionMarker, TransactionMarker};
use crate::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, PrepareAbort, PrepareCommit,
};

/// What is left to do for a transaction that is decided: markers for its [partitions](Transaction::partitions), then a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "the transaction is pending until its markers are written and the record is appended"]
pub struct Completion {
    producer: ProducerIdAndEpoch,
    committed: bool,
    transaction_version: TransactionVersion,
    transit: TransitMetadata,
}

impl Completion {
    /// The marker, from the coordinator with this epoch.
    pub fn marker(&self, coordinator_epoch: i32) -> TransactionMarker {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = self.producer;
        let end = EndTransactionMarker { committed: self.committed, coordinator_epoch };
        TransactionMarker { producer_id, producer_epoch, end }
    }

    /// The version of transactions by which leaders judge the marker.
    pub fn transaction_version(&self) -> TransactionVersion {
        self.transaction_version
    }

    /// The record that says CompleteCommit or CompleteAbort, once no partition waits for its marker.
    pub fn transit(&self, transaction: &Transaction) -> Option<TransitMetadata> {
        transaction.partitions.is_empty().then(|| self.transit.clone())
    }
}

/// An id whose record is being removed from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use = "the id is pending until it is known what became of its tombstone"]
pub struct Expiry {
    producer: ProducerIdAndEpoch,
}

#[doc(hidden)]
impl Transaction {
    /// Begins to complete a transaction in PrepareCommit or PrepareAbort: after its record was loaded, or once more after the last
    /// record could not be appended. [`complete`](Self::complete) does it by itself.
    ///
    /// # Errors
    /// In any other state, or if it has begun before.
    pub fn begin_completion(&mut self, now_ms: i64) -> Result<Completion, IllegalTransition> {
        let committed = match self.state {
            PrepareCommit => true,
            PrepareAbort => false,
            state => return Err(IllegalTransition::NoMarkers { state }),
        };
        let producer = self.producer();
        let mut target = Self {
            has_failed_epoch_fence: false,
            ..self.target(if committed { CompleteCommit } else { CompleteAbort }, now_ms)
        };
        if self.client_transaction_version.raises_epoch() && self.next_producer_id.is_some() {
            (target.producer_id, target.producer_epoch) = (self.next_producer_id, 0);
        }
        let transit = self.prepare(target, ProducerIdAndEpoch::NONE)?;
        self.has_failed_epoch_fence = false;
        let transaction_version = self.client_transaction_version;
        Ok(Completion { producer, committed, transaction_version, transit })
    }

    /// These partitions need no marker any more: it is written, or they were deleted.
    ///
    /// # Errors
    /// In any state but PrepareCommit and PrepareAbort.
    pub fn remove_partitions(&mut self, done: &PartitionSet) -> Result<(), IllegalTransition> {
        if !self.state.is_pending_completion() {
            return Err(IllegalTransition::NoMarkers { state: self.state });
        }
        self.partitions = self.partitions.without(done);
        Ok(())
    }

    /// Begins to remove the id if it was idle for so long that it is to be forgotten, else `None`: a tombstone is due.
    pub fn expire(&mut self, config: &CoordinatorConfig, now_ms: i64) -> Option<Expiry> {
        let expiration_ms = i64::from(config.transactional_id_expiration_ms);
        let is_due = self.last_update_timestamp_ms <= now_ms.saturating_sub(expiration_ms);
        if !is_due || self.check_transition(Dead).is_err() {
            return None;
        }
        self.pending = Some(Dead);
        Some(Expiry { producer: self.producer() })
    }

    /// Whether the id is to be forgotten now that its tombstone was `acknowledged`, or not. If not, it stays as it was.
    #[must_use]
    pub fn end_expiry(&mut self, expiry: Expiry, acknowledged: bool) -> bool {
        if self.pending != Some(Dead) {
            return false;
        }
        if acknowledged && self.producer() == expiry.producer {
            return true;
        }
        self.pending = None;
        false
    }
}
