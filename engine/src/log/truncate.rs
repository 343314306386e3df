//! Log truncation: to an offset (Kafka's truncateTo), or of the whole log (truncateFullyAndStartAt). The second kind is
//! called a *restart* here, because the empty log starts again at a given offset.
//!
//! The steps are ordered so that recovery can open the files after a crash at any point, and so that a concurrent
//! reader never takes an aborted record for a committed one. A storage failure halfway poisons the log.

use std::path::Path;
use std::sync::Arc;

use super::cleaned_transactions::{drop_compacted_transactions, drop_compacted_transactions_in_snapshots};
use super::core::{SegmentList, Syncing, TruncationKind};
use super::end_evidence::data_end_after_truncation;
use super::log::{Failure, Log, check_offset};
use super::manifest::SegmentSize;
use super::manifest_file::sizes_of;
use super::offsets::LogOffsets;
use super::producer_replay::Extent;
use super::recovery::rebuild_producers;
use super::segment::SegmentFileState;
use super::segment::segment::Segment;
use super::segment::writer::SegmentWriter;
use super::state_files::{list_snapshots, remove_snapshot};
use super::writer::{NO_JITTER, SEGMENT_DESCRIPTORS, Writer, jitter, segment_config};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::lock_order::{Lock, debug_assert_held};

/// The offset of a truncation that affects every record.
const WHOLE_LOG: Offset = Offset(0);
/// The offset of a truncation that deletes every segment.
const BELOW_ALL_SEGMENTS: Offset = Offset(-1);

/// Why a log is emptied. That decides what a crash may leave, and so when the new segment is created.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    /// The new segment comes first. A log without segments could restart at 0, and another truncation would not raise its end.
    Truncation,
    /// The new segment comes last. It may overlap an old one, or skip offsets. A log with old segments before it would seem to
    /// have those offsets, and the transactions that ended there would stay open.
    Reset,
}

impl Log {
    /// Removes every batch with a record at or after `offset`, which becomes the log end offset, and returns whether
    /// anything was removed. **A batch that contains `offset` is removed whole, with its records below `offset`.**
    ///
    /// The truncation is durable on return. A crash during the call leaves a log that the next open accepts, and that may
    /// need the truncation again.
    ///
    /// Bytes that readers already hold stay valid: the last remaining segment is copied if a snapshot, region, loaded
    /// map or [socket](crate::io::Region::send_to) holds it, and otherwise truncated in place.
    ///
    /// A transaction whose marker is truncated is open again. The exception is a transaction whose records compaction
    /// has already removed: it stays ended, because the leader may no longer have its marker to send again. To find
    /// such transactions, a truncation that removes whole segments reads the remaining producer snapshots.
    ///
    /// Cost: the producer state is rebuilt from a recent copy in memory. The log takes such a copy every 1 MiB of
    /// appends or every 16 KiB per producer, whichever is more, and keeps the last two. In a reopened log, the state of
    /// the recovery checkpoint serves as such a copy. If the truncation removes producers' batches that are older
    /// than every copy, it replays the batch headers since the last producer snapshot, as in Kafka.
    ///
    /// # Errors
    /// [`Error::NegativeOffset`]; [`Error::Io`]; [`Error::Checkpoint`] for a malformed checkpoint of log start offsets.
    /// The log is then truncated in part or not at all, and its start offset may be lower than before.
    pub fn truncate_to(&self, offset: Offset, now_ms: i64) -> Result<bool, Error> {
        self.refuse_in_store(
            "Log::truncate_to",
            "Partition::truncate_to on a follower in a replicated store",
        )?;
        self.truncate_to_unguarded(offset, now_ms)
    }

    /// Like [`truncate_to`](Self::truncate_to), also on a store's log.
    pub(crate) fn truncate_to_unguarded(&self, offset: Offset, now_ms: i64) -> Result<bool, Error> {
        check_offset(offset)?;
        self.change_segments(|writer| {
            // This also makes a truncation durable that a kill has interrupted, and that the caller now repeats.
            self.sync_inherited(writer)?;

            let log_end = self.log_end_offset();
            if offset >= log_end {
                // No record is removed. As in Kafka, a leader epoch that has no records yet is still dropped.
                let has_dropped_epoch = writer.epochs.truncate_from_end(log_end);
                if has_dropped_epoch || writer.are_epochs_dirty {
                    writer.write_epochs(&*self.core.storage)?;
                }
                return Ok(false);
            }
            self.core.check_descriptors(SEGMENT_DESCRIPTORS)?;
            self.finish_snapshot_writes()?;
            // Load the producers that are still only in the recovery checkpoint, because the truncation may remove it.
            writer.producers.read_all_idle()?;
            let syncing = self.core.lock_working_syncs()?;
            self.truncate_segments(&syncing, writer, offset, now_ms)
                .inspect_err(|error| self.fail_truncation(writer, error))?;
            Ok(true)
        })
    }

