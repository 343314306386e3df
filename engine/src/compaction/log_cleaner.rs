//! Background compaction of whole log directories (Kafka's LogCleaner and CleanerThread).
//!
//! A thread [claims](super::passes) a log before it compacts it or applies retention. A `root` is a log directory.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::choice::Turns;
use super::passes::{Chosen, Clean, CleanMethod, PassRunner, cleanable_range};
use super::states::PartitionClaim;
use super::types::{CleanerMetrics, LogCleanerConfig};
use super::{Cleaner, CleaningRange, CleaningReport};
use crate::error::Error;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::machine::sync::Mutex;
use crate::scheduler::{Due, Failure, Occasion, Policy, Role, Runner, Scheduler, WallClock};
use crate::types::TopicPartition;

/// Compacts the logs of one or more log directories in the background. Each partition must be in only one directory. A
/// log that fails is retried with backoff and does not block the others.
///
/// After each pass or idle check, the cleaner applies retention to compacted logs. The caller applies it to all other
/// logs.
///
/// It compacts only logs whose [cleanup policy](crate::log::LogConfig::cleanup_policy) includes `compact`, and only their
/// sealed segments below the last stable offset. An idle cleaner looks for work every
/// [15 seconds](LogCleanerConfig::backoff_ms). A failed pass shows in the [`metrics`](Self::metrics).
///
/// **It frees no disk space.** The replaced segments stay as `.deleted` files until you call
/// [`LogManager::remove_deleted`], which in turn fails the lookups of a map from [`replay`](crate::replay()).
/// [`Logs`](crate::Logs) runs a cleaner, frees the files, and keeps its maps valid. Use this type only to schedule that
/// work yourself, and [`stop`](Self::stop) it before you close the directory.
pub struct LogCleaner {
    shared: Arc<CleanerShared>,
}

/// Creates the function that runs one pass.
type MakeClean = dyn Fn() -> Result<Box<Clean<'static>>, Error> + Send + Sync;

/// The only job of a cleaner's scheduler: one pass on the dirtiest log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CleanNext;

struct CleanerShared {
    passes: PassRunner,
    make: Arc<MakeClean>,
    /// Not started if there are no threads.
    scheduler: Scheduler<CleanNext>,
    /// The state that orders the eligible logs. Its lock is held while a thread selects and claims a log, so that the
    /// next thread sees that claim.
    turns: Mutex<Turns>,
}

/// A log that needs a pass.
struct EligibleLog {
    root: Arc<LogManager>,
    log: Arc<Log>,
    dirty_ratio: f64,
}

/// The log selected for compaction.
struct ClaimedLog<'s> {
    root: Arc<LogManager>,
    log: Arc<Log>,
    /// The log's truncation count when `range` was found.
    truncations: u64,
    range: CleaningRange,
    claim: PartitionClaim<'s>,
}

impl fmt::Debug for LogCleaner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogCleaner").field("states", &self.shared.passes.states).finish_non_exhaustive()
    }
}

impl LogCleaner {
    /// Like `start`, but each pass calls `method` on a new `Cleaner`.
    pub(crate) fn start_method(
        roots: Vec<Arc<LogManager>>,
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
        method: CleanMethod,
    ) -> Result<Self, Error> {
        let settings = config.cleaner;
        let make = move || {
            let mut cleaner = Cleaner::new(&settings)?;
            let clean: Box<Clean<'static>> =
                Box::new(move |log, range, now, pace| method(&mut cleaner, log, range, now, pace));
            Ok(clean)
        };
        Self::start_with(roots, config, clock, Arc::new(make))
    }

    /// Like `start`, but each pass calls a new function from `make`.
    pub(super) fn start_with(
        roots: Vec<Arc<LogManager>>,
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
        make: Arc<MakeClean>,
    ) -> Result<Self, Error> {
        let threads = config.threads;
        let policy = Policy {
            name: "compaction",
            lane: "clean",
            threads: threads.max(1),
            role: Role::Queue,
            interval_ms: None,
        };
        let shared = Arc::new(CleanerShared {
            passes: PassRunner::new(roots, config, clock)?,
            make,
            scheduler: Scheduler::new(move |_| policy, WallClock::system()),
            turns: Mutex::default(),
        });
        if threads > 0 {
            // Create one cleaner and discard it, so that invalid settings fail here and not on a background thread.
            drop((shared.make)()?);
            shared.scheduler.start(shared.clone())?;
            shared.wake();
        }
        Ok(Self { shared })
    }

