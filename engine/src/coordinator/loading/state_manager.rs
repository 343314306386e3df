//! Tracks the partitions that this broker leads (Kafka's TransactionStateManager).
//!
//! This file handles elections and resignations, and routes each request to its partition's shard. `partition_load.rs`
//! adds the loads.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::{Arc, Weak};

use super::election::{Election, LedPartition, LoadState, StateManagerConfig};
use super::followed_log::FollowedLog;
use super::held::{HeldRequest, HoldQueue};
use super::metrics::Windows;
use crate::coordinator::producer_ids::ProducerIds;
use crate::coordinator::shard::{Arrival, Boundary, PinnedIds, Shard};
use crate::coordinator::state_machine::{CoordinatorError, transactional_id};
use crate::format::error::Error;
use crate::format::transaction_log::partition_for;
use crate::format::types::Offset;
use crate::log::Log;
use crate::sys::cold::ColdCollect;
use crate::sys::machine::sync::Mutex;

/// The `__transaction_state` partitions that a store leads, and the state of their loads. A partition is served only
/// when it is completely loaded.
///
/// ```text
/// election → queued → loading → served → resignation
///              ↑         └ refused ┐
///              └───────────────────┘
/// ```
///
/// The next partition to load is the one with the fewest failed loads, then the one with the most requests since its
/// election, and then the one that was elected first. A load that fails with a transient error is retried with a backoff.
pub struct TransactionStateManager {
    partition_count: NonZero<u32>,
    pub(super) producer_ids: Arc<dyn ProducerIds>,
    pub(super) config: StateManagerConfig,
    /// The requests that wait for a load. They are added and released with `partitions` locked, so that a load cannot
    /// finish between a request's check and its entry into the queue.
    pub(super) hold_queue: Arc<HoldQueue>,
    /// Shared with the shards. A request can arrive before its shard exists.
    pub(super) pinned_ids: Arc<PinnedIds>,
    /// Never held while a callback runs.
    pub(super) partitions: Mutex<LedPartitions>,
    /// The logs whose indexes are kept current in the background, by partition number.
    pub(crate) followed: Mutex<BTreeMap<i32, Arc<FollowedLog>>>,
}

/// The manager's state under its lock.
#[derive(Default)]
pub(super) struct LedPartitions {
    led: BTreeMap<i32, LedPartition>,
    /// The last shard of each partition that this broker no longer leads. That shard may still be appending, so a later
    /// load must wait for it.
    former_shards: BTreeMap<i32, Weak<Shard>>,
    /// The number of elections so far.
    elections: u64,
    /// Whether `elections_known` has been called.
    has_startup_elections: bool,
    /// Metrics of the times from an election until its partition is served.
    pub(super) windows: Windows,
}

impl LedPartitions {
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut LedPartition> {
        self.led.values_mut()
    }

    /// Returns a shard's partition, unless the shard was superseded.
    pub(super) fn served_by(&mut self, shard: &Arc<Shard>) -> Option<&mut LedPartition> {
        let led = self.led.get_mut(&shard.partition())?;
        let is_serving = matches!(&led.state, LoadState::Served(current) if Arc::ptr_eq(current, shard));
        is_serving.then_some(led)
    }

    pub(super) fn partition(&mut self, number: i32) -> Option<&mut LedPartition> {
        self.led.get_mut(&number)
    }

    /// Returns a log's partition, unless the latest election was for another instance of the log.
    fn of_log(&mut self, log: &Arc<Log>) -> Option<&mut LedPartition> {
        self.partition(log.topic_partition().partition).filter(|led| Arc::ptr_eq(&led.election.log, log))
    }

    /// Returns a partition's shard. If the partition is led but not served, counts the request, which moves the
    /// partition up in the load queue.
    fn shard_for_request(&mut self, partition: i32) -> Result<Arc<Shard>, CoordinatorError> {
        match self.led.get_mut(&partition) {
            Some(led) => led.shard_for_request(),
            None => Err(CoordinatorError::NotCoordinator),
        }
    }

    /// Applies an election, and returns the shard of an older epoch that must resign.
    fn elect(&mut self, partition: i32, election: Election) -> Option<Arc<Shard>> {
        self.elections += 1;
        if let Some(led) = self.led.get_mut(&partition) {
            return led.elect(election, self.elections);
        }
        let previous_shard = self.former_shards.remove(&partition).unwrap_or_default();
        self.led.insert(partition, LedPartition::new(election, self.elections, previous_shard));
        None
    }
}

