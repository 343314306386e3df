//! The last steps of opening a log, once its segments are recovered: make the last segment the active segment, fit the
//! leader epochs and the producer state to the log's range, and assemble the [`Log`].
//!
//! These fields of the loader say how the log was found:
//!
//! - `state.clean_shutdown`: the log was closed cleanly, and no sync has failed.
//! - `is_found_synced`: in addition, the log is opened as part of a log directory and not alone. The directory's clean
//!   shutdown marker then shows that every file and file name is synced.
//! - `resume`: the position of the recovery checkpoint, if recovery uses one.
//! - `is_resumed`: the scan of the active segment started at that position.
//! - `keeps_files`: the active segment was intact, and recovery has written nothing for it.
//! - `is_state_from_checkpoint`: the producer state at the log end was derived from that checkpoint.

use std::sync::Arc;

use super::LogLoader;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::checkpoint_source::can_leave_unread;
use crate::log::core::{Core, SegmentList};
use crate::log::manifest_file::Recording;
use crate::log::producer_replay::Extent;
use crate::log::producer_state::ProducerStateManager;
use crate::log::recovery::first_epochs::with_first_epochs;
use crate::log::recovery::producer_state::{rebuild_producers, remove_stray_snapshots};
use crate::log::recovery::report::LogRecovery;
use crate::log::segment::segment::Segment;
use crate::log::segment::writer::SegmentWriter;
use crate::log::state_files::{forget_failed_sync, snapshots_among, write_epochs};
use crate::log::{Log, LogOffsets};
use crate::sys::lock_order::OrderedMutex;
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::PoisoningMutex;

impl LogLoader {
    pub(in crate::log::recovery) fn finish(
        mut self,
        topic_partition: TopicPartition,
    ) -> Result<(Log, LogRecovery), Error> {
        let end = self.find_end(&topic_partition)?;
        self.update_abort_counts()?;
        let is_empty = self.segments.is_empty();
        self.activate_last_segment(end)?;

        // A log whose active segment was rewritten takes appends without syncing its inherited changes. So the names that an
        // earlier process has changed, such as the manifest's, must be synced here. The rebuild may have written no snapshot, which
        // would have done that.
        let was_rewritten = !is_empty && !self.state.clean_shutdown && !self.keeps_files;
        if was_rewritten {
            self.directory_storage.require_sync();
        }

        // The recovery point is at least the log start, and the next checkpoint stores it. If a power loss then took the name
        // of the first segment, the offsets below it would look lost.
        let log_start = self.log_start().min(end);
        let is_start_flushed = self.state.clean_shutdown || self.state.recovery_point >= log_start;
        if log_start > Offset(0) && (is_empty || !is_start_flushed) {
            self.directory_storage.sync(&self.directory)?;
        }
        self.fit_epochs(log_start, end)?;

        // A transaction holds back the last stable offset until its marker is below the high watermark. But a snapshot
        // omits every transaction that has ended, even if its marker is not replicated yet. To find those transactions,
        // the producer state must start from a snapshot at or below the high watermark. Without a checkpointed high
        // watermark, any snapshot may be used, but no record counts as committed.
        let checkpointed = self.state.high_watermark.map(|offset| offset.max(log_start).min(end));
        let snapshot_max = checkpointed.unwrap_or(end);
        let high_watermark = checkpointed.unwrap_or(log_start);
        self.restore_producers(Extent { log_start, end, snapshot_max })?;
        self.writer.producers.on_high_watermark_updated(high_watermark);
        let offsets = LogOffsets {
            log_start_offset: log_start,
            last_stable_offset: self.writer.producers.last_stable_offset(high_watermark, log_start),
            high_watermark,
            log_end_offset: end,
        };

        if self.report.sync_had_failed {
            // Recovery has rewritten the batches. Also sync the file names, including those of empty segments.
            self.directory_storage.sync(&self.directory)?;
            forget_failed_sync(&*self.storage, &self.directory)?;
        }
        self.directory_storage.sync_if_required(&self.directory)?;

        let LogRecovery { dropped, was_reset, .. } = &self.report;
        if *was_reset || !dropped.is_empty() {
            tracing::warn!(partition = %topic_partition, ?dropped, was_reset, "recovery deleted segments");
        }
        tracing::debug!(partition = %topic_partition, %log_start, log_end = %end, "opened log");
        self.into_log(topic_partition, offsets)
    }