    /// Truncates to an `offset` below the log end offset. Each step leaves files that recovery can open after a crash.
    fn truncate_segments(
        &self,
        syncing: &Syncing<'_>,
        writer: &mut Writer,
        offset: Offset,
        now_ms: i64,
    ) -> Result<(), Error> {
        // Below the high watermark, compaction may have deleted earlier records in favour of the truncated ones. So
        // such a truncation is reported as affecting the whole log.
        let affected_from = if offset < self.high_watermark() { WHOLE_LOG } else { offset };
        self.record_truncation(writer, affected_from);

        // `last` is the number of the segment that holds the offset, and so of the last segment that remains.
        let view = self.core.view.load_full();
        let remaining_count = view.segments.partition_point(|segment| segment.base_offset() <= offset);
        let Some(last) = remaining_count.checked_sub(1) else {
            return self.restart_locked(syncing, writer, Restart::Truncation, offset, offset, now_ms);
        };

        // First lower the checkpoints and caches that could point beyond the new end.
        let new_start = self.log_start_offset().min(offset);
        let planned_end = data_end_after_truncation(&view.segments[last], offset)?;
        if planned_end < new_start {
            // The log will be restarted below. Until then, only the start of its first segment is a safe log start.
            self.lower_log_start(view.segments[0].base_offset())?;
        } else if offset < self.log_start_offset() {
            self.lower_log_start(offset)?;
        }
        // `durable_log_start` may read the checkpoint file of log start offsets. A malformed file fails the truncation
        // but leaves the log in use, so the file must be read while the segments are still unchanged.
        let owner = self.core.owner.lock().clone();
        let durable_start = self.durable_log_start(owner.as_deref())?.min(offset);
        writer.recovery_checkpoint.truncate(&*self.core.storage, &writer.directory, offset)?;
        if let Some(active) = view.segments.last() {
            // Savepoints are the copies of the producer state in memory.
            writer.savepoints.before_truncation(&writer.producers, active, planned_end);
        }

        let remaining = view.segments[..=last].to_vec();
        let removes_segments = remaining.len() < view.segments.len();
        if removes_segments {
            self.keep_transactions_ended(writer, &view.segments, offset)?;
        }
        self.core.set_recovery_point(self.recovery_point().min(offset));
        self.lower_end_evidence(writer, offset, planned_end)?;
        let changes_sealed = self.manifest.begin_truncation(offset)?;

        // Then remove the records.
        if removes_segments {
            self.delete_later_segments(syncing, writer, &view.segments, last, now_ms)?;
        }
        self.lower_cleaner_offset(remaining[last].base_offset())?;
        // While anything still holds the last segment, its file must be copied instead of truncated in place.
        drop(view);
        let data_end = self.truncate_last_segment(syncing, writer, remaining, offset, new_start, now_ms)?;

        if data_end < new_start {
            // The batch that held the log start is gone. What is left can no longer be read, and recovery would find
            // that the log ends below its start.
            self.restart_locked(syncing, writer, Restart::Truncation, offset, new_start, now_ms)?;
            return self.cover_log_start(writer, now_ms);
        }
        self.core.sync_locked(syncing)?;
        if changes_sealed {
            self.manifest.set_segments(sizes_of(&self.core.view.load().segments), offset)?;
        }
        self.core.record_truncated(syncing, offset, TruncationKind::Suffix);
        *self.core.truncated_gap.lock() = data_end..offset;

        // Last, make the leader epochs and the producer state match the remaining records.
        let has_dropped_epoch = writer.epochs.truncate_from_end(offset);
        if has_dropped_epoch {
            writer.write_epochs(&*self.core.storage)?;
        }
        let view = self.core.view.load_full();
        let high_watermark = self.high_watermark();
        // The markers above the high watermark are still not replicated, so no snapshot above it may be used.
        let extent = Extent { log_start: durable_start, end: offset, snapshot_max: high_watermark };
        let snapshots = list_snapshots(&*self.core.storage, &writer.directory)?;
        rebuild_producers(&*self.core.storage, writer, &snapshots, &view.segments, extent, now_ms)?;
        writer.producers.on_log_start_raised(new_start);
        if self.snapshot_offset(offset) == offset {
            writer.take_snapshot(&*self.core.storage)?;
        }
        self.store_high_watermark(writer, high_watermark);
        Ok(())
    }

