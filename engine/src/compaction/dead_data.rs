//! Rolls a log for compaction once most of it is dead, so that its size follows its live data.
//!
//! Kafka's dirty ratio ignores the active segment, and cannot tell updates from new keys. This rule applies in addition.
//!
//! With `L` live bytes and a pass at `k × L` dead ones, the cleaner writes `1 / k` bytes for each that is superseded. The disk
//! holds at most `(2 + k) × L`, just before the old segments are freed, plus what is appended during the pass. Here `k` is 1,
//! which is what Kafka's default ratio gives for a log of updates.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::live_sample::LiveSample;
use super::{CleaningRange, Pace};
use crate::error::Error;
use crate::log::{Log, LogView};
use crate::machine::sync::Mutex;
use crate::threshold::Threshold;
use crate::types::{Offset, TopicPartition};

/// No pass runs for fewer dead bytes, and a smaller log is not even read.
const BYTES_MIN: Threshold<u64> = Threshold::new(1 << 20, &[1, 64, 512]);
/// A pass takes over a dozen syncs, so it waits for more dead bytes where few logs are large enough to be watched: for
/// `SHARED_MINIMUMS × BYTES_MIN`, divided by their number.
const SHARED_MINIMUMS: Threshold<u64> = Threshold::new(16, &[1, 2]);
/// A log of the minimum size gets a sample of this many records.
const SAMPLED_RECORDS_MIN: u64 = 256;
/// The first estimate reads the whole log. It may read this many bytes for each one appended since the log was opened, or
/// for each of `BYTES_MIN`, so that opening a large store does not read it.
const READ_PER_APPENDED: Threshold<u64> = Threshold::new(1024, &[4]);

/// The estimates for all logs of a cleaner.
#[derive(Debug)]
pub(super) struct DeadData {
    /// The pause between two looks at the logs.
    pub(super) interval: Duration,
    logs: Mutex<BTreeMap<TopicPartition, Watched>>,
}

#[derive(Debug)]
struct Watched {
    /// Tells a recreated partition from its predecessor.
    log: Weak<Log>,
    /// The log's size at the first look.
    first_bytes: u64,
    /// The last stable offset at the latest look.
    examined: Offset,
    due: Option<Due>,
    estimate: Option<Estimate>,
}

/// Records that wait for a pass.
#[derive(Clone, Copy, Debug)]
struct Due {
    /// The offset at which the log was rolled.
    end: Offset,
    /// The log's count of truncations before that.
    truncations: u64,
}

/// The live bytes of a log, from one pass to the next.
#[derive(Debug)]
struct Estimate {
    first_dirty: Offset,
    sample: LiveSample,
    /// The size of the clean part, minus the sample's figure for it. So what the last pass had to keep, such as unexpired
    /// markers, never counts as dead and cannot cause another.
    correction: i64,
}

