//! Decides when a store's log is mostly *dead* (superseded records and expired tombstones), and then rolls it for a
//! compaction pass. So the log's size follows its live data.
//!
//! Kafka's dirty ratio ignores the active segment, and cannot tell updates from new keys. So the rule in this file is
//! used in addition to that ratio. It estimates the live bytes from a sample of the keys, and keeps that *estimate* in
//! a file across restarts.
//!
//! A pass is due when the dead bytes exceed the `L` live bytes. The cleaner then writes at most one byte for each
//! superseded byte, as with Kafka's default ratio on a log of updates. Just before the old segments are freed, the disk
//! holds at most `3 × L`, plus what was appended during the pass.
//!
//! A pass also has a fixed cost, so it waits for a minimum of dead bytes. The store has one allowance of dead bytes,
//! and each log that is large enough gets an equal *share* of it.
//!
//! A tombstone takes two passes: the first gives it a delete horizon, and the second removes it. So it can make a pass
//! due twice. It counts as dead once `delete.retention.ms` has passed since it was written. After the first pass it
//! counts as live again, until its horizon has passed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::{MappedMutexGuard, MutexGuard};

use super::estimate::{CleanerState, Estimate, bytes_below};
use super::live_sample::LiveSample;
use super::{CleaningRange, CleaningReport, Pace};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::{Log, LogView};
use crate::runtime::scheduler::{Occasion, Payoff};
use crate::sys::cold::ColdSort;
use crate::sys::machine::sync::{Mutex, OnceLock};
use crate::sys::threshold::Threshold;

/// No pass runs for fewer dead bytes, and a smaller log is not even read.
pub(super) const BYTES_MIN: Threshold<u64> = Threshold::new(1 << 20, &[1, 64, 512]);
/// The allowance of dead bytes that the logs share, as a multiple of `BYTES_MIN`. A pass takes over a dozen syncs, so a
/// store with few large logs lets each collect more dead bytes. No share is below `BYTES_MIN`.
const SHARED_MINIMUMS: Threshold<u64> = Threshold::new(16, &[1, 2]);
/// Once this long has passed since the last pass, a log need not wait for its full share of dead bytes: `BYTES_MIN` of
/// expired tombstones are enough.
const RARE_PASS_MS: i64 = 10_000;
/// A log of the minimum size gets a sample of this many records.
const SAMPLED_RECORDS_MIN: u64 = 256;
/// The bytes that a first estimate may read for each byte that was appended in the store's lifetime. A first estimate
/// reads the whole log, so this limit keeps a large store from reading its logs just because it was opened. A log that
/// has grown by less than `BYTES_MIN` counts as if it had grown by that much.
const READ_PER_APPENDED: Threshold<u64> = Threshold::new(1024, &[4]);
/// A running store saves an estimate whenever it has read this multiple of `BYTES_MIN`.
const SAVED_MINIMUMS: u64 = 8;
/// A time that has always passed, for a pass that is due at once.
const ALREADY_MS: i64 = i64::MIN;

/// The estimates for all logs of a cleaner. Methods that do I/O need the caller to have claimed the log.
#[derive(Debug, Default)]
pub(super) struct DeadData {
    logs: Mutex<BTreeMap<TopicPartition, Arc<TrackedLog>>>,
    /// Set once every large log has been given a share, including the logs that have not changed in this lifetime.
    is_initial_sharing_done: OnceLock<()>,
}

/// What the cleaner knows about one log.
#[derive(Debug)]
struct TrackedLog {
    /// Tells a recreated partition from its predecessor.
    log: Weak<Log>,
    /// The log's size when it was first examined in this lifetime.
    initial_bytes: u64,
    progress: Mutex<EstimateProgress>,
    /// `None` until the estimate's file has been read. The lock is held while the log is sampled.
    cached: Mutex<Option<CachedCleanerState>>,
}

