//! Moves the two offsets that bound what consumers can read: the high watermark and the log start offset.

use super::log::{Log, check_offset};
use super::writer::{Writer, can_rebuild_snapshot};
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::Offset;
use crate::runtime::durability::Durability;

impl Log {
    /// Makes all appends so far durable, and then visible to consumers, by raising the high watermark. This is for a log
    /// without replicas. It also makes a [raised log start offset](Self::increment_log_start_offset) durable. Several
    /// threads may call it at once.
    ///
    /// The first call records that the log has no replicas. After a crash, the open then publishes all records that it
    /// recovers. Setting the high watermark, or appending as a follower, withdraws that record.
    ///
    /// Cost: one sync, and another in the first call. A raised log start offset adds a flush, and a write of its
    /// checkpoint file.
    ///
    /// # Errors
    /// As [`sync`](Self::sync), and [`Error::Closed`] if a closed log has unpublished records. If it must create or replace a
    /// file, also [`Error::Io`] for a full disk, and [`Error::Poisoned`] or [`Error::Closed`] for such a log.
    pub fn sync_and_publish(&self) -> Result<(), Error> {
        self.refuse_in_store("Log::sync_and_publish", "the ticket of each append")?;
        // Another thread may append during the sync, so read the end first.
        let end = self.log_end_offset();
        self.sync()?;
        self.record_no_replicas()?;

        let mut writer = self.lock();
        // A close stores the high watermark that it finds, so the next open would hide records that are published after it.
        if writer.active.is_none() && end > self.high_watermark() {
            self.check_writable(&writer)?;
        }
        self.raise_high_watermark(&mut writer, end)?;
        drop(writer);

        self.store_log_start()
    }

    /// Makes the log start offset durable, if a caller has raised it. Retention needs no such step, because it removes the
    /// records again after a crash.
    fn store_log_start(&self) -> Result<(), Error> {
        let writer = self.lock();
        let requests = writer.start_requests;
        if writer.stored_start_requests == requests {
            return Ok(());
        }
        drop(writer);

        // A checkpoint stores no start offset beyond the flushed part of its log.
        self.flush(self.log_start_offset())?;
        // Under this lock, no truncation lowers the offset, and no other log takes the partition's name.
        self.with_segment_files(|| {
            self.check_writable(&self.lock())?;
            let start = self.log_start_offset().min(self.recovery_point());
            let owner = self.core.owner.lock().clone();
            match owner {
                Some(owner) if start > self.first_stored_offset() => {
                    owner.store_log_start(self.topic_partition(), start)
                }
                // The first segment's name tells the offset, or the caller keeps the checkpoints itself.
                _ => Ok(()),
            }
        })?;

        let mut writer = self.lock();
        writer.stored_start_requests = writer.stored_start_requests.max(requests);
        Ok(())
    }

    /// Sets and returns the high watermark (`updateHighWatermark`). It is clamped between the log start offset and
    /// the log end offset. With group commit, the call first syncs the records below it. In the other synced modes, it is
    /// limited to [`durable_offset`](Self::durable_offset).
    ///
    /// This is for a log with replicas. After a crash, its high watermark is that of the last checkpoint.
    ///
    /// # Errors
    /// [`Error::NegativeOffset`]; with group commit, those of [`sync`](Self::sync). The first call after
    /// [`sync_and_publish`](Self::sync_and_publish) syncs the directory, and can fail as an append does.
    pub fn update_high_watermark(&self, offset: Offset) -> Result<Offset, Error> {
        self.refuse_in_store(
            "Log::update_high_watermark",
            "Partition::set_high_watermark in a replicated store",
        )?;
        check_offset(offset)?;
        self.allow_replicas()?;
        self.join_group_commit(offset)?;
        let mut writer = self.lock();
        let offset = offset.max(self.log_start_offset()).min(self.core.visible(self.log_end_offset()));
        self.store_high_watermark(&mut writer, offset);
        Ok(offset)
    }

    /// Raises the high watermark as a leader does, and returns the old value if it changed
    /// (`maybeIncrementHighWatermark`). With group commit, the call first syncs the records below it. In the other synced
    /// modes, it is limited to [`durable_offset`](Self::durable_offset).
    ///
    /// # Errors
    /// As [`update_high_watermark`](Self::update_high_watermark), and [`Error::OffsetOutOfRange`] above the log end.
    pub fn increment_high_watermark(&self, offset: Offset) -> Result<Option<Offset>, Error> {
        self.refuse_in_store(
            "Log::increment_high_watermark",
            "Partition::set_high_watermark in a replicated store",
        )?;
        self.allow_replicas()?;
        self.join_group_commit(offset)?;
        self.increment_high_watermark_unguarded(offset)
    }

    /// With group commit, waits until the records below `offset` are durable. Their sync runs in the background, so a high
    /// watermark that did not wait for it would stop at an offset that the caller cannot foresee.
    fn join_group_commit(&self, offset: Offset) -> Result<(), Error> {
        let offset = offset.min(self.log_end_offset());
        if offset <= self.durable_offset() || !matches!(self.durability(), Durability::Group(_)) {
            return Ok(());
        }
        self.check_process()?;
        // The group's own sync notifies the waiters. Their callbacks may need a lock that this caller holds.
        self.core.sync_to(offset)
    }

