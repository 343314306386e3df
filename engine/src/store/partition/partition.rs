//! One replica: its role, high watermark and waiters (Kafka's Partition).
//!
//! A `Partition` wraps a log. It lets only a leader append new batches, raises the high watermark once records are
//! durable and replicated, and wakes the futures that wait for that. Those futures are in `partition_wait`, and the
//! appends are in `leader_writes` and `follower_writes`.
//!
//! - `roles` is a store-wide lock. Every write holds it shared, and a change of role holds it exclusively.
//! - All partitions share one [journal](crate::log::journal). A large batch bypasses it, and is synced in its own segment.
//! - A store's log refuses direct writes, because the store would not learn of them. So a partition calls the log's
//!   `_unguarded` methods, which skip that refusal.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::clock::TopicClock;
use super::pending_markers::PendingMarkers;
use crate::coordinator::Leadership;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::{Fetch, FetchLimits, Log, LogConfig, LogOffsets};
use crate::log_dir::files::Uuid;
use crate::read_committed::Isolation;
use crate::runtime::durability::Ticket;
use crate::runtime::scheduler::Due;
use crate::store::context::context::Context;
use crate::store::context::job::{Job, Work};
use crate::store::error::{Result, StoreError};
use crate::sys::lock_order::{OrderedMutex, Replication, UnansweredMarkers, call_user};
use crate::sys::machine::sync::{ArcSwap, AtomicI64, AtomicUsize, Event, Mutex};

/// A value of `announced` that equals no log end offset, so that the next `call_on_append` runs the callback.
const NOT_ANNOUNCED: i64 = -1;

/// A partition as a broker sees it. Unlike the other handles, it does not keep its store open.
///
/// Changing the role or the high watermark needs a [replicated](crate::store::StoreOptions::replicated) store, and
/// fails with [`StoreError::InvalidConfig`] otherwise. Every change fails once the store has stopped.
#[derive(Clone)]
pub struct Partition(pub(crate) Arc<Replica>);

/// The state that the handles of one partition share.
pub(crate) struct Replica {
    pub(crate) context: Arc<Context>,
    /// Unique in the store, unlike the name, which a later topic can have too. Commits order their writes by it.
    pub(crate) serial: usize,
    /// The serial number of the partition's topic.
    pub(crate) topic_serial: usize,
    log: Arc<Log>,
    /// The partition's name, which its jobs share.
    pub(crate) name: Arc<TopicPartition>,
    /// The log end offset when the store opened or created the log.
    opened_at: Offset,
    /// The topic's source of timestamps, which keeps them from going back after the topic has gained partitions.
    pub(crate) clock: Arc<TopicClock>,
    role: Mutex<Role>,
    replicated: Mutex<Replicated>,
    /// Notified when the high watermark or role changes, when a coordinator is refused, and when the store stops.
    pub(crate) changed: Event,
    /// The log end offset at the last call of `on_append`, the user's callback for a log that has grown.
    announced: AtomicI64,
    /// The end of the records that followers could read when `grown` was last notified.
    announced_readable: AtomicI64,
    /// Notified when a leader has more for its followers to read. `changed` would wake every pending `Ack` too.
    pub(crate) grown: Event,
    /// Held while a fetch is built or applied, and during an election.
    pub(crate) following: OrderedMutex<Replication, Following>,
    /// How often a follower has raised its log start offset since it has checkpointed it.
    pub(crate) unsaved_starts: AtomicUsize,
    /// The appends that were [handed over](crate::store::context::blocking) and have not ended.
    pub(crate) handed_over: AtomicUsize,
    /// A copy of the topic's id.
    pub(crate) topic_id: Mutex<Option<Uuid>>,
    /// The first offsets of the [`Producer`](crate::store::Producer) commits that take several steps.
    pub(crate) committing: Mutex<Vec<FirstOffset>>,
    /// An offset for each [`Marking`](super::moment::Marking) that has not ended. A marking shows that a transaction is
    /// writing its markers, and that the one in this partition is at or after that offset.
    pub(super) markings: Mutex<Vec<Offset>>,
    pub(crate) pending_markers: OrderedMutex<UnansweredMarkers, PendingMarkers>,
    /// The records of every ended transaction that spans several partitions of the topic are below this offset.
    pub(super) spanning_end: AtomicI64,
    /// Why the latest deletion of records is visible but not durable. Locked during a deletion.
    pub(crate) failed_deletion: Mutex<Option<StoreError>>,
    /// A copy of the batch size limit, to read without the log's lock.
    pub(crate) batch_bytes_max: AtomicUsize,
    /// A copy of all of the log's settings, to read without the log's lock.
    pub(crate) config: ArcSwap<LogConfig>,
}