    /// Deletes the `segments` after number `last`, and makes that one the active segment.
    fn delete_later_segments(
        &self,
        syncing: &Syncing<'_>,
        writer: &mut Writer,
        segments: &[Arc<Segment>],
        last: usize,
        now_ms: i64,
    ) -> Result<(), Error> {
        // Removing markers makes aborted transactions look committed, so nothing is stable until the producer state is
        // rebuilt.
        let offsets = self.offsets();
        let last_stable_offset = offsets.log_start_offset;
        self.core.offsets.write(LogOffsets { last_stable_offset, ..offsets });

        // Readers must stop finding the segments before their files are deleted.
        writer.truncations += 1;
        self.publish_truncated(syncing, writer, segments[..=last].to_vec());

        // The newest segment is deleted first, so that a crash leaves no gap.
        let newest_first: Vec<_> = segments[last + 1..].iter().rev().cloned().collect();
        writer.active = None;
        // After a failure, a reopen finds the remaining ones again, while a reader may still have their handles.
        let deleted = writer.delete_in_order(&self.core.storage, &newest_first, now_ms);
        deleted.inspect_err(|_| self.core.hand_over(syncing, &newest_first))?;
        let config = segment_config(&writer.config, jitter(writer.config.segment_jitter_ms));
        writer.active = Some(SegmentWriter::resume(Arc::clone(&segments[last]), config, now_ms)?);
        Ok(())
    }

    /// Truncates the active segment, which is the last of `segments`, and publishes the log's new offsets. Returns the
    /// offset after the last remaining record, which can be below `offset`.
    fn truncate_last_segment(
        &self,
        syncing: &Syncing<'_>,
        writer: &mut Writer,
        mut segments: Vec<Arc<Segment>>,
        offset: Offset,
        log_start: Offset,
        now_ms: i64,
    ) -> Result<Offset, Error> {
        // Truncating the indexes replaces the active `Segment` with a shorter one over the same file.
        let last = segments.len() - 1;
        writer.active().truncate_indexes(offset, now_ms)?;
        segments[last] = Arc::clone(writer.active().segment());
        let (data_end, _) = writer.active().segment().end()?;
        debug_assert!(data_end <= offset, "a truncation to {offset} has left records up to {data_end}");
        self.core.offsets.write(LogOffsets {
            log_start_offset: log_start,
            last_stable_offset: log_start,
            high_watermark: self.high_watermark().min(offset),
            log_end_offset: offset,
        });

        // Publish the shorter `Segment` before the file shrinks, so that no new reader can take the longer one.
        self.publish_truncated(syncing, writer, segments.clone());
        writer.active().truncate_file()?;

        // If a reader still held the longer one, the file was copied, which has replaced the `Segment` once more.
        segments[last] = Arc::clone(writer.active().segment());
        self.publish_truncated(syncing, writer, segments);
        Ok(data_end)
    }

    /// Notes in the log's [history](super::changes) that the records at or after `offset` are affected. Code that
    /// derives state from the log, such as a table's index, learns of the truncation from there. This precedes every
    /// other step.
    fn record_truncation(&self, _: &Writer, offset: Offset) {
        let mut list = SegmentList::clone(&self.core.view.load());
        list.history = list.history.with_truncation(offset);
        self.core.view.store(Arc::new(list));
    }

    /// Adds an empty segment at the log start if the first segment begins above it. A read there would find nothing.
    fn cover_log_start(&self, writer: &mut Writer, now_ms: i64) -> Result<(), Error> {
        let log_start = self.log_start_offset();
        let active = Arc::clone(writer.active().segment());
        if active.base_offset() <= log_start {
            return Ok(());
        }
        let storage = self.directory_storage();
        let directory = &writer.directory;
        let config = segment_config(&writer.config, NO_JITTER);
        let empty = SegmentWriter::create(storage, directory, log_start, config, now_ms)?.close()?;
        self.core.storage.sync(directory)?;
        let segments = vec![empty, active];
        self.manifest.set_segments(sizes_of(&segments), self.log_end_offset())?;
        self.publish(writer, segments);
        Ok(())
    }

