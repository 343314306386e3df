//! The steps after a record is acknowledged: responding and, for a commit or abort, the markers and the final record.
//!
//! The expiration of an idle id is here too. Like a completion, it is started by the coordinator and not by a client.

use super::{
    CoordinatorConfig, CoordinatorError, IllegalTransition, PartitionSet, ProducerIdAndEpoch,
    TransactionStateMachine, TransactionVersion, TransitMetadata,
};
use crate::format::batch::{EndTransactionMarker, TransactionMarker};
use crate::format::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Dead, PrepareAbort, PrepareCommit,
};

/// The result of an acknowledged record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a client waits for the answer, and partitions for their markers"]
pub struct Completed {
    /// The response. It is ConcurrentTransactions if another producer's transaction had to be aborted first.
    pub answer: Result<ProducerIdAndEpoch, CoordinatorError>,
    /// The remaining work, if the record was PrepareCommit or PrepareAbort.
    pub completion: Option<Completion>,
}

/// The remaining work of a decided transaction: markers for its [partitions](TransactionStateMachine::partitions), then
/// the final record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "the transaction is pending until its markers are written and the record is appended"]
pub struct Completion {
    producer: ProducerIdAndEpoch,
    committed: bool,
    /// The transaction version of the client that ended the transaction.
    transaction_version: TransactionVersion,
    /// The transition to CompleteCommit or CompleteAbort.
    transit: TransitMetadata,
}

impl Completion {
    /// Returns the marker to send under this coordinator epoch.
    pub fn marker(&self, coordinator_epoch: i32) -> TransactionMarker {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = self.producer;
        let end = EndTransactionMarker { committed: self.committed, coordinator_epoch };
        TransactionMarker { producer_id, producer_epoch, end }
    }

    /// The transaction version with which leaders validate the marker.
    pub fn transaction_version(&self) -> TransactionVersion {
        self.transaction_version
    }

    /// Returns the CompleteCommit or CompleteAbort record once all markers are written.
    pub fn transit(&self, transaction: &TransactionStateMachine) -> Option<TransitMetadata> {
        transaction.partitions.is_empty().then(|| self.transit.clone())
    }
}

/// An id whose tombstone is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use = "the id is pending until `end_expiry` is called"]
pub struct Expiry {
    producer: ProducerIdAndEpoch,
}

impl TransactionStateMachine {
    /// Applies an acknowledged record.
    ///
    /// # Errors
    /// [`IllegalTransition`] if the record does not match the pending transition. Nothing is changed.
    pub fn complete(
        &mut self,
        transit: TransitMetadata,
        now_ms: i64,
    ) -> Result<Completed, IllegalTransition> {
        self.check_acknowledged(&transit.target)?;
        *self = transit.target;
        let is_decided = self.state.is_pending_completion();
        let completion = if is_decided { Some(self.begin_completion(now_ms)?) } else { None };
        // A transition without an answer is an abort that made way for a new producer, which must now retry.
        Ok(Completed { answer: transit.answer.ok_or(CoordinatorError::ConcurrentTransactions), completion })
    }

    /// Starts completing a PrepareCommit or PrepareAbort transaction that was loaded, or whose final record could not
    /// be appended. [`complete`](Self::complete) calls this itself. The final record is never older than the prepare
    /// record, even if `now_ms` is.
    ///
    /// # Errors
    /// Fails in any other state, or if completion has already started.
    pub fn begin_completion(&mut self, now_ms: i64) -> Result<Completion, IllegalTransition> {
        let committed = match self.state {
            PrepareCommit => true,
            PrepareAbort => false,
            state => return Err(IllegalTransition::NoMarkers { state }),
        };
        let producer = self.producer();

        // `now_ms` may be below the prepare record's time. The caller may have read its clock before that record was
        // written, or another broker with a faster clock may have written it. Use the later time, because an earlier
        // one would expire the id early.
        let updated_ms = now_ms.max(self.last_update_timestamp_ms);
        let mut target = Self {
            has_failed_epoch_fence: false,
            ..self.target(if committed { CompleteCommit } else { CompleteAbort }, updated_ms)
        };
        // A next producer id means that the epochs are exhausted, so the transactional id moves to that producer id.
        // The markers still carry the old one.
        if self.client_transaction_version.raises_epoch() && self.next_producer_id.is_some() {
            target.producer_id = self.next_producer_id;
            target.producer_epoch = 0;
        }

        let transit = self.prepare(target, ProducerIdAndEpoch::NONE)?;
        self.has_failed_epoch_fence = false;
        let transaction_version = self.client_transaction_version;
        Ok(Completion { producer, committed, transaction_version, transit })
    }

    /// Removes partitions that have their marker or were deleted.
    ///
    /// # Errors
    /// Fails unless the state is PrepareCommit or PrepareAbort.
    pub fn remove_partitions(&mut self, done: &PartitionSet) -> Result<(), IllegalTransition> {
        if !self.state.is_pending_completion() {
            return Err(IllegalTransition::NoMarkers { state: self.state });
        }
        self.partitions = self.partitions.without(done);
        Ok(())
    }

    /// Starts expiring the id if it has been idle long enough. The caller must then append a tombstone.
    pub fn expire(&mut self, config: &CoordinatorConfig, now_ms: i64) -> Option<Expiry> {
        let expiration_ms = i64::from(config.transactional_id_expiration_ms);
        let is_due = self.last_update_timestamp_ms <= now_ms.saturating_sub(expiration_ms);
        // Only an id without a pending transition or an unfinished transaction may become Dead.
        if !is_due || self.check_transition(Dead).is_err() {
            return None;
        }
        self.pending = Some(Dead);
        Some(Expiry { producer: self.producer() })
    }

    /// Ends an expiration and returns whether to remove the id. If not, the id keeps its previous state.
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
