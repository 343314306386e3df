//! The background jobs of [`Logs`](super::Logs). As in a store, each change of a log schedules its `Follow` job, which
//! schedules the longer jobs that are due. So nothing runs while no log changes and no deadline passes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::compaction::{Cleaner, Interest, LogCleanerConfig, StoreCleaner};
use crate::coordinator::{Clock, SystemClock};
use crate::error::Error;
use crate::io::Freeing;
use crate::log::core::Reclaim;
use crate::log::{Log, LogConfig};
use crate::log_dir::LogManager;
use crate::machine::sync::{AtomicBool, Mutex, OnceLock};
use crate::scheduler::{Due, Failure, Occasion, Policy, Role, Runner, Scheduler, WallClock};
use crate::types::{Offset, TopicPartition};
use crate::upkeep;

/// The longest time between a change of a log and its `Follow` job.
const TICK: Duration = Duration::from_millis(100);
// The least times between two runs of a job.
const RETENTION_INTERVAL_MS: i64 = 1000;
pub(super) const CHECKPOINT_INTERVAL_MS: i64 = 5000;
const RESERVE_INTERVAL_MS: i64 = 250;
const PRODUCER_EXPIRATION_INTERVAL_MS: i64 = 300_000;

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
enum Job {
    Partition(Work, Arc<TopicPartition>),
    /// Writes Kafka's files of recovery points, log start offsets and high watermarks.
    CheckpointDirectory,
    /// Removes the directories of deleted partitions.
    RemovePartitions,
    /// Frees the disk space of deleted files.
    Free,
    FillReserve,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Follow,
    /// Syncs the sealed segments, which advances the recovery point.
    Flush,
    Compact,
    Retention,
    RemoveSegments,
    ExpireProducers,
}

impl Job {
    fn policy(&self, cleaner_threads: usize) -> Policy {
        let (name, lane, interval_ms) = match self {
            Self::Partition(Work::Follow, _) => ("follow", "follow", None),
            Self::Partition(Work::Flush, _) => ("flush", "flush", None),
            Self::Partition(Work::Compact, _) => ("compaction", "clean", None),
            Self::Partition(Work::Retention, _) => ("retention", "maintain", Some(RETENTION_INTERVAL_MS)),
            Self::Partition(Work::ExpireProducers, _) => {
                ("producer expiration", "maintain", Some(PRODUCER_EXPIRATION_INTERVAL_MS))
            }
            Self::CheckpointDirectory => ("checkpointing offsets", "flush", Some(CHECKPOINT_INTERVAL_MS)),
            Self::Partition(Work::RemoveSegments, _) => ("removing deleted segments", "free", None),
            Self::RemovePartitions => ("removing deleted partitions", "free", None),
            Self::Free => ("free", "free", None),
            Self::FillReserve => ("filling the reserve", "free", Some(RESERVE_INTERVAL_MS)),
        };
        let threads = if matches!(self, Self::Partition(Work::Compact, _)) { cleaner_threads } else { 1 };
        Policy { name, lane, threads, role: Role::Duty, interval_ms }
    }
}

/// An open directory, and what its jobs need.
pub(super) struct Jobs {
    pub(super) root: Arc<LogManager>,
    pub(super) cleaner: StoreCleaner,
    /// The time from a change of a log until Kafka's rules are applied to it (`log.cleaner.backoff.ms`).
    cleaner_backoff: Duration,
    scheduler: Scheduler<Job>,
    pub(super) freeing: Freeing,
    /// Locked while the reserve is written.
    pub(super) reserve: Mutex<Reserve>,
    /// Whether the reserve lacks space for a new log, or has not fitted on the disk.
    pub(super) is_reserve_short: AtomicBool,
    /// When a job may next release the reserve.
    pub(super) next_release: Mutex<Instant>,
    /// The last loss of each log that was reopened without a caller.
    pub(super) reopening_losses: Mutex<BTreeMap<TopicPartition, String>>,
    opened: Instant,
    /// The high watermarks at the open, if the previous lifetime has ended in a crash.
    published_before_crash: BTreeMap<TopicPartition, Offset>,
    /// The name of the first job that has panicked, and the message.
    panic: OnceLock<(&'static str, String)>,
}

impl Jobs {
    /// Fails if the settings are invalid.
    pub(super) fn new_cleaner(config: &LogCleanerConfig) -> Result<StoreCleaner, Error> {
        drop(Cleaner::new(&config.cleaner)?);
        let clock = Box::new(|| SystemClock.now_ms());
        StoreCleaner::new(config.clone(), clock, Cleaner::clean_fastest)
    }

