//! State shared by all parts of a store.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::config::Settings;
use super::config::options::StoreOptions;
use super::error::{Result, StoreError};
use super::producer::holder::Holders;
use super::task::{Executor, Promise};
use crate::coordinator::{Durations, TransactionCoordinator};
use crate::error::Error;
use crate::journal::Journal;
use crate::log::Log;
use crate::machine::fork::Process;
use crate::machine::sync::{AtomicBool, AtomicUsize, Mutex, OnceLock, RwLock};

pub(crate) struct Context {
    pub(crate) options: StoreOptions,
    pub(crate) settings: Settings,
    /// The process that opened the store.
    pub(crate) process: Process,
    pub(crate) executor: Executor,
    /// `None` in a replicated store, whose replication protocol has a log of its own, and in a read-only one.
    pub(crate) journal: Option<Arc<Journal>>,
    pub(crate) holders: Arc<Holders>,
    /// Weak, because the coordinator's services refer to this context.
    pub(crate) coordinator: OnceLock<Weak<TransactionCoordinator>>,
    /// Shared by writes and exclusive for role changes, so that no write overlaps one.
    pub(crate) roles: RwLock<()>,
    /// The reason why the store no longer accepts writes.
    pub(crate) stopped: Promise<StoreError>,
    /// Background tasks whose last run failed.
    pub(crate) failures: Mutex<BTreeMap<&'static str, String>>,
    /// The serial number of the next partition.
    pub(crate) partitions_opened: AtomicUsize,
    /// The number of commits in flight.
    pub(crate) commits: AtomicUsize,
    /// Whether new transactions are refused, so that those in flight can drain.
    pub(crate) is_closing: AtomicBool,
    /// Whether a partition of `__transaction_state` was ever refused. Until then, commits need not check for that.
    pub(crate) has_refused: AtomicBool,
    pub(crate) open_phases: OnceLock<Vec<(&'static str, Duration)>>,
    pub(crate) marker_appends: Mutex<Durations>,
    pub(crate) state_appends: Mutex<Durations>,
}

impl Context {
    pub(crate) fn new(
        options: StoreOptions,
        settings: Settings,
        executor: Executor,
        journal: Option<Journal>,
    ) -> Self {
        Self {
            options,
            settings,
            process: Process::current(),
            executor,
            journal: journal.map(Arc::new),
            holders: Arc::default(),
            coordinator: OnceLock::new(),
            roles: RwLock::default(),
            stopped: Promise::new(),
            failures: Mutex::default(),
            partitions_opened: AtomicUsize::new(0),
            commits: AtomicUsize::new(0),
            is_closing: AtomicBool::new(false),
            has_refused: AtomicBool::new(false),
            open_phases: OnceLock::new(),
            marker_appends: Mutex::default(),
            state_appends: Mutex::default(),
        }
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

    /// Fails in the child of a `fork`, which could neither write nor see the parent's writes. A public call makes this check
    /// before it takes a lock, which a thread of the parent may have held. A read-only store has no such thread.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<()> {
        if self.process.is_forked() && !self.options.is_read_only { Err(StoreError::Forked) } else { Ok(()) }
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.check_process()?;
        self.stopped.get().map_or(Ok(()), Err)
    }

    pub(crate) fn check_accepting(&self) -> Result<()> {
        self.check()?;
        if self.is_closing.load(Ordering::Acquire) { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Whether the store was closed. `stopped` does not show that if the store had failed before.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closing.load(Ordering::Acquire) && self.check().is_err()
    }

    /// Waits until the journal has space. The caller must not hold `roles`.
    pub(crate) fn admit(&self) -> Result<()> {
        self.check_process()?;
        self.journal.as_ref().map_or(Ok(()), |journal| self.stop_on(journal.admit()))
    }

    /// Stops the store after a failure of its journal.
    pub(crate) fn stop_on(&self, result: Result<(), Error>) -> Result<()> {
        result.map_err(StoreError::from).inspect_err(|error| self.stopped.set(error.clone()))
    }

    /// Runs steps of a commit, and stops the store if they panic, because their open transaction would hide all later
    /// records. `thread::panicking` cannot tell that: a destructor may commit while an unrelated panic unwinds.
    pub(crate) fn stop_on_panic<T>(&self, steps: impl FnOnce() -> T) -> T {
        catch_unwind(AssertUnwindSafe(steps)).unwrap_or_else(|panic| {
            self.stopped.set(StoreError::Background { task: "commit", reason: "a panic".to_owned() });
            resume_unwind(panic)
        })
    }

    /// Stops the store if `log` has failed, because its transactions could never complete.
    pub(crate) fn watch(&self, log: &Log) {
        if let Err(error) = log.check_not_poisoned() {
            self.stopped.set(StoreError::from_log(log, error));
        }
    }

    /// Records the result of a background task that is retried.
    pub(crate) fn report(&self, task: &'static str, result: Result<(), impl Display>) {
        match result.map_err(|error| error.to_string()) {
            Ok(()) => _ = self.failures.lock().remove(task),
            Err(reason) => {
                tracing::warn!(task, reason, "background task failed");
                self.failures.lock().insert(task, reason);
            }
        }
    }
}