/// What a follower remembers between two fetches.
#[derive(Default)]
pub(crate) struct Following {
    /// The newest epoch in which the partition has fetched.
    pub(crate) leader_epoch: i32,
    /// The Unix time in ms of the last request, unless the partition was elected since.
    pub(crate) asked_ms: Option<i64>,
    pub(crate) lag_start: LagStart,
}

/// The Unix time in ms from which a follower's lag is measured. It is `None` before the first fetch.
#[derive(Clone, Copy)]
pub(crate) enum LagStart {
    /// The log had all acknowledged records at this time, or made the last fetch of a copy that has since ended.
    CaughtUp(Option<i64>),
    /// The log was empty, and has not reached its leader's high watermark since. It last fetched at this time.
    Copying(Option<i64>),
}

impl Default for LagStart {
    fn default() -> Self {
        Self::CaughtUp(None)
    }
}

impl LagStart {
    pub(crate) fn is_copying(self) -> bool {
        matches!(self, Self::Copying(_))
    }

    pub(crate) fn time_ms(self) -> Option<i64> {
        let (Self::CaughtUp(time_ms) | Self::Copying(time_ms)) = self;
        time_ms
    }

    pub(crate) fn set_time_ms(&mut self, new_ms: Option<i64>) {
        let (Self::CaughtUp(time_ms) | Self::Copying(time_ms)) = self;
        *time_ms = new_ms;
    }
}

/// How far the caller has replicated a log.
struct Replicated {
    /// The high watermark advances to this offset, as far as the log is durable.
    offset: Offset,
    /// When the caller last raised the offset.
    raised_at: Option<Instant>,
}

/// Where a commit's records start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstOffset {
    /// The first batch is being appended, so only a lower bound is known.
    AtLeast(Offset),
    /// The first batch has been appended at this offset.
    At(Offset),
}

/// Whether a partition is a leader or a follower. A wait compares two of these to detect any change in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Role {
    /// `None` on a follower.
    pub(crate) leader_epoch: Option<i32>,
    /// The log end offset when this role began, or 0 without replicas. An earlier leader's high watermark may have
    /// been that high.
    pub(crate) elected_at: Offset,
    /// Distinguishes two leaderships with the same epoch, between which offsets may have been reused.
    changes: u64,
    /// Whether the topic is deleted, which is the last role.
    is_deleted: bool,
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Partition({})", self.topic_partition())
    }
}

impl Partition {
    /// The topic and partition number.
    pub fn topic_partition(&self) -> &TopicPartition {
        self.log().topic_partition()
    }

    /// The leader epoch, or `None` on a follower.
    pub fn leader_epoch(&self) -> Option<i32> {
        self.role().leader_epoch
    }

    /// A consistent set of the log's offsets.
    pub fn offsets(&self) -> LogOffsets {
        self.log().offsets()
    }

