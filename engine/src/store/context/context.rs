//! State shared by all parts of a store: its settings, the [core](crate::logs::core) that keeps its logs, its [journal](crate::log::journal),
//! and whether it has stopped. A *stopped* store has failed or was closed, and accepts no writes.
//!
//! [`lock_order`](crate::sys::lock_order) has the order of the store's locks, and checks it in debug builds. The scheduler's
//! lock is taken after all of those. The coordinator's shards are independent of each other.
//!
//! # Who holds which lock
//!
//! - Appends share `roles`. A close, a change of a partition's `role` and the check of a transaction's reads take it
//!   exclusively.
//! - Compaction and retention rename and remove a log's files under `segment_files`. They hold `writer` only to publish
//!   the new segment list and record it in the journal. Truncations, recovery checkpoints and a close also take
//!   `segment_files`.
//! - Reads do not take a log's `writer`, and appends continue during a sync.
//! - An offsets partition's `state` is held while its records are appended.
//! - A partition's `replicated` is held while its high watermark rises.
//! - A table partition's `maintaining` is held during a rebuild or a checkpoint, and its `progress` during a catch-up.
//! - A topic's `table_files` is held while a checkpoint is written, so a deletion and a close wait for that write.
//! - No callback runs under the coordinator's `partitions`.
//!
//! `LogManager` holds the `.lock` file, as a Kafka broker does. The table of mapped byte ranges is global to the
//! process, because any two handles may refer to one file.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::blocking::BlockingCalls;
use super::directory_guard::DirectoryGuard;
use super::executor::Executor;
use super::holder::Holders;
use super::job::Job;
use crate::coordinator::{Durations, TransactionCoordinator};
use crate::format::error::Error;
use crate::log::Log;
use crate::log::journal::Journal;
use crate::log_dir::LogManager;
use crate::logs::core::{CoreSettings, LogsCore};
use crate::runtime::scheduler::{Due, Scheduler, WallClock};
use crate::runtime::throttle::Throttle;
use crate::store::config::Settings;
use crate::store::config::options::StoreOptions;
use crate::store::error::{Result, StoreError};
use crate::store::task::{Promise, until};
use crate::sys::io::FileCache;
use crate::sys::lock_order::{OrderedRwLock, Roles};
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::{AtomicBool, AtomicI64, AtomicUsize, Event, Mutex, OnceLock};

pub(crate) struct Context {
    pub(crate) options: StoreOptions,
    pub(crate) settings: Settings,
    /// Checks that the store's directory has not been removed, emptied or replaced. It is also the storage in `options`.
    guard: Arc<DirectoryGuard>,
    /// The logs, and their upkeep.
    pub(crate) core: LogsCore<Job>,
    /// The process that opened the store.
    pub(crate) process: Process,
    /// The core's scheduler, which runs the store's jobs too.
    pub(crate) scheduler: Scheduler<Job>,
    /// Polls the store's own futures.
    pub(crate) executor: Executor,
    /// Runs the steps of a broker's futures that may sync.
    pub(crate) blocking: BlockingCalls,
    /// `None` in a replicated store, whose replication protocol has a log of its own, and in a read-only one.
    pub(crate) journal: Option<Arc<Journal>>,
    /// The state of the store's producers, by transactional id.
    pub(crate) holders: Arc<Holders>,
    /// Weak, because the coordinator's services refer to this context.
    pub(crate) coordinator: OnceLock<Weak<TransactionCoordinator>>,
    /// Checkpoints the log start offsets, for a partition, which cannot reach the catalog. It takes `directory`.
    pub(crate) save_log_starts: OnceLock<Box<dyn Fn() -> Result<()> + Send + Sync>>,
    /// Every write shares this lock. It is held exclusively for work that no write may overlap: making a partition a
    /// leader or a follower (its *role*), checking a transaction's reads, and taking a consistent snapshot.
    pub(crate) roles: OrderedRwLock<Roles, ()>,
    pub(crate) stopped: Stopped,
    /// Notified by [`Job::WakeRequests`], and when the store stops.
    pub(crate) alarm: Event,
    /// The serial number of the next topic or partition. Such a number identifies it in memory.
    pub(crate) next_serial: AtomicUsize,
    /// The number of commits in flight.
    pub(crate) commits: AtomicUsize,
    /// The size of the partitions of `__consumer_offsets` that are being replayed.
    pub(crate) loading_offsets_bytes: AtomicUsize,
    /// Whether new transactions are refused, so that those in flight can drain.
    pub(crate) is_closing: AtomicBool,
    /// Whether the coordinator has ever refused to serve a partition of `__transaction_state`, because its load or its
    /// log failed. While this is false, commits can skip the check for a refused partition.
    pub(crate) has_refused: AtomicBool,
    /// Whether a reader has found the [recovered commits](crate::store::partition::recovered_commits) complete.
    pub(crate) has_completed_recovered_commits: AtomicBool,
    /// The duration of each phase of opening the store, for the metrics.
    pub(crate) open_phases: OnceLock<Vec<(&'static str, Duration)>>,
    /// Limits the I/O of the jobs that merge and write two kinds of checkpoints: committed consumer offsets, and the
    /// offset of each transactional id's newest record.
    pub(crate) checkpoint_throttle: Throttle,
    /// The time from writing markers until they are acknowledged, for the metrics.
    pub(crate) marker_appends: Mutex<Durations>,
    /// When a request for markers last ended its wait for replication in vain, on the store's clock.
    pub(crate) marker_timeout_ms: AtomicI64,
    /// The time from a request until its `__transaction_state` record is acknowledged, for the metrics.
    pub(crate) state_appends: Mutex<Durations>,
}

/// The reason why the store no longer accepts writes.
pub(crate) struct Stopped {
    reason: Promise<StoreError>,
    scheduler: Scheduler<Job>,
}

impl Stopped {
    /// Stops the store. Only the first call has an effect. The caller may hold any lock, so this does not wake the
    /// store's waiting calls itself, but schedules a job to do that.
    pub(crate) fn set(&self, reason: StoreError) {
        let is_first = self.get().is_none();
        self.reason.set(reason);
        if is_first {
            self.scheduler.schedule(&Job::Stop, Due::Now);
        }
    }

