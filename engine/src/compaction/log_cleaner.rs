//! Background compaction (Kafka's LogCleaner and CleanerThread).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::choice::{LogToClean, Turns};
use super::dead_data::DeadData;
use super::states::{Busy, States, Throttle, Uncleanable};
use super::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use crate::error::{Error, panic_message};
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::machine::sync::{Mutex, OnceLock};
use crate::types::TopicPartition;

/// Settings of a [`LogCleaner`]. Kafka's settings have Kafka's defaults.
#[derive(Clone, Debug)]
pub struct LogCleanerConfig {
    /// `log.cleaner.threads`. With 0, the caller runs [`LogCleaner::clean_next`]. Default 1.
    pub threads: usize,
    /// `log.cleaner.backoff.ms`: the sleep when there is nothing to compact. Default 15,000.
    pub backoff_ms: u64,
    /// `log.cleaner.io.max.bytes.per.second`: the combined read and write throughput of all threads, above 0. Default
    /// unlimited.
    pub io_max_bytes_per_second: f64,
    /// Backoff in ms after a partition fails, at least 1. It doubles with each consecutive failure, up to a day. Kafka
    /// does not retry until a restart. Default 60,000.
    pub retry_ms: i64,
    /// The settings of each thread.
    pub cleaner: CleanerConfig,
}

impl Default for LogCleanerConfig {
    fn default() -> Self {
        Self {
            threads: 1,
            backoff_ms: 15_000,
            io_max_bytes_per_second: f64::MAX,
            retry_ms: 60_000,
            cleaner: CleanerConfig::default(),
        }
    }
}

/// Compaction metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CleanerMetrics {
    /// `txnlog_cleaner_max_dirty_ratio`: the largest dirty ratio (0 to 1) at the last selection.
    pub max_dirty_ratio: f64,
    /// `txnlog_cleaner_max_compaction_delay_seconds`: the largest delay beyond `max.compaction.lag.ms` at the last
    /// selection.
    pub max_compaction_delay_seconds: f64,
    /// `txnlog_cleaner_recopy_ratio`: the fraction of bytes retained by the latest passes, one per thread.
    pub recopy_ratio: f64,
    /// Partitions with compaction or retention in progress.
    pub in_progress: BTreeSet<TopicPartition>,
    /// Partitions whose compaction failed. `txnlog_cleaner_uncleanable_partitions` is their number.
    pub uncleanable: BTreeMap<TopicPartition, Uncleanable>,
    /// The cleanable bytes of those partitions, or their full size if that is unknown.
    pub uncleanable_bytes: u64,
}

/// Compacts the logs of one or more log directories in the background. Each partition must be in only one directory. A
/// log that fails is retried with backoff and does not block the others.
///
/// After each pass or idle check, the cleaner applies retention to compacted logs. The caller applies it to all other
/// logs.
pub struct LogCleaner {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The throttle: receives a byte count, and may block or cancel.
pub(super) type Pace<'p> = &'p dyn Fn(u64) -> ControlFlow<()>;
/// [`Cleaner::clean`], or a test's substitute.
pub(super) type Clean<'c> =
    dyn FnMut(&Log, CleaningRange, i64, Pace<'_>) -> Result<CleaningReport, Error> + 'c;
/// A method of [`Cleaner`] that runs one pass.
type Method = fn(&mut Cleaner, &Log, CleaningRange, i64, Pace<'_>) -> Result<CleaningReport, Error>;
/// Called with the time of a pass, after its range is chosen and before it holds any lock of the log.
type BeforePass = Box<dyn Fn(&Log, i64) + Send + Sync>;
/// Makes one for each thread.
type MakeClean = dyn Fn() -> Result<Box<Clean<'static>>, Error> + Send + Sync;

struct Shared {
    /// Empty after `stop`.
    roots: Mutex<Vec<Arc<LogManager>>>,
    config: LogCleanerConfig,
    clock: Box<dyn Fn() -> i64 + Send + Sync>,
    before_pass: Option<BeforePass>,
    states: States,
    throttle: Throttle,
    /// Held during selection, so that threads do not choose from the same snapshot.
    turns: Mutex<Turns>,
    /// The partitions whose last pass was cancelled for no reason that could still be seen.
    cancelled: Mutex<BTreeSet<TopicPartition>>,
    figures: Mutex<Figures>,
    dead_data: OnceLock<DeadData>,
}

#[derive(Debug, Default)]
struct Figures {
    max_dirty_ratio: f64,
    max_compaction_delay_ms: i64,
    /// Bytes before and after the latest passes.
    sizes: VecDeque<(u64, u64)>,
}

/// The log selected for compaction.
struct Chosen<'s> {
    root: Arc<LogManager>,
    log: Arc<Log>,
    /// The truncation count at selection.
    truncations: u64,
    range: CleaningRange,
    busy: Busy<'s>,
}

impl fmt::Debug for LogCleaner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogCleaner").field("states", &self.shared.states).finish_non_exhaustive()
    }
}