/// The part of a log's state that metrics read. It has its own lock, so that they do not wait while a log is sampled.
#[derive(Clone, Copy, Debug, Default)]
struct EstimateProgress {
    /// The last stable offset when the log was last examined, or `None` if it never was.
    examined: Option<Offset>,
    pending_roll: Option<Roll>,
    /// Whether the log takes a share of the allowance.
    is_sharing: bool,
}

/// A roll for dead data, whose records wait for a pass.
#[derive(Clone, Copy, Debug)]
struct Roll {
    /// The offset at which the log was rolled.
    end: Offset,
    /// The log's count of truncations before the roll. A later truncation cancels the wait.
    truncations: u64,
}

/// A log's estimate in memory, and how it differs from the estimate's file.
#[derive(Debug)]
struct CachedCleanerState {
    state: CleanerState,
    has_file: bool,
    /// The bytes of the log that were read since the file was written.
    unsaved_bytes: u64,
}

/// When a log will be mostly dead, unless it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Forecast {
    /// A Unix time in ms, which may have passed.
    From(i64),
    Never,
    /// There is no estimate: the log is too large to be read for the little that was appended.
    Unknown,
}

impl DeadData {
    /// Whether the rule for dead data applies to a log. It neither waits for appends nor does I/O.
    pub(super) fn applies_to(log: &Log) -> bool {
        log.reclaim_settings().compacts_dead_data && written_bytes(&log.view()) >= BYTES_MIN.get()
    }

    /// Forgets the logs that were deleted.
    pub(super) fn prune(&self) {
        self.logs
            .lock()
            .retain(|_, tracked| tracked.log.upgrade().is_some_and(|log| !log.compaction.is_closed()));
    }

    /// Gives a share to a log to which the rule applies, and returns whether it had none before. The first call also
    /// gives a share to each such log in `all_logs`, because a short-lived store never examines the logs that it has
    /// not changed.
    pub(super) fn add_share(&self, log: &Arc<Log>, all_logs: impl FnOnce() -> Vec<Arc<Log>>) -> bool {
        let had_share = std::mem::replace(&mut self.track(log).progress.lock().is_sharing, true);
        let is_first_call = self.is_initial_sharing_done.set(()).is_ok();
        if is_first_call {
            for other in all_logs() {
                if Self::applies_to(&other) && other.config().cleanup_policy.compact {
                    self.track(&other).progress.lock().is_sharing = true;
                }
            }
        }
        !had_share
    }

    /// The logs to examine again after the share has shrunk. Their pass may have been waiting for the earlier, larger
    /// share, and be due now. It does no I/O.
    pub(super) fn larger_than_share(&self) -> Vec<Arc<Log>> {
        // A log below this range is smaller than the share, so it cannot be due. A log above it is at least twice the
        // whole allowance. If such a log is mostly dead, its dead bytes exceed any share, so it has not been waiting.
        let sizes = self.share_bytes()..2 * SHARED_MINIMUMS.get() * BYTES_MIN.get();
        let mut found = Vec::new();
        for tracked in self.logs.lock().values().filter(|tracked| tracked.is_sharing()) {
            if let Some(log) = tracked.log.upgrade() {
                found.push((written_bytes(&log.view()), log));
            }
        }

        found.retain(|(bytes, _)| sizes.contains(bytes));
        found.cold_sort_by(|(one_bytes, _), (other_bytes, _)| other_bytes.cmp(one_bytes));
        // Take the largest logs. Only this many logs can have had a share above the minimum.
        found.into_iter().take(SHARED_MINIMUMS.get() as usize).map(|(_, log)| log).collect()
    }

    /// Whether a pass is due by a log's latest estimate. It does not read the log.
    pub(super) fn is_known_to_be_due(&self, log: &Arc<Log>, now_ms: i64) -> bool {
        let retention_ms = log.config().delete_retention_ms;
        let forecast = self.forecast(&self.track(log).cached(log).state, retention_ms);
        matches!(forecast, Forecast::From(from_ms) if from_ms <= now_ms)
    }

