//! Selects the log and range to compact (Kafka's LogToClean and part of LogCleanerManager).
//!
//! ```text
//! segments   | clean | clean … dirty | dirty | dirty | too young | undecided | last |
//!                          ^ first dirty offset      ^ first uncleanable offset
//! counts as    clean   clean, cleanable    cleanable   neither
//! ```
//!
//! A segment is *clean* if an earlier pass has compacted it. It is *too young* if it has a record younger than
//! `min.compaction.lag.ms`, and *undecided* if it has offsets from the last stable offset on.

use super::CleaningRange;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{LogConfig, LogOffsets, LogView};

/// The cleanable range of a log, and its statistics.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LogToClean {
    /// The range to compact. It ends at a segment boundary, or is empty.
    pub range: CleaningRange,
    /// Whether the stored first dirty offset (the `checkpoint` argument) is outside the log. If so, the whole log is
    /// dirty and the checkpoint must be reset.
    pub is_checkpoint_invalid: bool,
    /// Size of the segments whose base offset is below the first dirty offset.
    pub clean_bytes: u64,
    /// Size of the segments that would be scanned for new keys.
    pub cleanable_bytes: u64,
    /// The time in ms by which the oldest dirty records exceed `max.compaction.lag.ms`, or 0.
    pub compaction_delay_ms: i64,
    /// Whether the log exceeds `max.compaction.lag.ms` or `min.cleanable.dirty.ratio`.
    pub is_eligible: bool,
}

impl LogToClean {
    /// Examines a log that was compacted up to `checkpoint`. The range excludes the active segment, offsets from the
    /// last stable offset onward, and records younger than `min.compaction.lag.ms`.
    ///
    /// Cost: linear in the segments. A lag setting adds a read of each dirty segment's time index or first batch.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] if a segment's timestamps cannot be read.
    pub fn new(
        log: &LogView,
        config: &LogConfig,
        checkpoint: Option<Offset>,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let LogOffsets { log_start_offset, last_stable_offset, log_end_offset, .. } = log.offsets();
        let is_inside = |offset: &Offset| (log_start_offset..=log_end_offset).contains(offset);
        let first_dirty_offset = checkpoint.filter(is_inside).unwrap_or(log_start_offset);

        let segments = log.segments();
        let active = segments.len().saturating_sub(1);
        let segment_index_of =
            |offset| segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1);
        // The cleanable segments are those with the indexes `first_dirty..end`.
        let first_dirty = segment_index_of(first_dirty_offset);
        let mut end = segment_index_of(last_stable_offset).max(first_dirty);
        if config.min_compaction_lag_ms > 0 {
            let old_enough_ms = now_ms.saturating_sub(config.min_compaction_lag_ms);
            for (number, segment) in segments.iter().enumerate().take(end).skip(first_dirty) {
                if segment.largest_timestamp()? > old_enough_ms {
                    end = number;
                    break;
                }
            }
        }

        // Find by how much the oldest dirty segment exceeds `max.compaction.lag.ms`. The active segment does not count.
        let mut compaction_delay_ms = 0;
        let overdue_before_ms = now_ms.saturating_sub(config.max_compaction_lag_ms);
        if overdue_before_ms > 0 {
            for segment in &segments[first_dirty..active] {
                if let Some(first_ms) = segment.first_batch_timestamp()?
                    && first_ms > 0
                {
                    compaction_delay_ms = compaction_delay_ms.max(overdue_before_ms - first_ms);
                }
            }
        }

        let clean = segments.iter().take_while(|segment| segment.base_offset() < first_dirty_offset);
        let end_offset = segments.get(end).map_or(first_dirty_offset, |segment| segment.base_offset());
        let mut found = Self {
            range: CleaningRange {
                first_dirty_offset,
                first_uncleanable_offset: end_offset.max(first_dirty_offset),
            },
            is_checkpoint_invalid: checkpoint.is_some_and(|offset| !is_inside(&offset)),
            clean_bytes: clean.map(|segment| segment.size()).sum(),
            cleanable_bytes: segments[first_dirty..end].iter().map(|segment| segment.size()).sum(),
            compaction_delay_ms,
            is_eligible: false,
        };
        let is_overdue = compaction_delay_ms > 0 && found.cleanable_bytes > 0;
        found.is_eligible = is_overdue || found.dirty_ratio() > config.min_cleanable_dirty_ratio;
        Ok(found)
    }

    /// Returns cleanable bytes divided by clean plus cleanable bytes, or 0 if there are none.
    pub fn dirty_ratio(&self) -> f64 {
        let bytes = self.clean_bytes + self.cleanable_bytes;
        if bytes == 0 { 0.0 } else { self.cleanable_bytes as f64 / bytes as f64 }
    }
}

/// The next Unix time in ms after `now_ms` at which a dirty segment passes `min.compaction.lag.ms` or
/// `max.compaction.lag.ms`.
pub(super) fn next_lag_ms(
    log: &LogView,
    config: &LogConfig,
    range: CleaningRange,
    now_ms: i64,
) -> Result<Option<i64>, Error> {
    let mut deadlines = Vec::new();
    for pair in log.segments().windows(2) {
        let segment = &pair[0];
        let segment_end = pair[1].base_offset();
        let is_clean = segment_end <= range.first_dirty_offset;
        if is_clean {
            continue;
        }
        if config.min_compaction_lag_ms > 0 {
            deadlines.push(segment.largest_timestamp()?.saturating_add(config.min_compaction_lag_ms));
        }
        if config.max_compaction_lag_ms < i64::MAX
            && let Some(first_ms) = segment.first_batch_timestamp()?
        {
            deadlines.push(first_ms.saturating_add(config.max_compaction_lag_ms).saturating_add(1));
        }
    }
    Ok(deadlines.into_iter().filter(|due_ms| *due_ms > now_ms).min())
}
