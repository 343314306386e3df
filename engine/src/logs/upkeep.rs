//! What [`Logs`](super::Logs) adds to the upkeep of its [core](super::core): it replaces a failed log, and it keeps its
//! reserve and its high watermarks without a journal.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use super::core::{CoreJob, CoreSettings, JobResult, LogsCore, may_compact_early};
use crate::compaction::keep_tombstones_of_grown_topics;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::core::Reclaim;
use crate::log::{Log, LogConfig};
use crate::log_dir::LogManager;
use crate::runtime::durability::Durability;
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::runtime::scheduler::{Due, Occasion, Policy, Role, Runner};
use crate::sys::io::FileCache;
use crate::sys::machine::sync::{AtomicBool, Mutex, OnceLock};

/// The least time between two attempts to fill the reserve.
const RESERVE_INTERVAL_MS: i64 = 250;

/// The state of the disk reserve. Unless it is `Kept`, the logs refuse appends. Those would take the reserve's space, and no call could get it back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reserve {
    Kept,
    /// A call is working in its space.
    Released,
    /// It has not fitted on the disk since then. An old handle may still hold the files that were removed.
    Owed,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    /// Schedules the work that a change of a log has made due.
    Follow(Arc<TopicPartition>),
    FillReserve,
    Core(CoreJob),
}

impl From<CoreJob> for Job {
    fn from(job: CoreJob) -> Self {
        Self::Core(job)
    }
}

impl Job {
    fn policy(&self, core: &CoreSettings) -> Policy {
        match self {
            Self::Follow(_) => Policy::new("follow", "follow", Role::Duty),
            Self::FillReserve => {
                Policy::new("filling the reserve", "free", Role::Duty).every(RESERVE_INTERVAL_MS)
            }
            // It flushes the logs first, and would delay retention in the usual lane.
            Self::Core(job @ CoreJob::CheckpointDirectory) => Policy { lane: "flush", ..core.policy(job) },
            Self::Core(job) => core.policy(job),
        }
    }
}

/// An open directory, and what its jobs need.
pub(super) struct Upkeep {
    pub(super) core: LogsCore<Job>,
    pub(super) root: Arc<LogManager>,
    /// Locked while the reserve is written.
    pub(super) reserve: Mutex<Reserve>,
    /// Whether the reserve lacks space for a new log, or has not fitted on the disk.
    pub(super) is_reserve_short: AtomicBool,
    /// When a job may next release the reserve.
    pub(super) next_release: Mutex<Instant>,
    /// The last loss of each log that was reopened without a caller.
    pub(super) reopening_losses: Mutex<BTreeMap<TopicPartition, String>>,
    /// The high watermarks at the open, if the previous lifetime has ended in a crash.
    published_before_crash: BTreeMap<TopicPartition, Offset>,
    /// The name of the first job that has panicked, and the message.
    panic: OnceLock<(&'static str, String)>,
}

impl Upkeep {
    /// Starts the upkeep of all logs in `root`, and gives them their `durability`.
    pub(super) fn start(
        root: LogManager,
        files: FileCache,
        settings: CoreSettings,
        durability: Durability,
    ) -> Result<Arc<Self>, Error> {
        let root = Arc::new(root);
        let core = LogsCore::new(Arc::clone(&root), files, settings, Job::policy)?;
        root.set_durability(durability, &core.syncer)?;

        let has_crashed = !root.was_clean();
        let crashed = if has_crashed { root.logs() } else { Vec::new() };
        let published = |log: &Arc<Log>| (log.topic_partition().clone(), log.high_watermark());
        let upkeep = Arc::new(Self {
            core,
            root,
            published_before_crash: crashed.iter().map(published).collect(),
            reserve: Mutex::new(Reserve::Kept),
            is_reserve_short: AtomicBool::new(false),
            next_release: Mutex::new(Instant::now()),
            reopening_losses: Mutex::default(),
            panic: OnceLock::new(),
        });
        upkeep.root.logs().iter().for_each(|log| upkeep.watch(log));

        let core = &upkeep.core;
        core.schedule_removal_of_partitions();
        if has_crashed {
            core.cleaner.expect_after_crash();
        }
        core.start(upkeep.clone(), keep_tombstones_of_grown_topics())?;
        if has_crashed {
            core.catch_up_after_crash();
        }
        Ok(upkeep)
    }

    /// Starts the upkeep of a log that was opened, created or reopened.
    pub(super) fn watch(&self, log: &Log) {
        log.set_reclaim(reclaim(&log.config()));

        let follow = Job::Follow(Arc::new(log.topic_partition().clone()));
        self.core.listen(log, follow.clone());
        // The job arms the listener, so it must not run before there is one.
        self.core.scheduler.schedule(&follow, self.core.after_change());
    }

    /// Starts the upkeep of a partition's log, and returns it, unless that is still the `old` one.
    pub(super) fn watch_successor(&self, name: &TopicPartition, old: Option<&Weak<Log>>) -> Option<Arc<Log>> {
        let new = self.root.log(name).filter(|new| old.is_none_or(|old| old.as_ptr() != Arc::as_ptr(new)))?;
        match old {
            // This visits the jobs of all logs.
            Some(_) => self.forget(name),
            None => self.is_reserve_short.store(true, Ordering::Release),
        }
        // The state may have changed while the log was not yet listed.
        let reserve = self.reserve.lock();
        new.refuse_appends(*reserve != Reserve::Kept);
        drop(reserve);
        self.watch(&new);
        Some(new)
    }

    /// Drops the jobs and failures of a log that was deleted or replaced.
    pub(super) fn forget(&self, partition: &TopicPartition) {
        self.core.scheduler.forget(|job| match job {
            Job::Follow(name) => **name == *partition,
            Job::FillReserve => false,
            Job::Core(job) => job.partition() == Some(partition),
        });
    }