    /// Adds a log's new records to its estimate, and forecasts when the log will be mostly dead. `checkpoint` is the
    /// offset at which the last pass ended.
    pub(super) fn examine(
        &self,
        log: &Arc<Log>,
        checkpoint: Option<Offset>,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<Forecast, Error> {
        let tracked = self.track(log);
        let truncations = log.truncations()?;
        let view = log.view();
        let stable = view.offsets().last_stable_offset;
        let mut progress = *tracked.progress.lock();
        // Forget a roll if the log has been truncated since.
        progress.pending_roll.take_if(|roll| roll.truncations != truncations);

        let forecast = if progress.pending_roll.is_some() {
            // The log was rolled for a pass, which is therefore due at once.
            Forecast::From(ALREADY_MS)
        } else {
            let mut cached = tracked.cached(log);
            let growth = written_bytes(&view).abs_diff(tracked.initial_bytes);
            cached.extend(&view, checkpoint.unwrap_or(Offset(0)), growth, now_ms, pace)?;
            self.forecast(&cached.state, log.config().delete_retention_ms)
        };
        *tracked.progress.lock() = EstimateProgress { examined: Some(stable), ..progress };
        Ok(forecast)
    }

    /// Finds the first time at which a pass is due, by letting the sampled tombstones expire in order.
    fn forecast(&self, state: &CleanerState, retention_ms: i64) -> Forecast {
        let Some(estimate) = &state.estimate else { return Forecast::Unknown };
        let share_bytes = self.share_bytes();
        let mut live_bytes = estimate.kept_bytes();
        let mut expired_bytes = 0;
        // The time of a pass for less than a full share of dead bytes; see `RARE_PASS_MS`.
        let mut rare_pass_ms: Option<i64> = None;
        let expiries = estimate.sample.expiries(retention_ms, estimate.first_dirty, state.compacted_ms);
        // The extra first step tests the log as it is, before any tombstone expires.
        for (from_ms, bytes) in [(ALREADY_MS, 0)].into_iter().chain(expiries) {
            expired_bytes += bytes;
            live_bytes = live_bytes.saturating_sub(bytes);
            let dead_bytes = estimate.sampled_bytes.saturating_sub(live_bytes);
            if dead_bytes <= live_bytes {
                continue;
            }
            if dead_bytes >= share_bytes {
                return Forecast::From(rare_pass_ms.map_or(from_ms, |rare_ms| rare_ms.min(from_ms)));
            }
            if rare_pass_ms.is_none() && expired_bytes >= BYTES_MIN.get() {
                let earliest_ms = state.compacted_ms.saturating_add(RARE_PASS_MS);
                rare_pass_ms = Some(from_ms.max(earliest_ms));
            }
        }
        rare_pass_ms.map_or(Forecast::Never, Forecast::From)
    }

    /// The current share: the dead bytes that justify a pass at any time.
    fn share_bytes(&self) -> u64 {
        let logs = self.logs.lock();
        let sharing = logs.values().filter(|tracked| tracked.is_sharing());
        // Stop counting where the share reaches `BYTES_MIN`.
        let count = sharing.take(SHARED_MINIMUMS.get() as usize).count().max(1);
        BYTES_MIN.get() * SHARED_MINIMUMS.get() / count as u64
    }

    /// Rolls a log that is mostly dead, unless it was rolled already and waits for its pass.
    pub(super) fn roll(&self, log: &Arc<Log>, now_ms: i64) -> Result<(), Error> {
        let tracked = self.track(log);
        if tracked.progress.lock().pending_roll.is_some() {
            return Ok(());
        }
        let truncations = log.truncations()?;
        log.roll_in_background(now_ms)?;
        tracing::debug!(partition = %log.topic_partition(), "rolled to compact dead data");
        tracked.progress.lock().pending_roll =
            log.segment_base_offsets().pop().map(|end| Roll { end, truncations });
        Ok(())
    }

    /// Whether a pass over `range` would compact the records for which a log was rolled. An open transaction or a
    /// replica may delay that. `range` may be empty, because expired tombstones can make a pass due without any new
    /// record.
    pub(super) fn is_ready(&self, log: &Arc<Log>, range: CleaningRange) -> bool {
        if !Self::applies_to(log) {
            return false;
        }
        self.track(log)
            .progress
            .lock()
            .pending_roll
            .is_some_and(|roll| roll.end <= range.first_uncleanable_offset)
    }

    /// Records a pass that began at `started_ms`. The estimate is dropped, because it includes records that the pass
    /// has removed.
    pub(super) fn compacted(&self, log: &Arc<Log>, report: &CleaningReport, started_ms: i64) {
        let tracked = self.track(log);
        tracked.progress.lock().pending_roll.take_if(|roll| roll.end <= report.end_offset);

        // The forecast ignores a tombstone whose delete horizon is before `compacted_ms`, because the pass saw it
        // expired and still had to keep it. A horizon that equals the pass's start time can have two causes:
        // - With a `delete.retention.ms` of 0, this pass may have set it. The tombstone then needs another pass, so the
        //   forecast must not ignore it.
        // - If this pass has replaced nothing, it has set no horizon. The tombstone is then one that it had to keep,
        //   and one more millisecond makes the forecast ignore it.
        let compacted_ms = if report.replaced == 0 { started_ms.saturating_add(1) } else { started_ms };
        let mut cached = tracked.cached(log);
        cached.state = CleanerState { compacted_ms, ..CleanerState::default() };
        if cached.has_file {
            cached.try_save(log);
        }
    }

    /// The bytes of a log that wait for the cleaner: all dirty bytes if a pass is due, and otherwise the bytes not yet
    /// examined.
    pub(super) fn backlog_bytes(&self, log: &Arc<Log>, first_dirty: Offset) -> Result<u64, Error> {
        if !Self::applies_to(log) {
            return Ok(0);
        }
        let progress = *self.track(log).progress.lock();
        let from = match (progress.pending_roll, progress.examined) {
            (None, Some(examined)) => first_dirty.max(examined),
            _ => first_dirty,
        };
        let view = log.view();
        Ok(written_bytes(&view).saturating_sub(bytes_below(&view, from)?))
    }

    // ---- restarts ----

    /// Writes a log's estimate to its file, if that spares the next startup enough reads.
    pub(super) fn save_if_due(&self, log: &Arc<Log>, occasion: Occasion) {
        let tracked = self.track(log);
        let mut cached = tracked.cached(log);
        let cost_bytes = SAVED_MINIMUMS * BYTES_MIN.get();
        let payoff = Payoff { saved_bytes: cached.unsaved_bytes, cost_bytes, discount: None };
        if payoff.is_due(occasion, BYTES_MIN.get()) {
            cached.try_save(log);
        }
    }

    /// The log's size when it became [neglected](super::store_cleaner), or `None` if it is not.
    pub(super) fn neglected_bytes(&self, log: &Arc<Log>) -> Option<u64> {
        self.track(log).cached(log).state.neglected_bytes
    }

    /// Stores that a lifetime has ended before the cleaner could deal with a log. Repeated calls keep the size from the
    /// first call.
    ///
    /// Only this mark bounds the disk usage, so it is written even if the log's compaction gate is taken. The caller must
    /// ensure that the log is not deleted during the call.
    pub(super) fn mark_neglected(&self, log: &Arc<Log>) {
        let tracked = self.track(log);
        let mut cached = tracked.cached(log);
        if cached.state.neglected_bytes.is_none() {
            cached.state.neglected_bytes = Some(log.size());
            cached.save(log);
        }
    }

    pub(super) fn clear_neglected(&self, log: &Arc<Log>) {
        let tracked = self.track(log);
        let mut cached = tracked.cached(log);
        if cached.state.neglected_bytes.take().is_some() {
            cached.try_save(log);
        }
    }

    /// Returns a log's entry. A new log gets a new entry, even if it has the name of a deleted one.
    fn track(&self, log: &Arc<Log>) -> Arc<TrackedLog> {
        let mut logs = self.logs.lock();
        let known = logs.get(log.topic_partition());
        if let Some(tracked) = known.filter(|tracked| std::ptr::eq(tracked.log.as_ptr(), Arc::as_ptr(log))) {
            return Arc::clone(tracked);
        }
        let tracked = Arc::new(TrackedLog {
            log: Arc::downgrade(log),
            initial_bytes: written_bytes(&log.view()),
            progress: Mutex::default(),
            cached: Mutex::default(),
        });
        logs.insert(log.topic_partition().clone(), Arc::clone(&tracked));
        tracked
    }
}

impl TrackedLog {
    fn is_sharing(&self) -> bool {
        self.progress.lock().is_sharing
    }

