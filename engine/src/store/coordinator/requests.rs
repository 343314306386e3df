//! The coordinator's requests as futures.
//!
//! A request is held, and repeated, while its partition of `__transaction_state` loads or its transactional id is
//! *busy* with an earlier change. It then goes to the [shard](crate::coordinator::Shard) of that partition. In this
//! file, `id` is a transactional id, and `state_partition` is the number of its partition of `__transaction_state`.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::services::LocalProducerIds;
use crate::coordinator::CoordinatorError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, CoordinatorNotAvailable, NotCoordinator,
};
use crate::coordinator::{
    Arrival, Boundary, Change, CoordinatorError, InitProducerIdRequest, PartitionSet, PendingAnswer,
    ProducerIdAndEpoch, Shard, TransactionCoordinator, TransactionVersion,
};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use crate::store::context::job::Job;
use crate::store::error::{Result, StoreError};
use crate::store::offsets::Offsets;
use crate::store::partition::catalog::Catalog;

/// Sends one principal's requests to the coordinator of a store.
#[derive(Clone)]
pub(crate) struct Requests {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) coordinator: Arc<TransactionCoordinator>,
    pub(crate) offsets: Arc<Offsets>,
    pub(crate) principal: Arc<str>,
    /// Whether another broker has already authorized the client, so that `principal` is not checked.
    pub(crate) is_authorized: bool,
    /// Whether the client may have repeated a request and gone on, so that a held one can become outdated. The store's own
    /// producers wait for each answer.
    pub(crate) may_be_abandoned: bool,
    /// The arrival of the only request that this handle is for, if that has arrived before its call.
    pub(crate) arrived: Option<Arrival>,
    /// The store's own producer ids, if their blocks are to be reserved outside the caller's polls.
    pub(crate) local_ids: Option<Arc<LocalProducerIds>>,
    /// How long a request is retried while its id is busy or loading.
    pub(crate) retry_timeout: Duration,
}

impl Requests {
    pub(crate) async fn init(
        &self,
        id: &[u8],
        request: &InitProducerIdRequest,
    ) -> Result<ProducerIdAndEpoch> {
        self.change(id, Change::Init(request), Boundary::Beginning).await
    }

    pub(crate) async fn add(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        partitions: &PartitionSet,
        version: TransactionVersion,
    ) -> Result<()> {
        let add = Change::Add { producer, partitions, client: version };
        self.change(id, add, Boundary::Decision).await.map(drop)
    }

    pub(crate) async fn end(
        &self,
        id: &[u8],
        producer: ProducerIdAndEpoch,
        committed: bool,
        version: TransactionVersion,
    ) -> Result<ProducerIdAndEpoch> {
        self.change(id, Change::End { producer, committed, client: version }, Boundary::Beginning).await
    }

    /// Sends a verification, which returns the partitions that are not in the transaction.
    pub(crate) async fn verify(
        &self,
        id: &[u8],
        verify: impl Fn(&Shard) -> Result<PartitionSet, CoordinatorError>,
    ) -> Result<PartitionSet> {
        let arrival = self.arrival(id, Boundary::Beginning);
        let arrival = arrival.as_ref();
        // A request that is not outdated after the answer was not outdated before it.
        let attempt = |shard: &Shard| match verify(shard) {
            Ok(_) if shard.is_outdated(id, arrival) => ready(Err(ConcurrentTransactions)),
            answer => ready(answer),
        };
        self.retry_since(id, arrival, None, attempt).await
    }

    pub(crate) fn arrival(&self, id: &[u8], until: Boundary) -> Option<Arrival> {
        if let Some(arrived) = self.arrived.clone() {
            return Some(Arrival { until, ..arrived });
        }
        // The child of a `fork` must not take a lock, and its request fails anyway.
        let is_needed = self.may_be_abandoned && self.catalog.context.check_process().is_ok();
        is_needed.then(|| self.coordinator.states().arrival(id, until))
    }

    /// Sends a request that appends to `__transaction_state`, and records how long the append took.
    async fn change(&self, id: &[u8], change: Change<'_>, until: Boundary) -> Result<ProducerIdAndEpoch> {
        let context = &self.catalog.context;
        let arrival = self.arrival(id, until);
        let arrival = arrival.as_ref();
        self.retry_since(id, arrival, Some(change), |shard| {
            let (reply, pending) = PendingAnswer::new();
            let started = Instant::now();
            shard.change(id, change, arrival, context.now_ms(), reply);
            async move {
                // An immediate answer has not waited for an append, so its time is not recorded.
                if let Some(answer) = pending.answer() {
                    return answer;
                }
                let answer = pending.await;
                if answer.is_ok() {
                    context.state_appends.lock().record(started.elapsed());
                }
                answer
            }
        })
        .await
    }

    /// Runs `attempt` on the id's shard, and repeats it while the id is busy or loading, for up to `retry_timeout`. It
    /// repeats each time the id's partition makes progress, which is faster than any backoff.
    pub(crate) async fn retry<T, F>(&self, id: &[u8], attempt: impl Fn(&Shard) -> F) -> Result<T>
    where
        F: Future<Output = Result<T, CoordinatorError>>,
    {
        self.retry_since(id, None, None, attempt).await
    }