    /// Starts the upkeep of all logs in `root`. `config` has the settings of `cleaner`.
    pub(super) fn start(
        root: LogManager,
        cleaner: StoreCleaner,
        config: &LogCleanerConfig,
    ) -> Result<Arc<Self>, Error> {
        let cleaner_threads = config.threads.max(1);
        let cleaner_backoff = Duration::from_millis(config.backoff_ms.min(u32::MAX.into()));
        let crashed = if root.was_clean() { Vec::new() } else { root.logs() };
        let published = |log: &Arc<Log>| (log.topic_partition().clone(), log.high_watermark());
        let jobs = Arc::new(Self {
            root: Arc::new(root),
            cleaner,
            cleaner_backoff,
            scheduler: Scheduler::new(move |job: &Job| job.policy(cleaner_threads), WallClock::system()),
            freeing: Freeing::default(),
            opened: Instant::now(),
            published_before_crash: crashed.iter().map(published).collect(),
            reserve: Mutex::new(Reserve::Kept),
            is_reserve_short: AtomicBool::new(false),
            next_release: Mutex::new(Instant::now()),
            reopening_losses: Mutex::default(),
            panic: OnceLock::new(),
        });

        jobs.cleaner.start(Arc::clone(&jobs.root), Box::new(|_, _| {}));
        jobs.root.logs().iter().for_each(|log| jobs.watch(log));
        // If each lifetime ends in a crash before a pass does, only this bounds the disk use.
        jobs.cleaner.after_crash(&crashed);
        jobs.schedule_removal_of_partitions();
        jobs.scheduler.start(jobs.clone())?;
        Ok(jobs)
    }

    /// Starts the upkeep of a log that was opened, created or reopened.
    pub(super) fn watch(&self, log: &Log) {
        log.set_reclaim(reclaim(&log.config()));

        let follow = Job::Partition(Work::Follow, Arc::new(log.topic_partition().clone()));
        let scheduler = self.scheduler.clone();
        let opened = self.opened;
        log.listen(move || scheduler.schedule(&follow, upkeep::next_tick(opened, TICK)));
        // The job arms the listener, so it must not run before there is one.
        self.schedule(Work::Follow, log, self.next_tick());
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
        self.scheduler.forget(|job| matches!(job, Job::Partition(_, name) if **name == *partition));
    }

    pub(super) fn schedule_removal_of_partitions(&self) {
        if let Some(due_ms) = self.root.next_removal_ms() {
            self.scheduler.schedule(&Job::RemovePartitions, Due::WallClock(due_ms));
        }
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
        let uncleanable = self.cleaner.metrics().uncleanable.pop_first();
        let compaction = uncleanable.map(|(name, why)| ("compaction", format!("{name}: {}", why.reason)));
        match self.panic.get().cloned().or(self.scheduler.failure()).or(compaction) {
            Some((task, reason)) => Err(Error::Background { task, reason }),
            None => Ok(()),
        }
    }

    pub(super) fn is_own_thread(&self) -> bool {
        self.scheduler.is_own_thread()
    }

    /// Ends all jobs after a last run, and returns their health. A program that never runs for long relies on that run
    /// to bound its disk use.
    pub(super) fn stop(&self) -> Result<(), Error> {
        // No append is left to wait for the disk, so deleted files are now freed at once.
        self.freeing.close();
        self.scheduler.retire(|_| true);
        self.cleaner.interrupt(|| self.scheduler.wait_for_retired());

        let mut logs = self.root.logs();
        logs.retain(|log| !log.is_poisoned());
        for log in &logs {
            let name = Arc::new(log.topic_partition().clone());
            self.scheduler.run_here(&Job::Partition(Work::Retention, name), Occasion::Closing);
        }
        self.cleaner.before_close(logs);
        let after_all_delays_ms = i64::MAX;
        let removed = self.root.unlink_deleted(after_all_delays_ms, &self.freeing);

        let health = self.check();
        self.cleaner.stop();
        self.scheduler.close();
        health.and(removed.map(drop))
    }

    pub(super) fn next_tick(&self) -> Due {
        upkeep::next_tick(self.opened, TICK)
    }

    fn schedule(&self, work: Work, log: &Log, due: Due) {
        self.scheduler.schedule(&Job::Partition(work, Arc::new(log.topic_partition().clone())), due);
    }

    fn run_on_log(&self, work: Work, log: &Arc<Log>) -> Result<Option<Due>, Error> {
        let now_ms = SystemClock.now_ms();
        let retry = &|| self.next_tick();
        match work {
            Work::Follow => {
                self.follow(log);
                Ok(None)
            }
            Work::Flush => log.flush(active_base_offset(log)).map(|()| None),
            Work::Compact => {
                let schedule = |other: &Log| self.schedule(Work::Compact, other, Due::Now);
                Ok(upkeep::compact(&self.cleaner, log, retry, &schedule))
            }
            Work::Retention => upkeep::apply_retention(&self.cleaner, log, now_ms, retry),
            Work::RemoveSegments => {
                let next = upkeep::remove_segments(log, now_ms, retry, &self.freeing, &drop);
                self.scheduler.schedule(&Job::Free, Due::Now);
                next
            }
            Work::ExpireProducers => Ok(upkeep::expire_producers(log, now_ms)),
        }
    }

