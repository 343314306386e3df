//! Runs a pass on a claimed log under the throttle, advances the log's cleaner checkpoint, and records the result for the
//! backoff and the metrics.
//!
//! A *claim* keeps other threads from working on a log. A `root` is a log directory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::choice::LogToClean;
use super::states::{PartitionClaim, States};
use super::types::{BeforePass, CleanerMetrics, LogCleanerConfig};
use super::unsaved_offsets::UnsavedOffsets;
use super::{Cleaner, CleaningRange, CleaningReport};
use crate::format::error::{Error, panic_message};
use crate::format::types::TopicPartition;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::runtime::throttle::Throttle;
use crate::sys::machine::sync::{Mutex, OnceLock};

#[cfg(test)]
mod tests;

/// The throttle: receives a byte count, and may block or cancel.
pub(crate) type Throttling<'p> = &'p dyn Fn(u64) -> ControlFlow<()>;
/// [`Cleaner::clean`], or a test's substitute.
pub(super) type Clean<'c> =
    dyn FnMut(&Log, CleaningRange, i64, Throttling<'_>) -> Result<CleaningReport, Error> + 'c;

/// Runs the passes of one cleaner, and holds the state that they share.
pub(super) struct PassRunner {
    /// The log directory, from the cleaner's start to its stop.
    pub(super) root: Mutex<Option<Arc<LogManager>>>,
    pub(super) config: LogCleanerConfig,
    pub(super) clock: Box<dyn Fn() -> i64 + Send + Sync>,
    pub(super) before_pass: OnceLock<BeforePass>,
    pub(super) states: States,
    pub(super) throttle: Throttle,
    /// The partitions whose last pass was cancelled although no cause was visible afterwards.
    cancelled: Mutex<BTreeSet<TopicPartition>>,
    measurements: Mutex<Measurements>,
    unsaved_offsets: UnsavedOffsets,
}

/// The measurements from which the metrics are computed.
#[derive(Debug, Default)]
struct Measurements {
    /// Each log as it was when it was last examined.
    ratios: BTreeMap<TopicPartition, LogRatios>,
    /// The latest passes. There is one entry per cleaner thread.
    sizes: VecDeque<PassSizes>,
}

#[derive(Debug)]
struct LogRatios {
    dirty_ratio: f64,
    compaction_delay_ms: i64,
}

#[derive(Debug)]
struct PassSizes {
    bytes_before: u64,
    bytes_after: u64,
}

/// A log that is claimed for a pass.
#[derive(Clone, Copy)]
pub(super) struct Chosen<'a> {
    pub(super) root: &'a LogManager,
    pub(super) log: &'a Arc<Log>,
    /// The truncation count when the range was found.
    pub(super) truncations: u64,
    pub(super) range: CleaningRange,
    pub(super) claim: &'a PartitionClaim<'a>,
}

impl Chosen<'_> {
    /// Stores where a successful pass has ended. Fails if the pass has made no progress.
    fn advance_checkpoint(&self, report: &CleaningReport, unsaved: &UnsavedOffsets) -> Result<(), Error> {
        let Self { root, log, truncations, range, .. } = *self;
        // A pass for expired tombstones may have no dirty records. Nor has one whose records were deleted during it.
        let has_dirty = range.first_dirty_offset.max(log.log_start_offset()) < range.first_uncleanable_offset;
        if has_dirty && report.end_offset <= range.first_dirty_offset {
            // Without progress, the log would be selected forever.
            let reason = format!(
                "compaction of {} made no progress at offset {}",
                log.topic_partition(),
                report.end_offset
            );
            return Err(Error::Config { reason });
        }

        // The checkpoint is not stored if the log has been closed, deleted or truncated since the range was found.
        let is_set = root.set_cleaner_offset(log, truncations, report.end_offset)?;
        if is_set { unsaved.add(root, log) } else { Ok(()) }
    }

    /// Whether the cleaner is stopping, the log was closed or truncated, or its high watermark was lowered.
    fn has_cause_to_cancel(&self) -> bool {
        !self.claim.may_go_on()
            || self.log.compaction.is_closed()
            || self.log.truncations().ok() != Some(self.truncations)
            || self.log.last_stable_offset() < self.range.first_uncleanable_offset
    }
}