    pub(crate) fn get(&self) -> Option<StoreError> {
        self.reason.get()
    }

    pub(crate) async fn wait(&self) -> StoreError {
        self.reason.wait().await
    }
}

impl Context {
    pub(crate) fn new(
        options: StoreOptions,
        settings: Settings,
        guard: Arc<DirectoryGuard>,
        root: Arc<LogManager>,
        files: FileCache,
        journal: Option<Journal>,
    ) -> Result<Self> {
        let job_settings = settings.clone();
        let policy = move |job: &Job, core: &CoreSettings| job.policy(&job_settings, core);
        let core = LogsCore::new(root, files, core_settings(&options, &settings), policy)?;
        let scheduler = core.scheduler.clone();
        if let Some(journal) = &journal {
            let scheduler = scheduler.clone();
            journal.on_due(move || scheduler.schedule(&Job::SwitchJournal, Due::Now));
        }

        Ok(Self {
            checkpoint_throttle: Throttle::new(settings.standby.io_max_bytes_per_second),
            options,
            settings,
            guard,
            core,
            process: Process::current(),
            executor: Executor::new(scheduler.clone()),
            blocking: BlockingCalls::new(scheduler.clone()),
            stopped: Stopped { reason: Promise::new(), scheduler: scheduler.clone() },
            scheduler,
            journal: journal.map(Arc::new),
            holders: Arc::default(),
            coordinator: OnceLock::new(),
            save_log_starts: OnceLock::new(),
            roles: OrderedRwLock::default(),
            alarm: Event::new(),
            next_serial: AtomicUsize::new(0),
            commits: AtomicUsize::new(0),
            loading_offsets_bytes: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            has_completed_recovered_commits: AtomicBool::new(false),
            open_phases: OnceLock::new(),
            marker_appends: Mutex::default(),
            marker_timeout_ms: AtomicI64::new(i64::MIN),
            state_appends: Mutex::default(),
        })
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.options.clock.now_ms()
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.leadership.config.request_timeout_ms.unsigned_abs().into())
    }

    pub(crate) fn coordinator(&self) -> Result<Arc<TransactionCoordinator>> {
        self.coordinator.get().and_then(Weak::upgrade).ok_or(StoreError::Closed)
    }

    /// Whether the journal orders all commits, and the store writes all their markers.
    pub(crate) fn orders_commits(&self) -> bool {
        self.journal.is_some() && self.options.markers.is_none()
    }

