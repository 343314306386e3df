//! The coordinator's entry point.
//!
//! [`TransactionCoordinator`] routes each request to the [`Shard`] of its id's partition. It has no threads. A `Store`
//! is its [`Owner`]: the store is told when there is work, and runs that work as jobs.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::loading::{Election, HeldRequest, PartitionLoad, StateManagerConfig, TransactionStateManager};
use super::markers::{MarkerChannels, MarkerConfig, MarkerHost, MarkerSender, PartitionLeader};
use super::producer_ids::ProducerIds;
use super::services::{Authorizer, CoordinatorObserver, Notify, catch_panic};
use super::shard::{ListedTransaction, Selection, Shard, TransactionFilter};
use super::state_machine::{CoordinatorError, TransactionStateMachine, transactional_id};
use crate::format::error::Error;
use crate::format::transaction_log::partition_for;
use crate::format::types::TopicPartition;
use crate::sys::clock::{Clock, SystemClock};
use crate::sys::machine::sync::AtomicBool;

/// The services that a store provides, or takes from its options.
#[derive(Clone)]
pub struct Services {
    /// Finds partition leaders and sends markers to them.
    pub markers: Arc<dyn MarkerSender>,
    /// Allocates producer ids.
    pub producer_ids: Arc<dyn ProducerIds>,
    /// Authorizes requests.
    pub authorizer: Arc<dyn Authorizer>,
    /// A source of wall-clock time.
    pub clock: Arc<dyn Clock>,
    /// Receives partition events.
    pub observer: Arc<dyn CoordinatorObserver>,
}

