//! The cleaner of a store, and of [`Logs`](crate::Logs). It has no threads: its owner calls [`StoreCleaner::step`] for a log that may need a pass.
//!
//! Kafka's rules can make a pass due, and so can the rule for [dead data](super::dead_data), which also gives the
//! *forecast* of when it will make a log due.
//!
//! # Short lifetimes
//!
//! A store's *lifetime* is the time from opening it to closing it. Every lifetime may be too short for a pass to
//! finish, and the logs would then grow without bound. Three rules prevent that:
//!
//! 1. Closing the store runs the passes that are due and short, and marks the other logs as *neglected*. A startup
//!    after a crash marks all large logs.
//! 2. The cleaner clears the mark as soon as it has dealt with the log.
//! 3. Once a neglected log has grown by half, it is *overdue*, and the next close or startup waits for its pass. Since
//!    the log must grow by half between such waits, they cost a constant time per byte written.

use std::cell::Cell;
use std::cmp::Reverse;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Pace;
use super::choice::next_lag_ms;
use super::dead_data::{BYTES_MIN, DeadData, Forecast};
use super::passes::{Chosen, PassRunner, catch_panic, cleanable_range};
use super::states::PartitionClaim;
use super::types::{BeforePass, CleanerMetrics, LogCleanerConfig};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::runtime::scheduler::Occasion;
use crate::sys::cold::ColdSort;
use crate::sys::machine::sync::AtomicBool;
use crate::sys::threshold::Threshold;

#[cfg(test)]
mod tests;

/// The total size of the logs that a close compacts, not counting overdue logs. That takes about a tenth of a second.
const QUICK_PASS_BYTES: Threshold<u64> = Threshold::new(32 << 20, &[0, 2000]);
/// The most passes that a close runs on logs that are not overdue. Each takes over a dozen syncs.
const QUICK_PASSES: u32 = 4;
/// The most bytes that a close reads to estimate the dead data of logs that are not overdue.
const QUICK_READ_BYTES: u64 = 64 << 20;
/// A startup after a crash ignores the logs below this multiple of `BYTES_MIN`.
const CRASHED_MINIMUMS: u64 = 4;
/// The most cancelled passes that a call to compact a log repeats.
const CANCELLED_PASSES_MAX: u32 = 3;

pub(crate) struct StoreCleaner {
    passes: PassRunner,
    dead_data: DeadData,
    /// Whether [`after_crash`](Self::after_crash) has yet to run.
    awaits_crash_handling: AtomicBool,
    /// Whether a log has taken a share of the allowed dead bytes since
    /// [`take_logs_with_smaller_share`](Self::take_logs_with_smaller_share) last ran.
    have_shares_shrunk: AtomicBool,
}

/// The result of examining a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A pass has run, and another may be due.
    Compacted,
    /// Nothing can be done until the log changes. With a Unix time in ms, a pass may also become due at that time.
    Idle(Option<i64>),
    /// Another thread is working on the log.
    Blocked,
    /// There may be work, but it was skipped: it would take too long, or the cleaner was interrupted.
    Postponed,
}

/// Which rules can make a pass due for a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    None,
    /// Only Kafka's rules can make a pass due.
    SealedSegments,
    /// The rule for dead data applies too.
    DeadData,
}

/// Limits the work that a caller waits for. Each field is the amount that is left.
struct WorkBudget {
    /// The bytes that estimates of dead data may read.
    read_bytes: Cell<u64>,
    /// The total size of the logs that may be compacted.
    pass_bytes: Cell<u64>,
    passes: Cell<u32>,
}

impl WorkBudget {
    fn new(read_bytes: u64, pass_bytes: u64, passes: u32) -> Self {
        Self { read_bytes: read_bytes.into(), pass_bytes: pass_bytes.into(), passes: passes.into() }
    }

    /// No limit on bytes. The number of passes is still bounded, because a broker's clients may keep appending.
    fn unlimited() -> Self {
        const PASSES_MAX: u32 = 64;
        Self::new(u64::MAX, u64::MAX, PASSES_MAX)
    }