impl fmt::Debug for TransactionStateManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionStateManager")
            .field("partition_count", &self.partition_count)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl TransactionStateManager {
    /// Creates a manager that leads no partitions. `partition_count` is the number of partitions of
    /// `__transaction_state`.
    pub(crate) fn new(
        partition_count: NonZero<u32>,
        producer_ids: Arc<dyn ProducerIds>,
        config: StateManagerConfig,
    ) -> Self {
        let hold_queue = HoldQueue::new(config.hold_ms_max, config.held_max);
        Self {
            partition_count,
            producer_ids,
            config,
            hold_queue,
            pinned_ids: Arc::default(),
            partitions: Mutex::default(),
            followed: Mutex::default(),
        }
    }

    // ---- elections ----

    /// Queues the partition for loading and resigns any shard from an older epoch. Until the load finishes, requests
    /// are held or get a retriable error.
    ///
    /// Returns `false` if this or a newer epoch is already known. The same epoch is accepted again if the load failed,
    /// or the log was reopened or [truncated](crate::coordinator::shard::Truncated::MustLoad).
    ///
    /// # Errors
    /// [`Error::NoPartitions`] if the partition number is out of range. [`Error::Config`] if the topic's partition
    /// count differs from the manager's, which would route ids to the wrong partitions.
    pub(crate) fn become_leader(&self, election: Election) -> Result<bool, Error> {
        let topic_partition = election.log.topic_partition().clone();
        let number = topic_partition.partition;
        let count = election.partition_count;
        let is_in_range = u32::try_from(number).is_ok_and(|number| number < count.get());
        if !is_in_range {
            return Err(Error::NoPartitions {
                topic: topic_partition.topic,
                partitions: vec![number],
                paths: vec![election.log.directory()],
            });
        }

        let mut partitions = self.partitions.lock();
        if partitions.led.get(&number).is_some_and(|led| led.is_stale_or_duplicate(&election)) {
            return Ok(false);
        }

        tracing::info!(partition = number, epoch = election.leadership.epoch, "elected coordinator");
        let old_shard = partitions.elect(number, election);

        let mut result = Ok(true);
        if count != self.partition_count
            && let Some(partition) = partitions.led.get_mut(&number)
        {
            let reason = format!(
                "{} has {count} partitions, but transaction.state.log.num.partitions is {}; make them equal",
                topic_partition.topic, self.partition_count
            );
            partition.refuse_without_retry(reason.clone());
            result = Err(Error::Config { reason });
        }

        // A refused partition's held requests fail. Their callbacks must run without the lock.
        let released = result.is_err().then(|| self.hold_queue.release(number));
        drop(partitions);
        if let Some(released) = released {
            released.deliver(&Err(CoordinatorError::CoordinatorNotAvailable));
        }
        if let Some(old_shard) = old_shard {
            old_shard.resign();
        }
        result
    }

    /// Resigns from a partition that another broker leads from `epoch`, or that was deleted (`None`). A resignation
    /// that arrives after a newer election is ignored (KAFKA-18137).
    pub(crate) fn resign(&self, partition: i32, epoch: Option<i32>) {
        let mut partitions = self.partitions.lock();
        let Some(led) = partitions.led.get(&partition) else { return };
        let is_stale = epoch.is_some_and(|epoch| epoch <= led.election.leadership.epoch);
        if is_stale {
            return;
        }

        let removed = partitions.led.remove(&partition);
        if let Some(removed) = &removed {
            // The shard resigns only after the lock is released, and another thread may process the next election
            // before that. Remember the shard, so that the load for that election can wait for it.
            partitions.former_shards.insert(partition, removed.last_shard());
        }
        let released = self.hold_queue.release(partition);
        drop(partitions);

        tracing::info!(partition, epoch, "resigned as coordinator");
        released.deliver(&Err(CoordinatorError::NotCoordinator));
        if let Some(removed) = removed {
            removed.shut_down();
        }
    }

    /// Resigns from all partitions and cancels their loads.
    pub(crate) fn shut_down(&self) {
        let led: Vec<i32> = self.partitions.lock().led.keys().copied().collect();
        led.into_iter().for_each(|partition| self.resign(partition, None));
    }

    /// Declares that [`become_leader`](Self::become_leader) has been called for every partition that this broker leads
    /// at startup.
    pub(crate) fn elections_known(&self) {
        self.partitions.lock().has_startup_elections = true;
    }

    // ---- followed logs ----

    /// Returns the log with its background index, if it has one.
    pub(crate) fn followed(&self, log: &Arc<Log>) -> Option<Arc<FollowedLog>> {
        let all = self.followed.lock();
        all.get(&log.topic_partition().partition).filter(|followed| Arc::ptr_eq(&followed.log, log)).cloned()
    }

    pub(crate) fn all_followed(&self) -> Vec<Arc<FollowedLog>> {
        self.followed.lock().values().cloned().collect()
    }

    /// Returns the shard that serves a log. Unlike `shard`, this does not count as a request.
    pub(crate) fn shard_of(&self, log: &Arc<Log>) -> Result<Arc<Shard>, CoordinatorError> {
        self.partitions.lock().of_log(log).map_or(Err(CoordinatorError::NotCoordinator), |led| led.shard())
    }

    /// Stops serving or loading a corrupt log, until the next election.
    pub(crate) fn refuse(&self, log: &Arc<Log>, error: &Error) {
        let mut partitions = self.partitions.lock();
        let Some(led) = partitions.of_log(log) else { return };
        // The next load must read the log again, and must first wait for the current shard to resign.
        led.last_load = None;
        led.previous_shard = led.last_shard();
        let shard = led.previous_shard.upgrade();
        led.refuse_without_retry(error.to_string());

        let released = self.hold_queue.release(log.topic_partition().partition);
        drop(partitions);
        released.deliver(&Err(CoordinatorError::CoordinatorNotAvailable));
        if let Some(shard) = shard {
            shard.resign();
        }
    }

    // ---- requests ----

    /// Returns the shard that handles an id.
    ///
    /// # Errors
    /// InvalidRequest without an id; NotCoordinator; CoordinatorLoadInProgress; CoordinatorNotAvailable if the load
    /// failed.
    pub(crate) fn shard(&self, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        let partition = partition_for(transactional_id(id)?, self.partition_count);
        self.partitions.lock().shard_for_request(partition)
    }

    /// Like [`shard`](Self::shard), but holds the request while the partition loads.
    pub(crate) fn hold(&self, id: Option<&[u8]>, now_ms: i64) -> HeldRequest {
        let partition = match transactional_id(id) {
            Ok(id) => partition_for(id, self.partition_count),
            Err(error) => return HeldRequest::answered(Err(error)),
        };
        let mut partitions = self.partitions.lock();
        match partitions.shard_for_request(partition) {
            Err(CoordinatorError::CoordinatorLoadInProgress) => self.hold_queue.hold(partition, now_ms),
            answer => HeldRequest::answered(answer),
        }
    }

    /// Notes the arrival of a request that may be held, and that may act only `until` its id passes that boundary.
    pub(crate) fn arrival(&self, id: &[u8], until: Boundary) -> Arrival {
        // Pin the id first, so that an eviction that misses the pin drops only records below `acknowledged_to`.
        let _pin = self.pinned_ids.pin(id);

        let partitions = self.partitions.lock();
        let Some(led) = partitions.led.get(&partition_for(id, self.partition_count)) else {
            return Arrival { epoch: None, acknowledged_to: Offset(0), until, _pin };
        };
        let epoch = Some(led.election.leadership.epoch);
        let log_end = led.election.log.log_end_offset();
        let shard = led.shard();
        drop(partitions);

        // During a load nothing is appended, and the earlier coordinator may have acknowledged the whole log.
        let acknowledged_to = shard.map_or(log_end, |shard| shard.acknowledged_to());
        Arrival { epoch, acknowledged_to, until, _pin }
    }

    /// Fails timed-out held requests with CoordinatorLoadInProgress.
    pub(crate) fn answer_overdue(&self, now_ms: i64) {
        self.hold_queue.release_overdue(now_ms).deliver(&Err(CoordinatorError::CoordinatorLoadInProgress));
    }

    /// The Unix time in ms at which the next held request times out.
    pub(crate) fn next_overdue_ms(&self) -> Option<i64> {
        self.hold_queue.next_overdue_ms()
    }

    /// The Unix time in ms at which the next failed load is retried.
    pub(crate) fn next_retry_ms(&self) -> Option<i64> {
        self.partitions.lock().all().filter_map(|partition| partition.retry_ms()).min()
    }

    // ---- status ----

    /// Returns whether a partition is loading, or the store is still starting.
    /// ListTransactions then fails with CoordinatorLoadInProgress.
    pub fn is_loading(&self) -> bool {
        let partitions = self.partitions.lock();
        !partitions.has_startup_elections || partitions.led.values().any(LedPartition::is_loading)
    }

    /// Returns the shard or error of every partition that this broker leads.
    pub(crate) fn partitions(&self) -> BTreeMap<i32, Result<Arc<Shard>, CoordinatorError>> {
        self.partitions
            .lock()
            .led
            .iter()
            .map(|(number, partition)| (*number, partition.shard()))
            .cold_collect()
    }

    /// The partitions that are served, by number.
    pub(crate) fn served(&self) -> BTreeMap<i32, Arc<Shard>> {
        let shard = |(number, partition): (&i32, &LedPartition)| match &partition.state {
            LoadState::Served(shard) => Some((*number, Arc::clone(shard))),
            _ => None,
        };
        self.partitions.lock().led.iter().filter_map(shard).cold_collect()
    }

    /// Returns the partitions whose load or log has failed, with the reasons.
    pub fn refused(&self) -> BTreeMap<i32, String> {
        let partitions = self.partitions.lock();
        let refused = partitions.led.iter().filter_map(|(number, led)| Some((*number, led.refusal()?)));
        refused.cold_collect()
    }

    /// Returns the number of held requests.
    pub fn held(&self) -> usize {
        self.hold_queue.count()
    }

    /// Returns the load window metrics.
    pub fn windows(&self) -> Windows {
        let partitions = self.partitions.lock();
        let open = partitions.led.iter();
        let open = open.filter_map(|(number, partition)| Some((*number, partition.open_window()?)));
        Windows { open: open.cold_collect(), held: self.hold_queue.waited(), ..partitions.windows.clone() }
    }
}
