//! The changes that only a follower makes to its log.

use std::sync::atomic::Ordering;

use super::partition::Partition;
use crate::format::types::Offset;
use crate::log::Log;
use crate::store::error::{Result, StoreError};

impl Partition {
    /// Appends the leader's batches unchanged. An incomplete last batch is ignored. The leader has accepted them, so an
    /// append above `segment.bytes` gets a segment of its own instead of an error.
    ///
    /// This and the next two calls are for a replication protocol of your own. [`apply_fetch`](Self::apply_fetch)
    /// chooses among them by Kafka's rules.
    ///
    /// # Errors
    /// [`StoreError::NotFollower`], or those of [`Log::append_as_follower`].
    pub fn append_as_follower(&self, batches: &[u8]) -> Result<()> {
        let appended = self.write_as_follower(|log, now_ms| {
            // The leader has accepted the batches, so limit neither their size nor their leader epoch.
            let bytes_max = Some(i32::MAX as u32);
            let leader_epoch = i32::MAX;
            let start = log.log_start_offset();
            let appended = log.append_as_follower_unguarded(bytes_max, batches, leader_epoch, now_ms)?;
            // If the log was empty and started inside the first batch, it has restarted at that batch's base offset.
            self.raise_log_start(start).map(|()| appended)
        })?;
        if let Some(appended) = appended {
            self.0.clock.observe(appended.max_timestamp);
            self.advance_after(appended.ticket);
        }
        self.save_log_start()
    }

    /// Removes every batch with a record at or after `offset`.
    ///
    /// # Errors
    /// [`StoreError::NotFollower`], or those of [`Log::truncate_to`].
    pub fn truncate_to(&self, offset: Offset) -> Result<()> {
        self.write_as_follower(|log, now_ms| {
            self.limit_replicated(offset);
            // Whole batches are removed, so the log may then end below `offset`.
            log.truncate_to_unguarded(offset, now_ms).map(|_| self.limit_replicated(log.log_end_offset()))
        })?;
        // A waiting reader's offset may now be beyond the end.
        self.wake_waiters();
        Ok(())
    }

    /// Removes all records and restarts the log at `start`. If that is inside the next batch, the batch's earlier
    /// records stay deleted. Repeat the reset after an error or a crash, in this call or in that batch's append.
    ///
    /// # Errors
    /// [`StoreError::NotFollower`], or those of [`Log::truncate_fully_and_start_at`].
    pub fn reset(&self, start: Offset) -> Result<()> {
        self.write_as_follower(|log, now_ms| {
            self.limit_replicated(start);
            // Without a separate log start offset, the log starts at `start`.
            let log_start_offset = None;
            log.truncate_fully_unguarded(start, log_start_offset, now_ms)
        })?;
        self.wake_waiters();
        Ok(())
    }

    /// Runs a change that only a follower may make. `change` gets the log and the Unix time in ms.
    pub(crate) fn write_as_follower<T, E: Into<StoreError>>(
        &self,
        change: impl FnOnce(&Log, i64) -> Result<T, E>,
    ) -> Result<T> {
        self.0.context.check_process()?;
        let _roles = self.0.context.roles.read();
        self.check_following()?;
        self.check_write(change(self.log(), self.0.context.now_ms()))
    }

    pub(crate) fn check_following(&self) -> Result<()> {
        self.check_replicated()?;
        let role = self.role();
        self.check_exists(role)?;
        match role.leader_epoch {
            Some(_) => Err(StoreError::NotFollower(self.topic_partition().clone())),
            None => Ok(()),
        }
    }

    /// Raises the log start offset to the leader's, which is at most the log end offset. The caller holds `roles`.
    /// The new offset is durable only after [`save_log_start`](Self::save_log_start).
    pub(crate) fn raise_log_start(&self, start: Offset) -> Result<()> {
        let log = self.log();
        if start <= log.log_start_offset() {
            return Ok(());
        }
        // The start cannot pass the high watermark, which in the synced modes cannot pass the durable records.
        log.sync()?;
        self.set_high_watermark(start)?;
        let raised = log.increment_log_start_offset_unguarded(start);
        // The offset may have risen in spite of an error.
        self.0.unsaved_starts.fetch_add(1, Ordering::AcqRel);
        raised?;
        self.wake_waiters();
        Ok(())
    }

    /// Makes a raised log start offset durable, so that no crash brings deleted records back.
    pub(crate) fn save_log_start(&self) -> Result<()> {
        if self.0.unsaved_starts.load(Ordering::Acquire) == 0 {
            return Ok(());
        }
        self.0.context.save_log_starts.get().expect("the open has set it")()
    }
}
