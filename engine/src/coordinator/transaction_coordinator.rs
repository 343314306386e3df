//! The coordinator's entry point and event loops.
//!
//! [`TransactionCoordinator`] routes each request to the [`Shard`] of its id's partition. Its `serve` loop appends the
//! shards' records and sends their markers. Its `work` loop loads partitions and runs the periodic tasks.
//!
//! A `Store` runs neither loop. It is the coordinator's *owner*: it gets callbacks, and runs the same work as jobs.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::loading::{Election, HeldRequest, PartitionLoad, StateManagerConfig, TransactionStateManager};
use super::markers::{MarkerChannels, MarkerConfig, MarkerHost, MarkerSender, PartitionLeader};
use super::notify::Notify;
use super::producer_ids::ProducerIds;
use super::services::{
    Authorizer, Clock, CoordinatorObserver, Replication, SingleReplica, SystemClock, catch_panic,
};
use super::shard::{ListedTransaction, Selection, Shard, TransactionFilter};
use super::state_machine::{CoordinatorError, TransactionStateMachine, transactional_id};
use crate::error::Error;
use crate::log::Log;
use crate::machine::sync::{AtomicBool, AtomicI64};
use crate::transaction_log::partition_for;
use crate::types::TopicPartition;

/// The longest time for which a loop of the coordinator waits without a notification.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The services that the embedding broker provides.
#[derive(Clone)]
pub struct Services {
    /// Finds partition leaders and sends markers to them.
    pub markers: Arc<dyn MarkerSender>,
    /// Allocates producer ids.
    pub producer_ids: Arc<dyn ProducerIds>,
    /// Reports replication progress.
    pub replication: Arc<dyn Replication>,
    /// Authorizes requests.
    pub authorizer: Arc<dyn Authorizer>,
    /// A source of wall-clock time.
    pub clock: Arc<dyn Clock>,
    /// Receives partition events.
    pub observer: Arc<dyn CoordinatorObserver>,
}

impl Services {
    /// Uses a single replica, no authorization, the system clock and no observer.
    pub fn new(markers: Arc<dyn MarkerSender>, producer_ids: Arc<dyn ProducerIds>) -> Self {
        Self {
            markers,
            producer_ids,
            replication: Arc::new(SingleReplica),
            authorizer: Arc::new(()),
            clock: Arc::new(SystemClock),
            observer: Arc::new(()),
        }
    }
}