    /// The log, for producer state and replica reads.
    ///
    /// A write that the store would not learn of changes nothing, and fails with an
    /// [`Error::Config`](crate::Error::Config) that names the right call:
    ///
    /// | refused | use instead |
    /// |---|---|
    /// | `append_as_leader` | [`Broker::produce`](crate::Broker::produce), [`append`](Self::append) |
    /// | `append_as_follower` | [`append_as_follower`](Self::append_as_follower) |
    /// | `append_markers`, [`end_transactions`](crate::log_dir::end_transactions) | [`Broker::write_markers`](crate::Broker::write_markers) |
    /// | `truncate_to`, `truncate_fully_and_start_at` | [`truncate_to`](Self::truncate_to), [`reset`](Self::reset) |
    /// | `update_high_watermark`, `increment_high_watermark` | [`set_high_watermark`](Self::set_high_watermark) |
    /// | `assign_leader_epoch` | [`become_leader`](Self::become_leader) |
    /// | `increment_log_start_offset` on an internal topic | [`Topic::compact`](crate::Topic::compact) |
    /// | `Cleaner::clean` on a topic that is not compacted | [`Topic::compact`](crate::Topic::compact), after changing the policy |
    /// | `set_config`, `set_durability` | [`Store::topic`](crate::Store::topic), [`StoreOptions::durability`](crate::StoreOptions::durability) |
    /// | `rename_directory`, `close` | [`Store::delete_topic`](crate::Store::delete_topic), [`Store::close`](crate::Store::close) |
    ///
    /// The other writes work, such as `roll`, `flush` and `delete_old_segments`. The other `set_` methods apply until
    /// the store is closed. Two calls give up a protection: `set_transaction_verification(false)` permits hanging
    /// transactions, and an early `remove_expired_producers` forgets what detects duplicates. Prefer
    /// [`Topic::delete_records`](crate::Topic::delete_records) to `increment_log_start_offset`. Only the former is
    /// durable on return, so that no commit depends on a deletion that a crash undoes.
    pub fn log(&self) -> &Arc<Log> {
        &self.0.log
    }

    /// Fetches raw batches without copying, in either role.
    ///
    /// # Errors
    /// Those of [`Log::fetch`].
    pub fn fetch(&self, offset: Offset, limits: &FetchLimits, isolation: Isolation) -> Result<Fetch> {
        Ok(self.log().fetch(offset, limits, isolation)?)
    }

    /// Waits until `offset` can be fetched, for long polling. Drop the future to cancel the wait.
    ///
    /// # Errors
    /// [`StoreError::NotLeader`] if the role changes; [`StoreError::UnknownPartition`] if the topic is deleted; the
    /// error that stopped the store; [`StoreError::OffsetBeyondEnd`] if `offset` is beyond the log end offset.
    pub async fn wait_for(&self, offset: Offset, isolation: Isolation) -> Result<()> {
        self.wait_as_reader(offset, offset, isolation).await
    }

    /// Fails if a crash could bring back records that `delete_records` has removed. The caller's claim on the topic
    /// keeps `delete_records` from running concurrently.
    pub(crate) fn check_deletions_are_durable(&self) -> Result<()> {
        self.0.failed_deletion.lock().clone().map_or(Ok(()), Err)
    }

    /// Starts leading, without I/O, once a follower's write in progress has ended.
    /// On `__transaction_state` this elects the coordinator.
    ///
    /// # Errors
    /// [`StoreError::InvalidConfig`] if the epoch is negative or older than the partition's.
    pub fn become_leader(&self, epoch: i32) -> Result<()> {
        self.check_replicated()?;
        let mut following = self.0.following.lock();
        self.check_epoch(epoch, following.leader_epoch.max(self.latest_epoch()))?;
        self.lead(epoch)?;
        *following = Following { leader_epoch: following.leader_epoch, ..Following::default() };
        Ok(())
    }

    /// Stops leading. Pending acknowledgements fail, and no leader append happens after this returns.
    pub fn become_follower(&self) -> Result<()> {
        self.check_replicated()?;
        self.resign();
        // A follower can miss the marker that would invalidate a guard, as when it is reset.
        self.log().cancel_verifications();
        Ok(())
    }