    /// Deducts a read, and returns `Break` once the bytes for reads are used up.
    fn take_read(&self, bytes: u64) -> ControlFlow<()> {
        self.read_bytes.set(self.read_bytes.get().saturating_sub(bytes));
        if self.read_bytes.get() == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Deducts a pass on a log of this size. Returns `false`, and deducts nothing, if too little is left.
    fn take_pass(&self, log_bytes: u64) -> bool {
        let is_allowed = self.passes.get() > 0 && log_bytes <= self.pass_bytes.get();
        if is_allowed {
            self.passes.set(self.passes.get() - 1);
            self.pass_bytes.set(self.pass_bytes.get() - log_bytes);
        }
        is_allowed
    }
}

impl StoreCleaner {
    /// Creates a cleaner that does nothing until its [start](Self::start).
    pub(crate) fn new(
        config: LogCleanerConfig,
        clock: Box<dyn Fn() -> i64 + Send + Sync>,
    ) -> Result<Self, Error> {
        let passes = PassRunner::new(config, clock)?;
        Ok(Self {
            passes,
            dead_data: DeadData::default(),
            awaits_crash_handling: AtomicBool::new(false),
            have_shares_shrunk: AtomicBool::new(false),
        })
    }

    pub(crate) fn start(&self, root: Arc<LogManager>, before_pass: BeforePass) {
        assert!(self.passes.before_pass.set(before_pass).is_ok(), "a cleaner starts once");
        *self.passes.root.lock() = Some(root);
    }

    /// Which rules apply to a log whose policy is to compact. It does no I/O.
    pub(crate) fn interest(&self, log: &Log) -> Interest {
        if self.passes.config.threads == 0 {
            Interest::None
        } else if DeadData::applies_to(log) {
            Interest::DeadData
        } else if log.segments_count() > 1 {
            Interest::SealedSegments
        } else {
            Interest::None
        }
    }

    /// Examines a log, and runs one pass if that is due.
    pub(crate) fn step(&self, log: &Arc<Log>) -> Step {
        if self.awaits_crash_handling.load(Ordering::Acquire) {
            return Step::Blocked;
        }
        self.step_within(log, &WorkBudget::unlimited(), Occasion::Running)
    }

    /// The logs that need a [`step`](Self::step) although they have not changed, because another log has reduced their
    /// share of dead bytes.
    pub(crate) fn take_logs_with_smaller_share(&self) -> Vec<Arc<Log>> {
        let have_shares_shrunk = self.have_shares_shrunk.swap(false, Ordering::AcqRel);
        if have_shares_shrunk { self.dead_data.larger_than_share() } else { Vec::new() }
    }

    fn add_share(&self, log: &Arc<Log>) {
        let all_logs = || self.passes.root().map(|root| root.logs()).unwrap_or_default();
        let is_new_share = self.dead_data.add_share(log, all_logs);
        if is_new_share {
            self.have_shares_shrunk.store(true, Ordering::Release);
        }
    }

    /// Claims a log and takes a step on it, unless the log is closed or is backing off after a failure.
    fn step_within(&self, log: &Arc<Log>, budget: &WorkBudget, occasion: Occasion) -> Step {
        let passes = &self.passes;
        let Some(root) = passes.root_of(log) else { return Step::Idle(None) };
        if log.compaction.is_closed() {
            return Step::Idle(None);
        }
        if let Some(retry_ms) = passes.states.retry_at_ms(log, (passes.clock)()) {
            return Step::Idle(Some(retry_ms));
        }

        let Some(claim) = passes.states.try_claim(log.topic_partition()) else { return Step::Blocked };
        match catch_panic(log, || self.try_step(&root, log, &claim, budget, occasion)) {
            Ok(step) => step,
            // The cleaner was interrupted or the log is being deleted, so the error is not the log's failure.
            Err(_) if !claim.may_go_on() || log.compaction.is_closed() => Step::Postponed,
            Err(error) => {
                passes.fail(log, &error);
                Step::Idle(passes.states.retry_at_ms(log, (passes.clock)()))
            }
        }
    }