impl PassRunner {
    pub(super) fn new(
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
    ) -> Result<Self, Error> {
        config.check()?;
        Ok(Self {
            root: Mutex::default(),
            states: States::default(),
            throttle: Throttle::new(config.io_max_bytes_per_second),
            config,
            clock,
            before_pass: OnceLock::new(),
            cancelled: Mutex::default(),
            measurements: Mutex::default(),
            unsaved_offsets: UnsavedOffsets::default(),
        })
    }

    /// Creates the cleaner for one pass. Cleaners are not reused, so that no buffers are held between passes, and a
    /// panic cannot leave inconsistent buffers to the next pass.
    pub(super) fn new_cleaner(&self) -> Result<Cleaner, Error> {
        Cleaner::new(&self.config.cleaner)
    }

    /// The log directory, while the cleaner runs.
    pub(super) fn root(&self) -> Option<Arc<LogManager>> {
        self.root.lock().clone()
    }

    /// The log directory, if this log is still open in it.
    pub(super) fn root_of(&self, log: &Arc<Log>) -> Option<Arc<LogManager>> {
        self.root().filter(|root| root.log(log.topic_partition()).is_some_and(|open| Arc::ptr_eq(&open, log)))
    }

    /// Waits as long as the throttle asks after `bytes` of I/O, and returns `Break` if the pass must stop. It waits in
    /// short steps, so that it notices when the log is being deleted. A log is *hurried* while a startup or a close
    /// waits for its pass, and is then not throttled.
    pub(super) fn pace(&self, log: &Log, claim: &PartitionClaim<'_>, bytes: u64) -> ControlFlow<()> {
        const STEP: Duration = Duration::from_millis(50);
        let is_hurried = log.compaction.is_hurried();
        let mut left =
            if is_hurried { Duration::ZERO } else { self.throttle.wait_after(bytes, Instant::now()) };
        while !log.compaction.is_closed() {
            if left <= STEP {
                return claim.wait(left);
            }
            claim.wait(STEP)?;
            left -= STEP;
        }
        ControlFlow::Break(())
    }

    /// Runs one pass, advances the cleaner checkpoint, and records the success or failure.
    pub(super) fn clean(&self, chosen: &Chosen<'_>, clean: &mut Clean<'_>) -> Result<CleaningReport, Error> {
        let Chosen { root, log, range, claim, .. } = *chosen;
        let result = catch_panic(log, || {
            // Otherwise a crash could hide a key's new record, after this pass has removed its old one.
            root.checkpoint_high_watermark(log, range.first_uncleanable_offset)?;
            let now_ms = (self.clock)();
            if let Some(before_pass) = self.before_pass.get() {
                before_pass(log, now_ms);
            }
            // An interrupted pass can leave offset gaps above the cleaner checkpoint. Create the file that tells those
            // gaps from lost segments.
            log.mark_compacting(range.first_uncleanable_offset)?;
            clean(log, range, now_ms, &|bytes| self.pace(log, claim, bytes))
        });
        let result = result
            .and_then(|report| chosen.advance_checkpoint(&report, &self.unsaved_offsets).map(|()| report));
        self.record_result(chosen, &result);
        result
    }

    /// Updates a log's backoff and the metrics after a pass.
    fn record_result(&self, chosen: &Chosen<'_>, result: &Result<CleaningReport, Error>) {
        let log = chosen.log;
        let was_cancelled_before = self.cancelled.lock().remove(log.topic_partition());
        match result {
            Ok(report) => {
                self.states.succeed(log.topic_partition());
                let sizes = &mut self.measurements.lock().sizes;
                sizes.push_back(PassSizes {
                    bytes_before: report.bytes_before,
                    bytes_after: report.bytes_after,
                });
                let surplus = sizes.len().saturating_sub(self.config.threads.max(1));
                sizes.drain(..surplus);
            }
            // A cancellation with a cause is not a failure.
            Err(Error::Cancelled) if chosen.has_cause_to_cancel() => {}
            // No cause is visible, but the high watermark may have been lowered and raised again. So the first such
            // cancellation is tolerated. A second one in a row is a failure, so that the thread cannot spin.
            Err(Error::Cancelled) if !was_cancelled_before => {
                self.cancelled.lock().insert(log.topic_partition().clone());
            }
            Err(error) => self.fail(log, error),
        }
    }

    /// Records a failure, which starts the log's backoff.
    pub(super) fn fail(&self, log: &Arc<Log>, error: &Error) {
        // A deletion can close the log at any step of a pass, and that is not a failure.
        if matches!(error, Error::Closed { .. }) && log.compaction.is_closed() {
            return;
        }
        self.states.fail(log, error, (self.clock)(), self.config.retry_ms);
    }