    /// Returns the log end offset. A log that ends below its log start offset is emptied, or refused if the caller
    /// forbids that.
    fn find_end(&mut self, topic_partition: &TopicPartition) -> Result<Offset, Error> {
        let log_start = self.log_start();
        let end = match self.segments.last() {
            Some(last) => {
                let (end_offset, _position) = last.end()?;
                end_offset
            }
            None => log_start,
        };
        if end >= log_start {
            return Ok(end);
        }
        if !self.state.may_reset {
            return Err(Error::EndsBelowLogStart { partition: topic_partition.clone(), end, log_start });
        }

        self.prepare_change_from(Offset(0))?;
        let newest_first: Vec<Arc<Segment>> = self.segments.drain(..).rev().collect();
        self.delete_segments(&newest_first)?;
        self.report.epochs_changed |= self.writer.epochs.clear();
        let below_all_snapshots = Offset(-1);
        self.remove_snapshots_above(below_all_snapshots)?;
        self.forget_recovery_checkpoint();
        self.keeps_files = false;
        self.report.was_reset = true;
        Ok(log_start)
    }

    /// Updates the recorded number of aborted transactions for each recovered segment, since recovery may have changed
    /// it. That number reveals a transaction index that has lost entries. The active segment is skipped if its scan has
    /// resumed at the recovery checkpoint or it has kept its files, because its transaction index is then not flushed.
    fn update_abort_counts(&mut self) -> Result<(), Error> {
        let is_unflushed = self.is_resumed || self.keeps_files;
        let unflushed = self.segments.last().filter(|_| is_unflushed).map(|active| active.base_offset());
        let find = |base: Offset| self.segments.binary_search_by_key(&base, |s| s.base_offset()).ok();
        let mut counts = Vec::new();
        for recovered in &self.report.segments {
            let base = recovered.base_offset;
            if Some(base) != unflushed
                && let Some(number) = find(base)
            {
                counts.push((base, self.segments[number].transactions_count()?));
            }
        }
        self.abort_counts.update(&*self.storage, &self.directory, counts, |base| find(base).is_some())
    }

    /// Prepares the last segment for appends. A log without segments gets an empty segment at `end`.
    fn activate_last_segment(&mut self, end: Offset) -> Result<(), Error> {
        let now_ms = self.state.now_ms;
        let config = self.segment_config.clone();
        let active = match self.segments.pop() {
            Some(last) if self.is_found_synced => SegmentWriter::resume_synced(last, config, now_ms)?,
            Some(last) if self.keeps_files => SegmentWriter::resume_in_memory(last, config, now_ms)?,
            Some(last) => SegmentWriter::resume(last, config, now_ms)?,
            None => SegmentWriter::create(Arc::clone(&self.storage), &self.directory, end, config, now_ms)?,
        };
        self.segments.push(Arc::clone(active.segment()));
        self.writer.active = Some(active);
        self.writer.has_inherited_changes = self.keeps_files;
        Ok(())
    }

    /// Makes the leader epochs cover the offsets from `log_start` to `end`, and writes them if they have changed.
    fn fit_epochs(&mut self, log_start: Offset, end: Offset) -> Result<(), Error> {
        // After a crash, the epochs may start later than the log does. The batch headers supply the missing ones.
        if !self.state.clean_shutdown
            && !self.writer.epochs.entries().is_empty()
            && let Some(epochs) = with_first_epochs(&self.writer.epochs, &self.segments, log_start)?
        {
            self.writer.epochs = epochs;
            self.report.epochs_changed = true;
        }
        self.report.epochs_changed |= self.writer.epochs.truncate_from_end(end);
        // An epoch before the first segment looks like a loss. An open that records the segments has accepted them, so
        // it must not leave that for a later open to refuse.
        let accepts_start = self.plan.recording == Recording::FromOpen && !self.may_be_tiered;
        if let Some(start) = if accepts_start { Some(log_start) } else { self.state.log_start_offset } {
            self.report.epochs_changed |= self.writer.epochs.truncate_from_start(start.min(end));
        }

        if self.report.epochs_changed {
            write_epochs(&*self.storage, &self.directory, &self.writer.epochs)?;
        }
        Ok(())
    }

