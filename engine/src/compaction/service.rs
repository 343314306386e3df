//! The threads that clean (Kafka's LogCleaner and its CleanerThread).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::choice::{LogToClean, Turns};
use super::states::{Busy, States, Throttle, Uncleanable};
use super::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use crate::error::{Error, panic_message};
use crate::log::Log;
use crate::log_dir::LogRoot;
use crate::types::TopicPartition;

/// Settings of the cleaner of a broker. Defaults are Kafka's, where it has the setting.
#[derive(Clone, Debug)]
pub struct LogCleanerConfig {
    /// `log.cleaner.threads`. With 0 whoever calls [`LogCleaner::clean_next`] does the work. Default 1.
    pub threads: usize,
    /// `log.cleaner.backoff.ms`: ms until a thread looks again that found nothing to clean. Default 15 000.
    pub backoff_ms: u64,
    /// `log.cleaner.io.max.bytes.per.second`: bytes that all threads together read and write in a second, above 0.
    /// Default: no limit.
    pub io_max_bytes_per_second: f64,
    /// ms until a partition is tried again that could not be cleaned, at least 1; twice as many after each failure in a row,
    /// up to a day. In Kafka it waits for the next start. Default 60 000.
    pub retry_ms: i64,
    /// What each thread cleans with.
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

/// How the cleaning goes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CleanerMetrics {
    /// `txnlog_cleaner_max_dirty_ratio`: the largest dirty ratio, from 0 to 1, when a log was chosen last.
    pub max_dirty_ratio: f64,
    /// `txnlog_cleaner_max_compaction_delay_seconds`: for how long, likewise, records have been due by
    /// `max.compaction.lag.ms`.
    pub max_compaction_delay_seconds: f64,
    /// `txnlog_cleaner_recopy_ratio`: bytes that the last cleanings, one for each thread, left of those that were there.
    pub recopy_ratio: f64,
    /// Partitions that are worked on now: cleaned, or rid of segments that are too old.
    pub in_progress: BTreeSet<TopicPartition>,
    /// Those that could not be cleaned, and why; `txnlog_cleaner_uncleanable_partitions` is how many there are.
    pub uncleanable: BTreeMap<TopicPartition, Uncleanable>,
    /// Bytes of them that could be cleaned otherwise: all, where that is not known.
    pub uncleanable_bytes: u64,
}

/// Cleans the compacted logs of one or several roots, each partition of which lies in one of them only. A log that cannot be
/// cleaned does not keep the others from it: it is left alone for a while, and then tried again.
///
/// After each cleaning, and each look that found nothing to clean, retention is applied to compacted logs; for the others
/// whoever has the roots sees to that.
pub struct LogCleaner {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Told how many bytes were read or written: waits, or breaks off.
pub(super) type Pace<'p> = &'p dyn Fn(u64) -> ControlFlow<()>;
/// How a log is cleaned: as [`Cleaner::clean`] does, but in tests.
pub(super) type Clean<'c> =
    dyn FnMut(&Log, CleaningRange, i64, Pace<'_>) -> Result<CleaningReport, Error> + 'c;
/// Makes one for each thread.
type MakeClean = dyn Fn() -> Result<Box<Clean<'static>>, Error> + Send + Sync;

struct Shared {
    /// None once it has ended.
    roots: Mutex<Vec<Arc<LogRoot>>>,
    config: LogCleanerConfig,
    clock: Box<dyn Fn() -> i64 + Send + Sync>,
    states: States,
    throttle: Throttle,
    /// Held while a log is chosen, so that no two threads choose by the same look.
    turns: Mutex<Turns>,
    figures: Mutex<Figures>,
}

#[derive(Debug, Default)]
struct Figures {
    max_dirty_ratio: f64,
    max_compaction_delay_ms: i64,
    /// Of the last cleanings: bytes before and after.
    sizes: VecDeque<(u64, u64)>,
}

/// A log whose turn it is.
struct Chosen<'s> {
    root: Arc<LogRoot>,
    log: Arc<Log>,
    /// When it was looked at.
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
    /// Starts the threads. `clock` tells ms since the epoch.
    ///
    /// # Errors
    /// [`Error::Config`]; [`Error::Threads`]. None is left running then.
    pub fn start(
        roots: Vec<Arc<LogRoot>>,
        config: LogCleanerConfig,
        clock: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let settings = config.cleaner;
        let make = move || {
            let mut cleaner = Cleaner::new(&settings)?;
            let clean: Box<Clean<'static>> =
                Box::new(move |log, range, now, pace| cleaner.clean(log, range, now, pace));
            Ok(clean)
        };
        Self::start_with(roots, config, Box::new(clock), Arc::new(make))
    }

    pub(super) fn start_with(
        roots: Vec<Arc<LogRoot>>,
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
        make: Arc<MakeClean>,
    ) -> Result<Self, Error> {
        let has_range = config.io_max_bytes_per_second > 0.0 && config.retry_ms >= 1;
        if !has_range {
            let reason =
                "log.cleaner.io.max.bytes.per.second must be above 0, the time until a retry at least 1 ms";
            return Err(Error::Config { reason: reason.to_owned() });
        }
        let shared = Arc::new(Shared {
            roots: Mutex::new(roots),
            states: States::default(),
            throttle: Throttle::new(config.io_max_bytes_per_second),
            config,
            clock,
            turns: Mutex::default(),
            figures: Mutex::default(),
        });
        let cleaner = Self { shared, threads: Mutex::default() };
        let threads = cleaner.shared.config.threads;
        if threads > 0 {
            // A setting that nobody can clean with is told of here.
            drop(make()?);
        }
        for number in 0..threads {
            let (shared, make) = (Arc::clone(&cleaner.shared), Arc::clone(&make));
            let handle = std::thread::Builder::new()
                .name(format!("redrive-clean-{number}"))
                .spawn(move || shared.work(&*make))
                .map_err(|source| Error::Threads { threads, source })?;
            cleaner.threads.lock().push(handle);
        }
        Ok(cleaner)
    }

    /// Cleans the log whose turn it is, in this thread; `None` if there is none. Says which it was and how that went; after
    /// [`Error::Panicked`] `cleaner` should not be used again.
    pub fn clean_next(
        &self,
        cleaner: &mut Cleaner,
    ) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        self.clean_next_with(&mut |log, range, now, pace| cleaner.clean(log, range, now, pace))
    }