    /// Schedules the jobs that a log needs.
    fn follow(&self, log: &Log) {
        // Arm the log's listener first, so that any later change schedules this job again.
        log.arm_listener();
        // The caller may have changed the log's settings.
        log.set_reclaim(reclaim(&log.config()));
        let needs = log.needs();

        if log.recovery_point() < active_base_offset(log) {
            self.schedule(Work::Flush, log, Due::Now);
        }
        if needs.has_retention || needs.has_segment_below_start {
            self.schedule(Work::Retention, log, Due::Now);
        }
        if needs.has_producers {
            self.schedule(Work::ExpireProducers, log, Due::Now);
        }
        if let Some(due) = upkeep::removal_due(log, needs.next_removal_ms) {
            self.schedule(Work::RemoveSegments, log, due);
        }
        if needs.is_compacted {
            match self.cleaner.interest(log) {
                Interest::None => {}
                Interest::SealedSegments => {
                    self.schedule(Work::Compact, log, Due::after(self.cleaner_backoff))
                }
                Interest::DeadData => self.schedule(Work::Compact, log, Due::Now),
            }
        }

        // The open has just written the checkpoints. But another crash may follow one soon, and the next open can
        // compact only below the stored high watermark.
        let before_crash = self.published_before_crash.get(log.topic_partition());
        let is_urgent = before_crash.is_some_and(|published| log.high_watermark() > *published);
        self.schedule_checkpoint(if is_urgent { 0 } else { CHECKPOINT_INTERVAL_MS });
        if self.is_reserve_short.load(Ordering::Acquire) {
            self.schedule_reserve();
        }
    }

    pub(super) fn schedule_reserve(&self) {
        self.scheduler.schedule(&Job::FillReserve, Due::Now);
    }

    /// Schedules the checkpoint, but not within `delay_ms` of the open.
    pub(super) fn schedule_checkpoint(&self, delay_ms: i64) {
        let first_checkpoint = self.opened + Duration::from_millis(delay_ms.unsigned_abs());
        self.scheduler.schedule(&Job::CheckpointDirectory, Due::At(first_checkpoint));
    }
}

impl Runner<Job> for Jobs {
    fn run(&self, job: &Job, _: Occasion) -> Result<Option<Due>, Failure> {
        match job {
            Job::Partition(work, name) => {
                // A poisoned log gets its jobs back when it is reopened.
                let Some(log) = self.root.log(name).filter(|log| !log.is_poisoned()) else { return Ok(None) };
                match self.run_on_log(*work, &log) {
                    // The log was deleted or reopened during the job.
                    Err(_) if log.compaction.is_closed() => Ok(None),
                    result => Ok(result?),
                }
            }
            Job::CheckpointDirectory => {
                // An open cuts damage after the recovery point, so that must cover the synced records. A failed sync
                // poisons the log, which `check` reports.
                for log in self.root.logs().iter().filter(|log| log.durable_offset() > log.recovery_point()) {
                    let _ = log.flush(log.durable_offset());
                }
                Ok(self.root.checkpoint().map(|()| None)?)
            }
            Job::FillReserve => Ok((self.restore_reserve() == Reserve::Owed).then_some(Due::Now)),
            Job::RemovePartitions => {
                let now_ms = SystemClock.now_ms();
                let removed = self.root.unlink_deleted(now_ms, &self.freeing);
                self.scheduler.schedule(&Job::Free, Due::Now);
                removed?;
                // On NFS, a directory stays due while its files are open, so do not try again at once.
                let soonest_ms = now_ms.saturating_add(RETENTION_INTERVAL_MS);
                Ok(self.root.next_removal_ms().map(|due_ms| Due::WallClock(due_ms.max(soonest_ms))))
            }
            Job::Free => Ok(self.freeing.work().map(Due::At)),
        }
    }

    fn panicked(&self, name: &'static str, reason: String) {
        tracing::error!(job = name, reason, "a background job has panicked");
        let _ = self.panic.set((name, reason));
    }
}

pub(super) fn active_base_offset(log: &Log) -> Offset {
    log.view().pinned_segments().last().map_or(Offset(0), |active| active.base_offset())
}

/// Chooses the ways in which a log frees disk space sooner than Kafka would. A setting that differs from its default
/// keeps Kafka's meaning, so it turns off the shortcut that would override it.
fn reclaim(config: &LogConfig) -> Reclaim {
    let default = LogConfig::default();
    let has_own_schedule = config.segment_bytes != default.segment_bytes
        || config.segment_ms != default.segment_ms
        || config.min_cleanable_dirty_ratio != default.min_cleanable_dirty_ratio;
    Reclaim {
        compacts_dead_data: upkeep::may_compact_early(config) && !has_own_schedule,
        // The caller may have replicas, which must not miss a marker.
        drops_markers: false,
        // A record has timestamp 0 by default.
        ignores_zero_timestamp: true,
        skips_delete_delay: config.file_delete_delay_ms == default.file_delete_delay_ms,
    }
}