    /// Fails if a log is poisoned, or if a job has failed and not yet succeeded again.
    pub(super) fn check(&self) -> Result<(), Error> {
        for log in self.root.logs() {
            log.check_not_poisoned()?;
            log.check_active_file()?;
        }
        let losses = Vec::from_iter(self.reopening_losses.lock().values().cloned());
        if !losses.is_empty() {
            return Err(Error::Background { task: "reopening a log", reason: losses.join("; ") });
        }
        match self.panic.get().cloned().or_else(|| self.core.failure()) {
            Some((task, reason)) => Err(Error::Background { task, reason }),
            None => Ok(()),
        }
    }

    /// Gives the jobs that free disk space a last run, and closes the directory.
    pub(super) fn close(self: Arc<Self>) -> Result<(), Error> {
        let core = &self.core;
        // No append is left to wait for the disk, so deleted files are now freed at once.
        core.freeing.close();
        core.syncer.interrupt();
        core.quiesce(|_| true);

        // A new high watermark can make work due too, so any log may have changed.
        let mut logs = self.root.logs();
        logs.retain(|log| !log.is_poisoned());
        core.reclaim_disk_space(&logs, Some(logs.clone()));
        logs.iter().for_each(|log| core.checkpoint_before_close(log));
        let after_all_delays_ms = i64::MAX;
        let removed = core.remove_partitions(after_all_delays_ms);
        let health = self.check().and(removed.map(drop));

        core.scheduler.close();
        let Self { core, root, .. } = Arc::into_inner(self).expect("the scheduler's threads have ended");
        drop(root);
        // A failed last sync matters more than an earlier failure of a job.
        let journal = None;
        core.close(journal, Ok(())).and(health)
    }

    /// Schedules the jobs that a log needs.
    fn follow(&self, name: &Arc<TopicPartition>) {
        // A poisoned log gets its jobs back when it is reopened.
        let Some(log) = self.root.log(name).filter(|log| !log.is_poisoned()) else { return };
        // Arm the log's listener first, so that any later change schedules this job again.
        log.arm_listener();
        // The caller may have changed the log's settings.
        log.set_reclaim(reclaim(&log.config()));
        self.core.schedule_upkeep(&log, name);

        // The open has just written the checkpoints. But another crash may follow one soon, and the next open can
        // compact only below the stored high watermark.
        if self.published_before_crash.get(name).is_some_and(|published| log.high_watermark() > *published) {
            self.core.schedule(CoreJob::CheckpointDirectory, Due::Now);
        }
        if self.is_reserve_short.load(Ordering::Acquire) {
            self.schedule_reserve();
        }
    }

    pub(super) fn schedule_reserve(&self) {
        self.core.scheduler.schedule(&Job::FillReserve, Due::Now);
    }

    /// Advances the recovery points. An open cuts damage after that point, so it must cover the synced records. It covers the
    /// sealed segments too, because a crash or a lack of descriptors may have kept a roll from its own flush.
    fn flush_logs(&self) -> Result<(), Error> {
        let flushable_end = |log: &Log| log.durable_offset().max(active_base_offset(log));
        let mut logs = self.root.logs();
        logs.retain(|log| flushable_end(log) > log.recovery_point());

        // One thread would fall behind with thousands of busy logs. The tickets' callbacks stay on the job's own thread.
        let flush = |log: &Arc<Log>| log.flush_without_callbacks(flushable_end(log));
        let results = map_on_threads(&logs, threads_for_syncs(self.root.threads), flush);
        logs.iter().for_each(|log| log.notify_waiters());

        // Any other failure has poisoned the log, which `check` reports.
        results.into_iter().filter_map(Result::err).find(Error::is_transient).map_or(Ok(()), Err)
    }
}

impl Runner<Job> for Upkeep {
    fn run(&self, job: &Job, occasion: Occasion) -> JobResult {
        match job {
            Job::Follow(name) => {
                self.follow(name);
                Ok(None)
            }
            Job::FillReserve => Ok((self.restore_reserve() == Reserve::Owed).then_some(Due::Now)),
            Job::Core(job) => {
                let flushed = if *job == CoreJob::CheckpointDirectory { self.flush_logs() } else { Ok(()) };
                // A failed log does not stop the others.
                let has_stopped = || false;
                let next = self.core.run(job, occasion, &has_stopped)?;
                Ok(flushed.map(|()| next)?)
            }
        }
    }

    fn panicked(&self, name: &'static str, reason: String) {
        tracing::error!(job = name, reason, "a background job has panicked");
        let _ = self.panic.set((name, reason));
    }
}

pub(super) fn active_base_offset(log: &Log) -> Offset {
    log.view().segments().last().map_or(Offset(0), |active| active.base_offset())
}

/// Chooses the ways in which a log frees disk space sooner than Kafka would. A setting that differs from its default
/// keeps Kafka's meaning, so it turns off the shortcut that would override it.
fn reclaim(config: &LogConfig) -> Reclaim {
    let default = LogConfig::default();
    let has_own_schedule = config.segment_bytes != default.segment_bytes
        || config.segment_ms != default.segment_ms
        || config.min_cleanable_dirty_ratio != default.min_cleanable_dirty_ratio;
    Reclaim {
        compacts_dead_data: may_compact_early(config) && !has_own_schedule,
        // The caller may have replicas, which must not miss a marker.
        drops_markers: false,
        // A record has timestamp 0 by default.
        ignores_zero_timestamp: true,
        skips_delete_delay: config.file_delete_delay_ms == default.file_delete_delay_ms,
    }
}
