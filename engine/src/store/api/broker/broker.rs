//! The interface for broker authors, with the requests that go to the transaction coordinator.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::coordinator::{
    Boundary, CoordinatorError, InitProducerIdRequest, Listing, PartitionLeader, PartitionSet,
    ProducerIdAndEpoch, TransactionCoordinator, TransactionFilter, TransactionStateMachine,
    TransactionVersion,
};
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log_dir::EndedTransaction;
use crate::store::coordinator::markers::{partition_that_may_sync, write_markers};
use crate::store::coordinator::requests::Requests;
use crate::store::engine::engine::SharedEngine;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::sys::cold::ColdSort;

/// Kafka's requests on a [`Store`](crate::store::Store), without the wire format. Open the store with
/// [`keep_open_transactions`](crate::StoreOptions::keep_open_transactions), because its clients survive a restart.
///
/// | request | call |
/// |---|---|
/// | Produce, Fetch, ListOffsets | [`produce`](Self::produce), [`fetch`](Self::fetch), [`list_offsets`](Self::list_offsets) |
/// | InitProducerId, AddPartitionsToTxn, EndTxn | [`init_producer_id`](Self::init_producer_id), [`add_partitions_to_txn`](Self::add_partitions_to_txn), [`end_transaction`](Self::end_transaction) |
/// | WriteTxnMarkers | [`write_markers`](Self::write_markers) |
/// | a broker's AddPartitionsToTxn, a follower's Fetch | [`verify_transaction`](Self::verify_transaction), [`fetch_for_follower`](Self::fetch_for_follower) |
/// | DescribeTransactions, ListTransactions | [`describe_transaction`](Self::describe_transaction), [`list_transactions`](Self::list_transactions) |
/// | FindCoordinator | [`TransactionCoordinator::find_coordinator`], [`find_group_coordinator`](Self::find_group_coordinator) |
/// | OffsetCommit, OffsetFetch | [`commit_offsets`](Self::commit_offsets), [`fetch_offsets`](Self::fetch_offsets) |
/// | AddOffsetsToTxn, TxnOffsetCommit | [`add_offsets`](Self::add_offsets), [`verify_offsets`](Self::verify_offsets) |
/// | OffsetForLeaderEpoch, DeleteRecords | [`Partition::epoch_end`], [`Partition::check_delete_records`] |
///
/// **Answer every error with [`StoreError::error_code_for`],** because the code depends on the request's version.
/// `tools/server/examples/mini_broker.rs` in the repository is a whole broker on these calls.
///
/// A coordinator request waits up to `redrive.hold.max.ms` while its partition loads or the id's previous transaction
/// completes, so that clients need not back off. It acts only on the transaction that it found on arrival, which is the
/// first poll of its future. If the id has moved on since, it gets CONCURRENT_TRANSACTIONS. Dropping a future is like a
/// client disconnecting: the request may still take effect.
#[derive(Clone)]
pub struct Broker {
    engine: SharedEngine,
    pub(crate) requests: Requests,
    /// Whether a client may get a transactional id. Only tests set it in a store whose next open aborts their transactions.
    pub(crate) accepts_transactions: bool,
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Broker").field(&self.engine).finish()
    }
}

impl Broker {
    pub(crate) fn new(engine: SharedEngine) -> Self {
        let retry_timeout =
            Duration::from_millis(engine.context().settings.coordinator.states.hold_ms_max.into());
        Self {
            requests: Requests {
                retry_timeout,
                may_be_abandoned: true,
                local_ids: engine.local_ids.clone(),
                ..engine.requests.clone()
            },
            accepts_transactions: engine.context().options.keeps_open_transactions,
            engine,
        }
    }

    /// Returns a handle whose requests are authorized as `principal`. The default is the empty string.
    pub fn with_principal(&self, principal: &str) -> Self {
        let mut broker = self.clone();
        broker.requests.principal = principal.into();
        broker
    }

    /// Returns a handle for one request of `id` that arrives now, although its handler has something else to wait for first.
    pub(crate) fn with_arrival(&self, id: &[u8]) -> Self {
        let mut broker = self.clone();
        // The request's own call replaces the boundary.
        broker.requests.arrived = self.requests.arrival(id, Boundary::Beginning);
        broker
    }

    /// Returns a partition, or [`UnknownPartition`](crate::store::StoreError::UnknownPartition).
    pub fn partition(&self, topic: &str, partition: i32) -> Result<Partition> {
        self.engine.catalog().partition(topic, partition)
    }

    /// Returns all partitions. Those of `__transaction_state` come last, which is the best order for elections.
    pub fn partitions(&self) -> Vec<Partition> {
        let mut partitions = self.engine.catalog().partitions();
        partitions.cold_sort_by_key(Partition::is_transaction_state);
        partitions
    }

    /// Returns the coordinator, for its load windows, standby status and marker counters.
    pub fn coordinator(&self) -> &TransactionCoordinator {
        &self.requests.coordinator
    }

    /// Returns the `transaction.version` to advertise in ApiVersions.
    pub fn transaction_version(&self) -> TransactionVersion {
        self.engine.context().settings.leadership.transaction_version
    }

    /// Returns `redrive.hold.max.ms`, for requests that the caller holds itself.
    pub fn max_hold(&self) -> Duration {
        self.requests.retry_timeout
    }