impl LogCleaner {
    /// Starts the cleaner threads. `clock` returns Unix time in ms.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::Threads`]. No thread is left running.
    pub fn start(
        roots: Vec<Arc<LogManager>>,
        config: LogCleanerConfig,
        clock: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        Self::start_method(roots, config, Box::new(clock), Cleaner::clean, None, Duration::ZERO)
    }

    /// The threads wait for `delay` before their first pass.
    pub(crate) fn start_method(
        roots: Vec<Arc<LogManager>>,
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
        method: Method,
        before_pass: Option<BeforePass>,
        delay: Duration,
    ) -> Result<Self, Error> {
        let settings = config.cleaner;
        let make = move || {
            let mut cleaner = Cleaner::new(&settings)?;
            let clean: Box<Clean<'static>> =
                Box::new(move |log, range, now, pace| method(&mut cleaner, log, range, now, pace));
            Ok(clean)
        };
        Self::start_with(roots, config, clock, Arc::new(make), before_pass, delay)
    }

    pub(super) fn start_with(
        roots: Vec<Arc<LogManager>>,
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
        make: Arc<MakeClean>,
        before_pass: Option<BeforePass>,
        delay: Duration,
    ) -> Result<Self, Error> {
        let has_range = config.io_max_bytes_per_second > 0.0 && config.retry_ms >= 1;
        if !has_range {
            let reason = "log.cleaner.io.max.bytes.per.second must be above 0, and retry_ms at least 1";
            return Err(Error::Config { reason: reason.to_owned() });
        }
        let shared = Arc::new(Shared {
            roots: Mutex::new(roots),
            states: States::default(),
            throttle: Throttle::new(config.io_max_bytes_per_second),
            config,
            clock,
            before_pass,
            turns: Mutex::default(),
            cancelled: Mutex::default(),
            figures: Mutex::default(),
            dead_data: OnceLock::new(),
        });
        let cleaner = Self { shared, threads: Mutex::default() };
        let threads = cleaner.shared.config.threads;
        if threads > 0 {
            // Report invalid settings to the caller.
            drop(make()?);
        }
        for number in 0..threads {
            let shared = Arc::clone(&cleaner.shared);
            let make = Arc::clone(&make);
            let handle = std::thread::Builder::new()
                .name(format!("redrive-clean-{number}"))
                .spawn(move || shared.work(&*make, delay))
                .map_err(|source| Error::Threads { threads, source })?;
            cleaner.threads.lock().push(handle);
        }
        Ok(cleaner)
    }

    /// Also compacts by dead data, in the logs that allow it. The threads look at them after each pass and `interval`.
    pub(crate) fn watch_dead_data(&self, interval: Duration) {
        self.shared.dead_data.get_or_init(|| DeadData::new(interval));
    }

