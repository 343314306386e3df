//! Retention (UnifiedLog.deleteOldSegments).
//!
//! 1. Three passes find the new log start offset: by the current log start offset, by size and by age.
//! 2. Segments below it are deleted oldest first, and each deletion is synced before the next, so a crash leaves no
//!    gap.

use std::sync::Arc;

use super::log::Log;
use super::owner::LogOwner;
use super::segment::segment::Segment;
use super::writer::Writer;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;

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

/// Where the first two passes stopped, which tells why a segment is deleted.
struct Passes {
    /// The segments below this offset were already below the log start offset.
    log_start: Offset,
    /// The further segments below this offset exceeded `retention.bytes`.
    size: Offset,
}

impl Log {
    /// Deletes the segments whose records are all below the [log start offset](Self::increment_log_start_offset), and
    /// nothing else. The active segment stays, so [roll](Self::roll) first to free it. Files, cost and errors are as
    /// for [`delete_old_segments`](Self::delete_old_segments).
    pub fn delete_segments_below_start(&self, now_ms: i64) -> Result<SegmentsSize, Error> {
        // A roll may have left its producer snapshot to be written later. Write it now, but ignore a failure: on a full
        // disk, the segments that are not needed to rebuild that snapshot must still be deleted.
        let _ = self.write_deferred_snapshot();
        // A closed or poisoned log reports that, even if no segment is due.
        self.change(|_| Ok::<_, Error>(()))?;

        let mut deleted = SegmentsSize::default();
        while let Some(segment) = self.with_segment_files(|| self.delete_first_segment(now_ms))? {
            deleted.count += 1;
            deleted.bytes += segment.size();
        }
        Ok(deleted)
    }

