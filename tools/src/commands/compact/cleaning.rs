//! Plans or runs the compaction of one partition, with the engine's cleaner.
//!
//! Kafka's cleaner leaves the active segment alone. Here the log is first made to start a new segment at its last
//! stable offset, so that everything below that offset can be compacted.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::batch::Limits;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use redrive::internals::inspect::IdHistory;
use redrive::internals::{ExpiredTombstones, truncations};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::types::Offset;

use super::split::split_at;
use super::work::CompactionPhase;
use crate::output::text::now_ms;

/// Compaction settings.
#[derive(Debug)]
pub(super) struct Cleaning {
    pub(super) config: LogConfig,
    pub(super) dedupe_buffer_bytes: usize,
    pub(super) now_ms: i64,
    pub(super) limits: Limits,
    /// The expired tombstones to keep, by partition, because they may hide a key's old value in another partition.
    pub(super) tombstones: BTreeMap<i32, Kept>,
}

/// The expired tombstones that a partition keeps.
#[derive(Debug)]
pub(super) enum Kept {
    /// Only the tombstones that are marked as needed.
    Needed(ExpiredTombstones),
    All,
}

/// Whether a compaction pass changes the log.
#[derive(Clone, Copy)]
enum PassMode {
    Predict,
    Compact,
}

/// The actual or predicted result of a compaction pass.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cleaned {
    /// The size of the whole log, including the part that is not compacted.
    pub(super) bytes_before: u64,
    pub(super) bytes_after: u64,
    pub(super) segments: usize,
    pub(super) report: CleaningReport,
    /// The first offset that could not be compacted.
    pub(super) end_offset: Offset,
    pub(super) log_end_offset: Offset,
    pub(super) high_watermark: Offset,
    pub(super) last_stable_offset: Offset,
    /// Whether `min.compaction.lag.ms` has set the `end_offset`.
    pub(super) is_held_by_lag: bool,
}

impl Cleaning {
    pub(super) fn new(config: LogConfig, dedupe_buffer_bytes: u64, limits: Limits) -> Self {
        let dedupe_buffer_bytes = usize::try_from(dedupe_buffer_bytes).unwrap_or(usize::MAX);
        Self { config, dedupe_buffer_bytes, now_ms: now_ms(), limits, tombstones: BTreeMap::new() }
    }

    /// Predicts the result without changing a file. Also returns a message for each torn tail.
    pub(super) fn plan(
        &self,
        dir: &LogDir,
        partition: &PartitionDir,
        phase: &CompactionPhase<'_>,
    ) -> Result<(Cleaned, Vec<String>), Error> {
        // This recovers a copy of the log in memory. A torn tail is tolerated, but any other truncation means damage.
        let copy = dir.open_log_as_left(partition)?;
        let cuts: Vec<_> = truncations(dir, &copy).collect();
        if let Some((damage, _)) = cuts.iter().find(|(_, is_torn)| !is_torn) {
            return Err(Error::NeedsRecovery { path: partition.path.clone(), reason: damage.clone() });
        }
        dir.check_complete(partition)?;

        let configured = copy.log.set_config(self.config.clone());
        configured.map_err(|fault| Error::Config { reason: fault.to_string() })?;
        let cleaned = self.run(&copy.log, copy.log.high_watermark(), PassMode::Predict, phase)?;

        if cleaned.report.invalid_records > 0 {
            // The cleaner only counts the records without a key, which it would drop. `check_keys` searches for the
            // first one, and fails with an error that names its place. If it finds none, the log has changed.
            let log = dir.pin(partition)?;
            IdHistory::new(&*log.storage, &log.snapshot).limits(self.limits.clone()).check_keys()?;
            let reason = "a record without a key is gone".to_owned();
            return Err(Error::Changed { path: partition.path.clone(), position: 0, reason });
        }
        Ok((cleaned, cuts.into_iter().map(|(sentence, _)| sentence).collect()))
    }

    /// Compacts a log according to its plan.
    pub(super) fn clean(
        &self,
        log: &Log,
        plan: &Cleaned,
        phase: &CompactionPhase<'_>,
    ) -> Result<Cleaned, Error> {
        let cleaned = self.run(log, plan.high_watermark, PassMode::Compact, phase)?;
        log.remove_deleted(self.now_ms)?;
        Ok(cleaned)
    }

    /// Compacts from the log start offset to the last stable offset, after starting a new segment at that offset.
    fn run(
        &self,
        log: &Log,
        high_watermark: Offset,
        mode: PassMode,
        phase: &CompactionPhase<'_>,
    ) -> Result<Cleaned, Error> {
        log.set_limits(self.limits.clone());
        match self.tombstones.get(&log.topic_partition().partition) {
            Some(Kept::Needed(tombstones)) => tombstones.keep_in(log),
            Some(Kept::All) => ExpiredTombstones::keep_all_in(log),
            None => {}
        }

        let bytes = log.size();
        let segments = log.segments_count();
        // Stay below the high watermark: unreplicated records may still be truncated, which would make older values
        // live again.
        let high_watermark = log.update_high_watermark(high_watermark)?;
        let stable = log.last_stable_offset();
        let too_recent = self.first_recent_segment(log)?.filter(|base| *base < stable);
        let limit = too_recent.unwrap_or(stable);
        split_at(log, limit, self.now_ms)?;
        log.roll(self.now_ms)?;
        // The split is not always possible, so stop at the last segment boundary that is not above the limit.
        let bases = log.segment_base_offsets();
        let end = bases.into_iter().rfind(|base| *base <= limit).unwrap_or_default();
        let range =
            CleaningRange { first_dirty_offset: log.log_start_offset(), first_uncleanable_offset: end };

        let config =
            CleanerConfig { dedupe_buffer_bytes: self.dedupe_buffer_bytes, ..CleanerConfig::default() };
        let mut cleaner = Cleaner::new(&config)?.with_threads(phase.threads_for(bytes));
        let pace = |bytes| phase.advance(bytes);
        let report = if end <= range.first_dirty_offset {
            CleaningReport::default()
        } else {
            match mode {
                PassMode::Predict => cleaner.plan(log, range, self.now_ms, &pace)?,
                PassMode::Compact => cleaner.clean(log, range, self.now_ms, &pace)?,
            }
        };

        // The cleaner stops early when its map of keys is full.
        let partition = log.topic_partition();
        if report.segments > 0 && report.end_offset < end {
            let reason = format!(
                "the keys of {partition} need a larger --dedupe-buffer-size, and enough --memory for it"
            );
            return Err(Error::Config { reason });
        }
        Ok(Cleaned {
            bytes_before: bytes,
            bytes_after: bytes - report.bytes_before + report.bytes_after,
            segments,
            report,
            end_offset: end,
            log_end_offset: log.log_end_offset(),
            high_watermark,
            last_stable_offset: stable,
            is_held_by_lag: too_recent.is_some(),
        })
    }

    /// The base offset of the first segment with a record that is younger than `min.compaction.lag.ms`. Kafka's cleaner
    /// stops there too.
    fn first_recent_segment(&self, log: &Log) -> Result<Option<Offset>, Error> {
        let lag_ms = self.config.min_compaction_lag_ms;
        if lag_ms == 0 {
            return Ok(None);
        }
        for segment in log.view().segments() {
            if segment.largest_timestamp()? > self.now_ms.saturating_sub(lag_ms) {
                return Ok(Some(segment.base_offset()));
            }
        }
        Ok(None)
    }
}