    /// Runs a pass on a claimed log, if one is due and the budget permits it.
    fn try_step(
        &self,
        root: &Arc<LogManager>,
        log: &Arc<Log>,
        claim: &PartitionClaim<'_>,
        budget: &WorkBudget,
        occasion: Occasion,
    ) -> Result<Step, Error> {
        let now_ms = (self.passes.clock)();
        let forecast = self.forecast(root, log, claim, budget, occasion)?;
        let is_mostly_dead = matches!(forecast, Forecast::From(from_ms) if from_ms <= now_ms);
        let Some((_, found)) = cleanable_range(root, log, now_ms)? else { return Ok(Step::Idle(None)) };
        self.passes.note_ratios(log, &found);

        if !is_mostly_dead && !found.is_eligible {
            // The log needs no pass, so an earlier failure to compact it no longer matters.
            self.passes.states.succeed(log.topic_partition());
            let dead_ms = match forecast {
                Forecast::From(from_ms) => Some(from_ms),
                Forecast::Never => None,
                Forecast::Unknown => return Ok(Step::Postponed),
            };
            self.clear_neglected(log);
            let lag_ms = next_lag_ms(&log.view(), &log.config(), found.range, now_ms)?;
            // The log is idle until dead data or a compaction lag makes a pass due, whichever comes first.
            return Ok(Step::Idle(dead_ms.into_iter().chain(lag_ms).min()));
        }

        let is_allowed = budget.take_pass(log.size());
        if !is_allowed {
            return Ok(Step::Postponed);
        }
        if is_mostly_dead {
            self.dead_data.roll(log, now_ms)?;
        }

        // Find the range again, because a roll extends it.
        match cleanable_range(root, log, now_ms)? {
            Some((truncations, found)) if found.is_eligible || self.dead_data.is_ready(log, found.range) => {
                // A failed pass starts the log's backoff, which the next step finds. So the error is not needed here.
                let _ = self.clean(
                    &Chosen { root, log, truncations, range: found.range, claim },
                    NonZero::<usize>::MIN,
                );
                Ok(Step::Compacted)
            }
            _ => Ok(Step::Idle(None)),
        }
    }

    /// Estimates when the rule for dead data makes a pass due. The result is `Unknown` if the estimate is cancelled,
    /// for example because it has used up the budget for reads.
    fn forecast(
        &self,
        root: &LogManager,
        log: &Arc<Log>,
        claim: &PartitionClaim<'_>,
        budget: &WorkBudget,
        occasion: Occasion,
    ) -> Result<Forecast, Error> {
        if !DeadData::applies_to(log) {
            return Ok(Forecast::Never);
        }
        self.add_share(log);
        let throttle = |bytes| {
            budget.take_read(bytes)?;
            self.passes.pace(log, claim, bytes)
        };
        let checkpoint = root.cleaner_offset(log.topic_partition());
        let now_ms = (self.passes.clock)();
        let forecast =
            self.dead_data.examine(log, checkpoint, now_ms, &mut Pace { throttle: &throttle, spent: 0 });
        self.dead_data.save_if_due(log, occasion);
        match forecast {
            Err(Error::Cancelled) => Ok(Forecast::Unknown),
            forecast => forecast,
        }
    }

    /// Runs one pass, and reports it to the rule for dead data.
    fn clean(&self, chosen: &Chosen<'_>, threads: NonZero<usize>) -> Result<(), Error> {
        let started_ms = Cell::new(0);
        let report = self.passes.clean(chosen, &mut |log, range, now_ms, pace| {
            started_ms.set(now_ms);
            let mut cleaner = self.passes.new_cleaner()?.with_threads(threads);
            match cleaner.clean_fastest(log, range, now_ms, pace) {
                // The topic's policy has changed since the log was chosen, which is no failure.
                Err(Error::Config { .. }) if !log.config().cleanup_policy.compact => Err(Error::Cancelled),
                result => result,
            }
        })?;
        self.dead_data.compacted(chosen.log, &report, started_ms.get());
        Ok(())
    }

