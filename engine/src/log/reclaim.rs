//! Removing the files of segments that compaction, retention or a truncation has deleted.
//!
//! As in Kafka, the files are first renamed to `.deleted`, and are unlinked after `file.delete.delay.ms`.
//! [`Freeing`] then gives their disk space back.

use std::sync::Arc;

use super::core::Reclaim;
use super::log::Log;
use super::segment::SegmentFileState;
use super::segment::segment::Segment;
use super::state_files::remove_snapshot;
use super::writer::load_indexes;
use crate::format::error::Error;
use crate::sys::io::Freeing;
use crate::sys::lock_order::{Lock, debug_assert_held, debug_assert_released};

impl Log {
    /// Removes files that were renamed to `.deleted` at least `file.delete.delay.ms` ago, and returns the number of
    /// segments. A `Region` (mapped bytes) that a reader holds of such a file stays valid. Appends can run
    /// concurrently.
    ///
    /// Cost: it frees a large file in steps, unless a reader still holds it. While any log of the process syncs appends,
    /// it pauses after each step, and takes about twice as long.
    ///
    /// # Errors
    /// [`Error::Io`]: the first failure. Every segment was tried, and those that are left are tried again the next
    /// time.
    pub fn remove_deleted(&self, now_ms: i64) -> Result<usize, Error> {
        let freeing = Freeing::default();
        let removed = self.unlink_deleted(now_ms, &freeing);
        freeing.finish();
        removed
    }

    /// Like [`remove_deleted`](Self::remove_deleted), but leaves the large files to `freeing`.
    pub(crate) fn unlink_deleted(&self, now_ms: i64, freeing: &Freeing) -> Result<usize, Error> {
        self.check_process()?;
        let mut unlinked = Vec::new();
        self.with_segment_files(|| self.unlink_due(now_ms, freeing, &mut unlinked))?;
        Ok(unlinked.len())
    }

    /// Like [`unlink_deleted`](Self::unlink_deleted), but does nothing while another thread renames or removes segment
    /// files, as compaction does.
    ///
    /// It adds the removed segments to `unlinked`. Dropping the last handle of a segment unmaps it, which is slow, so
    /// the caller should drop them where that delays no other work.
    pub(crate) fn try_unlink_deleted(
        &self,
        now_ms: i64,
        freeing: &Freeing,
        unlinked: &mut Vec<Arc<Segment>>,
    ) -> Result<(), Error> {
        let Some(files) = self.core.segment_files.try_lock() else { return Ok(()) };
        let result = self.unlink_due(now_ms, freeing, unlinked);
        drop(files);
        self.core.notify();
        result
    }

    fn unlink_due(
        &self,
        now_ms: i64,
        freeing: &Freeing,
        unlinked: &mut Vec<Arc<Segment>>,
    ) -> Result<(), Error> {
        // A poisoned log removes nothing, because a removal could take a file that recovery needs. For example:
        //
        // 1. A segment with base offset 100 was deleted earlier, and waits for its removal.
        // 2. Compaction fails while it deletes a newer segment 100. It has renamed that segment's `.log` file to
        //    `.log.deleted`, but has not renamed its indexes.
        // 3. Removing the older segment would unlink that file, because both segments use the same name.
        // 4. Recovery would find indexes without any `.log` file, and report a lost segment.
        //
        // The exception is a full disk, where freeing the space matters more.
        if self.is_poisoned() && !self.is_disk_full() {
            return Ok(());
        }
        let mut result = Ok(());
        for (segment, due_ms) in self.take_due(now_ms) {
            let removed = segment.delete();
            match removed {
                Ok(()) => unlinked.push(segment),
                Err(_) => self.lock().deleted.push((segment, due_ms)),
            }
            result = result.and(removed);
        }

        // A file may be shortened only if no power loss can give it its live name back. A truncation leaves that sync of
        // the directory for later, and a swap that has failed may never have made it.
        let has_large = unlinked.iter().any(|segment| Freeing::is_large(segment.written_size()));
        if has_large && !self.is_poisoned() {
            self.sync_directory_if_required()?;
            unlinked.iter().for_each(|segment| freeing.add(&*segment.file()));
        }
        result
    }

    /// Takes the segments whose delay has ended from the writer's list, each with the time at which it was due.
    fn take_due(&self, now_ms: i64) -> Vec<(Arc<Segment>, i64)> {
        let mut writer = self.lock();
        // Setting the clock back must not extend the delay.
        let latest_ms = now_ms.saturating_add(writer.config.file_delete_delay_ms);
        for (_, due_ms) in &mut writer.deleted {
            *due_ms = latest_ms.min(*due_ms);
        }
        writer.deleted.extract_if(.., |(_, due_ms)| *due_ms <= now_ms).collect()
    }

    /// Renames a segment that has left the log to `.deleted`, and removes its producer snapshot unless a new segment
    /// starts there.
    pub(super) fn rename_to_deleted(&self, segment: &Arc<Segment>, now_ms: i64) -> Result<(), Error> {
        debug_assert_held(Lock::SegmentFiles);
        debug_assert_released(&[Lock::LogWriter]);

        let view = self.core.view.load_full();
        let base_offset = segment.base_offset();
        // Compaction may have put a new segment at the same base offset.
        let successor = view.segments.binary_search_by_key(&base_offset, |live| live.base_offset()).ok();
        let is_still_live = successor.is_some_and(|at| Arc::ptr_eq(&view.segments[at], segment));
        assert!(!is_still_live, "readers still find the deleted segment {base_offset}");

        load_indexes(segment);
        segment.rename(SegmentFileState::Deleted)?;
        let mut writer = self.lock();
        let due_ms = now_ms.saturating_add(writer.config.file_delete_delay_ms);
        writer.deleted.push((Arc::clone(segment), due_ms));
        drop(writer);
        self.core.call_listener();
        if successor.is_none() {
            remove_snapshot(&*self.core.storage, &view.directory, base_offset)?;
        }
        Ok(())
    }

    /// Returns the log's settings for giving disk space back early.
    pub(crate) fn reclaim_settings(&self) -> Reclaim {
        *self.core.reclaim.lock()
    }

    pub(crate) fn set_reclaim(&self, reclaim: Reclaim) {
        *self.core.reclaim.lock() = reclaim;
    }

    /// Makes appends fail as on a full disk, or ends that. It waits for the append in progress.
    pub(crate) fn refuse_appends(&self, refuses: bool) {
        self.lock().refuses_appends = refuses;
    }
}
