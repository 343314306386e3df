//! Ends a log's writes: by a close, by the deletion of its partition, because it is reopened, or by a drop.

use std::path::Path;
use std::sync::Arc;

use super::core::Syncing;
use super::log::Log;
use super::recovery::remove_stray_snapshots;
use super::segment::failed_syncs::create_owed_marker;
use super::segment::segment::Segment;
use super::state_files::list_snapshots;
use super::writer::{SEGMENT_DESCRIPTORS, Writer, load_indexes};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::lock_order::{Lock, debug_assert_held};

impl Log {
    /// Renames the partition directory ahead of its deletion, and closes the log without flushing.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn rename_directory(&self, to: &Path) -> Result<(), Error> {
        self.refuse_in_store("Log::rename_directory", "Store::delete_topic")?;
        let renamed = self.close_unflushed(Some(to));
        self.notify_waiters();
        renamed
    }

    /// Closes the log of a deleted partition, also in a store, and renames its directory if `new_directory` is given. The
    /// pending tickets fail, so the caller must then call [`notify_waiters`](Self::notify_waiters).
    pub(crate) fn close_unflushed(&self, new_directory: Option<&Path>) -> Result<(), Error> {
        self.check_process()?;
        let pause = self.compaction.pause();
        let _files = self.core.segment_files.lock();
        let mut writer = self.lock();
        // This lock waits for a recovery checkpoint that is being written under the old name.
        let mut deferred = self.deferred_snapshot.lock();

        self.leave_journal()?;
        let segments = self.core.view.load().segments.clone();
        // Readers may outlive the files, so load the indexes now.
        segments.iter().for_each(|segment| load_indexes(segment));
        // Under this lock, a concurrent flush either ends before the rename, or finds the log deleted.
        let syncing = self.core.lock_syncs();
        if let Some(to) = new_directory {
            // A retired log can still be deleted, so this passes by its revoked storage.
            self.storage().rename(&writer.directory, to).map_err(Error::io("rename", &writer.directory))?;
            writer.directory = to.to_path_buf();
            for segment in segments.iter().chain(writer.deleted.iter().map(|(segment, _)| segment)) {
                segment.set_directory(to);
            }
        }

        pause.close_gate();
        self.revoke_writes();
        writer.active = None;
        writer.checkpoint_status.abandon();
        *deferred = None;
        // Remaining handles to this log must not keep the log directory locked.
        self.core.owner.lock().take();
        self.core.mark_deleted(&syncing);
        self.publish(&writer, segments);
        Ok(())
    }

    /// Whether [`close_unflushed`](Self::close_unflushed) has succeeded.
    pub(crate) fn is_deleted(&self) -> bool {
        self.core.check_not_deleted().is_err()
    }

    /// Flushes the log, trims the index files and writes a producer snapshot. It syncs only the files that have
    /// changed, and cancels a running compaction pass. The log stays readable. A second call does nothing.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Poisoned`]. The caller must then not write the clean shutdown marker.
    pub fn close(&self) -> Result<(), Error> {
        self.refuse_in_store("Log::close", "Store::close")?;
        self.check_process()?;

        // A lack of descriptors halfway would poison the log. The close of a directory need not care, because its logs end anyway.
        self.core.check_descriptors(SEGMENT_DESCRIPTORS)?;

        // The handle still lists the log. The closed gate tells its jobs that they have not failed, and need not return.
        let pause = self.compaction.pause();
        self.close_unguarded()?;
        pause.close_gate();
        Ok(())
    }

    /// Like [`close`](Self::close), also on a store's log.
    pub(crate) fn close_unguarded(&self) -> Result<(), Error> {
        self.check_process()?;
        // A running pass would go on to write through its open files. A later one finds the log closed.
        let _pause = self.compaction.pause();
        match self.flush_and_close() {
            Err(Error::Closed { .. }) => Ok(()),
            other => other,
        }
    }

    fn flush_and_close(&self) -> Result<(), Error> {
        self.change_segments(|writer| {
            let end = self.log_end_offset();
            self.finish_snapshot_writes()?;
            let syncing = self.core.lock_syncs();
            // The flush below skips the deferred epochs if their append has failed, but a journal already has them.
            let has_deferred_epochs = writer.deferred_epochs.lock().is_some();
            // An epoch can start after the last batch if its append has failed, or after a truncation inside a batch. It has no
            // records, and after a clean shutdown it would look like a loss.
            let has_dropped_epoch = writer.epochs.truncate_from_end(self.snapshot_offset(end).next());
            if writer.are_epochs_dirty || has_deferred_epochs || has_dropped_epoch {
                writer.write_epochs(&*self.core.storage)?;
            }
            self.manifest.write_if_outdated()?;

            // Seal before the flush, so that the flush also covers the closing index entry and the trimmed lengths.
            let active = writer.active();
            let last = active.seal_in_place().inspect_err(|error| self.core.fail(error))?;
            if let Err(error) = self.core.flush_locked(&syncing, end) {
                // Undo the seal, so that the log stays usable if the error is transient.
                active.unseal()?;
                return Err(error);
            }
            writer.active = None;
            // `flush_locked` does nothing if the recovery point was at the end already.
            last.flush()?;
            let view = self.core.view.load();
            self.core.record_sealed_abort_counts(&syncing, &view, last.base_offset(), view.segments.len())?;

            self.write_closing_snapshot(writer, &last, &view.segments, end)?;

            if self.core.storage.has_changed() {
                self.core.storage.sync(&writer.directory)?;
            }
            self.revoke_writes();
            self.core.record_closed(&syncing, end);
            Ok(())
        })
    }

    /// Writes a producer snapshot at the log's `end`, which spares the next open a replay, unless a recent one exists.
    /// It also removes the snapshots of earlier closes. `last` is the last of the `segments`.
    fn write_closing_snapshot(
        &self,
        writer: &mut Writer,
        last: &Segment,
        segments: &[Arc<Segment>],
        end: Offset,
    ) -> Result<(), Error> {
        let storage = &*self.core.storage;
        let remove_strays = |directory: &Path| {
            remove_stray_snapshots(storage, directory, &list_snapshots(storage, directory)?, segments)
        };

        writer.producers.set_map_end_offset(self.snapshot_offset(end));
        let is_due = writer.producers.is_snapshot_due(writer.newest_snapshot);
        // A recovery with its close must leave the same files whether or not it has rebuilt the active segment.
        if is_due
            && (writer.owes_recovery_snapshot
                || !writer.has_recent_snapshot(last, self.log_start_offset())?)
        {
            // The removal comes first, so that it shares the new snapshot's sync of the directory. It spares the newest
            // snapshot, which is that of the previous close.
            remove_strays(&writer.directory)?;
            writer.take_snapshot(storage)?;
        }
        // With many producers, the snapshot of the previous close is large enough to be worth a second removal. A
        // recovery that writes its own snapshot removes that one too.
        if writer.producers.is_large() || writer.owes_recovery_snapshot {
            remove_strays(&writer.directory)?;
        }
        Ok(())
    }

    /// Releases the syncer of a closed log.
    pub(crate) fn leave_syncer(&self) {
        self.core.leave_syncer();
    }

    /// Stops a poisoned log from touching its files, so that they can be opened again. Reads keep working.
    pub(crate) fn retire(&self) {
        self.compaction.close();
        let files = self.core.segment_files.lock();
        let mut writer = self.lock();
        *self.deferred_snapshot.lock() = None;
        let syncing = self.core.lock_syncs();
        self.core.view.load_full().segments.iter().for_each(|segment| load_indexes(segment));
        self.hand_over_unflushed(&syncing);
        self.revoke_writes();
        self.core.poison_and_stop_syncs("the log was reopened");
        writer.active = None;
        writer.checkpoint_status.abandon();
        writer.deleted.clear();
        self.core.owner.lock().take();
        drop((syncing, writer, files));
        self.core.notify();
    }

    /// Syncs the segments that another log may have to recover, unless one has already taken them over.
    fn hand_over_unflushed(&self, syncing: &Syncing<'_>) {
        if self.core.storage.is_revoked() {
            return;
        }
        self.empty_buffers();
        // A roll may have trimmed the segment that ends at the recovery point.
        let view = self.core.view.load_full();
        self.core.hand_over(syncing, view.segments_from(Offset(self.recovery_point().0 - 1)));
    }

    /// Creates the [marker of a failed sync](crate::sys::io::failed_syncs), if an earlier attempt has failed.
    pub(crate) fn create_owed_marker(&self) -> Result<(), Error> {
        if self.is_deleted() {
            return Ok(());
        }
        let view = self.core.view.load_full();
        // The log may be retired, and its own storage revoked.
        create_owed_marker(&**self.core.storage.inner(), &view.directory, &view.segments)
    }

    /// Ends this log's writes to its directory, which another log may open next.
    fn revoke_writes(&self) {
        // No change or sync of the files may be running.
        debug_assert_held(Lock::SegmentFiles);
        debug_assert_held(Lock::LogWriter);
        debug_assert_held(Lock::LogSync);
        self.empty_buffers();
        self.core.storage.revoke();
    }

    /// Writes the buffered appends, so that no later read does so through a file that is still open. A failed write is
    /// never repeated. After a failed truncation, any segment may have such appends, and there may be no active one.
    fn empty_buffers(&self) {
        for segment in &self.core.view.load().segments {
            let _ = segment.write_buffered();
        }
    }
}

/// Creates each [marker of a failed sync](crate::sys::io::failed_syncs) that an earlier attempt could not. An error has the advice
/// to reboot, and so must be reported ahead of any other.
pub(crate) fn create_owed_markers<'l>(logs: impl IntoIterator<Item = &'l Arc<Log>>) -> Result<(), Error> {
    // One failure must not keep the other logs from their markers.
    let mut result = Ok(());
    for log in logs {
        result = result.and(log.create_owed_marker());
    }
    result
}

impl Drop for Log {
    fn drop(&mut self) {
        if self.process.is_forked() {
            // The core is leaked, because dropping it could wait for the parent's sync threads.
            return std::mem::forget(Arc::clone(&self.core));
        }
        // A `LogView` can outlive the log.
        self.empty_buffers();
        if self.core.is_poisoned() {
            self.hand_over_unflushed(&self.core.lock_syncs());
            self.core.notify();
            // The syncer may keep the core alive, which must not block reopening the log.
            self.core.owner.lock().take();
        }
        // The syncer still completes pending syncs.
        self.core.leave_syncer();
    }
}