    /// Raises the high watermark in either role, at most to the log end offset, and wakes everything that waits for
    /// it. In the synced durability modes it takes effect as the records become durable.
    pub fn set_high_watermark(&self, offset: Offset) -> Result<()> {
        self.check_replicated()?;
        let mut replicated = self.0.replicated.lock();
        let offset = offset.min(self.log().log_end_offset());
        if offset > replicated.offset {
            *replicated = Replicated { offset, raised_at: Some(Instant::now()) };
        }
        drop(replicated);
        self.advance();
        Ok(())
    }

    /// Creates a follower.
    pub(crate) fn new(
        context: Arc<Context>,
        log: Arc<Log>,
        topic_serial: usize,
        clock: Arc<TopicClock>,
    ) -> Self {
        log.guard_for_store();
        // A store without replicas has no replication to wait for, so every offset counts as replicated.
        let replicated = Offset(if context.options.is_replicated { 0 } else { i64::MAX });
        let partition = Self(Arc::new(Replica {
            serial: context.next_serial.fetch_add(1, Ordering::Relaxed),
            topic_serial,
            context,
            config: ArcSwap::from_pointee(log.config()),
            name: Arc::new(log.topic_partition().clone()),
            opened_at: log.log_end_offset(),
            spanning_end: AtomicI64::new(log.log_end_offset().0),
            log,
            clock,
            role: Mutex::default(),
            replicated: Mutex::new(Replicated { offset: replicated, raised_at: None }),
            changed: Event::new(),
            announced: AtomicI64::new(0),
            announced_readable: AtomicI64::new(0),
            grown: Event::new(),
            following: OrderedMutex::default(),
            unsaved_starts: AtomicUsize::new(0),
            handed_over: AtomicUsize::new(0),
            topic_id: Mutex::default(),
            committing: Mutex::default(),
            markings: Mutex::default(),
            pending_markers: OrderedMutex::default(),
            failed_deletion: Mutex::default(),
            batch_bytes_max: AtomicUsize::new(0),
        }));

        partition.config_changed();
        partition.advance();
        partition.listen();
        partition
    }

    /// Has each change of the log schedule [`Work::Follow`], the job that applies new records to the state that is
    /// derived from the log. The log reports changes only after that job has run once.
    fn listen(&self) {
        self.0.context.core.listen(self.log(), self.job(Work::Follow));
    }

    pub(crate) fn job(&self, work: Work) -> Job {
        Job::Partition(work, Arc::clone(&self.0.name))
    }

    pub(crate) fn schedule(&self, work: Work, due: Due) {
        self.0.context.scheduler.schedule(&self.job(work), due);
    }

    /// Schedules [`Work::Follow`] as if the log had changed.
    pub(crate) fn follow_soon(&self) {
        self.schedule(Work::Follow, self.0.context.core.after_change());
    }

    /// Whether the log was appended to since the store opened it.
    pub(crate) fn has_grown(&self) -> bool {
        self.log().log_end_offset() != self.0.opened_at
    }

    /// The log end offset when the partition was opened.
    pub(crate) fn opened_at(&self) -> Offset {
        self.0.opened_at
    }

    /// Refreshes the copies of the log's settings.
    pub(crate) fn config_changed(&self) {
        let config = self.log().config();
        self.0.batch_bytes_max.store(config.batch_bytes_max(), Ordering::Relaxed);
        self.0.config.store(Arc::new(config));
    }

    /// Whether this is a partition of `__transaction_state`.
    pub(crate) fn is_transaction_state(&self) -> bool {
        self.topic_partition().topic == TRANSACTION_STATE_TOPIC
    }

    pub(crate) fn role(&self) -> Role {
        *self.0.role.lock()
    }

    /// The higher of the log's latest leader epoch and the current leadership's, or 0 if there is neither.
    pub(crate) fn latest_epoch(&self) -> i32 {
        self.log().leader_epochs().latest_epoch().max(self.leader_epoch()).unwrap_or(0)
    }