    /// Locks the log's estimate. The first call reads it from its file.
    fn cached(&self, log: &Log) -> MappedMutexGuard<'_, CachedCleanerState> {
        let read = || {
            let stored = CleanerState::read(log);
            CachedCleanerState {
                has_file: stored.is_some(),
                state: stored.unwrap_or_default(),
                unsaved_bytes: 0,
            }
        };
        MutexGuard::map(self.cached.lock(), |cached| cached.get_or_insert_with(read))
    }
}

impl CachedCleanerState {
    /// Brings the estimate up to date, or starts one if the log's `growth` in this lifetime justifies a full read.
    fn extend(
        &mut self,
        view: &LogView,
        first_dirty: Offset,
        growth: u64,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let CleanerState { neglected_bytes, compacted_ms, estimate } = &mut self.state;
        // After a pass or a truncation, the sample has records that the log no longer has, so drop the estimate.
        let end = view.offsets().log_end_offset;
        estimate
            .take_if(|estimate| estimate.first_dirty != first_dirty || estimate.sample.next_offset() > end);

        if estimate.is_none() {
            let is_affordable = written_bytes(view) / READ_PER_APPENDED.get() <= growth.max(BYTES_MIN.get());
            // Read the log anyway if a pass has read it before, or if it is neglected, which means that earlier
            // lifetimes have appended.
            let was_compacted = *compacted_ms > i64::MIN;
            let is_needed = was_compacted || neglected_bytes.is_some();
            if !is_affordable && !is_needed {
                return Ok(());
            }
        }

        let sample = || LiveSample::new(BYTES_MIN.get() / SAMPLED_RECORDS_MIN);
        let estimate = estimate.get_or_insert_with(|| Estimate::new(first_dirty, sample()));
        let bytes_before = estimate.sampled_bytes;
        let extended = estimate.extend(view, now_ms, pace);
        self.unsaved_bytes += estimate.sampled_bytes.saturating_sub(bytes_before);
        extended
    }

    /// Like [`save`](Self::save), for a change whose loss only costs a later lifetime some work.
    fn try_save(&mut self, log: &Log) {
        // Entering the log's compaction gate keeps a deletion from moving the directory. Skip the save if the gate is
        // taken, because its holder may be writing a large checkpoint.
        if let Some(_gate) = log.compaction.try_enter() {
            self.save(log);
        }
    }

    /// Writes the file, or removes it if it would save nothing. After a failure, the next lifetime reads more, and must
    /// mark a neglected log again.
    fn save(&mut self, log: &Log) {
        self.unsaved_bytes = 0;
        let has_contents = self.state.estimate.is_some() || self.state.neglected_bytes.is_some();
        let saved = if has_contents { self.state.write(log) } else { CleanerState::remove(log) };
        // After a failed removal, the file may still exist.
        self.has_file = has_contents || saved.is_err();
        if let Err(error) = saved {
            let partition = log.topic_partition();
            tracing::warn!(%partition, %error, "cannot checkpoint the cleaner's estimate; the next start will read more");
        }
    }
}

fn written_bytes(view: &LogView) -> u64 {
    view.segments().iter().map(|segment| segment.written_size()).sum()
}
