//! Runs the coordinator's work one step at a time, on the caller's thread, for tests and benchmarks.
//!
//! Each step is what one of the store's jobs calls, and has its documentation there.

#![allow(missing_docs, reason = "most methods only forward to the engine's own")]

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::Deref;
use std::sync::Arc;

use crate::coordinator::loading::{Election, HeldRequest, PartitionLoad, StateManagerConfig};
use crate::coordinator::markers::MarkerHost;
use crate::coordinator::{
    CoordinatorError, Leadership, Owner, ProducerIds, Services, Shard, StandbyConfig, StandbyTask,
    TransactionCoordinator, TransactionCoordinatorConfig, TransactionStateManager,
};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::store::Broker;

/// A coordinator whose work the caller runs.
#[derive(Debug)]
pub struct SteppedCoordinator(Arc<TransactionCoordinator>);

impl Deref for SteppedCoordinator {
    type Target = TransactionCoordinator;

    fn deref(&self) -> &TransactionCoordinator {
        &self.0
    }
}

impl SteppedCoordinator {
    /// Creates a coordinator without a store. It leads no partition yet. After each append, it raises the log's high
    /// watermark to the offset that `replicated` returns.
    pub fn new(
        config: TransactionCoordinatorConfig,
        services: Services,
        replicated: impl Fn(&Log) -> Offset + Send + Sync + 'static,
    ) -> Self {
        let clock = Arc::clone(&services.clock);
        let appended = Box::new(move |shard: &Shard| {
            let log = shard.log();
            if let Ok(Some(_)) = log.increment_high_watermark(replicated(log)) {
                shard.acknowledge(clock.now_ms());
            }
        });

        // The caller decides when a step runs, so nobody is woken.
        let owner =
            Owner { appended, serve: Arc::new(|| {}), load: Arc::new(|| {}), markers: MarkerHost::default() };
        Self(Arc::new(TransactionCoordinator::new(config, services, owner)))
    }

    /// Returns a store's coordinator, for a test that has moved the clock and does not want to wait for a job.
    pub fn of(broker: &Broker) -> Self {
        Self(Arc::clone(&broker.requests.coordinator))
    }

    // ---- elections and requests ----

    pub fn follow(&self, log: Arc<Log>, config: &StandbyConfig) -> Result<(), Error> {
        self.0.follow(log, config)
    }

    pub fn promote(&self, partition: i32, leadership: Leadership) -> Result<bool, Error> {
        self.0.promote(partition, leadership)
    }

    pub fn become_leader(&self, election: Election) -> Result<bool, Error> {
        self.0.become_leader(election)
    }

    pub fn resign(&self, partition: i32, epoch: Option<i32>) {
        self.0.resign(partition, epoch);
    }

    pub fn shut_down(&self) {
        self.0.shut_down();
    }

    pub fn shard(&self, principal: &str, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        self.0.shard(principal, id)
    }

    pub fn hold(&self, principal: &str, id: Option<&[u8]>) -> HeldRequest {
        self.0.hold(principal, id)
    }

    // ---- steps ----

    /// Appends queued records, acknowledges replicated ones and sends markers. Returns the Unix time in ms of the next
    /// retry or timeout.
    pub fn poll(&self) -> Option<i64> {
        self.serve_once(self.services.clock.now_ms())
    }

    pub fn load_next(&self) -> Option<i32> {
        self.0.load_next()
    }

    /// Aborts the timed-out transactions, and expires and evicts the idle ids. The observer is told of failures.
    pub fn run_maintenance(&self) {
        let now_ms = self.services.clock.now_ms();
        self.abort_timed_out(now_ms);
        let _ = self.expire_ids(now_ms);
    }

    /// Brings the index of every followed log up to date.
    pub fn catch_up(&self) {
        self.run_on_all(StandbyTask::CatchUp);
    }

    /// Catches up, checks the CRCs that the loads have skipped, and writes the checkpoints that are due.
    pub fn maintain_standby(&self) {
        for task in [StandbyTask::CatchUp, StandbyTask::Verify, StandbyTask::Checkpoint] {
            self.run_on_all(task);
        }
    }

    fn run_on_all(&self, task: StandbyTask) {
        for followed in self.states().all_followed() {
            // `standby_status` shows a failure.
            let _ = self.run_standby_task(&followed, task);
        }
    }

    /// Writes the checkpoints of a store's close, and returns their size in bytes.
    pub fn write_checkpoints(&self) -> Result<u64, Error> {
        self.states().all_followed().iter().map(|followed| followed.checkpoint_now()).sum()
    }
}

/// The calls with which a coordinator drives its [`TransactionStateManager`].
pub trait StateManagerSteps {
    fn manager(&self) -> &TransactionStateManager;

    fn without_coordinator(
        partition_count: NonZero<u32>,
        producer_ids: Arc<dyn ProducerIds>,
        config: StateManagerConfig,
    ) -> Self;

    fn become_leader(&self, election: Election) -> Result<bool, Error> {
        self.manager().become_leader(election)
    }

    fn elections_known(&self) {
        self.manager().elections_known();
    }

    fn resign(&self, partition: i32, epoch: Option<i32>) {
        self.manager().resign(partition, epoch);
    }

    fn shut_down(&self) {
        self.manager().shut_down();
    }

    /// Claims the next load. If none is due, resumes the unfinished transactions of the served partitions.
    fn next_load(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let load = self.manager().claim_without_resuming(now_ms);
        if load.is_none() {
            self.manager().resume_transactions(now_ms, &mut |_, _| {});
        }
        load
    }

    fn renew(&self, partition: i32, now_ms: i64) -> Result<bool, Error> {
        self.manager().renew(partition, now_ms)
    }

    fn shard(&self, id: Option<&[u8]>) -> Result<Arc<Shard>, CoordinatorError> {
        self.manager().shard(id)
    }

    fn hold(&self, id: Option<&[u8]>, now_ms: i64) -> HeldRequest {
        self.manager().hold(id, now_ms)
    }

    fn answer_overdue(&self, now_ms: i64) {
        self.manager().answer_overdue(now_ms);
    }

    fn partitions(&self) -> BTreeMap<i32, Result<Arc<Shard>, CoordinatorError>> {
        self.manager().partitions()
    }

    fn served(&self) -> BTreeMap<i32, Arc<Shard>> {
        self.manager().served()
    }
}

impl StateManagerSteps for TransactionStateManager {
    fn manager(&self) -> &Self {
        self
    }

    fn without_coordinator(
        partition_count: NonZero<u32>,
        producer_ids: Arc<dyn ProducerIds>,
        config: StateManagerConfig,
    ) -> Self {
        Self::new(partition_count, producer_ids, config)
    }
}
