//! The parts of the core, and the calls with which its owner starts and schedules work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::garbage::Garbage;
use super::job::{CoreJob, LogWork, OwnerJob};
use super::settings::CoreSettings;
use crate::compaction::{BeforePass, StoreCleaner};
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::runtime::durability::Syncer;
use crate::runtime::scheduler::{Due, Policy, Runner, Scheduler};
use crate::sys::io::{FileCache, Freeing};
use crate::sys::machine::sync::Mutex;

/// Heavy work that can wait does not start until this long after the open, so that a coordinator's loads get the cores.
pub(crate) const STARTUP_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct LogsCore<J> {
    pub(crate) settings: CoreSettings,
    /// The locked directory and its logs. The close takes it, because handles may keep the core alive.
    pub(super) root: Mutex<Option<Arc<LogManager>>>,
    /// The storage of the logs.
    pub(crate) files: FileCache,
    pub(crate) scheduler: Scheduler<J>,
    pub(crate) syncer: Arc<Syncer>,
    pub(crate) cleaner: StoreCleaner,
    /// Large values that a background job is going to free.
    pub(super) garbage: Garbage,
    /// The deleted files whose disk space the same job is going to free.
    pub(crate) freeing: Freeing,
    /// When the directory was opened.
    pub(crate) opened: Instant,
    /// The same, as Unix time in ms.
    opened_ms: i64,
}

impl<J: OwnerJob> LogsCore<J> {
    /// Takes over a recovered directory. Jobs are collected, but none runs before the [start](Self::start). `policy` is that of
    /// each job of the owner or the core.
    pub(crate) fn new(
        root: Arc<LogManager>,
        files: FileCache,
        settings: CoreSettings,
        policy: impl Fn(&J, &CoreSettings) -> Policy + Send + 'static,
    ) -> Result<Self, Error> {
        let job_settings = settings.clone();
        let scheduler = Scheduler::new(move |job: &J| policy(job, &job_settings), settings.wall_clock());
        let waker = scheduler.clone();
        let syncer = Syncer::new(move |due| waker.schedule(&CoreJob::Sync.into(), due), settings.is_manual);

        let clock = Arc::clone(&settings.clock);
        let now_ms = Box::new(move || clock.now_ms());
        let cleaner = StoreCleaner::new(settings.cleaner.clone(), now_ms)?;

        Ok(Self {
            opened: Instant::now(),
            opened_ms: settings.clock.now_ms(),
            settings,
            root: Mutex::new(Some(root)),
            files,
            scheduler,
            syncer,
            cleaner,
            garbage: Garbage::default(),
            freeing: Freeing::default(),
        })
    }

    /// Starts the jobs, which change segments. `runner` does the owner's work, and passes the rest to [`run`](Self::run).
    /// The cleaner keeps `before_pass` for good, so that must not keep the core alive.
    pub(crate) fn start(&self, runner: Arc<dyn Runner<J>>, before_pass: BeforePass) -> Result<(), Error> {
        self.cleaner.start(self.root().expect("the start precedes the close"), before_pass);
        if self.settings.is_manual {
            self.scheduler.start_without_threads(runner);
            return Ok(());
        }
        self.scheduler.start(runner)
    }

    /// The directory, unless it was closed.
    pub(super) fn root(&self) -> Option<Arc<LogManager>> {
        self.root.lock().clone()
    }

    /// The open logs. A job that syncs them must not hold the directory itself, because a ticket's callback may close it.
    pub(super) fn logs(&self) -> Vec<Arc<Log>> {
        self.root().map(|root| root.logs()).unwrap_or_default()
    }

    /// The name of a job that has failed and not yet succeeded again, and the reason.
    pub(crate) fn failure(&self) -> Option<(&'static str, String)> {
        let uncleanable = self.cleaner.metrics().uncleanable.pop_first();
        let compaction = uncleanable.map(|(name, why)| ("compaction", format!("{name}: {}", why.reason)));
        self.scheduler.failure().or(compaction)
    }

