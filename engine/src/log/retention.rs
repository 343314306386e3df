//! Retention (UnifiedLog.deleteOldSegments).
//!
//! 1. Three passes find the new log start offset: by the current log start offset, by size and by age.
//! 2. Segments below it are deleted oldest first, and each deletion is synced before the next, so a crash leaves no
//!    gap.

use std::sync::Arc;

use super::core::LogOwner;
use super::log::Log;
use super::writer::Writer;
use crate::error::Error;
use crate::segment::segment::Segment;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::Offset;

/// The segments that retention deleted, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeletedSegments {
    /// All their records were below the log start offset.
    pub log_start: SegmentsSize,
    /// The log had at least `retention.bytes` without them.
    pub size: SegmentsSize,
    /// Their newest record was older than `retention.ms`.
    pub time: SegmentsSize,
}

/// A number of segments and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentsSize {
    /// The count.
    pub count: usize,
    /// Size in bytes of their batches.
    pub bytes: u64,
}

impl DeletedSegments {
    /// The total number of deleted segments.
    pub fn count(&self) -> usize {
        [self.log_start, self.size, self.time].iter().map(|segments| segments.count).sum()
    }
}

/// The first retained offset after the log start pass and after the size pass.
struct Passes {
    log_start: Offset,
    size: Offset,
}

impl Log {
    /// Deletes the segments whose records are all below the [log start offset](Self::increment_log_start_offset), and nothing
    /// else. The active segment stays, so [roll](Self::roll) first to free it. Files, cost and errors are as for
    /// [`delete_old_segments`](Self::delete_old_segments).
    pub fn delete_segments_below_start(&self, now_ms: i64) -> Result<SegmentsSize, Error> {
        // A failed write of the deferred producer snapshot is ignored. On a full disk, the segments that the snapshot
        // does not depend on must still be deleted.
        let _ = self.write_deferred_snapshot();
        // A closed or poisoned log reports that, even if no segment is due.
        self.change(|_| Ok::<_, Error>(()))?;

        let mut deleted = SegmentsSize::default();
        while let Some(segment) = self.with_segment_files(|| self.delete_first(now_ms))? {
            deleted.count += 1;
            deleted.bytes += segment.size();
        }
        Ok(deleted)
    }

    /// Applies retention. Deletes the segments below the log start offset and, if the policy includes `delete`, those
    /// that exceed the size or age limit. The log start offset advances to the first remaining segment. Segments with
    /// records above the high watermark are kept, and the log end offset is unchanged.
    ///
    /// **With the default [`LogConfig`](super::LogConfig), this deletes every segment whose records are older than seven days,** and a
    /// timestamp of 0 means 1970. To free only a prefix, use [`delete_segments_below_start`](Self::delete_segments_below_start).
    ///
    /// The files are durably renamed to `.deleted`, and [`remove_deleted`](Self::remove_deleted) removes them later.
    /// Readers are unaffected. Cost: one directory sync per segment, concurrent with appends.
    ///
    /// # Errors
    /// [`Error::Io`], which keeps earlier deletions and leaves no gap; [`Error::Closed`]; [`Error::Poisoned`].
    pub fn delete_old_segments(&self, now_ms: i64) -> Result<DeletedSegments, Error> {
        // A failed write is ignored, as in `delete_segments_below_start`.
        let _ = self.write_deferred_snapshot();
        let passes = self.change(|writer| self.raise_to_kept(writer, now_ms))?;
        let mut deleted = DeletedSegments::default();
        while let Some(segment) = self.with_segment_files(|| self.delete_first(now_ms))? {
            let reason = match segment.base_offset() {
                base if base < passes.log_start => &mut deleted.log_start,
                base if base < passes.size => &mut deleted.size,
                _ => &mut deleted.time,
            };
            reason.count += 1;
            reason.bytes += segment.size();
        }
        Ok(deleted)
    }

    /// The base offset of the first segment that a restart may find. Unless a checkpoint says otherwise, the log then
    /// starts there.
    pub(crate) fn first_stored_offset(&self) -> Offset {
        // The view is read first, because a segment is marked as leaving before it leaves the view.
        let in_view = self.core.view.load().segments[0].base_offset();
        self.core.leaving_segments.lock().first().map_or(in_view, |leaving| in_view.min(*leaving))
    }

    /// The log start offset that a crash would leave. If `owner` does not know the checkpointed value, it returns the
    /// current log start offset.
    ///
    /// A rebuild of the producer state must start here. From a later offset it would forget the transactions that are
    /// open there: their abort markers would get no index entry, and the cleaner would remove the markers but not the
    /// records. After a crash, those records would look committed, or open for good.
    pub(crate) fn durable_log_start(&self, owner: Option<&dyn LogOwner>) -> Result<Offset, Error> {
        let log_start = self.log_start_offset();
        let first = self.first_stored_offset();
        let Some(owner) = owner.filter(|_| log_start > first) else { return Ok(log_start) };
        let stored = owner.stored_log_start(self.topic_partition())?;
        Ok(stored.map_or(log_start, |stored| stored.clamp(first, log_start)))
    }

