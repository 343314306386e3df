//! A transaction coordinator, whole.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use super::loading::{Election, HeldRequest, PartitionLoad, StateManagerConfig, TransactionStateManager};
use super::markers::{MarkerChannels, MarkerConfig, MarkerSender, PartitionLeader};
use super::notify::Notify;
use super::producer_ids::ProducerIds;
use super::services::{
    Authorizer, Clock, CoordinatorObserver, Replication, SingleReplica, SystemClock, catch_panic,
};
use super::shard::{ListedTransaction, Selection, Shard, TransactionFilter};
use super::state_machine::{CoordinatorError, Transaction, transactional_id};
use crate::error::Error;
use crate::transaction_log::partition_for;
use crate::types::TopicPartition;

/// So many ids of a partition that are decoded or gone are not worth a load: they take some ten megabytes.
const KEPT_MAX: usize = 100_000;
/// Longest time without a look at what is due.
const IDLE: Duration = Duration::from_millis(100);

/// What a coordinator needs of the broker around it.
#[derive(Clone)]
pub struct Services {
    /// Gets markers to the leaders of partitions, and knows those.
    pub markers: Arc<dyn MarkerSender>,
    /// Gives out producer ids.
    pub producer_ids: Arc<dyn ProducerIds>,
    /// Knows what is replicated.
    pub replication: Arc<dyn Replication>,
    /// Knows what clients may do.
    pub authorizer: Arc<dyn Authorizer>,
    /// Tells the time.
    pub clock: Arc<dyn Clock>,
    /// Is told what happens.
    pub observer: Arc<dyn CoordinatorObserver>,
}

impl Services {
    /// Those of a broker without replicas, whose clients may do everything.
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
    /// Loads and held requests.
    pub states: StateManagerConfig,
    /// Markers.
    pub markers: MarkerConfig,
    /// Time between two looks for transactions that are open for too long, ms:
    /// `transaction.abort.timed.out.transaction.cleanup.interval.ms`.
    pub abort_interval_ms: i64,
    /// Time between two looks for ids that were idle for too long, ms:
    /// `transaction.remove.expired.transaction.cleanup.interval.ms`.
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

/// A transaction coordinator: serves the partitions of `__transaction_state` that this broker leads, takes over what others left
/// half done, and has the markers of decided transactions written.
///
/// It has no threads; the caller gives as many as he likes to each of these:
///
/// | call | does | threads |
/// |---|---|---|
/// | [`serve`](Self::serve) | appends records, answers, sends markers | one |
/// | [`work`](Self::work) | loads partitions, aborts and removes what is due | one at least; more load side by side |
///
/// Tests, and those who have a loop of their own, call [`poll`](Self::poll), [`load_next`](Self::load_next) and [`tend`](Self::tend)
/// instead.
pub struct TransactionCoordinator {
    config: TransactionCoordinatorConfig,
    services: Services,
    states: TransactionStateManager,
    markers: MarkerChannels,
    /// Rung for whoever serves, and for those who work.
    serving: Notify,
    working: Notify,
    aborted_ms: AtomicI64,
    removed_ms: AtomicI64,
    is_shut_down: AtomicBool,
}

impl fmt::Debug for TransactionCoordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionCoordinator").field("config", &self.config).finish_non_exhaustive()
    }
}

/// The transactions of a coordinator, as far as it has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// By transactional id.
    pub transactions: Vec<ListedTransaction>,
    /// Names in the filter that no state has.
    pub unknown_state_filters: Vec<String>,
    /// Partitions that are not served yet, or cannot be, and why: their ids are missing.
    pub missing: BTreeMap<i32, CoordinatorError>,
}

impl TransactionCoordinator {
    /// Serves nothing yet.
    pub fn new(config: TransactionCoordinatorConfig, services: Services) -> Self {
        let (serving, producer_ids) = (Notify::new(), Arc::clone(&services.producer_ids));
        let now_ms = services.clock.now_ms();
        Self {
            states: TransactionStateManager::new(config.partition_count, producer_ids, config.states),
            markers: MarkerChannels::new(Arc::clone(&services.markers), config.markers, serving.clone()),
            config,
            services,
            serving,
            working: Notify::new(),
            aborted_ms: AtomicI64::new(now_ms),
            removed_ms: AtomicI64::new(now_ms),
            is_shut_down: AtomicBool::new(false),
        }
    }

    /// Which partitions there are, and what became of their loads.
    pub fn states(&self) -> &TransactionStateManager {
        &self.states
    }

    /// What became of markers.
    pub fn markers(&self) -> &MarkerChannels {
        &self.markers
    }

    // ---- elections ----

    /// This broker leads a partition from this epoch on: see [`TransactionStateManager::become_leader`].
    ///
    /// # Errors
    /// As there.
    pub fn become_leader(&self, election: Election) -> Result<bool, Error> {
        let is_new = self.states.become_leader(election);
        if self.is_shut_down.load(Ordering::Acquire) {
            self.states.shut_down();
        }
        self.working.notify();
        is_new
    }