    pub(super) fn clean_next_with(
        &self,
        clean: &mut Clean<'_>,
    ) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        self.shared.clean_next(clean)
    }

    /// Keeps a partition from being cleaned until it was [resumed](Self::resume) as often as it was paused. A cleaning that
    /// goes on is broken off, and has ended when this returns. The partition need not be there yet, nor be compacted.
    pub fn pause(&self, partition: &TopicPartition) {
        self.shared.states.pause(partition);
    }

    /// Takes back one pause; says whether there was one.
    pub fn resume(&self, partition: &TopicPartition) -> bool {
        self.shared.states.resume(partition)
    }

    /// How often a partition is paused now.
    pub fn pauses(&self, partition: &TopicPartition) -> u32 {
        self.shared.states.pauses(partition)
    }

    /// Lets a partition that could not be cleaned be tried again now; says whether it was one.
    pub fn retry(&self, partition: &TopicPartition) -> bool {
        self.shared.states.retry(partition)
    }

    /// How the cleaning goes. Cost: a look at each partition that could not be cleaned.
    pub fn metrics(&self) -> CleanerMetrics {
        self.shared.metrics()
    }

    /// Breaks off what is being cleaned, ends the threads, and lets go of the roots, which can be closed then. A second call
    /// does nothing; nor does anything else from then on.
    pub fn stop(&self) {
        self.shared.states.end();
        for thread in std::mem::take(&mut *self.threads.lock()) {
            // What it did is told by the state of the logs.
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
    fn work(&self, make: &MakeClean) {
        let mut clean = None;
        while !self.states.is_ending() {
            if clean.is_none() {
                // It was possible before.
                clean = make().ok();
            }
            let releases = self.states.releases();
            let outcome = clean.as_mut().and_then(|clean| self.clean_next(&mut **clean));
            match outcome {
                // Nobody knows what is left of its buffers.
                Some((_, Err(Error::Panicked { .. }))) => clean = None,
                Some(_) => {}
                None => self.states.idle(releases, Duration::from_millis(self.config.backoff_ms)),
            }
        }
    }

    fn clean_next(&self, clean: &mut Clean<'_>) -> Option<(TopicPartition, Result<CleaningReport, Error>)> {
        let outcome = self.choose().map(|chosen| {
            let partition = chosen.log.topic_partition().clone();
            (partition, self.clean(chosen, clean))
        });
        self.apply_retention();
        outcome
    }

    /// Every open log, with its root.
    fn logs(&self) -> Vec<(Arc<LogRoot>, Arc<Log>)> {
        let roots = self.roots.lock().clone();
        let logs = |root: Arc<LogRoot>| root.logs().into_iter().map(move |log| (Arc::clone(&root), log));
        roots.into_iter().flat_map(logs).collect()
    }

    // ---- one cleaning ----

    /// Takes the log whose turn it is.
    fn choose(&self) -> Option<Chosen<'_>> {
        let mut turns = self.turns.lock();
        let now_ms = (self.clock)();
        let (mut eligible, mut dirty_ratio, mut delay_ms) = (Vec::new(), 0.0_f64, 0);
        for (root, log) in self.logs() {
            if !self.states.is_free(&log, now_ms) {
                continue;
            }
            match look(&root, &log, now_ms) {
                Ok(Some((truncations, found))) => {
                    dirty_ratio = dirty_ratio.max(found.dirty_ratio());
                    delay_ms = delay_ms.max(found.compaction_delay_ms);
                    if found.is_eligible {
                        eligible.push((root, log, truncations, found));
                    } else {
                        // Whatever could not be cleaned before need not be any more.
                        self.states.succeed(log.topic_partition());
                    }
                }
                Ok(None) => {}
                Err(error) => self.fail(&log, &error),
            }
        }
        let mut figures = self.figures.lock();
        (figures.max_dirty_ratio, figures.max_compaction_delay_ms) = (dirty_ratio, delay_ms);
        drop(figures);
        turns.sort(&mut eligible, |(_, log, _, found)| (log.topic_partition(), found.dirty_ratio()));
        // One may have been paused meanwhile.
        let chosen = eligible.into_iter().find_map(|(root, log, truncations, found)| {
            let busy = self.states.begin(log.topic_partition())?;
            Some(Chosen { root, log, truncations, range: found.range, busy })
        })?;
        turns.take(chosen.log.topic_partition());
        Some(chosen)
    }

    fn clean(&self, chosen: Chosen<'_>, clean: &mut Clean<'_>) -> Result<CleaningReport, Error> {
        let Chosen { root, log, truncations, range, busy } = chosen;
        let pace = |bytes| busy.wait(self.throttle.wait_after(bytes, Instant::now()));
        let cleaning = AssertUnwindSafe(|| clean(&log, range, (self.clock)(), &pace));
        let result = catch_unwind(cleaning).unwrap_or_else(|panic| {
            Err(Error::Panicked { partition: log.topic_partition().clone(), reason: panic_message(&*panic) })
        });
        let result = result.and_then(|report| {
            if report.end_offset <= range.first_dirty_offset {
                // It would be its turn again and again.
                let reason =
                    format!("{} cannot be cleaned beyond {}", log.topic_partition(), report.end_offset);
                return Err(Error::Config { reason });
            }
            root.set_cleaner_offset(&log, truncations, report.end_offset)?;
            Ok(report)
        });
        match &result {
            Ok(report) => {
                self.states.succeed(log.topic_partition());
                let sizes = &mut self.figures.lock().sizes;
                sizes.push_back((report.bytes_before, report.bytes_after));
                let surplus = sizes.len().saturating_sub(self.config.threads.max(1));
                sizes.drain(..surplus);
            }
            // Somebody wanted that: who paused it, or truncated the log, or set back its high watermark.
            Err(Error::Cancelled)
                if !busy.may_go_on()
                    || log.truncations().ok() != Some(truncations)
                    || log.last_stable_offset() < range.first_uncleanable_offset => {}
            Err(error) => self.fail(&log, error),
        }
        result
    }

    fn fail(&self, log: &Arc<Log>, error: &Error) {
        self.states.fail(log, error, (self.clock)(), self.config.retry_ms);
    }

    // ---- retention ----

    /// Deletes what compacted logs no longer have to keep: nobody else does, since it must not happen while they are cleaned.
    fn apply_retention(&self) {
        // Whoever chose meanwhile would pass over the logs that are held for a moment.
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

    fn metrics(&self) -> CleanerMetrics {
        let roots = self.roots.lock().clone();
        let now_ms = (self.clock)();
        let (mut uncleanable, mut uncleanable_bytes) = (BTreeMap::new(), 0);
        for (log, why) in self.states.failures() {
            let partition = log.topic_partition();
            let is_open =
                |root: &&Arc<LogRoot>| root.log(partition).is_some_and(|open| Arc::ptr_eq(&open, &log));
            let Some(root) = roots.iter().find(is_open) else { continue };
            let checkpoint = root.cleaner_offset(partition);
            let found = LogToClean::new(&log.snapshot(), &log.config(), checkpoint, now_ms);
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

/// What there is to clean of a compacted log, and how often it had been truncated before that was found out. A checkpoint
/// outside the log is corrected, whether the log is cleaned or not.
fn look(root: &LogRoot, log: &Log, now_ms: i64) -> Result<Option<(u64, LogToClean)>, Error> {
    let config = log.config();
    if !config.cleanup_policy.compact {
        return Ok(None);
    }
    let truncations = log.truncations()?;
    let checkpoint = root.cleaner_offset(log.topic_partition());
    let found = LogToClean::new(&log.snapshot(), &config, checkpoint, now_ms)?;
    if found.is_checkpoint_invalid {
        root.set_cleaner_offset(log, truncations, found.range.first_dirty_offset)?;
    }
    Ok(Some((truncations, found)))
}