    /// The bytes that wait for a pass that is due, or for an estimate of their dead data.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        let logs = self.shared.logs();
        // A log that cannot be read is reported as uncleanable.
        logs.iter().filter_map(|(root, log)| self.shared.backlog_bytes(root, log).ok()).sum()
    }

    /// Adds a log directory, whose logs are considered from the next selection on.
    pub(crate) fn add_root(&self, root: Arc<LogManager>) {
        self.shared.roots.lock().push(root);
    }

    /// Compacts the next eligible log on this thread, and returns its partition and result, or `None` if there is none.
    /// Do not reuse `cleaner` after [`Error::Panicked`].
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
        let (root, log, _) = self.shared.eligible_logs().pop().expect("an eligible log");
        between(&log);
        self.shared.claim(root, log).map(|chosen| chosen.range)
    }

    /// Rolls a log and compacts its cleanable range on this thread, whatever its dirty ratio.
    pub(crate) fn clean_now(&self, log: &Arc<Log>) -> Result<(), Error> {
        let shared = &self.shared;
        let partition = log.topic_partition();
        let mut cleaner = Cleaner::new(&shared.config.cleaner)?;
        log.roll((shared.clock)())?;
        let end = log.log_end_offset();
        // One pass ends where the key map is full.
        loop {
            let busy = shared.states.begin_when_idle(partition).ok_or(Error::Cancelled)?;
            let root = shared.roots.lock().iter().find(|root| root.log(partition).is_some()).cloned();
            let root = root.ok_or(Error::Cancelled)?;
            let Some((truncations, LogToClean { range, .. })) =
                cleanable_range(&root, log, (shared.clock)())?
            else {
                return Ok(());
            };
            if range.first_dirty_offset >= range.first_uncleanable_offset.min(end) {
                return Ok(());
            }
            let chosen = Chosen { root, log: Arc::clone(log), truncations, range, busy };
            shared.clean(chosen, &mut |log, range, now, pace| cleaner.clean(log, range, now, pace))?;
        }
    }

    /// Pauses compaction of a partition, cancelling and waiting for any pass in progress. Each pause needs its own
    /// [`resume`](Self::resume). The partition need not exist or be compacted.
    pub fn pause(&self, partition: &TopicPartition) {
        self.shared.states.pause(partition);
    }

    /// Undoes one pause, and returns whether there was one.
    pub fn resume(&self, partition: &TopicPartition) -> bool {
        self.shared.states.resume(partition)
    }

    /// Returns a partition's pause count.
    pub fn pauses(&self, partition: &TopicPartition) -> u32 {
        self.shared.states.pauses(partition)
    }

    /// Clears a partition's failure backoff, and returns whether it had failed.
    pub fn retry(&self, partition: &TopicPartition) -> bool {
        self.shared.states.retry(partition)
    }

    /// Returns the current metrics. Cost: examines each uncleanable partition.
    pub fn metrics(&self) -> CleanerMetrics {
        self.shared.metrics()
    }

    /// Cancels running passes, joins the threads and releases the log directories so that they can be closed. Later
    /// calls to the cleaner have no effect.
    pub fn stop(&self) {
        self.shared.states.end();
        for thread in std::mem::take(&mut *self.threads.lock()) {
            // The logs' state already reflects the thread's work.
            let _ = thread.join();
        }
        self.shared.roots.lock().clear();
    }
}

impl Drop for LogCleaner {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn work(&self, make: &MakeClean, delay: Duration) {
        self.states.idle(self.states.releases(), delay);
        let mut clean = None;
        while !self.states.is_ending() {
            if clean.is_none() {
                // This succeeded at startup.
                clean = make().ok();
            }
            let releases = self.states.releases();
            self.examine_logs();
            let outcome = clean.as_mut().and_then(|clean| self.clean_next(&mut **clean));
            match outcome {
                // Its buffers may be inconsistent.
                Some((_, Err(Error::Panicked { .. }))) => clean = None,
                Some(_) => {}
                None => self.back_off(releases),
            }
        }
    }