/// Settings of a [`TransactionCoordinator`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionCoordinatorConfig {
    /// Partitions of `__transaction_state`: `transaction.state.log.num.partitions`.
    pub partition_count: NonZero<u32>,
    /// Settings for loads and held requests.
    pub states: StateManagerConfig,
    /// Settings for marker delivery.
    pub markers: MarkerConfig,
    /// `transaction.abort.timed.out.transaction.cleanup.interval.ms`: the interval between checks for timed-out
    /// transactions. Default 10 seconds.
    pub abort_interval_ms: i64,
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`: the interval between checks for expired ids.
    /// Default 1 hour.
    pub remove_interval_ms: i64,
}

impl Default for TransactionCoordinatorConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            partition_count: const { NonZero::new(50).unwrap() },
            states: StateManagerConfig::default(),
            markers: MarkerConfig::default(),
            abort_interval_ms: 10_000,
            remove_interval_ms: 3_600_000,
        }
    }
}

/// A `Store`'s hooks. As the owner of the logs, it raises their high watermarks and runs the coordinator's work as
/// jobs.
pub(crate) struct Owner {
    /// Called whenever the coordinator may have appended. When the high watermark rises, the owner must
    /// [wake](TransactionCoordinator::wake) the coordinator.
    pub(crate) appended: Box<dyn Fn(&Log) + Send + Sync>,
    /// Called when [`serve_once`](TransactionCoordinator::serve_once) has work.
    pub(crate) serve: Arc<dyn Fn() + Send + Sync>,
    /// Called when [`load_next`](TransactionCoordinator::load_next) has work.
    pub(crate) load: Arc<dyn Fn() + Send + Sync>,
    pub(crate) markers: MarkerHost,
}

/// A transaction coordinator. It serves the `__transaction_state` partitions that this broker leads, resumes the
/// previous coordinator's unfinished transactions and sends markers.
///
/// The caller provides the threads:
///
/// | Method | Job | Threads |
/// |---|---|---|
/// | [`serve`](Self::serve) | appends records, responds, sends markers | one |
/// | [`work`](Self::work) | loads partitions, handles timeouts and expiration | one, or more for parallel loads |
/// | [`run_standby`](Self::run_standby) | updates indexes, writes checkpoints | one, if logs are [followed](Self::follow) |
///
/// With your own event loop, call [`poll`](Self::poll), [`load_next`](Self::load_next) and
/// [`run_maintenance`](Self::run_maintenance) instead. The [module documentation](super) has an example.
pub struct TransactionCoordinator {
    pub(super) config: TransactionCoordinatorConfig,
    pub(super) services: Services,
    /// The hooks of the owning `Store`, if any. Without an owner, the coordinator raises the high watermarks itself, as
    /// far as [`Services::replication`] allows.
    owner: Option<Owner>,
    states: TransactionStateManager,
    markers: MarkerChannels,
    /// Wake-ups for `serve`, `work` and `run_standby`.
    serving: Notify,
    pub(super) working: Notify,
    pub(super) following: Notify,
    /// When `run_maintenance` last checked for timed-out transactions, as Unix time in ms.
    pub(super) last_timeout_check_ms: AtomicI64,
    /// When `run_maintenance` last expired idle ids, as Unix time in ms.
    pub(super) last_expiration_ms: AtomicI64,
    is_shut_down: AtomicBool,
}

impl fmt::Debug for TransactionCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionCoordinator").field("config", &self.config).finish_non_exhaustive()
    }
}

/// The result of ListTransactions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "the listing may be incomplete; check `missing`"]
pub struct Listing {
    /// The matching transactions, sorted by id.
    pub transactions: Vec<ListedTransaction>,
    /// Unrecognized state names in the filter.
    pub unknown_state_filters: Vec<String>,
    /// Partitions whose ids are missing from the result, with the reasons.
    pub missing: BTreeMap<i32, CoordinatorError>,
}

impl TransactionCoordinator {
    /// Creates a coordinator that leads no partitions.
    pub fn new(config: TransactionCoordinatorConfig, services: Services) -> Self {
        Self::with_owner(config, services, None)
    }

    pub(crate) fn with_owner(
        config: TransactionCoordinatorConfig,
        services: Services,
        owner: Option<Owner>,
    ) -> Self {
        let (serving, working) = match &owner {
            Some(owner) => (Notify::Owner(Arc::clone(&owner.serve)), Notify::Owner(Arc::clone(&owner.load))),
            None => (Notify::new(), Notify::new()),
        };
        let host = owner.as_ref().map(|owner| owner.markers.clone()).unwrap_or_default();
        let producer_ids = Arc::clone(&services.producer_ids);
        let now_ms = services.clock.now_ms();
        Self {
            states: TransactionStateManager::new(config.partition_count, producer_ids, config.states),
            markers: MarkerChannels::new(
                Arc::clone(&services.markers),
                config.markers,
                host,
                serving.clone(),
            ),
            config,
            services,
            owner,
            serving,
            working,
            following: Notify::new(),
            last_timeout_check_ms: AtomicI64::new(now_ms),
            last_expiration_ms: AtomicI64::new(now_ms),
            is_shut_down: AtomicBool::new(false),
        }
    }

    /// Returns the partitions and their load states.
    pub fn states(&self) -> &TransactionStateManager {
        &self.states
    }

    /// Returns the marker queues.
    pub(crate) fn marker_channels(&self) -> &MarkerChannels {
        &self.markers
    }

    // ---- elections ----

    /// Handles an election; see [`TransactionStateManager::become_leader`].
    ///
    /// # Errors
    /// The same as for that method.
    pub fn become_leader(&self, election: Election) -> Result<bool, Error> {
        let is_new = self.states.become_leader(election);
        // An election during or after `shut_down` must not leave the partition led.
        if self.is_shut_down.load(Ordering::Acquire) {
            self.states.shut_down();
        }
        self.working.notify();
        is_new
    }

    /// Gives up a partition; see [`TransactionStateManager::resign`].
    pub fn resign(&self, partition: i32, epoch: Option<i32>) {
        self.states.resign(partition, epoch);
    }

    // ---- requests ----

    /// Checks that `principal` may use `id`, and returns the shard that handles its requests.
    ///
    /// # Errors
    /// TransactionalIdAuthorizationFailed, or an error from [`TransactionStateManager::shard`].
    pub fn shard(&self, principal: &str, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        self.authorize(id, |id| self.services.authorizer.may_write(principal, id))?;
        self.states.shard(id)
    }

    /// Like [`shard`](Self::shard), but holds the request while the partition loads.
    ///
    /// Pass a held request to its shard in [`on_answer`](HeldRequest::on_answer), which keeps the order of arrival. An
    /// awaited one can be overtaken by its client's next transaction, which a [`Broker`](crate::Broker) detects.
    pub fn hold(&self, principal: &str, id: Option<&[u8]>) -> HeldRequest {
        match self.authorize(id, |id| self.services.authorizer.may_write(principal, id)) {
            Ok(()) => self.hold_authorized(id),
            Err(error) => HeldRequest::answered(Err(error)),
        }
    }

    /// Like [`hold`](Self::hold), for a request that is already authorized.
    pub(crate) fn hold_authorized(&self, id: Option<&[u8]>) -> HeldRequest {
        let request = self.states.hold(id, self.services.clock.now_ms());
        if request.is_held() {
            // Wake the serving thread, so that it schedules the request's timeout.
            self.serving.notify();
        }
        request
    }

    /// Returns the broker that coordinates an id (FindCoordinator), even while it is loading.
    ///
    /// # Errors
    /// InvalidRequest; TransactionalIdAuthorizationFailed; CoordinatorNotAvailable if the partition has no leader.
    pub fn find_coordinator(&self, principal: &str, id: &[u8]) -> Result<i32, CoordinatorError> {
        self.authorize(Some(id), |id| self.services.authorizer.may_describe(principal, id))?;
        let number = partition_for(id, self.config.partition_count);
        self.coordinator_of(&TopicPartition::new("__transaction_state", number))
    }

    /// Returns the broker that leads a partition of a coordinator's topic.
    pub(crate) fn coordinator_of(&self, partition: &TopicPartition) -> Result<i32, CoordinatorError> {
        match self.services.markers.leader(partition) {
            PartitionLeader::Broker(broker) => Ok(broker),
            PartitionLeader::Unknown | PartitionLeader::Deleted => {
                Err(CoordinatorError::CoordinatorNotAvailable)
            }
        }
    }

    /// The transaction of an id (DescribeTransactions), without the topics that the client may not see.
    ///
    /// # Errors
    /// TransactionalIdAuthorizationFailed, TransactionalIdNotFound, CoordinatorNotAvailable after
    /// [`shut_down`](Self::shut_down), and the errors of [`TransactionStateManager::shard`].
    pub fn describe(&self, principal: &str, id: &[u8]) -> Result<TransactionStateMachine, CoordinatorError> {
        let authorizer = &self.services.authorizer;
        self.authorize(Some(id), |id| authorizer.may_describe(principal, id))?;
        self.check_running()?;

        let described = self.states.shard(Some(id))?.describe(id)?;
        let mut transaction = described.ok_or(CoordinatorError::TransactionalIdNotFound)?;

        let topics = transaction.partitions.iter();
        transaction.partitions =
            topics.filter(|(topic, _)| authorizer.may_describe_topic(principal, topic)).collect();
        Ok(transaction)
    }

    /// Lists the matching transactions of all partitions that this broker leads (ListTransactions). Only ids in the
    /// requested states are read from the log.
    ///
    /// # Errors
    /// CoordinatorNotAvailable after [`shut_down`](Self::shut_down); CoordinatorLoadInProgress while
    /// [`is_loading`](TransactionStateManager::is_loading); InvalidRegularExpression.
    pub fn list(&self, principal: &str, filter: &TransactionFilter) -> Result<Listing, CoordinatorError> {
        self.check_running()?;
        if self.states.is_loading() {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        self.list_known(principal, filter)
    }

    /// Like [`list`](Self::list), but returns a partial result during loads. See [`Listing::missing`].
    ///
    /// # Errors
    /// InvalidRegularExpression.
    pub fn list_known(
        &self,
        principal: &str,
        filter: &TransactionFilter,
    ) -> Result<Listing, CoordinatorError> {
        let selection = Selection::new(filter, self.services.clock.now_ms())?;
        let mut listing = Listing { unknown_state_filters: selection.unknown_states(), ..Listing::default() };
        for (partition, shard) in self.states.partitions() {
            let listed = shard.and_then(|shard| shard.list(&selection, &mut listing.transactions));
            if let Err(error) = listed {
                listing.missing.insert(partition, error);
            }
        }

        let transactions = &mut listing.transactions;
        transactions.retain(|row| self.services.authorizer.may_describe(principal, &row.transactional_id));

        // An id that changed during the listing has two rows, and the later one must stay. Reversing puts that row
        // first, the stable sort leaves it there, and `dedup_by` keeps the first.
        transactions.reverse();
        transactions.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
        transactions.dedup_by(|a, b| a.transactional_id == b.transactional_id);
        Ok(listing)
    }

    pub(super) fn check_running(&self) -> Result<(), CoordinatorError> {
        match self.is_shut_down.load(Ordering::Acquire) {
            true => Err(CoordinatorError::CoordinatorNotAvailable),
            false => Ok(()),
        }
    }

    /// Checks that a request has a transactional id, and is authorized for it.
    fn authorize(
        &self,
        id: Option<&[u8]>,
        is_allowed: impl FnOnce(&[u8]) -> bool,
    ) -> Result<(), CoordinatorError> {
        match is_allowed(transactional_id(id)?) {
            true => Ok(()),
            false => Err(CoordinatorError::TransactionalIdAuthorizationFailed),
        }
    }

    // ---- work ----

    /// Wakes the serving thread. Call this after requests and when replication advances.
    pub fn wake(&self) {
        self.serving.notify();
    }

    /// Appends queued records, acknowledges replicated ones and sends markers. Returns the time until the next poll is
    /// due, unless the coordinator is [woken](Self::wake) first.
    pub fn poll(&self) -> Duration {
        let now_ms = self.services.clock.now_ms();
        let Some(next_ms) = self.serve_once(now_ms) else { return POLL_INTERVAL };
        let wait_ms = u64::try_from(next_ms.saturating_sub(now_ms)).unwrap_or(0);
        Duration::from_millis(wait_ms).min(POLL_INTERVAL)
    }

    /// The work of [`poll`](Self::poll). Returns the Unix time in ms of the next retry or timeout.
    pub(crate) fn serve_once(&self, now_ms: i64) -> Option<i64> {
        let shards: Vec<_> = self.states.served().into_values().collect();
        shards.iter().for_each(|shard| self.append(shard, now_ms));
        let markers_ms = self.markers.drive(&shards, now_ms);

        // Append the final records of transactions whose markers are written.
        shards.iter().for_each(|shard| self.append(shard, now_ms));

        // A request can time out while it is held for a load, or while it waits for replication in a shard.
        self.states.answer_overdue(now_ms);
        let request_timeouts_ms = shards.iter().filter_map(|shard| shard.next_request_timeout_ms());
        request_timeouts_ms.chain(markers_ms).chain(self.states.next_overdue_ms()).min()
    }

    /// Appends the queued records of all shards on this thread. They are acknowledged as after a poll.
    pub(crate) fn append_queued(&self, now_ms: i64) {
        self.states.served().values().for_each(|shard| self.append(shard, now_ms));
    }

    /// Appends a shard's queued records, and arranges for them to be acknowledged once they are durable and replicated.
    fn append(&self, shard: &Shard, now_ms: i64) {
        // An append's ticket completes when its records are durable. The high watermark cannot pass them before that,
        // so a pending ticket gets a callback below, which causes another poll. Check the ticket before raising the
        // high watermark. In the other order, a sync that ended between the two steps would cause no poll.
        let pending_ticket = shard.append_waiting(now_ms).filter(|ticket| ticket.status().is_none());
        let log = shard.log();

        match &self.owner {
            None => {
                let replication = &self.services.replication;
                let replicated = catch_panic("Replication::replicated", || replication.replicated(log));
                // After a panic, nothing counts as replicated.
                if let Some(offset) = replicated {
                    let has_advanced = matches!(log.increment_high_watermark(offset), Ok(Some(_)));
                    if has_advanced {
                        shard.acknowledge(now_ms);
                    }
                }
            }
            Some(owner) => _ = catch_panic("on_append", || (owner.appended)(log)),
        }

        if let Some(ticket) = pending_ticket {
            let serving = self.serving.clone();
            ticket.on_done(move |_| serving.notify());
        }
    }

    /// Runs the next due load, if any, and returns its partition number.
    pub fn load_next(&self) -> Option<i32> {
        let now_ms = self.services.clock.now_ms();
        let load = self.states.claim_without_resuming(now_ms);
        let partition = load.map(|load| self.load(load));
        // Resume unfinished transactions only now, so that the partition already serves requests during that work.
        self.states
            .resume_transactions(now_ms, &mut |partition, error| self.report_refusal(partition, error));
        partition
    }

    /// Runs a load, tells the observer how it ended, and returns its partition number.
    fn load(&self, mut load: PartitionLoad<'_>) -> i32 {
        // A store runs a load on each core.
        if self.owner.is_some() {
            load.share_threads();
        }

        let partition = load.partition();
        match load.run_without_resuming() {
            Ok(Some(shard)) => {
                shard.set_wake(self.serving.clone());
                self.observe(|observer| observer.served(partition, shard.leadership().epoch));
                self.serving.notify();
            }
            Ok(None) => {}
            Err(error) => self.report_refusal(partition, &error),
        }
        partition
    }

    /// Tells the observer that a partition is not served because of `error`.
    pub(super) fn report_refusal(&self, partition: i32, error: &Error) {
        self.observe(|observer| observer.refused(partition, error));
    }

    pub(super) fn observe(&self, what: impl FnOnce(&dyn CoordinatorObserver)) {
        catch_panic("CoordinatorObserver", || what(&*self.services.observer));
    }

    /// Runs the [`poll`](Self::poll) loop until [`shut_down`](Self::shut_down). A panic in a callback is logged and
    /// does not stop it.
    pub fn serve(&self) {
        while !self.is_shut_down.load(Ordering::Acquire) {
            // After a panic, poll again immediately.
            let at_most = catch_panic("serve", || self.poll()).unwrap_or_default();
            self.serving.wait(at_most);
        }
    }

    /// Runs loads and maintenance until [`shut_down`](Self::shut_down). A panic in an observer is logged and does not
    /// stop it.
    pub fn work(&self) {
        let load_or_maintain = || {
            let loaded_partition = self.load_next();
            if loaded_partition.is_none() {
                self.run_maintenance();
            }
            loaded_partition
        };
        while !self.is_shut_down.load(Ordering::Acquire) {
            let has_loaded = catch_panic("work", load_or_maintain).flatten().is_some();
            if has_loaded {
                // More loads may be queued for other workers.
                self.working.notify();
            } else {
                self.working.wait(POLL_INTERVAL);
            }
        }
        // A notification wakes one thread, so pass the shutdown on to the next worker.
        self.working.notify();
    }

    /// Resigns from all partitions, and ends [`serve`](Self::serve), [`work`](Self::work) and
    /// [`run_standby`](Self::run_standby).
    pub fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        self.states.shut_down();
        self.states.all_followed().iter().for_each(|followed| followed.cancel.cancel());
        self.following.notify();
        self.serving.notify();
        self.working.notify();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::coordinator::{
        InitProducerIdRequest, LocalMarkers, PartitionSet, PendingAnswer, ProducerIdFile, TransactionVersion,
    };
    use crate::durability::Durability;
    use crate::io::Storage;
    use crate::io::memory::MemoryStorage;
    use crate::log::{LogConfig, LogState};
    use crate::log_dir::MarkerError;
    use crate::types::ProducerId;

    /// A coordinator that leads its only partition, and sets `is_woken` when it has work. The caller raises the high
    /// watermark.
    fn owned(is_woken: &Arc<AtomicBool>) -> Result<TransactionCoordinator, Error> {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        let storage: Arc<dyn Storage> = Arc::new(memory);
        let directory = Path::new("/logs/__transaction_state-0");
        let partition = TopicPartition::new("__transaction_state", 0);
        let (log, _) = Log::open(
            Arc::clone(&storage),
            directory,
            partition,
            LogConfig::default(),
            &LogState::default(),
        )?;
        let markers = LocalMarkers::new(0, Arc::new(SystemClock), |_: &TopicPartition| {
            Err(MarkerError::NotLeaderOrFollower)
        });
        let producer_ids = ProducerIdFile::open(storage, Path::new("/producer-ids"), ProducerId(0))?;
        let is_woken = Arc::clone(is_woken);
        let owner = Owner {
            appended: Box::new(|_| {}),
            serve: Arc::new(move || is_woken.store(true, Ordering::SeqCst)),
            load: Arc::new(|| {}),
            markers: MarkerHost::default(),
        };
        let partition_count = NonZero::<u32>::MIN;
        let config = TransactionCoordinatorConfig { partition_count, ..Default::default() };
        let services = Services::new(Arc::new(markers), Arc::new(producer_ids));
        let coordinator = TransactionCoordinator::with_owner(config, services, Some(owner));
        coordinator.become_leader(Election::new(Arc::new(log), 0, partition_count)?)?;
        coordinator.load_next();
        Ok(coordinator)
    }

    #[test]
    fn a_prepare_record_that_another_thread_acknowledges_wakes_the_sender_of_markers()
    -> Result<(), Box<dyn std::error::Error>> {
        let is_woken = Arc::new(AtomicBool::new(false));
        let coordinator = owned(&is_woken)?;
        let shard = coordinator.shard("", Some(b"id"))?;
        let acknowledged = |answer: PendingAnswer| {
            coordinator.serve_once(0);
            shard.log().increment_high_watermark(shard.log().log_end_offset()).expect("a high watermark");
            is_woken.store(false, Ordering::SeqCst);
            shard.acknowledge(0);
            answer.wait()
        };
        let (reply, answer) = PendingAnswer::new();
        shard.init_producer_id(b"id", &InitProducerIdRequest::new(60_000), 0, reply);
        let producer = acknowledged(answer)?;
        let (reply, answer) = PendingAnswer::new();
        let partitions = PartitionSet::from_iter([("orders", 0)]);
        shard.add_partitions(b"id", producer, &partitions, TransactionVersion::V2, 0, reply);
        acknowledged(answer)?;
        assert!(!is_woken.load(Ordering::SeqCst), "an open transaction leaves nothing to do");

        let (reply, answer) = PendingAnswer::new();
        shard.end_transaction(b"id", producer, true, TransactionVersion::V2, 0, reply);
        acknowledged(answer)?;
        assert!(is_woken.load(Ordering::SeqCst));
        Ok(())
    }

    /// A store's close appends the last records itself, and then waits for their acknowledgement.
    #[test]
    fn records_that_are_appended_outside_a_poll_wake_the_coordinator_once_they_are_durable()
    -> Result<(), Box<dyn std::error::Error>> {
        let is_woken = Arc::new(AtomicBool::new(false));
        let coordinator = owned(&is_woken)?;
        let shard = coordinator.shard("", Some(b"id"))?;
        shard.log().set_durability(Durability::OnFlush, None)?;
        let (reply, _answer) = PendingAnswer::new();
        shard.init_producer_id(b"id", &InitProducerIdRequest::new(60_000), 0, reply);

        coordinator.append_queued(0);
        is_woken.store(false, Ordering::SeqCst);
        shard.log().sync()?;
        assert!(is_woken.load(Ordering::SeqCst));
        Ok(())
    }

    #[test]
    fn an_id_with_a_record_in_flight_is_checked_for_expiration_again()
    -> Result<(), Box<dyn std::error::Error>> {
        let coordinator = owned(&Arc::default())?;
        let shard = coordinator.shard("", Some(b"id"))?;
        let acknowledged = |answer: PendingAnswer| {
            coordinator.serve_once(0);
            shard.log().increment_high_watermark(shard.log().log_end_offset()).expect("a high watermark");
            shard.acknowledge(0);
            answer.wait()
        };
        let (reply, answer) = PendingAnswer::new();
        shard.init_producer_id(b"id", &InitProducerIdRequest::new(60_000), 0, reply);
        let producer = acknowledged(answer)?;
        let (reply, answer) = PendingAnswer::new();
        let partitions = PartitionSet::from_iter([("orders", 0)]);
        shard.add_partitions(b"id", producer, &partitions, TransactionVersion::V2, 0, reply);
        acknowledged(answer)?;
        assert_eq!(coordinator.expire_ids(5, &|| {}), Ok(None), "an open transaction cannot expire");

        let (reply, _unacknowledged) = PendingAnswer::new();
        shard.end_transaction(b"id", producer, true, TransactionVersion::V2, 0, reply);
        coordinator.serve_once(0);
        assert_eq!(coordinator.expire_ids(5, &|| {}), Ok(Some(5)));
        Ok(())
    }
}