    /// Compacts a log's cleanable range, whatever its dirty ratio, until the records below `end` are clean. This
    /// thread runs the passes, and up to `threads` read for it.
    pub(crate) fn clean_now(
        &self,
        log: &Arc<Log>,
        end: Offset,
        threads: NonZero<usize>,
    ) -> Result<(), Error> {
        let passes = &self.passes;
        let mut retries_left = CANCELLED_PASSES_MAX;
        // A pass ends where the key map is full, so several passes may be needed.
        loop {
            let claim = passes.states.claim_when_idle(log.topic_partition()).ok_or(Error::Cancelled)?;
            let root = passes.root_of(log).ok_or(Error::Cancelled)?;
            let Some((truncations, found)) = cleanable_range(&root, log, (passes.clock)())? else {
                return Ok(());
            };
            let range = found.range;
            if range.first_dirty_offset >= range.first_uncleanable_offset.min(end) {
                return Ok(());
            }
            match self.clean(&Chosen { root: &root, log, truncations, range, claim: &claim }, threads) {
                // Retention or a follower's truncation can cancel a pass at any time. The rest must still be compacted.
                Err(Error::Cancelled) if retries_left > 0 => retries_left -= 1,
                cleaned => cleaned?,
            }
        }
    }

    /// Runs `work` while no pass can start on a log. Returns `None` if one is running.
    pub(crate) fn between_passes<T>(&self, log: &Log, work: impl FnOnce() -> T) -> Option<T> {
        let _claim = self.passes.states.try_claim(log.topic_partition())?;
        Some(work())
    }

    /// Forgets the logs of a topic that was deleted.
    pub(crate) fn prune(&self, topic: &str) {
        self.dead_data.prune();
        self.passes.retain_ratios(|partition| partition.topic != topic);
    }

    // ---- short lifetimes ----

    /// Cancels the running passes, and keeps others from starting until `wait` has returned.
    pub(crate) fn interrupt(&self, wait: impl FnOnce()) {
        self.passes.states.cancel();
        wait();
        self.passes.states.reopen();
    }

    /// Runs the passes that a close waits for: short passes on `logs`, which have changed in this lifetime, and passes
    /// of any length on those that are overdue.
    pub(crate) fn before_close(&self, mut logs: Vec<Arc<Log>>) {
        // A throttle must not make the close slow, so the bytes are also limited to what it allows in 0.1 s.
        let throttled_bytes = (self.passes.config.io_max_bytes_per_second / 10.0) as u64;
        let pass_bytes = QUICK_PASS_BYTES.get().min(throttled_bytes);
        let quick = WorkBudget::new(QUICK_READ_BYTES.min(throttled_bytes), pass_bytes, QUICK_PASSES);

        logs.retain(|log| self.may_need_pass(log));
        logs.iter().filter(|log| DeadData::applies_to(log)).for_each(|log| self.add_share(log));

        // The changed logs may have reduced the shares of the others.
        for other in self.dead_data.larger_than_share() {
            let is_listed = logs.iter().any(|log| Arc::ptr_eq(log, &other));
            if !is_listed
                && self.may_need_pass(&other)
                && self.dead_data.is_known_to_be_due(&other, (self.passes.clock)())
            {
                logs.push(other);
            }
        }

        // Take the largest logs first. A small log that is left out grows, and so gets its turn at a later close.
        let mut logs = Vec::from_iter(logs.into_iter().map(|log| (Reverse(log.size()), log)));
        logs.cold_sort_by(|(one_size, _), (other_size, _)| one_size.cmp(other_size));
        for (_, log) in &logs {
            let step =
                if self.is_overdue(log) { self.compact_overdue(log) } else { self.run_passes(log, &quick) };
            if step == Step::Postponed {
                // The log's compaction gate keeps another thread from deleting the log. A checkpoint in progress may
                // hold it. `hurry` lifts that checkpoint's throttle, so that the wait for the gate is short.
                let Ok(_gate) = log.compaction.hurry(|| log.compaction.enter()) else { continue };
                self.mark_neglected(log);
            }
        }
    }