impl Services {
    /// Uses no authorization, the system clock and no observer.
    pub fn new(markers: Arc<dyn MarkerSender>, producer_ids: Arc<dyn ProducerIds>) -> Self {
        Self {
            markers,
            producer_ids,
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
    /// Called whenever the coordinator may have appended to a shard's log. When the high watermark rises, the owner
    /// must [wake](TransactionCoordinator::wake) the coordinator.
    pub(crate) appended: Box<dyn Fn(&Shard) + Send + Sync>,
    /// Called when [`serve_once`](TransactionCoordinator::serve_once) has work.
    pub(crate) serve: Notify,
    /// Called when [`load_next`](TransactionCoordinator::load_next) has work.
    pub(crate) load: Notify,
    pub(crate) markers: MarkerHost,
}

/// The transaction coordinator of a store. It serves the `__transaction_state` partitions that the store leads, resumes
/// the previous coordinator's unfinished transactions and sends markers.
///
/// The store's background jobs run it, and a [`Broker`](crate::Broker) passes it the clients' requests.
/// [`Broker::coordinator`](crate::Broker::coordinator) returns it, so that you can find an id's coordinator, and
/// inspect the transactions, the loads and the standby.
pub struct TransactionCoordinator {
    pub(super) config: TransactionCoordinatorConfig,
    pub(crate) services: Services,
    pub(super) owner: Owner,
    states: TransactionStateManager,
    markers: MarkerChannels,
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
    pub(crate) fn new(config: TransactionCoordinatorConfig, services: Services, owner: Owner) -> Self {
        let producer_ids = Arc::clone(&services.producer_ids);
        let states = TransactionStateManager::new(config.partition_count, producer_ids, config.states);
        let markers = MarkerChannels::new(
            Arc::clone(&services.markers),
            config.markers,
            owner.markers.clone(),
            Arc::clone(&owner.serve),
        );
        Self { config, services, owner, states, markers, is_shut_down: AtomicBool::new(false) }
    }

    /// Returns the partitions and their load states.
    pub fn states(&self) -> &TransactionStateManager {
        &self.states
    }

    /// Returns the marker queues.
    #[doc(hidden)]
    pub fn markers(&self) -> &MarkerChannels {
        &self.markers
    }

    // ---- elections ----

    /// Handles an election; see [`TransactionStateManager::become_leader`].
    ///
    /// # Errors
    /// The same as for that method.
    pub(crate) fn become_leader(&self, election: Election) -> Result<bool, Error> {
        let is_new = self.states.become_leader(election);
        // An election during or after `shut_down` must not leave the partition led.
        if self.is_shut_down.load(Ordering::Acquire) {
            self.states.shut_down();
        }
        (self.owner.load)();
        is_new
    }

    /// Gives up a partition; see [`TransactionStateManager::resign`].
    pub(crate) fn resign(&self, partition: i32, epoch: Option<i32>) {
        self.states.resign(partition, epoch);
    }

    // ---- requests ----

    /// Checks that `principal` may use `id`, and returns the shard that handles its requests.
    ///
    /// # Errors
    /// TransactionalIdAuthorizationFailed, or an error from [`TransactionStateManager::shard`].
    pub(crate) fn shard(&self, principal: &str, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        self.authorize(id, |id| self.services.authorizer.may_write(principal, id))?;
        self.states.shard(id)
    }

    /// Like [`shard`](Self::shard), but holds the request while the partition loads.
    pub(crate) fn hold(&self, principal: &str, id: Option<&[u8]>) -> HeldRequest {
        match self.authorize(id, |id| self.services.authorizer.may_write(principal, id)) {
            Ok(()) => self.hold_authorized(id),
            Err(error) => HeldRequest::answered(Err(error)),
        }
    }

    /// Like [`hold`](Self::hold), for a request that is already authorized.
    pub(crate) fn hold_authorized(&self, id: Option<&[u8]>) -> HeldRequest {
        let request = self.states.hold(id, self.services.clock.now_ms());
        if request.is_held() {
            // The next `serve_once` schedules the request's timeout.
            self.wake();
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
    /// TransactionalIdAuthorizationFailed, TransactionalIdNotFound, InvalidRequest for an empty id,
    /// NotCoordinator, CoordinatorLoadInProgress, and CoordinatorNotAvailable if the load has failed or the store has
    /// stopped.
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
    /// CoordinatorNotAvailable once the store has stopped; CoordinatorLoadInProgress while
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

    fn check_running(&self) -> Result<(), CoordinatorError> {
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

    /// Asks the owner for a [`serve_once`](Self::serve_once).
    pub(crate) fn wake(&self) {
        (self.owner.serve)();
    }

    /// Appends queued records, acknowledges replicated ones and sends markers. Returns the Unix time in ms of the next
    /// retry or timeout.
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

    /// Appends the queued records of all shards on this thread. They are acknowledged as after `serve_once`.
    pub(crate) fn append_queued(&self, now_ms: i64) {
        self.states.served().values().for_each(|shard| self.append(shard, now_ms));
    }

    /// Appends a shard's queued records, and arranges for them to be acknowledged once they are durable and replicated.
    fn append(&self, shard: &Shard, now_ms: i64) {
        // An append's ticket completes when its records are durable. The high watermark cannot pass them before that,
        // so a pending ticket gets a callback below, which wakes the coordinator. Check the ticket before raising
        // the high watermark. In the other order, a sync that ended between the two steps would wake nobody.
        let pending_ticket = shard.append_waiting(now_ms).filter(|ticket| ticket.status().is_none());
        (self.owner.appended)(shard);

        if let Some(ticket) = pending_ticket {
            let serve = Arc::clone(&self.owner.serve);
            ticket.on_done(move |_| serve());
        }
    }

    /// Runs the next due load, if any, and returns its partition number.
    pub(crate) fn load_next(&self) -> Option<i32> {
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
        load.share_threads();

        let partition = load.partition();
        match load.run_without_resuming() {
            Ok(Some(shard)) => {
                shard.set_wake(Arc::clone(&self.owner.serve));
                self.observe(|observer| observer.served(partition, shard.leadership().epoch));
                self.wake();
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

    /// Resigns from all partitions, and cancels the loads and the standby tasks.
    pub(crate) fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        self.states.shut_down();
        self.states.all_followed().iter().for_each(|followed| followed.cancel.cancel());
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::coordinator::shard::PendingAnswer;
    use crate::coordinator::{
        InitProducerIdRequest, MarkerResponse, PartitionSet, ProducerIdFile, TransactionVersion,
    };
    use crate::format::types::ProducerId;
    use crate::log::{Log, LogConfig, LogState};
    use crate::log_dir::EndedTransaction;
    use crate::runtime::durability::Durability;
    use crate::sys::io::Storage;
    use crate::sys::io::memory::MemoryStorage;

    struct NoLeaders;

    impl MarkerSender for NoLeaders {
        fn leader(&self, _: &TopicPartition) -> PartitionLeader {
            PartitionLeader::Unknown
        }

        fn send(&self, broker: i32, _: &[EndedTransaction], _: MarkerResponse) {
            panic!("broker {broker} leads no partition");
        }
    }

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
        let services = Services::new(Arc::new(NoLeaders), Arc::new(producer_ids));
        let coordinator = TransactionCoordinator::new(config, services, owner);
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
    fn records_that_are_appended_outside_serve_once_wake_the_coordinator_once_they_are_durable()
    -> Result<(), Box<dyn std::error::Error>> {
        let is_woken = Arc::new(AtomicBool::new(false));
        let coordinator = owned(&is_woken)?;
        let shard = coordinator.shard("", Some(b"id"))?;
        shard.log().set_durability(Durability::OnFlush)?;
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
        assert_eq!(coordinator.expire_ids(5), Ok(None), "an open transaction cannot expire");

        let (reply, _unacknowledged) = PendingAnswer::new();
        shard.end_transaction(b"id", producer, true, TransactionVersion::V2, 0, reply);
        coordinator.serve_once(0);
        assert_eq!(coordinator.expire_ids(5), Ok(Some(5)));
        Ok(())
    }
}