    /// Another broker leads it: see [`TransactionStateManager::resign`].
    pub fn resign(&self, partition: i32, epoch: Option<i32>) {
        self.states.resign(partition, epoch);
    }

    // ---- requests ----

    /// The partition of an id, for one who may have transactions with it: to be asked what the client asks.
    ///
    /// # Errors
    /// TransactionalIdAuthorizationFailed, and those of [`TransactionStateManager::shard`].
    pub fn shard(&self, principal: &str, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        self.check(id, |id| self.services.authorizer.may_write(principal, id))?;
        self.states.shard(id)
    }

    /// The same, but where that would answer CoordinatorLoadInProgress the request waits for its partition.
    pub fn hold(&self, principal: &str, id: Option<&[u8]>) -> HeldRequest {
        match self.check(id, |id| self.services.authorizer.may_write(principal, id)) {
            Ok(()) => self.states.hold(id, self.services.clock.now_ms()),
            Err(error) => HeldRequest::answered(Err(error)),
        }
    }

    /// The broker that coordinates an id (FindCoordinator), loaded or not.
    ///
    /// # Errors
    /// InvalidRequest, TransactionalIdAuthorizationFailed; CoordinatorNotAvailable as long as its partition has no leader.
    pub fn find_coordinator(&self, principal: &str, id: &[u8]) -> Result<i32, CoordinatorError> {
        self.check(Some(id), |id| self.services.authorizer.may_describe(principal, id))?;
        let number = partition_for(id, self.config.partition_count);
        match self.services.markers.leader(&TopicPartition::new("__transaction_state", number)) {
            PartitionLeader::Broker(broker) => Ok(broker),
            PartitionLeader::Unknown | PartitionLeader::Deleted => {
                Err(CoordinatorError::CoordinatorNotAvailable)
            }
        }
    }

    /// The transaction of an id (DescribeTransactions), without the topics that the client may not see.
    ///
    /// # Errors
    /// TransactionalIdAuthorizationFailed, TransactionalIdNotFound, CoordinatorNotAvailable after [`shut_down`](Self::shut_down), and
    /// those of [`TransactionStateManager::shard`].
    pub fn describe(&self, principal: &str, id: &[u8]) -> Result<Transaction, CoordinatorError> {
        let authorizer = &self.services.authorizer;
        self.check(Some(id), |id| authorizer.may_describe(principal, id))?;
        self.check_running()?;
        let described = self.states.shard(Some(id))?.describe(id)?;
        let mut transaction = described.ok_or(CoordinatorError::TransactionalIdNotFound)?;
        let topics = transaction.partitions.iter();
        transaction.partitions =
            topics.filter(|(topic, _)| authorizer.may_describe_topic(principal, topic)).collect();
        Ok(transaction)
    }

    /// The transactions of all partitions that this broker leads (ListTransactions).
    ///
    /// # Errors
    /// CoordinatorNotAvailable after [`shut_down`](Self::shut_down); CoordinatorLoadInProgress while any of them is being loaded, or
    /// it is not [known](TransactionStateManager::elections_known) which ones there are; InvalidRegularExpression.
    pub fn list(&self, principal: &str, filter: &TransactionFilter) -> Result<Listing, CoordinatorError> {
        self.check_running()?;
        if self.states.is_loading() {
            return Err(CoordinatorError::CoordinatorLoadInProgress);
        }
        self.list_known(principal, filter)
    }