    /// Like `become_leader`, also in a store that is not replicated.
    pub(crate) fn lead(&self, epoch: i32) -> Result<()> {
        let context = &self.0.context;
        let _roles = context.roles.write();
        self.check_exists(self.role())?;
        let name = self.topic_partition();
        self.check_epoch(epoch, self.latest_epoch())?;
        self.set_role(Some(epoch));
        if self.is_transaction_state() {
            let leadership = Leadership { epoch, ..context.settings.leadership };
            context.coordinator()?.promote(name.partition, leadership)?;
        } else if name.topic == CONSUMER_OFFSETS_TOPIC {
            self.schedule(Work::LoadOffsets, Due::Now);
        }
        Ok(())
    }

    fn check_epoch(&self, epoch: i32, latest: i32) -> Result<()> {
        let name = self.topic_partition();
        if epoch < latest {
            return Err(StoreError::InvalidConfig(format!(
                "leader epoch {epoch} of {name} is stale; use {latest} or more"
            )));
        }
        Ok(())
    }

    /// Like `become_follower`, also in a store that is not replicated.
    pub(crate) fn resign(&self) {
        let _roles = self.0.context.roles.write();
        if self.is_transaction_state()
            && let Ok(coordinator) = self.0.context.coordinator()
        {
            coordinator.resign(self.topic_partition().partition, None);
        }
        self.set_role(None);
        // A follower keeps less of its transactional ids and committed offsets in memory, and lets them lag less. Run
        // the job that maintains them, so that this takes effect.
        self.follow_soon();
    }

    /// Ends all writes and waits for good. The caller holds `roles` exclusively.
    pub(crate) fn mark_deleted(&self) {
        let mut role = self.0.role.lock();
        *role = Role { leader_epoch: None, changes: role.changes + 1, is_deleted: true, ..*role };
        drop(role);
        self.wake_waiters();
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.role().is_deleted
    }

    pub(super) fn check_exists(&self, role: Role) -> Result<()> {
        if role.is_deleted {
            Err(StoreError::UnknownPartition(self.topic_partition().clone()))
        } else {
            Ok(())
        }
    }

    /// Fails if the partition has left `role`.
    pub(crate) fn check_role(&self, role: Role) -> Result<()> {
        let current = self.role();
        self.check_exists(current)?;
        if current == role { Ok(()) } else { Err(StoreError::NotLeader(self.topic_partition().clone())) }
    }

    fn set_role(&self, leader_epoch: Option<i32>) {
        let elected_at =
            if self.0.context.options.is_replicated { self.log().log_end_offset() } else { Offset(0) };
        if self.leader_epoch() != leader_epoch {
            // A follower may truncate those markers.
            *self.0.pending_markers.lock() = PendingMarkers::default();
        }
        let mut role = self.0.role.lock();
        if role.leader_epoch != leader_epoch {
            *role = Role { leader_epoch, elected_at, changes: role.changes + 1, ..*role };
            self.0.announced.store(NOT_ANNOUNCED, Ordering::Relaxed);
            self.0.announced_readable.store(NOT_ANNOUNCED, Ordering::Relaxed);
        }
        drop(role);
        self.wake_waiters();
    }

    /// Returns the leader epoch if clients may append.
    pub(crate) fn check_writable(&self) -> Result<i32> {
        self.0.context.check()?;
        if self.is_transaction_state() {
            return Err(StoreError::coordinator_only(TRANSACTION_STATE_TOPIC));
        }
        let role = self.role();
        self.check_exists(role)?;
        role.leader_epoch.ok_or_else(|| StoreError::NotLeader(self.topic_partition().clone()))
    }

    pub(crate) fn check_replicated(&self) -> Result<()> {
        if !self.0.context.options.is_replicated {
            let reason =
                "the store controls leadership and high watermarks; open it with StoreOptions::replicated";
            return Err(StoreError::InvalidConfig(reason.to_owned()));
        }
        self.0.context.check()
    }

    /// Lowers the replicated offset to `offset`, so that records that replace truncated ones do not count as
    /// replicated.
    pub(super) fn limit_replicated(&self, offset: Offset) {
        let mut replicated = self.0.replicated.lock();
        replicated.offset = offset.min(replicated.offset);
    }