    /// Like [`retry`](Self::retry), but stops once a request with this `arrival` is outdated. `change` is what
    /// `attempt` asks for, if that may append.
    async fn retry_since<T, F>(
        &self,
        id: &[u8],
        arrival: Option<&Arrival>,
        change: Option<Change<'_>>,
        attempt: impl Fn(&Shard) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T, CoordinatorError>>,
    {
        let context = &self.catalog.context;
        let started = Instant::now();
        let state_partition = partition_for(id, context.settings.coordinator.partition_count);
        // Listens for a change of the id's partition. It is `None` during the first attempt.
        let mut listener = None;
        loop {
            context.check()?;
            let held = if self.is_authorized {
                self.coordinator.hold_authorized(Some(id))
            } else {
                self.coordinator.hold(&self.principal, Some(id))
            };
            let ready = match held.await {
                Ok(shard) => self.reserve_id_for(&shard, id, change).await.map(|()| shard),
                Err(error) => Err(error),
            };
            let result = match ready {
                Ok(shard) => {
                    if listener.is_some() {
                        // This is a retry, probably because the high watermark has risen. The background job that shows
                        // the new high watermark to the shard may not have run yet, so do that here.
                        shard.acknowledge(context.now_ms());
                    }
                    match attempt(&shard).await {
                        // A client that still waits sends the request again, as it would to Kafka.
                        Err(ConcurrentTransactions) if shard.is_outdated(id, arrival) => {
                            return Err(ConcurrentTransactions.into());
                        }
                        result => result,
                    }
                }
                Err(error) => Err(error),
            };

            match result {
                // There is time left, so retry below.
                Err(ConcurrentTransactions | CoordinatorLoadInProgress)
                    if started.elapsed() < self.retry_timeout => {}
                // The id was busy for the whole timeout. If stalled replication is the cause, report that instead.
                Err(ConcurrentTransactions) if !self.retry_timeout.is_zero() => {
                    self.check_replicating(id, state_partition, started)?;
                    return Err(ConcurrentTransactions.into());
                }
                result => return result.map_err(|error| self.explain(state_partition, error)),
            }

            // The first retry does not wait. It only starts listening, so that no progress during an attempt is missed.
            if let Some(listener) = listener.take() {
                // Have a job wake the request soon in any case. Some causes of an error end without a notification, and
                // nothing notifies when the timeout has passed.
                context.scheduler.schedule(&Job::WakeRequests, context.core.next_tick());
                listener.await;
            }
            listener =
                Some(self.catalog.partition(TRANSACTION_STATE_TOPIC, state_partition)?.0.changed.listen());
        }
    }

    /// Reserves a block of producer ids if `change` may need one. The shard would do that too, but inside the poll.
    async fn reserve_id_for(
        &self,
        shard: &Shard,
        id: &[u8],
        change: Option<Change<'_>>,
    ) -> Result<(), CoordinatorError> {
        match (&self.local_ids, change) {
            (Some(ids), Some(change)) if ids.needs_block() && shard.may_take_producer_id(id, change) => {
                ids.reserve().await
            }
            _ => Ok(()),
        }
    }

    /// Fails if a busy id waits for a high watermark that has not moved since `since`. It checks the id's partition of
    /// `__transaction_state`, and each partition that gets one of the transaction's markers.
    fn check_replicating(&self, id: &[u8], state_partition: i32, since: Instant) -> Result<()> {
        let check = |topic: &str, number| match self.catalog.partition(topic, number) {
            Ok(partition) => partition.check_replicating(since),
            // The partition is in another store, or was deleted.
            Err(_) => Ok(()),
        };
        check(TRANSACTION_STATE_TOPIC, state_partition)?;

        let described = self.coordinator.states().shard(Some(id)).and_then(|shard| shard.describe(id));
        let Ok(Some(transaction)) = described else { return Ok(()) };
        for (topic, number) in transaction.partitions().iter() {
            check(&String::from_utf8_lossy(topic), number)?;
        }
        Ok(())
    }

    /// Fails if the coordinator has refused the id's partition, because its load or its log has failed. No markers are
    /// then written for the id.
    pub(crate) fn check_served(&self, id: &[u8]) -> Result<()> {
        let context = &self.catalog.context;
        if !context.has_refused.load(Ordering::Acquire) {
            return Ok(());
        }
        let state_partition = partition_for(id, context.settings.coordinator.partition_count);
        self.refusal(state_partition).map_or(Ok(()), Err)
    }

    /// The reason why the coordinator has refused to serve a partition, if it has.
    fn refusal(&self, state_partition: i32) -> Option<StoreError> {
        let mut reasons = self.coordinator.states().refused();
        reasons.remove(&state_partition).map(StoreError::Unavailable)
    }

    /// Replaces a generic error with its cause, if the store has stopped or the coordinator has refused the partition.
    pub(crate) fn explain(&self, state_partition: i32, error: CoordinatorError) -> StoreError {
        if !matches!(error, NotCoordinator | CoordinatorNotAvailable) {
            return error.into();
        }
        let context = &self.catalog.context;
        if let Ok(partition) = self.catalog.partition(TRANSACTION_STATE_TOPIC, state_partition) {
            // This stops the store if the log has failed.
            context.stop_if_poisoned(partition.log());
        }
        context.stopped.get().or_else(|| self.refusal(state_partition)).unwrap_or(error.into())
    }
}