impl DeadData {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, logs: Mutex::default() }
    }

    /// Whether the rule applies to a log. It neither waits for appends nor does I/O.
    pub(super) fn covers(&self, log: &Log) -> bool {
        log.reclaim().compacts_dead_data && written_bytes(&log.view()) >= BYTES_MIN.get()
    }

    /// Forgets the logs that were deleted.
    pub(super) fn prune(&self) {
        self.logs.lock().retain(|_, watched| watched.log.strong_count() > 0);
    }

    /// Whether a log has stable records that [`examine`](Self::examine) has not seen.
    pub(super) fn has_changed(&self, log: &Arc<Log>) -> bool {
        self.with(log, |watched| watched.examined != log.last_stable_offset())
    }

    /// Reads a log's new records, and rolls it if a pass is due. The caller has claimed the log. Returns whether a pass is
    /// due; an open transaction or a replica may still delay it.
    pub(super) fn examine(
        &self,
        log: &Arc<Log>,
        checkpoint: Option<Offset>,
        now_ms: i64,
        pace: &mut Pace<'_>,
    ) -> Result<bool, Error> {
        let truncations = log.truncations()?;
        let view = log.view();
        let stable = view.offsets().last_stable_offset;
        let first_dirty = checkpoint.unwrap_or(Offset(0));
        let mut due = self.with(log, |watched| watched.due);
        let pass_start = first_dirty.max(view.offsets().log_start_offset);
        due.take_if(|due| due.end <= pass_start || due.truncations != truncations);
        if due.is_none() && pass_start < stable && self.is_mostly_dead(log, &view, first_dirty, pace)? {
            log.roll_in_background(now_ms)?;
            tracing::debug!(partition = %log.topic_partition(), "rolled to compact dead data");
            due = log.segment_base_offsets().pop().map(|end| Due { end, truncations });
        }
        self.with(log, |watched| {
            watched.examined = stable;
            watched.due = due;
        });
        Ok(due.is_some())
    }

    /// Whether a pass over `range` would compact the records that made a log due.
    pub(super) fn is_ready(&self, log: &Arc<Log>, range: CleaningRange) -> bool {
        let is_in_range =
            |Due { end, .. }| range.first_dirty_offset < end && end <= range.first_uncleanable_offset;
        self.covers(log) && self.with(log, |watched| watched.due).is_some_and(is_in_range)
    }

    /// The bytes of a log that wait for the cleaner: the dirty ones if a pass is due, or else those it has not examined.
    pub(super) fn backlog_bytes(&self, log: &Arc<Log>, first_dirty: Offset) -> Result<u64, Error> {
        if !self.covers(log) {
            return Ok(0);
        }
        let from = self.with(log, |watched| match watched.due {
            Some(Due { end, .. }) if first_dirty < end => first_dirty,
            _ => first_dirty.max(watched.examined),
        });
        let view = log.view();
        Ok(written_bytes(&view).saturating_sub(bytes_below(&view, from)?))
    }

    fn is_mostly_dead(
        &self,
        log: &Arc<Log>,
        view: &LogView,
        first_dirty: Offset,
        pace: &mut Pace<'_>,
    ) -> Result<bool, Error> {
        let stable = view.offsets().last_stable_offset;
        let bytes = bytes_below(view, stable)?;
        let growth = bytes.abs_diff(self.with(log, |watched| watched.first_bytes));
        // After a pass or a truncation, the sample has records that the log has not.
        let earlier =
            self.with(log, |watched| watched.estimate.take().filter(|_| watched.examined <= stable));
        let mut estimate = match earlier {
            Some(earlier) if earlier.first_dirty == first_dirty => earlier,
            None if bytes / READ_PER_APPENDED.get() > growth.max(BYTES_MIN.get()) => return Ok(false),
            _ => self.estimate_clean_part(view, first_dirty, pace)?,
        };
        estimate.sample.extend(view, stable, pace)?;
        let live = estimate.sample.live_bytes().saturating_add_signed(estimate.correction);
        self.with(log, |watched| watched.estimate = Some(estimate));

        let dead = bytes.saturating_sub(live);
        let share = BYTES_MIN.get() * SHARED_MINIMUMS.get() / self.logs.lock().len().max(1) as u64;
        Ok(dead >= share.max(BYTES_MIN.get()) && dead > live)
    }

    fn estimate_clean_part(
        &self,
        view: &LogView,
        first_dirty: Offset,
        pace: &mut Pace<'_>,
    ) -> Result<Estimate, Error> {
        let mut sample = LiveSample::new(BYTES_MIN.get() / SAMPLED_RECORDS_MIN);
        sample.extend(view, first_dirty, pace)?;
        let correction = bytes_below(view, first_dirty)?.cast_signed() - sample.live_bytes().cast_signed();
        Ok(Estimate { first_dirty, sample, correction })
    }

    fn with<T>(&self, log: &Arc<Log>, act: impl FnOnce(&mut Watched) -> T) -> T {
        let new = || Watched {
            log: Arc::downgrade(log),
            first_bytes: written_bytes(&log.view()),
            examined: Offset(0),
            due: None,
            estimate: None,
        };
        let mut logs = self.logs.lock();
        let watched = logs.entry(log.topic_partition().clone()).or_insert_with(new);
        if !std::ptr::eq(watched.log.as_ptr(), Arc::as_ptr(log)) {
            *watched = new();
        }
        act(watched)
    }
}

fn written_bytes(view: &LogView) -> u64 {
    view.pinned_segments().iter().map(|segment| segment.written_size()).sum()
}

/// The size of the stable batches below an offset.
fn bytes_below(view: &LogView, offset: Offset) -> Result<u64, Error> {
    let offset = offset.min(view.offsets().last_stable_offset);
    let segments = view.pinned_segments();
    let count = segments.partition_point(|segment| segment.base_offset() <= offset);
    let Some((last, before)) = segments[..count].split_last() else { return Ok(0) };
    Ok(last.position_of_limit(offset)? + before.iter().map(|segment| segment.size()).sum::<u64>())
}