    /// Prepares a truncation into the sealed segments, which may be compacted.
    ///
    /// The truncation rebuilds the producer state from an older snapshot or savepoint. That older state may list a
    /// transaction as open whose marker the cleaner has since removed. No leader would send that marker again, so the
    /// transaction would stay open forever. This ends such transactions in all the older states.
    fn keep_transactions_ended(
        &self,
        writer: &mut Writer,
        segments: &[Arc<Segment>],
        offset: Offset,
    ) -> Result<(), Error> {
        let storage = &*self.core.storage;
        drop_compacted_transactions_in_snapshots(storage, &writer.directory, segments, offset)?;
        writer.savepoints.iter_mut().try_for_each(|state| drop_compacted_transactions(state, segments))?;
        // The recovery checkpoint is only a cache, so it is removed instead of corrected.
        writer.recovery_checkpoint.truncate(storage, &writer.directory, WHOLE_LOG)
    }

    /// Lowers the checkpointed log start offset to at most `offset`. Recovery refuses a log that ends below its start,
    /// so this must precede a step that could leave such a log after a crash.
    fn lower_log_start(&self, offset: Offset) -> Result<(), Error> {
        // The log start offset in memory is still the old one, and a concurrent checkpoint could store it again. The
        // log manager never stores or reopens a log with a start above its recovery point, so lower that point too.
        self.core.set_recovery_point(self.recovery_point().min(offset));
        let owner = self.core.owner.lock().clone();
        owner.map_or(Ok(()), |owner| owner.lower_log_start(&self.core.topic_partition, offset))
    }

    /// Lowers the cleaner checkpoint. This follows the deletion of segments, because it explains their offset gaps.
    fn lower_cleaner_offset(&self, last_base: Offset) -> Result<(), Error> {
        let owner = self.core.owner.lock().clone();
        owner.map_or(Ok(()), |owner| owner.lower_cleaner_offset(&self.core.topic_partition, last_base))
    }

    /// The number of truncations that removed whole segments since the log was opened. While it is unchanged, only
    /// compaction and retention have changed the sealed segments.
    ///
    /// Cost: waits for a change that is being made.
    ///
    /// # Errors
    /// [`Error::Poisoned`]; [`Error::Closed`], also where the partition was deleted.
    pub(crate) fn truncations(&self) -> Result<u64, Error> {
        let writer = self.lock();
        self.check_writable(&writer).map(|()| writer.truncations)
    }

    /// Runs `act` under the writer lock. Returns `None` if the log is closed or [`truncations`](Self::truncations)
    /// has changed.
    pub(crate) fn unless_truncated<T>(&self, truncations: u64, act: impl FnOnce() -> T) -> Option<T> {
        let writer = self.lock();
        (writer.active.is_some() && writer.truncations == truncations).then(act)
    }

    /// Handles a failed truncation. A storage failure leaves the log's content unknown, so it stops writes and syncs.
    fn fail_truncation(&self, writer: &mut Writer, error: &Error) {
        // Leave the `.deleted` files for recovery to remove. They tell it to drop the leader epochs of their segments.
        writer.deleted.clear();
        if let Some(error) = error.of_storage() {
            // `fail` notes a failed sync for recovery. After any other error it would let syncs continue.
            self.core.fail(error);
            self.core.poison_and_stop_syncs(error);
        }
    }

    /// Removes all records. The log end offset becomes `offset`, and the log start offset `log_start`, which defaults
    /// to `offset`.
    ///
    /// After a crash or an error, repeat the call. The log may then have its oldest segments, or be empty at a lower offset.
    ///
    /// # Errors
    /// [`Error::NegativeOffset`]; [`Error::OffsetOutOfRange`] if `log_start` is above `offset`; [`Error::Io`]
    pub fn truncate_fully_and_start_at(
        &self,
        offset: Offset,
        log_start: Option<Offset>,
        now_ms: i64,
    ) -> Result<(), Error> {
        self.refuse_in_store(
            "Log::truncate_fully_and_start_at",
            "Partition::reset on a follower in a replicated store",
        )?;
        self.truncate_fully_unguarded(offset, log_start, now_ms)
    }

    /// Like [`truncate_fully_and_start_at`](Self::truncate_fully_and_start_at), also on a store's log.
    pub(crate) fn truncate_fully_unguarded(
        &self,
        offset: Offset,
        log_start: Option<Offset>,
        now_ms: i64,
    ) -> Result<(), Error> {
        let log_start = log_start.unwrap_or(offset);
        check_offset(offset)?;
        check_offset(log_start)?;
        if log_start > offset {
            let partition = self.topic_partition().clone();
            return Err(Error::OffsetOutOfRange {
                partition,
                offset: log_start,
                log_start: Offset(0),
                log_end: offset,
            });
        }
        self.change_segments(|writer| self.restart_at(writer, offset, log_start, now_ms))
    }

