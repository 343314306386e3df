//! Finds records that are missing from the end or the start of a log, by the offsets that other files have recorded.

use std::path::Path;

use super::evidence::Evidence;
use crate::format::error::MissingRecords;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::{SegmentFileKind, SegmentFileState};
use crate::log_dir::files::layout::{HIGH_WATERMARKS, LEADER_EPOCHS, RECOVERY_POINTS};

/// A high watermark checkpoint must be this much newer than a log's last write to reflect the log's last truncation.
const CHECKPOINT_NEWER_MS_MIN: i64 = 5000;

impl Evidence<'_> {
    /// Checks that the log, which ends at `end`, reaches its recovery point.
    pub(super) fn lost_flushed_end(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        let flushed = log.recovery.recovery_point.as_broker();
        (flushed > end).then(|| self.missing(log, end..flushed, self.dir.root().join(RECOVERY_POINTS)))
    }

    /// Finds a file that refers to an offset after `end`, the log end offset.
    pub(super) fn lost_end(&self, log: &LogListing, end: Offset) -> Option<MissingRecords> {
        if let Some(missing) = self.lost_flushed_end(log, end) {
            return Some(missing);
        }

        let high_watermark = self.dir.high_watermarks.get(&log.topic_partition);
        let high_watermark =
            high_watermark.filter(|offset| *offset > end && self.is_high_watermark_current(log, end));
        // Each of these files claims that the log has reached an offset. The highest claim is reported.
        let claims = [
            high_watermark.map(|offset| (offset, self.dir.root().join(HIGH_WATERMARKS))),
            self.live(SegmentFileKind::Snapshot).last().map(|name| (name.offset, self.path(name))),
            self.epochs.last().map(|last| (last.start_offset, self.path(LEADER_EPOCHS))),
        ];
        let (offset, evidence) = claims.into_iter().flatten().max()?;
        (offset > end).then(|| self.missing(log, end..offset, evidence))
    }

    /// Whether a checkpointed high watermark after `end` describes the log as it is now, and so shows a loss.
    ///
    /// | directory | the checkpoint counts | reason |
    /// |---|---|---|
    /// | held | if it is newer than the log | a follower's checkpoint stays too high for several seconds after a truncation |
    /// | opening after a crash, with a recovery point | if it is newer than the log | a crash can preserve such a checkpoint, and a power failure can take unflushed records |
    /// | stopped, or any other opening | always | |
    fn is_high_watermark_current(&self, log: &LogListing, end: Offset) -> bool {
        if self.dir.is_held() {
            return self.is_high_watermark_newer_than_log(log, end);
        }

        // A refused open removes the shutdown marker, so the next open takes this branch. It still finds the loss,
        // because the clean shutdown has left the recovery point at the old log end offset.
        let is_opening_after_crash = self.is_opening && !log.recovery.clean_shutdown;
        if is_opening_after_crash && self.dir.recovery_points.get(&log.topic_partition).is_some() {
            return self.is_high_watermark_newer_than_log(log, end);
        }

        true
    }

    /// Whether a broker has written its high watermarks well after the log's last write or truncation.
    fn is_high_watermark_newer_than_log(&self, log: &LogListing, end: Offset) -> bool {
        // Only a broker is known to write its checkpoint at short intervals.
        let belongs_to_broker = self.dir.meta_properties().is_some();
        // A truncation renames the segments that it removes.
        let is_truncating =
            self.files.iter().any(|name| name.state != SegmentFileState::Live && name.offset >= end);
        if !belongs_to_broker || is_truncating {
            return false;
        }

        let Some(last) = log.segments.last() else { return true };
        let modified_ms = |path: &Path| self.dir.storage().open(path).and_then(|file| file.modified_ms());
        match (modified_ms(&self.dir.root().join(HIGH_WATERMARKS)), modified_ms(&last.path)) {
            (Ok(checkpoint_ms), Ok(log_ms)) => {
                checkpoint_ms.saturating_sub(log_ms) >= CHECKPOINT_NEWER_MS_MIN
            }
            _ => false,
        }
    }

    /// Finds a leader epoch that starts before the first segment, unless tiering or a running deletion explains it.
    pub(super) fn lost_start(&self, log: &LogListing) -> Option<MissingRecords> {
        let first = log.segments.first()?.base_offset;
        let start = self.epochs.first()?.start_offset.max(log.log_start_checkpoint.unwrap_or_default());
        // A tiered partition's first segments may be in remote storage. Kafka checkpoints the log start offset of every
        // tiered partition, so a partition that the checkpoint lacks is not tiered. Nor is a compacted topic.
        let may_be_tiered = log.topic_partition.topic != TRANSACTION_STATE_TOPIC
            && (log.log_start_checkpoint.is_some() || !self.dir.log_starts.is_readable());
        // Retention rewrites the leader epochs asynchronously, so they may lag while renamed segments are still there.
        // Only a `.log` file counts, because recovery moves the first epoch only past a deleted `.log` file.
        let is_deleting = self.files.iter().any(|name| {
            name.kind == SegmentFileKind::Log && name.state != SegmentFileState::Live && name.offset < first
        });
        (start < first && !may_be_tiered && !is_deleting)
            .then(|| self.missing(log, start..first, self.path(LEADER_EPOCHS)))
    }
}