    /// Handles InitProducerId. An idempotent producer has no transactional id.
    ///
    /// A request with a transactional id fails with [`StoreError::InvalidConfig`] unless the store has
    /// [`keep_open_transactions`](crate::StoreOptions::keep_open_transactions) or is replicated.
    pub async fn init_producer_id(
        &self,
        id: Option<&[u8]>,
        request: &InitProducerIdRequest,
    ) -> Result<ProducerIdAndEpoch> {
        self.engine.context().check_process()?;
        if let Some(id) = id {
            if !self.accepts_transactions {
                let reason = "a restart of this store would abort the transactions of its clients; open it with \
                              StoreOptions::keep_open_transactions";
                return Err(StoreError::InvalidConfig(reason.to_owned()));
            }
            // If one of the store's own producers has this id, a successful request fences it.
            let init = self.requests.init(id, request);
            return crate::store::context::holder::replace(&self.engine.context().holders, id, init).await;
        }
        self.engine.context().check()?;
        if let Some(ids) = &self.requests.local_ids {
            ids.reserve().await?;
        }
        let fresh = self.engine.producer_ids.next().ok_or(CoordinatorError::CoordinatorLoadInProgress)?;
        Ok(ProducerIdAndEpoch::first(fresh))
    }

    /// Adds partitions to a transaction, with one result for all. Each must be in this store, or have a leader
    /// that its [marker transport](crate::store::StoreOptions::markers) knows. For a client's request, use
    /// [`add_partitions_to_txn`](Self::add_partitions_to_txn).
    pub async fn add_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        version: TransactionVersion,
    ) -> Result<()> {
        self.check_addable(partitions)?;
        self.requests.add(id, producer, partitions, version).await
    }

    /// Fails unless the partitions can get a transaction's markers.
    pub(super) fn check_addable(&self, partitions: &PartitionSet) -> Result<()> {
        for (topic, number) in partitions.iter() {
            match self.partition(&String::from_utf8_lossy(topic), number) {
                Ok(partition) if partition.is_transaction_state() => {
                    self.engine.context().check()?;
                    return Err(StoreError::coordinator_only(TRANSACTION_STATE_TOPIC));
                }
                Err(StoreError::UnknownPartition(name)) if self.is_elsewhere(&name) => {}
                found => drop(found?),
            }
        }
        self.engine.context().check_accepting()
    }

    /// Whether a partition that this store lacks is in another, where the user's transport can deliver its markers.
    pub(super) fn is_elsewhere(&self, name: &TopicPartition) -> bool {
        let Some(markers) = &self.engine.context().options.markers else { return false };
        !self.engine.catalog().has_deleted(name) && matches!(markers.leader(name), PartitionLeader::Broker(_))
    }

    /// Handles AddPartitionsToTxn with `VerifyOnly`, and returns the partitions that are not in the transaction.
    pub async fn verify_partitions(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
    ) -> Result<PartitionSet> {
        self.requests.verify(id, |shard| shard.verify_partitions(id, producer, partitions)).await
    }

    /// Handles EndTxn, whose `version` is [`TransactionVersion::of_end_txn`]. It returns the producer's next id and
    /// epoch once the decision is final, and the markers follow. As in Kafka, the client must wait for the [`Ack`](crate::Ack) of
    /// every batch before it commits.
    pub async fn end_transaction(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        committed: bool,
        version: TransactionVersion,
    ) -> Result<ProducerIdAndEpoch> {
        self.requests.end(id, producer, committed, version).await
    }

    /// Handles DescribeTransactions for one id.
    pub async fn describe_transaction(&self, id: &[u8]) -> Result<TransactionStateMachine> {
        self.engine.context().check_process()?;
        let describe = || self.coordinator().describe(&self.requests.principal, id);
        match describe() {
            Err(CoordinatorError::CoordinatorLoadInProgress) => {
                self.coordinator().hold_authorized(Some(id)).await?;
                Ok(describe()?)
            }
            described => Ok(described?),
        }
    }

    /// Handles ListTransactions. It blocks while it reads the matching ids, and fails during a load. Kafka's response
    /// cannot say that it is incomplete, so answer COORDINATOR_NOT_AVAILABLE (15) if the listing has
    /// [`missing`](Listing::missing) partitions.
    pub fn list_transactions(&self, filter: &TransactionFilter) -> Result<Listing> {
        self.engine.context().check_process()?;
        Ok(self.coordinator().list(&self.requests.principal, filter)?)
    }

    /// Handles WriteTxnMarkers. Once the high watermarks have passed the markers, it returns Kafka's error code for
    /// each partition of each transaction.
    ///
    /// A replicated store waits at most 115 ms. A marker that is not replicated by then gets REQUEST_TIMED_OUT (7), and stays
    /// in the log. Repeat it, as a coordinator does: the repetition is not appended, and succeeds once the first copy is
    /// replicated. A request waits for its repetitions only if it has no new marker.
    ///
    /// **Do not repeat an admin's abort,** because its producer may have begun another transaction. Wait for the high
    /// watermark instead.
    #[must_use = "a rejected marker leaves its transaction open; check each error code"]
    pub async fn write_markers(&self, transactions: &[EndedTransaction]) -> Vec<Vec<i16>> {
        let catalog = &self.requests.catalog;
        let Some(partition) = partition_that_may_sync(catalog, transactions) else {
            return write_markers(catalog, transactions).await;
        };
        let catalog = Arc::clone(catalog);
        let transactions = transactions.to_vec();
        let written = partition.hand_over(move || write_markers(&catalog, &transactions)).await;
        written.await
    }
}