    /// Fails with [`StoreError::NotReplicated`] if this leader has records that wait for replication, and the caller
    /// has not raised the high watermark since `since`.
    pub(crate) fn check_replicating(&self, since: Instant) -> Result<()> {
        let LogOffsets { high_watermark, log_end_offset, .. } = self.offsets();
        let is_leader = self.leader_epoch().is_some();
        let replicated = self.0.replicated.lock();
        let is_waiting = replicated.offset.max(high_watermark) < log_end_offset;
        let has_progressed = replicated.raised_at.is_some_and(|raised_at| raised_at >= since);
        if is_leader && is_waiting && !has_progressed {
            let partition = self.topic_partition().clone();
            return Err(StoreError::NotReplicated {
                partition,
                high_watermark: high_watermark.0,
                end: log_end_offset.0,
            });
        }
        Ok(())
    }

    /// Converts the result of a write, and stops the store if the write has poisoned the log.
    pub(crate) fn check_write<T>(&self, result: Result<T, impl Into<StoreError>>) -> Result<T> {
        self.0.context.stop_if_poisoned(self.log());
        result.or_else(|error| {
            // The log of a deleted topic is closed, which is no failure of the storage.
            self.check_exists(self.role())?;
            Err(StoreError::from_log(self.log(), error))
        })
    }

    /// Calls `on_append` if the log has grown.
    pub(crate) fn call_on_append(&self) {
        if let Some(on_append) = &self.0.context.options.on_append {
            let end = self.log().log_end_offset().0;
            if self.0.announced.swap(end, Ordering::AcqRel) != end {
                call_user(|| on_append(self.topic_partition()));
            }
        }
    }

    /// The end of the records that are as durable as the store's mode requires, and that followers can therefore read.
    pub(crate) fn readable_end(&self) -> Offset {
        let Replica { context, log, .. } = &*self.0;
        if context.options.durability.is_synced() { log.durable_offset() } else { log.log_end_offset() }
    }

    /// Wakes the followers' fetches if a leader has more for them to read. If that has taken a sync, it also calls
    /// `on_append` again.
    pub(crate) fn wake_followers(&self) {
        let options = &self.0.context.options;
        if !options.is_replicated || self.leader_epoch().is_none() {
            return;
        }
        let end = self.readable_end().0;
        if self.0.announced_readable.swap(end, Ordering::AcqRel) == end {
            return;
        }
        self.0.grown.notify(usize::MAX);
        if let Some(on_append) = options.on_append.as_ref().filter(|_| options.durability.is_synced()) {
            // This thread may be in the user's call of `sync`, under a lock that the callback takes.
            let on_append = Arc::clone(on_append);
            let name = Arc::clone(&self.0.name);
            self.0.context.executor.spawn(async move { on_append(&name) });
        }
    }

    /// Calls `advance` once the append of `ticket` is as durable as the store's mode requires.
    pub(crate) fn advance_after(&self, ticket: Ticket) {
        let partition = self.clone();
        ticket.on_done(move |_| {
            partition.advance();
            partition.wake_followers();
        });
    }

    /// Raises the high watermark over the records that are both durable and replicated.
    pub(crate) fn advance(&self) {
        let Replica { context, log, .. } = &*self.0;
        context.stop_if_poisoned(log);
        let end = self.readable_end();
        if end <= log.high_watermark() {
            return;
        }

        let replicated = self.0.replicated.lock();
        let target = end.min(replicated.offset);
        if target <= log.high_watermark() {
            return;
        }
        let has_advanced = matches!(log.increment_high_watermark_unguarded(target), Ok(Some(_)));
        if !has_advanced {
            return;
        }
        drop(replicated);

        self.wake_waiters();
        if self.is_transaction_state()
            && let Ok(coordinator) = context.coordinator()
        {
            coordinator.wake();
        }
    }

    /// Wakes all waiters, so that they check their conditions again.
    pub(crate) fn wake_waiters(&self) {
        self.0.changed.notify(usize::MAX);
    }
}