    /// Sleeps for `backoff_ms`, or until a partition is released or its dead data makes a pass due.
    fn back_off(&self, releases: u64) {
        let mut left = Duration::from_millis(self.config.backoff_ms);
        let logs = self.roots.lock().iter().map(|root| root.log_count()).sum();
        let step = self.dead_data.get().map_or(left, |dead_data| polling_pause(dead_data.interval, logs));
        loop {
            self.states.idle(releases, step.min(left));
            left = left.saturating_sub(step);
            let is_released = self.states.is_ending() || self.states.releases() != releases;
            if left.is_zero() || is_released || self.examine_logs() {
                return;
            }
        }
    }

    /// Updates the estimates of dead data, and returns whether a log that has changed is due.
    fn examine_logs(&self) -> bool {
        let Some(dead_data) = self.dead_data.get() else { return false };
        dead_data.prune();
        let now_ms = (self.clock)();
        let mut is_any_due = false;
        for (root, log) in self.logs() {
            if !dead_data.covers(&log) || !dead_data.has_changed(&log) || !self.states.is_free(&log, now_ms) {
                continue;
            }
            let Some(busy) = self.states.begin(log.topic_partition()) else { continue };
            let checkpoint = root.cleaner_offset(log.topic_partition());
            let mut pace = super::Pace { ask: &|bytes| self.pace(&log, &busy, bytes), spent: 0 };
            match catch_panic(&log, || dead_data.examine(&log, checkpoint, now_ms, &mut pace)) {
                Ok(is_due) => is_any_due |= is_due,
                Err(_) if !busy.may_go_on() || log.compaction.is_closed() => {}
                Err(error) => self.fail(&log, &error),
            }
        }
        is_any_due
    }

    /// Waits as long as the throttle asks, in steps, so that it does not hold up a deletion.
    fn pace(&self, log: &Log, busy: &Busy<'_>, bytes: u64) -> ControlFlow<()> {
        const STEP: Duration = Duration::from_millis(50);
        let mut left = self.throttle.wait_after(bytes, Instant::now());
        while !log.compaction.is_closed() {
            if left <= STEP {
                return busy.wait(left);
            }
            busy.wait(STEP)?;
            left -= STEP;
        }
        ControlFlow::Break(())
    }