    /// Like [`increment_high_watermark`](Self::increment_high_watermark), also on a store's log.
    pub(crate) fn increment_high_watermark_unguarded(&self, offset: Offset) -> Result<Option<Offset>, Error> {
        check_offset(offset)?;
        self.raise_high_watermark(&mut self.lock(), offset)
    }

    fn raise_high_watermark(&self, writer: &mut Writer, offset: Offset) -> Result<Option<Offset>, Error> {
        if offset > self.log_end_offset() {
            return Err(self.out_of_range(offset));
        }
        let before = self.high_watermark();
        let offset = self.core.visible(offset);
        if offset <= before {
            return Ok(None);
        }
        self.store_high_watermark(writer, offset);
        Ok(Some(before))
    }

    pub(super) fn store_high_watermark(&self, writer: &mut Writer, offset: Offset) {
        writer.producers.on_high_watermark_updated(offset);
        self.change_offsets(writer, |offsets| offsets.high_watermark = offset);
    }

    pub(crate) fn out_of_range(&self, offset: Offset) -> Error {
        Error::OffsetOutOfRange {
            partition: self.core.topic_partition.clone(),
            offset,
            log_start: self.log_start_offset(),
            log_end: self.log_end_offset(),
        }
    }

    /// Raises the log start offset and returns whether it changed (`maybeIncrementLogStartOffset`). Earlier records
    /// become unreadable, and [`delete_segments_below_start`](Self::delete_segments_below_start) frees their segments.
    /// The new offset is durable after [`sync_and_publish`](Self::sync_and_publish), or the directory's next checkpoint.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] above the high watermark; [`Error::Io`] if the leader epochs cannot be written;
    /// [`Error::Config`] for an internal topic of a [`Store`](crate::Store).
    pub fn increment_log_start_offset(&self, offset: Offset) -> Result<bool, Error> {
        // An old record of a coordinator's topic may be the only one of a live id or group.
        let topic: &str = &self.topic_partition().topic;
        if topic == TRANSACTION_STATE_TOPIC || topic == CONSUMER_OFFSETS_TOPIC {
            self.refuse_in_store("Log::increment_log_start_offset", "Topic::compact")?;
        }
        self.increment_log_start_offset_unguarded(offset)
    }

    /// Like [`increment_log_start_offset`](Self::increment_log_start_offset), also on a store's internal topic.
    pub(crate) fn increment_log_start_offset_unguarded(&self, offset: Offset) -> Result<bool, Error> {
        // Write the producer snapshot that a roll has deferred, if any, before taking the writer lock. A failure is
        // ignored here, because `raise_log_start` tries again if the new start requires the snapshot.
        let _ = self.write_deferred_snapshot();
        self.change(|writer| {
            if offset > self.high_watermark() {
                return Err(self.out_of_range(offset));
            }
            // This counts even if the offset stays, because retention may have raised it only in memory.
            writer.start_requests += 1;
            self.raise_log_start(writer, offset)
        })
    }

    /// Prepares a new log `start` after a truncation inside a batch. The files then end before the log does, and recovery
    /// refuses a log that ends below its start. So a segment or a batch after that gap must be durable first.
    fn store_end_after_gap(&self, writer: &mut Writer, start: Offset) -> Result<(), Error> {
        let gap = self.core.truncated_gap.lock().clone();
        if gap.is_empty() || start <= gap.start || self.durable_offset() > gap.end {
            return Ok(());
        }
        let end = self.log_end_offset();
        let active = writer.active();
        if end == gap.end && active.base_offset() < end {
            // The caller has given no time, and the new segment needs one only if its records have no timestamps.
            let now_ms = active.created_ms();
            self.roll_at(writer, end, now_ms)?;
        }
        self.core.sync_to(end)?;
        self.sync_directory_if_required()
    }

    pub(super) fn raise_log_start(&self, writer: &mut Writer, offset: Offset) -> Result<bool, Error> {
        if offset <= self.log_start_offset() {
            return Ok(false);
        }
        self.store_end_after_gap(writer, offset)?;
        // A roll may have left its producer snapshot to be written later. After a crash, that snapshot is rebuilt from
        // the last sealed segment. If the new log start rules out such a rebuild, write the snapshot now.
        let last_sealed_base =
            self.core.view.load().segments.iter().rev().nth(1).map(|sealed| sealed.base_offset());
        if last_sealed_base.is_some_and(|base| !can_rebuild_snapshot(base, offset)) {
            self.finish_snapshot_writes()?;
        }
        writer.producers.on_log_start_raised(offset);
        self.change_offsets(writer, |offsets| {
            offsets.log_start_offset = offset;
            offsets.high_watermark = offsets.high_watermark.max(offset);
        });
        let have_epochs_changed = writer.epochs.truncate_from_start(offset);
        if have_epochs_changed {
            self.store_epochs(writer)?;
        }
        Ok(true)
    }
}