    /// The transactions of the partitions that are served, and which ones are not.
    ///
    /// # Errors
    /// InvalidRegularExpression
    pub fn list_known(
        &self,
        principal: &str,
        filter: &TransactionFilter,
    ) -> Result<Listing, CoordinatorError> {
        let selection = Selection::new(filter, self.services.clock.now_ms())?;
        let mut listing = Listing { unknown_state_filters: selection.unknown_states(), ..Listing::default() };
        for (partition, state) in self.states.partitions() {
            if let Err(error) = state.and_then(|shard| shard.list(&selection, &mut listing.transactions)) {
                listing.missing.insert(partition, error);
            }
        }
        let transactions = &mut listing.transactions;
        transactions.retain(|row| self.services.authorizer.may_describe(principal, &row.transactional_id));
        // Of two rows of an id the later one counts.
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

    fn check(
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

    /// Has whoever serves look again: after requests, and when followers have got further.
    pub fn wake(&self) {
        self.serving.notify();
    }

    /// Appends what waits, lets go on what is replicated, and has markers sent; says when to do so again if nobody
    /// [wakes](Self::wake) it before.
    pub fn poll(&self) -> Duration {
        let now_ms = self.services.clock.now_ms();
        let shards: Vec<_> = self.states.served().into_values().collect();
        shards.iter().for_each(|shard| self.append(shard, now_ms));
        let next_ms = self.markers.drive(&shards, now_ms);
        // The last records of transactions whose markers are written.
        shards.iter().for_each(|shard| self.append(shard, now_ms));
        self.states.answer_overdue(now_ms);
        let wait_ms = next_ms.map(|next_ms| u64::try_from(next_ms.saturating_sub(now_ms)).unwrap_or(0));
        wait_ms.map_or(IDLE, Duration::from_millis).min(IDLE)
    }

    fn append(&self, shard: &Shard, now_ms: i64) {
        let appended = shard.append_waiting(now_ms);
        let log = shard.log();
        let replicated = catch_panic("Replication::replicated", || self.services.replication.replicated(log));
        // One that cannot tell has acknowledged nothing.
        if replicated.is_some_and(|offset| matches!(log.increment_high_watermark(offset), Ok(Some(_)))) {
            shard.acknowledge(now_ms);
        }
        if let Some(ticket) = appended.filter(|ticket| ticket.status().is_none()) {
            let serving = self.serving.clone();
            ticket.on_done(move |_| serving.notify());
        }
    }

    /// Loads the partition that is due next; says which, if there was one.
    pub fn load_next(&self) -> Option<i32> {
        let now_ms = self.services.clock.now_ms();
        let load = self.states.next_due(now_ms);
        let partition = load.map(|load| self.load(load));
        // Clients are served meanwhile.
        self.states.take_over(now_ms, &mut |partition, error| self.refused(partition, error));
        partition
    }

    fn load(&self, load: PartitionLoad<'_>) -> i32 {
        let partition = load.partition();
        match load.serve() {
            Ok(Some(shard)) => {
                shard.set_wake(self.serving.clone());
                self.observe(|observer| observer.served(partition, shard.leadership().epoch));
                self.serving.notify();
            }
            Ok(None) => {}
            Err(error) => self.refused(partition, &error),
        }
        partition
    }

    fn refused(&self, partition: i32, error: &Error) {
        self.observe(|observer| observer.refused(partition, error));
    }

    /// What is left to do is done whether an observer panics or not.
    fn observe(&self, what: impl FnOnce(&dyn CoordinatorObserver)) {
        catch_panic("CoordinatorObserver", || what(&*self.services.observer));
    }

    /// Aborts transactions that are open for too long, and removes ids that were idle for too long, where it is time for that; leaves
    /// others to the log that are idle and take much memory. That may take long: partitions that are due meanwhile are loaded.
    pub fn run_maintenance(&self) {
        let now_ms = self.services.clock.now_ms();
        let is_due = |last_ms: &AtomicI64, interval_ms: i64| {
            let last = last_ms.load(Ordering::Relaxed);
            // A clock that was set back must not keep them from it.
            !(0..interval_ms).contains(&now_ms.saturating_sub(last))
                && last_ms.compare_exchange(last, now_ms, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        };
        if is_due(&self.aborted_ms, self.config.abort_interval_ms) {
            for shard in self.states.served().into_values() {
                shard.abort_timed_out(now_ms);
            }
        }
        if is_due(&self.removed_ms, self.config.remove_interval_ms) {
            for (partition, shard) in self.states.served() {
                // Clients wait for these, and it may be the only thread that works.
                while self.load_next().is_some() {}
                let removed = shard.remove_expired(now_ms).map_err(|error| error.to_string());
                let left = match shard.decoded() + shard.removed() {
                    0..KEPT_MAX if self.states.has_only_grown(&shard) => Ok(false),
                    _ => self.states.renew(partition, now_ms).map_err(|error| error.to_string()),
                };
                for error in [removed.err(), left.err()].into_iter().flatten() {
                    tracing::warn!(partition, error, "idle-id maintenance failed");
                    self.observe(|observer| observer.not_tended(partition, &error));
                }
            }
        }
    }

    #[doc(hidden)]
    pub fn tend(&self) {
        self.run_maintenance();
    }

    /// Polls until [`shut_down`](Self::shut_down), whenever there is something to do. An answer that panics ends nothing but
    /// itself.
    pub fn serve(&self) {
        while !self.is_shut_down.load(Ordering::Acquire) {
            // What is left to do is done at once.
            let at_most = catch_panic("serve", || self.poll()).unwrap_or_default();
            self.serving.wait(at_most);
        }
    }

    /// Loads partitions and looks after them until [`shut_down`](Self::shut_down). An observer that panics ends nothing but
    /// that call.
    pub fn work(&self) {
        let work = || match self.load_next() {
            Some(_) => true,
            None => {
                self.run_maintenance();
                false
            }
        };
        while !self.is_shut_down.load(Ordering::Acquire) {
            match catch_panic("work", work) {
                // There may be more for the others.
                Some(true) => self.working.notify(),
                Some(false) | None => self.working.wait(IDLE),
            }
        }
        self.working.notify();
    }

    /// Resigns from all partitions, and ends [`serve`](Self::serve) and [`work`](Self::work).
    pub fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        self.states.shut_down();
        self.serving.notify();
        self.working.notify();
    }
}