    /// Blocks each [`step`](Self::step) until [`after_crash`](Self::after_crash) has run. Otherwise `after_crash` could
    /// have to wait for a throttled step.
    pub(crate) fn expect_after_crash(&self) {
        self.awaits_crash_handling.store(true, Ordering::Release);
    }

    /// Marks the large logs as neglected, because the crashed store had no chance to. An overdue log is compacted
    /// first.
    ///
    /// Only an open may call this. Nothing can delete a log at that time, so the marks need not wait for the compaction
    /// gates, which the first checkpoints may hold already.
    pub(crate) fn after_crash(&self, logs: &[Arc<Log>]) {
        for log in logs {
            if log.size() < CRASHED_MINIMUMS * BYTES_MIN.get() || !self.may_need_pass(log) {
                continue;
            }
            if self.is_overdue(log) {
                self.compact_overdue(log);
            }
            // Mark the log even after a pass, because this lifetime may be as short as the last.
            self.mark_neglected(log);
        }
        self.awaits_crash_handling.store(false, Ordering::Release);
    }

    /// Whether the log's policy is to compact, and any rule could make a pass due.
    fn may_need_pass(&self, log: &Log) -> bool {
        self.interest(log) != Interest::None && log.config().cleanup_policy.compact
    }

    /// Whether a neglected log has grown so much that a close or a startup waits for its pass.
    pub(crate) fn is_overdue(&self, log: &Arc<Log>) -> bool {
        let size = log.size();
        size >= BYTES_MIN.get()
            && self
                .dead_data
                .neglected_bytes(log)
                .is_some_and(|bytes| size >= bytes.saturating_add(bytes / 2))
    }

    fn compact_overdue(&self, log: &Arc<Log>) -> Step {
        tracing::info!(partition = %log.topic_partition(), "catching up on a log that short runs have neglected");
        self.run_passes(log, &WorkBudget::unlimited())
    }

    /// Runs passes until none is due or the budget is spent. The throttle is lifted, because a cancelled pass may
    /// have left it with minutes to wait.
    fn run_passes(&self, log: &Arc<Log>, budget: &WorkBudget) -> Step {
        log.compaction.hurry(|| {
            loop {
                match self.step_within(log, budget, Occasion::Closing) {
                    Step::Compacted => {}
                    step => return step,
                }
            }
        })
    }

    /// A log below `BYTES_MIN` needs no mark, so no file is written for it.
    fn mark_neglected(&self, log: &Arc<Log>) {
        if log.size() >= BYTES_MIN.get() {
            self.dead_data.mark_neglected(log);
        }
    }

    fn clear_neglected(&self, log: &Arc<Log>) {
        if log.size() >= BYTES_MIN.get() {
            self.dead_data.clear_neglected(log);
        }
    }

    // ---- metrics and shutdown ----

    pub(crate) fn metrics(&self) -> CleanerMetrics {
        self.passes.metrics()
    }

    /// The bytes that wait for a pass that is due, or for an estimate of their dead data.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        let Some(root) = self.passes.root() else { return 0 };
        let backlog_bytes = |log: &Arc<Log>| {
            let Some(found) = self.passes.log_to_clean(&root, log)? else { return Ok(0) };
            let eligible = if found.is_eligible { found.cleanable_bytes } else { 0 };
            Ok::<_, Error>(eligible.max(self.dead_data.backlog_bytes(log, found.range.first_dirty_offset)?))
        };
        // A log that cannot be read is reported as uncleanable.
        root.logs().iter().filter_map(|log| backlog_bytes(log).ok()).sum()
    }

    /// Cancels the running passes for good, and releases the log directory.
    pub(crate) fn stop(&self) {
        self.passes.stop();
    }
}