    /// Rebuilds the producer state at the log end, and takes a snapshot there. It skips the snapshot if the next open
    /// can use the recovery checkpoint or a recent snapshot instead, or is going to repeat the scan anyway.
    fn restore_producers(&mut self, extent: Extent) -> Result<(), Error> {
        let Extent { log_start, end, .. } = extent;
        let active = &Arc::clone(&self.segments[self.segments.len() - 1]);

        // The savepoints read their idle producers from the recovery checkpoint on demand. If a block of that file
        // turns out to be damaged, it is rebuilt from a snapshot. The steps below may delete that snapshot, and in that
        // case all blocks are read now.
        let newest_snapshot = self.snapshots.last().copied();
        if let Some(point) = self.resume
            && !can_leave_unread(&point, active.base_offset(), newest_snapshot, log_start)
        {
            self.writer.savepoints.iter_mut().try_for_each(ProducerStateManager::read_all_idle)?;
        }
        // After a clean shutdown, a store leaves stray snapshots to its next close, so that opening a log changes no
        // file name. Only a store sets `keeps_recent_snapshot`.
        let is_cleanly_closed_store = self.is_found_synced && self.writer.keeps_recent_snapshot;
        if !is_cleanly_closed_store {
            let snapshots = snapshots_among(&self.entries()?);
            remove_stray_snapshots(&*self.storage, &self.directory, &snapshots, &self.segments)?;
        }

        let snapshots = snapshots_among(&self.entries()?);
        self.report.producers = rebuild_producers(
            &*self.storage,
            &mut self.writer,
            &snapshots,
            &self.segments,
            extent,
            self.state.now_ms,
        )?;
        assert_eq!(
            self.writer.producers.map_end_offset(),
            end,
            "the producer state is not that of the log end"
        );

        let has_snapshot = self.is_found_synced && self.writer.has_recent_snapshot(active, log_start)?;
        let needs_snapshot = !self.is_state_from_checkpoint && !has_snapshot;
        self.writer.owes_recovery_snapshot = needs_snapshot && self.keeps_files;
        if needs_snapshot && !self.keeps_files {
            self.writer.take_snapshot(&*self.storage)?;
        }
        Ok(())
    }

    fn into_log(
        mut self,
        topic_partition: TopicPartition,
        offsets: LogOffsets,
    ) -> Result<(Log, LogRecovery), Error> {
        let end = offsets.log_end_offset;
        let recovery_point = if self.state.clean_shutdown {
            end
        } else {
            self.state.recovery_point.min(end).max(offsets.log_start_offset)
        };
        // After a failed sync, recovery has rewritten and synced every batch from the recovery point on.
        let is_durable = self.state.clean_shutdown || self.report.sync_had_failed;
        let durable_offset = if is_durable { end } else { recovery_point };
        let manifest = self.record_segments(durable_offset)?;

        let view = SegmentList::new(self.directory, self.segments);
        // The directory's file names may not be durable, so the next sync of records must also sync the directory.
        if !self.is_found_synced || self.directory_storage.has_changed() {
            self.directory_storage.require_sync();
        }
        let core = Core::new(
            self.directory_storage,
            topic_partition,
            view,
            offsets,
            (recovery_point, durable_offset),
            self.abort_counts,
        );
        self.writer.deferred_epochs = Arc::clone(&core.deferred_epochs);

        let log = Log {
            core: Arc::new(core),
            writer: PoisoningMutex::new(self.writer).into(),
            deferred_snapshot: OrderedMutex::new(self.deferred_snapshot),
            written_checkpoint: Default::default(),
            manifest,
            compaction: Default::default(),
            process: Process::current(),
        };
        Ok((log, self.report))
    }
}