    /// Applies retention. Deletes the segments below the log start offset and, if the policy includes `delete`, those
    /// that exceed the size or age limit. The log start offset advances to the first remaining segment. Segments with
    /// records above the high watermark are kept, and the log end offset is unchanged.
    ///
    /// The default [`LogConfig`](super::LogConfig) has neither limit. To free only a prefix, use
    /// [`delete_segments_below_start`](Self::delete_segments_below_start).
    ///
    /// The files are durably renamed to `.deleted`, and [`remove_deleted`](Self::remove_deleted) removes them later.
    /// Readers are unaffected. Cost: one directory sync per segment and one write of any manifest, concurrent with
    /// appends. A segment above the recovery point is flushed first, which delays the log's other syncs.
    ///
    /// # Errors
    /// [`Error::Io`], which keeps earlier deletions and leaves no gap; [`Error::Closed`]; [`Error::Poisoned`].
    pub fn delete_old_segments(&self, now_ms: i64) -> Result<DeletedSegments, Error> {
        // A failed write is ignored, as in `delete_segments_below_start`.
        let _ = self.write_deferred_snapshot();
        let passes = self.change(|writer| self.apply_retention_limits(writer, now_ms))?;
        let mut deleted = DeletedSegments::default();
        while let Some(segment) = self.with_segment_files(|| self.delete_first_segment(now_ms))? {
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

    /// The base offset of the first segment that a restart may find, including a segment whose deletion is not durable
    /// yet. Without a checkpointed log start offset, the restarted log would start there.
    pub(crate) fn first_stored_offset(&self) -> Offset {
        // Read the segment list first. A segment is added to `leaving_segments` before it is removed from that list, so
        // in this order it is found in at least one of the two.
        let in_view = self.core.view.load().segments[0].base_offset();
        self.core.leaving_segments.lock().first().map_or(in_view, |leaving| in_view.min(*leaving))
    }

    /// The log start offset that a crash would leave. If `owner` does not know the checkpointed value, it returns the
    /// current log start offset.
    ///
    /// A rebuild of the producer state must start at this offset. If it started later, it would miss the transactions
    /// that are open at that point. Their abort markers would then get no index entry, and the cleaner would remove the
    /// markers but not the records. After a crash, those records would look committed, or would stay open forever.
    pub(crate) fn durable_log_start(&self, owner: Option<&dyn LogOwner>) -> Result<Offset, Error> {
        let log_start = self.log_start_offset();
        let first = self.first_stored_offset();
        let Some(owner) = owner else { return Ok(log_start) };
        if log_start <= first {
            return Ok(log_start);
        }
        let stored = owner.stored_log_start(self.topic_partition())?;
        Ok(stored.map_or(log_start, |stored| stored.clamp(first, log_start)))
    }

    /// Raises the log start offset to the first segment that retention keeps.
    fn apply_retention_limits(&self, writer: &mut Writer, now_ms: i64) -> Result<Passes, Error> {
        let view = self.core.view.load_full();
        let log_start = self.log_start_offset();
        let high_watermark = self.high_watermark();
        let log_end = self.log_end_offset();
        let end_of = |number: usize| view.segments.get(number + 1).map_or(log_end, |next| next.base_offset());
        let base_of = |number: usize| view.segments.get(number).map_or(log_end, |kept| kept.base_offset());

        // The pass by log start offset. A segment is below that offset if the next one starts at or below it.
        let successors = view.segments.iter().skip(1);
        let mut first_kept = successors.take_while(|next| next.base_offset() <= log_start).count();
        let after_log_start_pass = base_of(first_kept);
        // In the transaction log, an old segment may hold the only record of a live transactional id. So that log is
        // never deleted by size or age, whatever the policy says.
        if !writer.config.cleanup_policy.delete || self.topic_partition().topic == TRANSACTION_STATE_TOPIC {
            return Ok(Passes { log_start: after_log_start_pass, size: after_log_start_pass });
        }

        // Returns the segment with this number, if retention may delete it.
        let deletable = |number: usize| {
            let segment = view.segments.get(number)?;
            if end_of(number) > high_watermark {
                return None;
            }
            let is_empty_active = number + 1 == view.segments.len() && segment.size() == 0;
            if is_empty_active { None } else { Some(segment) }
        };

        // The pass by size. A negative setting means no limit.
        let size: u64 = view.segments[first_kept..].iter().map(|segment| segment.size()).sum();
        if let Ok(limit) = u64::try_from(writer.config.retention_bytes)
            && let Some(mut excess) = size.checked_sub(limit)
        {
            while let Some(segment) = deletable(first_kept)
                && segment.size() <= excess
            {
                excess -= segment.size();
                first_kept += 1;
            }
        }
        let passes = Passes { log_start: after_log_start_pass, size: base_of(first_kept) };

        // The pass by age. A negative setting means no limit.
        let retention_ms = writer.config.retention_ms;
        if retention_ms >= 0 {
            while let Some(segment) = deletable(first_kept) {
                let age_ms = now_ms.saturating_sub(self.retention_timestamp(segment)?);
                if age_ms <= retention_ms {
                    break;
                }
                first_kept += 1;
            }
        }

        if first_kept == view.segments.len() {
            // A log always has an active segment, so deleting all segments needs a new one.
            self.roll_at(writer, log_end, now_ms)?;
        }
        self.raise_log_start(writer, base_of(first_kept))?;
        Ok(passes)
    }

    /// The time from which retention counts a segment's age.
    pub(super) fn retention_timestamp(&self, segment: &Segment) -> Result<i64, Error> {
        match segment.largest_timestamp()? {
            0 if self.reclaim_settings().ignores_zero_timestamp => segment.modified_ms(),
            timestamp => Ok(timestamp),
        }
    }

    /// Deletes the first segment, if all of it is below the log start.
    fn delete_first_segment(&self, now_ms: i64) -> Result<Option<Arc<Segment>>, Error> {
        let second_base = self.core.view.load().segments.get(1).map(|second| second.base_offset());
        let log_start = self.log_start_offset();
        let Some(first_end) = second_base.filter(|base| *base <= log_start) else { return Ok(None) };
        // Load the producers that are still only in the recovery checkpoint. If a block of that file is damaged, its
        // rebuild may need this segment or its snapshot.
        self.read_checkpointed_producers()?;
        self.check_writable(&self.lock())?;
        self.flush_first_segment(first_end)?;
        self.manifest
            .begin_deletion(first_end, log_start)
            .inspect_err(|error| self.core.fail_unless_transient(error))?;
        let Some(first) = self.change_unnotified(|writer| self.unpublish_first(writer))? else {
            return Ok(None);
        };
        // Nothing would repeat the rename, so even a transient failure poisons the log.
        self.rename_to_deleted(&first, now_ms).inspect_err(|error| self.core.fail(error))?;

        // After a transient failure, the next sync of the log or change in its directory repeats this sync first.
        let synced = self.sync_directory().inspect_err(|_| self.core.storage.require_sync());
        self.manifest.end_deletion(first.base_offset());
        synced?;
        self.core.leaving_segments.lock().remove(&first.base_offset());
        Ok(Some(first))
    }

    /// Flushes the first segment, which ends at `end`, before it leaves the list. Later syncs and flushes no longer find
    /// it. If a power loss then brought it back with less than it had, recovery would delete the segments after it.
    fn flush_first_segment(&self, end: Offset) -> Result<(), Error> {
        if self.recovery_point() >= end {
            return Ok(());
        }
        // This is no flush of the log, whose abort counts need disk space. Retention must work on a full disk.
        let _syncing = self.core.lock_working_syncs()?;
        let first = Arc::clone(&self.core.view.load().segments[0]);
        first.flush().inspect_err(|error| self.core.fail_unless_transient(error))
    }

    /// Removes the first segment from the list that readers and the journal see, if all of it is below the log start.
    fn unpublish_first(&self, writer: &mut Writer) -> Result<Option<Arc<Segment>>, Error> {
        let view = self.core.view.load_full();
        let [first, next, ..] = &view.segments[..] else { return Ok(None) };
        if next.base_offset() > self.log_start_offset() {
            return Ok(None);
        }
        // An earlier attempt may have failed to write the trimmed leader epochs. If their file kept an epoch that
        // starts before the first segment, recovery would conclude that records were lost.
        if writer.are_epochs_dirty {
            writer.write_epochs(&*self.core.storage)?;
        }

        // The directory entries of newer segments must be durable first. They usually are.
        let syncing = self.core.lock_syncs();
        self.core.sync_directory_if_required(&view)?;
        drop(syncing);

        self.core.leaving_segments.lock().insert(first.base_offset());
        self.publish(writer, view.segments[1..].to_vec());
        self.clear_abort_digest(first);
        self.journal_segments()?;
        Ok(Some(Arc::clone(first)))
    }

    /// Syncs the directory if it has a change that must be durable. The caller must then call `Core::notify`.
    pub(super) fn sync_directory_if_required(&self) -> Result<(), Error> {
        let _syncing = self.core.lock_syncs();
        // A caller without the writer lock can be overtaken by a deletion.
        if self.core.storage.is_sync_required() {
            self.core.check_not_deleted()?;
        }
        self.core
            .sync_directory_if_required(&self.core.view.load())
            .inspect_err(|error| self.core.fail_unless_transient(error))
    }
}