    /// Fails in the child of a `fork`, which could neither write nor see the parent's writes. A read-only store passes,
    /// because it has no writes to miss.
    ///
    /// A public call makes this check before it takes a lock, because a thread of the parent may have held that lock
    /// at the fork.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        if self.process.is_forked() && !self.options.is_read_only { Err(StoreError::Forked) } else { Ok(()) }
    }

    /// Fails if the store has stopped, or in the child of a `fork`.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_process()?;
        self.stopped.get().map_or(Ok(()), Err)
    }

    /// Like `check`, but also fails once a close has begun.
    pub(crate) fn check_accepting(&self) -> Result<()> {
        self.check()?;
        if self.is_closing.load(Ordering::Acquire) { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Whether the store was closed. `stopped` alone cannot tell, because it keeps only the first reason, which may be
    /// an earlier failure.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closing.load(Ordering::Acquire) && self.check().is_err()
    }

    /// Waits until the journal has space. The caller must not hold `roles`.
    pub(crate) fn wait_for_journal_space(&self) -> Result<()> {
        self.check_process()?;
        match &self.journal {
            Some(journal) => self.stop_on(journal.admit()),
            None => Ok(()),
        }
    }

    /// Converts the result of a journal operation, and stops the store if it is an error.
    pub(crate) fn stop_on(&self, result: Result<(), Error>) -> Result<()> {
        result.map_err(StoreError::from).inspect_err(|error| self.stopped.set(error.clone()))
    }

    /// Runs steps of a commit, and stops the store if they panic. The commit's transaction would stay open, and hide
    /// all later records.
    ///
    /// This catches the panic instead of testing `thread::panicking` in a guard. That test would also be true for a
    /// destructor that commits while an unrelated panic unwinds.
    pub(crate) fn stop_on_panic<T>(&self, steps: impl FnOnce() -> T) -> T {
        catch_unwind(AssertUnwindSafe(steps)).unwrap_or_else(|panic| {
            self.stopped.set(StoreError::Background { task: "commit", reason: "a panic".to_owned() });
            resume_unwind(panic)
        })
    }

    /// Stops the store if `log` has failed, because its transactions could never complete.
    pub(crate) fn stop_if_poisoned(&self, log: &Log) {
        if let Err(error) = log.check_not_poisoned() {
            self.stopped.set(StoreError::from_log(log, error));
        }
    }

    /// Stops the store if its directory was removed, emptied or replaced. Cost: one `stat`.
    pub(crate) fn watch_directory(&self) {
        if let Err(error) = self.guard.check() {
            self.stopped.set(error.into());
        }
    }

    /// Stops the store if the active segment of `log` was removed or replaced. Cost: one `stat`.
    pub(crate) fn watch_log(&self, log: &Log) {
        if let Err(error) = log.check_active_file() {
            // If the whole directory is gone, that is the better message.
            self.watch_directory();
            self.stopped.set(error.into());
        }
    }

    // ---- waiting ----

    /// Waits until a deadline, or until the store has stopped.
    pub(crate) async fn sleep_until(&self, deadline: Instant) {
        until(&self.alarm, || {
            if Instant::now() >= deadline || self.stopped.get().is_some() {
                return Some(());
            }
            // Schedule the job again after every wake-up. The scheduler keeps only the job's earliest deadline, so this
            // wake-up may have been for another caller.
            self.scheduler.schedule(&Job::WakeRequests, Due::At(deadline));
            None
        })
        .await;
    }

    /// Waits until the store's clock is `wait_ms` past `since_ms`, or has been set back. It also ends if the store stops.
    pub(crate) async fn sleep_on_clock(&self, since_ms: i64, wait_ms: i64) {
        let due_ms = since_ms.saturating_add(wait_ms);
        until(&self.alarm, || {
            if !(since_ms..due_ms).contains(&self.now_ms()) || self.stopped.get().is_some() {
                return Some(());
            }
            self.scheduler.schedule(&Job::WakeRequests, Due::WallClock(due_ms));
            None
        })
        .await;
    }
}

fn core_settings(options: &StoreOptions, settings: &Settings) -> CoreSettings {
    // Read the clock at least once per interval of retention and of id expiration. If the clock jumps forward, the work that
    // has become due then still starts within its interval.
    let interval_ms = settings.retention_interval_ms.min(settings.coordinator.remove_interval_ms);
    let sleep_max = WallClock::SYSTEM_SLEEP_MAX.min(Duration::from_millis(interval_ms.unsigned_abs()));
    CoreSettings {
        clock: Arc::clone(&options.clock),
        clock_sleep_max: (!options.has_own_clock).then_some(sleep_max),
        is_manual: false,
        cleaner: settings.cleaner.clone(),
        dead_data_interval_ms: settings.dead_data_interval_ms,
        retention_interval_ms: settings.retention_interval_ms,
        producer_expiration_interval_ms: settings.retention_interval_ms,
        checkpoint_interval_ms: settings.checkpoint_interval_ms,
        recovery_checkpoint_bytes_min: settings
            .has_checkpoints()
            .then_some(settings.standby.checkpoint_bytes_min),
        sync_threads: settings.sync_threads,
    }
}