    // ---- scheduling ----

    /// Has each change or failure of `log` schedule `follow`. That job must begin by arming the log's listener, which
    /// reports nothing until then.
    pub(crate) fn listen(&self, log: &Log, follow: J) {
        // The log must not keep the core, which has the log.
        let scheduler = self.scheduler.clone();
        let opened = self.opened;
        let tick = self.settings.tick_of_changes();
        log.listen(move || scheduler.schedule(&follow, after_change(opened, tick)));
    }

    pub(crate) fn schedule(&self, job: CoreJob, due: Due) {
        self.scheduler.schedule(&job.into(), due);
    }

    pub(super) fn schedule_work(&self, work: LogWork, name: &Arc<TopicPartition>, due: Due) {
        self.schedule(CoreJob::Partition(work, Arc::clone(name)), due);
    }

    /// Schedules Kafka's checkpoint files, which the open has written.
    pub(crate) fn schedule_checkpoint(&self) {
        self.schedule(CoreJob::CheckpointDirectory, self.after_opening(self.settings.checkpoint_interval_ms));
    }

    /// Schedules the removal of the deleted partitions, for the end of their delay.
    pub(crate) fn schedule_removal_of_partitions(&self) {
        if let Some(due_ms) = self.root().and_then(|root| root.next_removal_ms()) {
            self.schedule(CoreJob::RemovePartitions, Due::WallClock(due_ms));
        }
    }

    // ---- time ----

    pub(crate) fn now_ms(&self) -> i64 {
        self.settings.clock.now_ms()
    }

    /// When to start the work that follows from a change.
    pub(crate) fn after_change(&self) -> Due {
        after_change(self.opened, self.settings.tick_of_changes())
    }

    /// The time of the next tick, which is when a job that has found its partition busy tries again.
    pub(crate) fn next_tick(&self) -> Due {
        next_tick(self.opened, self.settings.tick())
    }

    /// The time `interval_ms` after the open, which is when a periodic job may first run.
    pub(crate) fn after_opening(&self, interval_ms: i64) -> Due {
        // A clock that was set back does not postpone the job.
        Due::WallClock(self.opened_ms.min(self.now_ms()).saturating_add(interval_ms))
    }

    // ---- freeing ----

    /// Drops a reference in the background. The job waits a while for other references to be dropped first, so that it
    /// is the one that frees the value.
    pub(crate) fn free_later(&self, value: Arc<dyn Send + Sync>) {
        self.garbage.push(value, Instant::now());
        self.schedule(CoreJob::Free, Due::Now);
    }

    /// Like [`free_later`](Self::free_later), but not before the startup is over.
    pub(crate) fn free_after_startup(&self, value: Arc<dyn Send + Sync>) {
        let free_at = self.opened + STARTUP_DELAY;
        self.garbage.push(value, free_at);
        self.schedule(CoreJob::Free, Due::At(free_at));
    }

    /// Frees the deleted files that no reader holds on this thread, and leaves the others to the background.
    pub(crate) fn free_now(&self) {
        self.garbage.collect();
        self.freeing.finish();
        self.schedule(CoreJob::Free, Due::Now);
    }

    /// Lets go of all that waits to be freed, because the job for that is not going to run again.
    pub(crate) fn stop_freeing(&self) {
        self.garbage.clear();
        self.freeing.close();
    }
}

fn after_change(opened: Instant, tick: Option<Duration>) -> Due {
    tick.map_or(Due::Now, |tick| next_tick(opened, tick))
}

/// The next multiple of `tick` after `opened`, so that the changes of all partitions share one wake-up.
fn next_tick(opened: Instant, tick: Duration) -> Due {
    let now = Instant::now();
    let into_tick = now.duration_since(opened).as_nanos() % tick.as_nanos();
    Due::At(now + tick - Duration::from_nanos(into_tick as u64))
}
