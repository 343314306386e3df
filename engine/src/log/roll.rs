//! Rolls a log: seals the active segment, takes a producer snapshot and starts a new segment.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::journal::SyncedLog;
use super::log::Log;
use super::recovery_checkpoint::CheckpointFile;
use super::segment::config::SegmentConfig;
use super::segment::segment::Segment;
use super::segment::writer::SegmentWriter;
use super::state_files::remove_snapshot;
use super::writer::{Writer, can_rebuild_snapshot, jitter};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;

impl Log {
    /// Starts a new segment at the log end offset unless the active one is empty, and returns whether it did.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn roll(&self, now_ms: i64) -> Result<bool, Error> {
        self.change(|writer| {
            if writer.active().size() == 0 {
                return Ok(false);
            }
            self.roll_at(writer, self.log_end_offset(), now_ms)?;
            Ok(true)
        })
    }

    /// Like [`roll`](Self::roll), but syncs the old segment's data before the roll, and the new segment's name after
    /// it. Both syncs run without the writer lock, so that appends need not wait for them.
    pub(crate) fn roll_in_background(&self, now_ms: i64) -> Result<(), Error> {
        self.write_deferred_snapshot()?;
        SyncedLog::sync_segments(&*self.core)?;
        self.roll(now_ms)?;
        self.with_segment_files(|| self.sync_directory_if_required())
    }

    /// Starts a segment for batches with these offsets. On a follower, they may come after a gap that the leader's
    /// cleaner has left.
    ///
    /// Kafka starts the segment after the gap. But without a manifest, a gap between two segments looks like a lost
    /// segment, because the follower's own cleaner has not been there. So the gap becomes the start of the new segment.
    pub(super) fn roll_for(
        &self,
        writer: &mut Writer,
        offsets: RangeInclusive<Offset>,
        now_ms: i64,
    ) -> Result<(), Error> {
        let log_end = self.log_end_offset();
        let is_compacted =
            writer.config.cleanup_policy.compact || self.topic_partition().topic == TRANSACTION_STATE_TOPIC;
        let fits_in_segment = i32::try_from(offsets.end().0 - log_end.0).is_ok();
        // In a log that is not compacted, a gap is a loss of the leader's, and stays where Kafka would leave it.
        let starts_with_gap = is_compacted && fits_in_segment;
        let base_offset = if starts_with_gap { log_end } else { log_end.max(*offsets.start()) };
        self.roll_at(writer, base_offset, now_ms)
    }

    /// Starts a segment at `base_offset`. After a transient error, the log continues in the old segment.
    pub(super) fn roll_at(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        self.sync_inherited(writer)?;
        self.finish_snapshot_writes()?;
        let newest_snapshot = writer.newest_snapshot;
        let rolled = self.start_segment(writer, base_offset, now_ms);
        if let Some(active) = &writer.active
            && rolled.as_ref().is_err_and(Error::is_transient)
        {
            // The old segment stays active, so undo what the roll has done to it and to the producer state.
            active.unseal()?;
            writer.producers.set_map_end_offset(self.log_end_offset());
            writer.newest_snapshot = newest_snapshot;
            if base_offset > self.log_end_offset() {
                remove_snapshot(&*self.core.storage, &writer.directory, base_offset)?;
            }
        }
        rolled
    }

    /// The steps of a roll, which `roll_at` undoes after a transient error.
    fn start_segment(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        let mut segments = self.core.view.load().segments.clone();
        let config = writer.active().config().clone();
        let mut defers_snapshot = false;
        // After a truncation inside a batch, the snapshot would look like a loss until the new segment is durable.
        let follows_truncated_gap = self.snapshot_offset(base_offset) < base_offset;
        let active = writer.active();
        if active.base_offset() == base_offset {
            // The active segment is empty. It is rolled only because its indexes have no capacity, so replace it.
            let empty = Arc::clone(active.segment());
            writer.active = None;
            segments.pop();
            writer.delete_segments(&self.core.storage, &[empty], now_ms)?;
        } else {
            let sealed = active.seal_in_place()?;
            self.sync_sealed(&sealed, base_offset)?;
            let is_synced = self.core.is_in_synced_mode();
            let synced_below = if is_synced { base_offset } else { self.core.durable_offset() };
            self.manifest.begin_roll(&sealed, base_offset, synced_below)?;

            // A store's journal keeps a digest of the transaction index, which recovery will no longer rebuild.
            self.queue_abort_digest(&sealed)?;
            writer.producers.set_map_end_offset(base_offset);
            // A large snapshot is left to the next recovery checkpoint, so that appends need not wait for it. That
            // requires a log that writes checkpoints, and a snapshot that could be rebuilt after a crash.
            let writes_checkpoints = matches!(writer.recovery_checkpoint, CheckpointFile::At(_));
            defers_snapshot = writes_checkpoints
                && !follows_truncated_gap
                && writer.producers.is_large()
                && writer.producers.is_snapshot_due(writer.newest_snapshot)
                && can_rebuild_snapshot(sealed.base_offset(), self.log_start_offset());
            if !defers_snapshot && !follows_truncated_gap {
                writer.take_snapshot(&*self.core.storage)?;
            }
            // The snapshot has usually synced the directory already.
            self.manifest.sync()?;
        }

        let config = SegmentConfig { segment_jitter_ms: jitter(writer.config.segment_jitter_ms), ..config };
        let active =
            SegmentWriter::create(self.directory_storage(), &writer.directory, base_offset, config, now_ms)?;
        if defers_snapshot {
            *self.deferred_snapshot.lock() = Some(writer.producers.clone());
            writer.newest_snapshot = Some(base_offset);
        }

        segments.push(Arc::clone(active.segment()));
        writer.active = Some(active);
        self.core.storage.require_sync();
        self.publish(writer, segments);
        self.core.schedule_flush();
        self.journal_segments()?;

        if follows_truncated_gap {
            self.sync_directory_if_required()?;
            writer.take_snapshot(&*self.core.storage)?;
        }
        Ok(())
    }

    /// Syncs as much of a segment that was just sealed as must be durable before a segment starts at `next_base`.
    fn sync_sealed(&self, sealed: &Segment, next_base: Offset) -> Result<(), Error> {
        if self.core.coming_recovery_point() >= next_base {
            // Recovery will skip the sealed segment, so its closing index entries must be durable.
            let syncing = self.core.lock_working_syncs()?;
            sealed.flush().inspect_err(|error| self.core.fail_unless_transient(error))?;
            let view = self.core.view.load();
            self.core.record_sealed_abort_counts(
                &syncing,
                &view,
                sealed.base_offset(),
                view.segments.len(),
            )?;
        } else if self.core.is_in_synced_mode() || self.core.durable_offset() >= next_base {
            // If the new segment became durable before the sealed one, a power loss could leave a gap.
            let _syncing = self.core.lock_working_syncs()?;
            sealed.sync().inspect_err(|error| self.core.fail_unless_transient(error))?;
        }
        Ok(())
    }
}