    /// Raises the log start offset to the first segment that retention keeps.
    fn raise_to_kept(&self, writer: &mut Writer, now_ms: i64) -> Result<Passes, Error> {
        let view = self.core.view.load_full();
        let log_start = self.log_start_offset();
        let high_watermark = self.high_watermark();
        let log_end = self.log_end_offset();
        let end_of = |number: usize| view.segments.get(number + 1).map_or(log_end, |next| next.base_offset());
        let base_of = |number: usize| view.segments.get(number).map_or(log_end, |kept| kept.base_offset());

        let below = view.segments.iter().skip(1).take_while(|next| next.base_offset() <= log_start).count();
        let passes = |by_size| Passes { log_start: base_of(below), size: base_of(by_size) };
        // An old segment may hold the only record of a live transactional id, whatever the policy says.
        if !writer.config.cleanup_policy.delete || self.topic_partition().topic == TRANSACTION_STATE_TOPIC {
            return Ok(passes(below));
        }

        // A segment may be deleted only if it ends at or below the high watermark, and is not an empty active segment.
        let is_last = |number: usize| number + 1 == view.segments.len();
        let may_go = |number: usize| {
            let segment = view.segments.get(number).filter(|_| end_of(number) <= high_watermark);
            segment.filter(|segment| !is_last(number) || segment.size() > 0)
        };

        // The pass by size starts after the segments below the log start, and the pass by age starts where that pass ends.
        let mut kept = below;
        let size: u64 = view.segments[below..].iter().map(|segment| segment.size()).sum();
        let limit = u64::try_from(writer.config.retention_bytes).ok();
        if let Some(mut excess) = limit.and_then(|limit| size.checked_sub(limit)) {
            while let Some(segment) = may_go(kept).filter(|segment| segment.size() <= excess) {
                excess -= segment.size();
                kept += 1;
            }
        }
        let passes = passes(kept);
        if let Ok(limit) = u64::try_from(writer.config.retention_ms) {
            while let Some(segment) = may_go(kept) {
                let age = now_ms.saturating_sub(segment.largest_timestamp()?);
                if u64::try_from(age).is_ok_and(|age| age > limit) { kept += 1 } else { break }
            }
        }

        if kept == view.segments.len() {
            // A log always has an active segment, so deleting all segments needs a new one.
            self.roll_at(writer, log_end, now_ms)?;
        }
        self.raise_log_start(writer, base_of(kept))?;
        Ok(passes)
    }

    /// Deletes the first segment, if all of it is below the log start.
    fn delete_first(&self, now_ms: i64) -> Result<Option<Arc<Segment>>, Error> {
        let second_base = self.core.view.load().segments.get(1).map(|second| second.base_offset());
        if second_base.is_none_or(|base| base > self.log_start_offset()) {
            return Ok(None);
        }
        // Load the producers that are still only in the recovery checkpoint. If a block of that file is damaged, its
        // rebuild may need this segment or its snapshot.
        self.read_idle_blocks()?;
        let Some(first) = self.change_unnotified(|writer| self.withdraw_first(writer))? else {
            return Ok(None);
        };
        self.rename_to_deleted(&first, now_ms).inspect_err(|error| self.core.fail_unless_transient(error))?;
        self.core.storage.require_sync();
        self.sync_names()?;
        self.core.leaving_segments.lock().remove(&first.base_offset());
        Ok(Some(first))
    }

    /// Takes the first segment from the readers and the journal, if all of it is below the log start.
    fn withdraw_first(&self, writer: &mut Writer) -> Result<Option<Arc<Segment>>, Error> {
        let view = self.core.view.load_full();
        let [first, next, ..] = &view.segments[..] else { return Ok(None) };
        if next.base_offset() > self.log_start_offset() {
            return Ok(None);
        }
        // An earlier attempt may have failed to trim the leader epochs. An epoch that starts before the first segment would
        // look like lost records.
        if writer.are_epochs_dirty {
            writer.write_epochs(&*self.core.storage)?;
        }

        // The directory entries of newer segments must be durable first. They usually are.
        let syncing = self.core.lock_syncs();
        self.core.sync_names(&view)?;
        drop(syncing);

        self.core.leaving_segments.lock().insert(first.base_offset());
        self.publish(writer, view.segments[1..].to_vec());
        self.forget_aborts(first);
        self.journal_segments()?;
        Ok(Some(Arc::clone(first)))
    }

    /// Syncs the directory if it has a change that must be durable. The caller must then call `Core::notify`.
    pub(super) fn sync_names(&self) -> Result<(), Error> {
        let _syncing = self.core.lock_syncs();
        self.core
            .sync_names(&self.core.view.load())
            .inspect_err(|error| self.core.fail_unless_transient(error))
    }
}