    /// Compacts the next eligible log on this thread, and returns its partition and result, or `None` if there is none.
    /// Do not reuse `cleaner` after [`Error::Panicked`].
    #[must_use = "the pass may have failed"]
    pub fn clean_next(
        &self,
        cleaner: &mut Cleaner,
    ) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        self.clean_next_with(&mut |log, range, now, pace| cleaner.clean(log, range, now, pace))
    }

    pub(crate) fn clean_next_with(
        &self,
        clean: &mut Clean<'_>,
    ) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        self.shared.clean_next(clean)
    }

    /// Returns the range that is claimed if `between` runs after a log was found eligible.
    #[cfg(test)]
    pub(super) fn claimed_range(&self, between: impl FnOnce(&Arc<Log>)) -> Option<CleaningRange> {
        let EligibleLog { root, log, .. } = self.shared.eligible_logs().pop().expect("an eligible log");
        between(&log);
        self.shared.claim(root, log).map(|chosen| chosen.range)
    }

    /// Pauses compaction of a partition, cancelling and waiting for any pass in progress. Each pause needs its own
    /// [`resume`](Self::resume). The partition need not exist or be compacted.
    pub fn pause(&self, partition: &TopicPartition) {
        self.shared.passes.states.pause(partition);
    }

    /// Undoes one pause, and returns whether there was one.
    pub fn resume(&self, partition: &TopicPartition) -> bool {
        let was_paused = self.shared.passes.states.resume(partition);
        self.shared.wake();
        was_paused
    }

    /// Returns a partition's pause count.
    pub fn pauses(&self, partition: &TopicPartition) -> u32 {
        self.shared.passes.states.pauses(partition)
    }

    /// Clears a partition's failure backoff, and returns whether it had failed.
    pub fn retry(&self, partition: &TopicPartition) -> bool {
        let had_failed = self.shared.passes.states.retry(partition);
        self.shared.wake();
        had_failed
    }

    /// Returns the current metrics. Cost: examines each uncleanable partition.
    pub fn metrics(&self) -> CleanerMetrics {
        self.shared.passes.metrics()
    }

    /// Cancels running passes, joins the threads and releases the log directories so that they can be closed. Later
    /// calls to the cleaner have no effect.
    pub fn stop(&self) {
        if self.shared.scheduler.is_forked() {
            return;
        }
        self.shared.passes.stop();
        self.shared.scheduler.close();
    }
}

impl Drop for LogCleaner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Runner<CleanNext> for CleanerShared {
    fn run(&self, _: &CleanNext, _: Occasion) -> Result<Option<Due>, Failure> {
        let outcome = self.clean_next(&mut |log, range, now_ms, pace| {
            let mut clean = (self.make)()?;
            clean(log, range, now_ms, pace)
        });
        if outcome.is_some() {
            // Look for another log at once.
            return Ok(Some(Due::Now));
        }
        // The logs' owner reports no changes, so the logs are polled, as in Kafka.
        let backoff = Duration::from_millis(self.passes.config.backoff_ms.min(u32::MAX.into()));
        Ok(Some(Due::after(backoff)))
    }
}

impl CleanerShared {
    fn wake(&self) {
        self.scheduler.schedule(&CleanNext, Due::Now);
    }

    /// Runs one pass on the next eligible log, if there is one, and then applies retention.
    fn clean_next(&self, clean: &mut Clean<'_>) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        let outcome = self.choose().map(|ClaimedLog { root, log, truncations, range, claim }| {
            // Start another thread, which may find another log.
            self.wake();
            let chosen = Chosen { root: &root, log: &log, truncations, range, claim: &claim };
            (log.topic_partition().clone(), self.passes.clean(&chosen, clean))
        });
        self.apply_retention();
        outcome
    }

    /// Selects and claims the next log.
    fn choose(&self) -> Option<ClaimedLog<'_>> {
        let mut turns = self.turns.lock();
        let mut eligible = self.eligible_logs();
        turns.sort(&mut eligible, |eligible| (eligible.log.topic_partition(), eligible.dirty_ratio));
        let chosen = eligible.into_iter().find_map(|eligible| self.claim(eligible.root, eligible.log))?;
        turns.take(chosen.log.topic_partition());
        Some(chosen)
    }

    /// Returns the logs that need a pass, and updates the metrics.
    fn eligible_logs(&self) -> Vec<EligibleLog> {
        let passes = &self.passes;
        let now_ms = (passes.clock)();
        let mut eligible = Vec::new();
        let mut examined = BTreeSet::new();
        for (root, log) in passes.logs() {
            if !passes.states.is_free(&log, now_ms) {
                continue;
            }
            match cleanable_range(&root, &log, now_ms) {
                Ok(Some((_, found))) => {
                    passes.note_ratios(&log, &found);
                    examined.insert(log.topic_partition().clone());
                    if found.is_eligible {
                        eligible.push(EligibleLog { root, log, dirty_ratio: found.dirty_ratio() });
                    } else {
                        // The log needs no pass, so an earlier failure to compact it no longer matters.
                        passes.states.succeed(log.topic_partition());
                    }
                }
                Ok(None) => {}
                Err(error) => passes.fail(&log, &error),
            }
        }

        passes.retain_ratios(|partition| examined.contains(partition));
        // A log that is being deleted cancels each pass at once, so selecting it would make this thread spin.
        eligible.retain(|eligible| !eligible.log.compaction.is_closed());
        eligible
    }

    /// Claims a log that was eligible, unless it has been paused or compacted since.
    fn claim(&self, root: Arc<LogManager>, log: Arc<Log>) -> Option<ClaimedLog<'_>> {
        let passes = &self.passes;
        let claim = passes.states.try_claim(log.topic_partition())?;
        // Find the range again, now that the claim keeps other passes out. A pass on a caller's thread may have merged
        // the segments of the range that made the log eligible.
        match cleanable_range(&root, &log, (passes.clock)()) {
            Ok(Some((truncations, found))) if found.is_eligible => {
                Some(ClaimedLog { root, log, truncations, range: found.range, claim })
            }
            Ok(_) => None,
            Err(error) => {
                passes.fail(&log, &error);
                None
            }
        }
    }

    /// Applies retention to compacted logs. The cleaner does this because it must not overlap with compaction.
    fn apply_retention(&self) {
        // Keep other threads from selecting a log now, because they would skip the logs that are briefly claimed here.
        let _turns = self.turns.lock();
        for (_, log) in self.passes.logs() {
            if log.is_poisoned() || !log.config().cleanup_policy.compact {
                continue;
            }
            let Some(_claim) = self.passes.states.try_claim(log.topic_partition()) else { continue };
            if let Err(error) = log.delete_old_segments((self.passes.clock)()) {
                self.passes.fail(&log, &error);
            }
        }
    }
}