    /// Cancels the running passes, waits for them, and releases the log directory so that it can be closed.
    pub(super) fn stop(&self) {
        self.states.end();
        // After a failure, the next open repeats those passes.
        if let Err(error) = self.save_offsets() {
            tracing::warn!(%error, "cannot save the offsets of the last compaction passes");
        }
        *self.root.lock() = None;
    }

    /// Makes the cleaner checkpoints of all passes so far durable.
    pub(super) fn save_offsets(&self) -> Result<(), Error> {
        self.root().map_or(Ok(()), |root| self.unsaved_offsets.save(&root, None))
    }

    // ---- metrics ----

    /// The cleanable range of a compacted log. Unlike [`cleanable_range`], it changes nothing.
    pub(super) fn log_to_clean(&self, root: &LogManager, log: &Log) -> Result<Option<LogToClean>, Error> {
        let config = log.config();
        if !config.cleanup_policy.compact {
            return Ok(None);
        }
        let checkpoint = root.cleaner_offset(log.topic_partition());
        LogToClean::new(&log.view(), &config, checkpoint, (self.clock)()).map(Some)
    }

    pub(super) fn note_ratios(&self, log: &Log, found: &LogToClean) {
        let ratios =
            LogRatios { dirty_ratio: found.dirty_ratio(), compaction_delay_ms: found.compaction_delay_ms };
        self.measurements.lock().ratios.insert(log.topic_partition().clone(), ratios);
    }

    /// Forgets the ratios of the partitions for which `is_kept` is false.
    pub(super) fn retain_ratios(&self, is_kept: impl Fn(&TopicPartition) -> bool) {
        self.measurements.lock().ratios.retain(|partition, _| is_kept(partition));
    }

    pub(super) fn metrics(&self) -> CleanerMetrics {
        let mut uncleanable = BTreeMap::new();
        let mut uncleanable_bytes = 0;
        for (log, why) in self.states.failures() {
            let Some(root) = self.root_of(&log) else { continue };
            let checkpoint = root.cleaner_offset(log.topic_partition());
            let found = LogToClean::new(&log.view(), &log.config(), checkpoint, (self.clock)());
            uncleanable_bytes += found.map_or_else(|_| log.size(), |found| found.cleanable_bytes);
            uncleanable.insert(log.topic_partition().clone(), why);
        }

        let in_progress = self.states.in_progress();
        let measurements = self.measurements.lock();
        let before: u64 = measurements.sizes.iter().map(|sizes| sizes.bytes_before).sum();
        let after: u64 = measurements.sizes.iter().map(|sizes| sizes.bytes_after).sum();
        let delay_ms =
            measurements.ratios.values().map(|ratios| ratios.compaction_delay_ms).max().unwrap_or(0);
        CleanerMetrics {
            max_dirty_ratio: measurements
                .ratios
                .values()
                .map(|ratios| ratios.dirty_ratio)
                .fold(0.0, f64::max),
            max_compaction_delay_seconds: delay_ms as f64 / 1000.0,
            recopy_ratio: if before == 0 { 0.0 } else { after as f64 / before as f64 },
            in_progress,
            uncleanable,
            uncleanable_bytes,
        }
    }
}

pub(super) fn catch_panic<T>(log: &Log, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        Err(Error::Panicked { partition: log.topic_partition().clone(), reason: panic_message(&*panic) })
    })
}

/// Returns a log's truncation count and cleanable range, or `None` if its policy is not to compact. As a side effect,
/// it resets a cleaner checkpoint that is out of range.
pub(super) fn cleanable_range(
    root: &LogManager,
    log: &Log,
    now_ms: i64,
) -> Result<Option<(u64, LogToClean)>, Error> {
    let config = log.config();
    if !config.cleanup_policy.compact {
        return Ok(None);
    }
    let truncations = log.truncations()?;
    let checkpoint = root.cleaner_offset(log.topic_partition());
    let found = LogToClean::new(&log.view(), &config, checkpoint, now_ms)?;
    if found.is_checkpoint_invalid {
        root.set_cleaner_offset(log, truncations, found.range.first_dirty_offset)?;
        root.save_cleaner_offsets()?;
    }
    Ok(Some((truncations, found)))
}