    /// Empties the log and restarts it at `offset`.
    pub(super) fn restart_at(
        &self,
        writer: &mut Writer,
        offset: Offset,
        log_start: Offset,
        now_ms: i64,
    ) -> Result<(), Error> {
        debug_assert_held(Lock::SegmentFiles);
        self.sync_inherited(writer)?;
        self.core.check_descriptors(SEGMENT_DESCRIPTORS)?;
        self.finish_snapshot_writes()?;
        self.restart_locked(
            &self.core.lock_working_syncs()?,
            writer,
            Restart::Reset,
            offset,
            log_start,
            now_ms,
        )
        .inspect_err(|error| self.fail_truncation(writer, error))
    }

    /// The steps of `restart_at`, for a caller that holds the sync lock and handles a failure.
    fn restart_locked(
        &self,
        syncing: &Syncing<'_>,
        writer: &mut Writer,
        cause: Restart,
        offset: Offset,
        log_start: Offset,
        now_ms: i64,
    ) -> Result<(), Error> {
        let view = self.core.view.load_full();
        writer.truncations += 1;
        self.record_truncation(writer, WHOLE_LOG);

        // The newest segment is deleted first, so after a crash the log can end below its present start. The stored
        // start is therefore lowered to the first segment. That also lowers the recovery point, which is needed only
        // while the old segments are deleted, so it is restored at the end.
        let recovery_point = self.recovery_point().min(offset);
        let first_base = view.segments.first().map_or(offset, |segment| segment.base_offset());
        self.lower_log_start(first_base.min(offset))?;

        // The recovery checkpoint describes the old records: stop reading producers from it, and remove it.
        writer.checkpoint_status.abandon();
        writer.recovery_checkpoint.truncate(&*self.core.storage, &writer.directory, WHOLE_LOG)?;

        writer.active = None;
        let config = segment_config(&writer.config, jitter(writer.config.segment_jitter_ms));
        let create = |directory: &Path| {
            let active =
                SegmentWriter::create(self.directory_storage(), directory, offset, config.clone(), now_ms)?;
            self.core.storage.sync(directory)?;
            Ok::<_, Error>(active)
        };

        let creates_first = cause == Restart::Truncation;
        let lowest_end = if creates_first { offset } else { WHOLE_LOG };
        self.lower_end_evidence(writer, offset, lowest_end)?;
        self.manifest.begin_truncation(BELOW_ALL_SEGMENTS)?;

        let created_early = if creates_first { Some(create(&writer.directory)?) } else { None };
        let newest_first: Vec<_> = view.segments.iter().rev().cloned().collect();
        writer.delete_in_order(&self.core.storage, &newest_first, now_ms)?;
        self.lower_cleaner_offset(offset)?;
        // The new segment may get the base offset of an old one, so the manifest must forget those first.
        self.manifest.set_segments(vec![SegmentSize { base_offset: offset, bytes: 0 }], offset)?;

        writer.producers.truncate_fully_and_start_at(offset);
        for snapshot in list_snapshots(&*self.core.storage, &writer.directory)? {
            remove_snapshot(&*self.core.storage, &writer.directory, snapshot)?;
        }
        writer.newest_snapshot = None;
        writer.savepoints.clear();
        let had_epochs = writer.epochs.clear();
        if had_epochs {
            writer.write_epochs(&*self.core.storage)?;
        }

        let active = match created_early {
            Some(active) => active,
            None => create(&writer.directory)?,
        };
        let directory = &writer.directory;
        self.core.storage.sync(directory)?;
        // The new segment may have the base offset of a deleted one, whose files are already renamed to `.deleted`.
        debug_assert!(newest_first.iter().all(|segment| segment.state() == SegmentFileState::Deleted));
        let segments = vec![Arc::clone(active.segment())];
        writer.active = Some(active);

        // Publish the offsets first, with the high watermark at the log start, so that consumers can read nothing.
        // Raise it only after the new list is published. A reader that combined a higher value with the old segments
        // could treat their transactions as decided.
        self.core.offsets.write(LogOffsets {
            log_start_offset: log_start,
            last_stable_offset: log_start,
            high_watermark: log_start,
            log_end_offset: offset,
        });
        self.publish_truncated(syncing, writer, segments);
        self.store_high_watermark(writer, offset);
        self.core.set_recovery_point(recovery_point);
        *self.core.truncated_gap.lock() = offset..offset;
        self.core.record_truncated(syncing, offset, TruncationKind::WholeLog);
        Ok(())
    }
}
