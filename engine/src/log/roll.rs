//! Rolls a log: seals the active segment, takes a producer snapshot and starts a new segment.

use std::sync::Arc;

use super::log::Log;
use super::recovery::CheckpointFile;
use super::state_files::remove_snapshot;
use super::writer::{Writer, can_rebuild_snapshot, jitter};
use crate::error::Error;
use crate::journal::SyncedLog;
use crate::segment::config::SegmentConfig;
use crate::segment::writer::SegmentWriter;
use crate::types::Offset;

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
        self.with_segment_files(|| self.sync_names())
    }

    /// Starts a segment at `base_offset`. After a transient error, the log continues in the old segment.
    pub(super) fn roll_at(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        self.settle_snapshots()?;
        let newest_snapshot = writer.newest_snapshot;
        let rolled = self.start_segment(writer, base_offset, now_ms);
        if let Some(active) = &writer.active
            && rolled.as_ref().is_err_and(Error::is_transient)
        {
            // The old segment stays active.
            active.unseal()?;
            writer.producers.set_map_end_offset(self.log_end_offset());
            writer.newest_snapshot = newest_snapshot;
            if base_offset > self.log_end_offset() {
                remove_snapshot(&*self.core.storage, &writer.directory, base_offset)?;
            }
        }
        rolled
    }

    fn start_segment(&self, writer: &mut Writer, base_offset: Offset, now_ms: i64) -> Result<(), Error> {
        let mut segments = self.core.view.load().segments.clone();
        let config = writer.active().config().clone();
        let mut defers_snapshot = false;
        let active = writer.active();
        if active.base_offset() == base_offset {
            // The active segment is empty. It is rolled only because its indexes have no capacity, so replace it.
            let empty = Arc::clone(active.segment());
            writer.active = None;
            segments.pop();
            writer.delete_segments(&self.core.storage, &[empty], now_ms)?;
        } else {
            let sealed = active.seal_in_place()?;
            if self.core.recovery_point() >= base_offset {
                // Recovery will skip this segment, so its closing index entries must be durable.
                let syncing = self.core.lock_syncs();
                sealed.flush().inspect_err(|error| self.core.fail_unless_transient(error))?;
                let view = self.core.view.load();
                self.core.note_aborts(&syncing, &view, sealed.base_offset(), view.segments.len())?;
            } else if self.core.is_synced() || self.core.durable_offset() >= base_offset {
                // If the new segment became durable before this one, a power loss could leave a gap.
                let _syncing = self.core.lock_syncs();
                sealed.sync().inspect_err(|error| self.core.fail_unless_transient(error))?;
            }

            self.vouch_for_aborts(&sealed)?;
            writer.producers.set_map_end_offset(base_offset);
            // A large snapshot is left to the next recovery checkpoint, so that appends need not wait for it. That
            // requires a log that writes checkpoints, and a snapshot that could be rebuilt after a crash.
            defers_snapshot = matches!(writer.recovery_checkpoint, CheckpointFile::At(_))
                && writer.producers.is_large()
                && writer.producers.is_snapshot_due(writer.newest_snapshot)
                && can_rebuild_snapshot(sealed.base_offset(), self.log_start_offset());
            if !defers_snapshot {
                writer.take_snapshot(&*self.core.storage)?;
            }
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
        self.core.rolled();
        self.journal_segments()
    }
}