    fn clean_next(&self, clean: &mut Clean<'_>) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        let outcome = self.choose().map(|chosen| {
            let partition = chosen.log.topic_partition().clone();
            (partition, self.clean(chosen, clean))
        });
        self.apply_retention();
        outcome
    }

    /// Returns every open log with its log directory.
    fn logs(&self) -> Vec<(Arc<LogManager>, Arc<Log>)> {
        let roots = self.roots.lock().clone();
        let logs = |root: Arc<LogManager>| root.logs().into_iter().map(move |log| (Arc::clone(&root), log));
        roots.into_iter().flat_map(logs).collect()
    }

    // ---- compaction ----

    /// Selects and claims the next log.
    fn choose(&self) -> Option<Chosen<'_>> {
        let mut turns = self.turns.lock();
        let mut eligible = self.eligible_logs();
        turns.sort(&mut eligible, |(_, log, dirty_ratio)| (log.topic_partition(), *dirty_ratio));
        let chosen = eligible.into_iter().find_map(|(root, log, _)| self.claim(root, log))?;
        turns.take(chosen.log.topic_partition());
        Some(chosen)
    }

    /// Returns the logs that need a pass, with their dirty ratios, and updates the metrics.
    fn eligible_logs(&self) -> Vec<(Arc<LogManager>, Arc<Log>, f64)> {
        let now_ms = (self.clock)();
        let mut eligible = Vec::new();
        let mut dirty_ratio = 0.0_f64;
        let mut delay_ms = 0;
        for (root, log) in self.logs() {
            if !self.states.is_free(&log, now_ms) {
                continue;
            }
            match cleanable_range(&root, &log, now_ms) {
                Ok(Some((_, found))) => {
                    dirty_ratio = dirty_ratio.max(found.dirty_ratio());
                    delay_ms = delay_ms.max(found.compaction_delay_ms);
                    if self.is_eligible(&log, &found) {
                        eligible.push((root, log, found.dirty_ratio()));
                    } else {
                        // An earlier failure no longer matters.
                        self.states.succeed(log.topic_partition());
                    }
                }
                Ok(None) => {}
                Err(error) => self.fail(&log, &error),
            }
        }
        let mut figures = self.figures.lock();
        figures.max_dirty_ratio = dirty_ratio;
        figures.max_compaction_delay_ms = delay_ms;
        drop(figures);
        // A log that is being deleted cancels each pass at once, so selecting it would make this thread spin.
        eligible.retain(|(_, log, _)| !log.compaction.is_closed());
        eligible
    }

    fn is_eligible(&self, log: &Arc<Log>, found: &LogToClean) -> bool {
        found.is_eligible
            || self.dead_data.get().is_some_and(|dead_data| dead_data.is_ready(log, found.range))
    }

    /// Claims a log that was eligible, unless it has been paused or compacted since.
    fn claim(&self, root: Arc<LogManager>, log: Arc<Log>) -> Option<Chosen<'_>> {
        let busy = self.states.begin(log.topic_partition())?;
        // Only the claim keeps other passes out. One on a caller's thread may have merged the segments of the range
        // that made the log eligible, so the range is found again.
        let found = cleanable_range(&root, &log, (self.clock)()).inspect_err(|error| self.fail(&log, error));
        let (truncations, found) = found.ok().flatten().filter(|(_, found)| self.is_eligible(&log, found))?;
        Some(Chosen { root, log, truncations, range: found.range, busy })
    }

    fn clean(&self, chosen: Chosen<'_>, clean: &mut Clean<'_>) -> Result<CleaningReport, Error> {
        let Chosen { root, log, truncations, range, busy } = chosen;
        let result = catch_panic(&log, || {
            let now_ms = (self.clock)();
            self.before_pass.iter().for_each(|before_pass| before_pass(&log, now_ms));
            log.mark_compacting(range.first_uncleanable_offset)?;
            clean(&log, range, now_ms, &|bytes| self.pace(&log, &busy, bytes))
        });
        let result = result.and_then(|report| {
            if report.end_offset <= range.first_dirty_offset {
                // Without progress, the log would be selected forever.
                let reason = format!(
                    "compaction of {} made no progress at offset {}",
                    log.topic_partition(),
                    report.end_offset
                );
                return Err(Error::Config { reason });
            }
            if root.set_cleaner_offset(&log, truncations, report.end_offset)? {
                log.unmark_compacting(report.end_offset)?;
            }
            Ok(report)
        });
        let was_cancelled = self.cancelled.lock().remove(log.topic_partition());
        match &result {
            Ok(report) => {
                self.states.succeed(log.topic_partition());
                let sizes = &mut self.figures.lock().sizes;
                sizes.push_back((report.bytes_before, report.bytes_after));
                let surplus = sizes.len().saturating_sub(self.config.threads.max(1));
                sizes.drain(..surplus);
            }
            // Not a failure: the log was paused or truncated, or its high watermark was lowered.
            Err(Error::Cancelled)
                if !busy.may_go_on()
                    || log.compaction.is_closed()
                    || log.truncations().ok() != Some(truncations)
                    || log.last_stable_offset() < range.first_uncleanable_offset => {}
            // The high watermark may have risen again. A second time counts as a failure, so that this thread cannot spin.
            Err(Error::Cancelled) if !was_cancelled => {
                self.cancelled.lock().insert(log.topic_partition().clone());
            }
            Err(error) => self.fail(&log, error),
        }
        result
    }

    fn fail(&self, log: &Arc<Log>, error: &Error) {
        // A deletion can close the log at any step.
        if matches!(error, Error::Closed { .. }) && log.compaction.is_closed() {
            return;
        }
        self.states.fail(log, error, (self.clock)(), self.config.retry_ms);
    }

    // ---- retention ----

    /// Applies retention to compacted logs. The cleaner does this because it must not overlap with compaction.
    fn apply_retention(&self) {
        // A concurrent selection would skip the logs that are briefly claimed here.
        let _turns = self.turns.lock();
        for (_, log) in self.logs() {
            if log.is_poisoned() || !log.config().cleanup_policy.compact {
                continue;
            }
            let Some(_busy) = self.states.begin(log.topic_partition()) else { continue };
            if let Err(error) = log.delete_old_segments((self.clock)()) {
                self.fail(&log, &error);
            }
        }
    }

    // ---- metrics ----

    fn backlog_bytes(&self, root: &LogManager, log: &Arc<Log>) -> Result<u64, Error> {
        let config = log.config();
        if !config.cleanup_policy.compact {
            return Ok(0);
        }
        let checkpoint = root.cleaner_offset(log.topic_partition());
        let found = LogToClean::new(&log.view(), &config, checkpoint, (self.clock)())?;
        let eligible = if found.is_eligible { found.cleanable_bytes } else { 0 };
        let Some(dead_data) = self.dead_data.get() else { return Ok(eligible) };
        Ok(eligible.max(dead_data.backlog_bytes(log, found.range.first_dirty_offset)?))
    }

    fn metrics(&self) -> CleanerMetrics {
        let roots = self.roots.lock().clone();
        let now_ms = (self.clock)();
        let mut uncleanable = BTreeMap::new();
        let mut uncleanable_bytes = 0;
        for (log, why) in self.states.failures() {
            let partition = log.topic_partition();
            let is_open =
                |root: &&Arc<LogManager>| root.log(partition).is_some_and(|open| Arc::ptr_eq(&open, &log));
            let Some(root) = roots.iter().find(is_open) else { continue };
            let checkpoint = root.cleaner_offset(partition);
            let found = LogToClean::new(&log.view(), &log.config(), checkpoint, now_ms);
            uncleanable_bytes += found.map_or_else(|_| log.size(), |found| found.cleanable_bytes);
            uncleanable.insert(partition.clone(), why);
        }
        let figures = self.figures.lock();
        let (before, after) = figures.sizes.iter().fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
        CleanerMetrics {
            max_dirty_ratio: figures.max_dirty_ratio,
            max_compaction_delay_seconds: figures.max_compaction_delay_ms as f64 / 1000.0,
            recopy_ratio: if before == 0 { 0.0 } else { after as f64 / before as f64 },
            in_progress: self.states.in_progress(),
            uncleanable,
            uncleanable_bytes,
        }
    }
}

/// The pause of a task that looks at every log: `interval` for each thousand, so that many idle logs cost no more than few.
pub(crate) fn polling_pause(interval: Duration, logs: usize) -> Duration {
    interval * (1 + logs / 1000) as u32
}

fn catch_panic<T>(log: &Log, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(Error::Panicked { partition: log.topic_partition().clone(), reason: panic_message(&*panic) })
    })
}

/// Returns a compacted log's truncation count and cleanable range. Always resets an out-of-range checkpoint.
fn cleanable_range(root: &LogManager, log: &Log, now_ms: i64) -> Result<Option<(u64, LogToClean)>, Error> {
    let config = log.config();
    if !config.cleanup_policy.compact {
        return Ok(None);
    }
    let truncations = log.truncations()?;
    let checkpoint = root.cleaner_offset(log.topic_partition());
    let found = LogToClean::new(&log.view(), &config, checkpoint, now_ms)?;
    if found.is_checkpoint_invalid {
        root.set_cleaner_offset(log, truncations, found.range.first_dirty_offset)?;
    }
    Ok(Some((truncations, found)))
}
