//! The deletion of partitions.
//!
//! As in Kafka, a deleted partition's directory is first renamed to end in `-delete`, and is removed after a delay.

use std::ffi::OsString;

use parking_lot::ReentrantMutexGuard;

use super::directories::{is_immovable, remove_in_place, unlink_tree};
use super::log_manager::{LogManager, PendingRemoval};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::Log;
use crate::log::owner::LogOwner;
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState, deleted_name};
use crate::sys::io::storage::{exists, list_names};
use crate::sys::io::{EntryKind, Freeing};

impl LogManager {
    /// Deletes a partition and returns whether it existed. Cancels a running compaction pass, waits for it, and renames
    /// the directory to `-delete`. [`remove_deleted`](Self::remove_deleted) removes it later. A directory that cannot be
    /// renamed, as in a lower layer of overlayfs, is removed at once.
    ///
    /// It first lowers the checkpointed recovery point and high watermark to 0. So no crash or error leaves an entry that
    /// looks like a [lost partition](crate::log_dir::LogDir::absent_partitions). The entries themselves stay until the next
    /// checkpoint.
    pub(crate) fn delete(&self, partition: &TopicPartition, now_ms: i64) -> Result<bool, Error> {
        let lower = || {
            self.checkpoints.lower_high_watermark(partition, Offset(0))?;
            self.checkpoints.lower_recovery_point(partition, Offset(0))
        };
        let existed = self.delete_log(partition, &lower, None, now_ms)?;
        if existed {
            self.checkpoints.forget_cleaner_offsets(std::slice::from_ref(partition))?;
        }
        Ok(existed)
    }

    /// Deletes partitions in the given order, and with `freeing` unlinks their files at once. Their checkpoint
    /// entries stay until the next checkpoint, so the cost does not depend on the number of other partitions. The exception
    /// is a partition whose directory is still in use.
    pub(crate) fn delete_all(
        &self,
        partitions: &[TopicPartition],
        freeing: Option<&Freeing>,
        now_ms: i64,
    ) -> Result<(), Error> {
        let mut has_left_directory = false;
        for partition in partitions {
            self.delete_log(partition, &|| Ok(()), freeing, now_ms)?;
            let path = self.path.join(partition.to_string());
            has_left_directory |= exists(&*self.storage, &path).map_err(Error::io("open", &path))?;
        }
        // With its old entries, such an emptied directory would pass for a log that has lost its records.
        if has_left_directory {
            self.checkpoint()?;
        }
        self.checkpoints.forget_cleaner_offsets(partitions)
    }

    /// Deletes one partition by durably renaming its directory, and returns whether it existed. No checkpoint is written
    /// between `prepare` and the rename.
    fn delete_log(
        &self,
        partition: &TopicPartition,
        prepare: &dyn Fn() -> Result<(), Error>,
        freeing: Option<&Freeing>,
        now_ms: i64,
    ) -> Result<bool, Error> {
        self.check_process()?;
        // A running compaction is awaited before the locks are taken, so that other partitions stay available.
        let open = self.log(partition);
        let _pause = open.as_ref().map(|log| log.compaction.pause());

        let reopening = self.reopening.lock();
        let Some(log) = self.log(partition) else { return Ok(false) };
        prepare()?;
        let removed = self.remove_log(&log, reopening, freeing, now_ms);
        // The callbacks of its tickets may use this manager, so they run only now that its locks are free.
        log.notify_waiters();
        removed.map(|()| true)
    }

    /// The part of [`delete_log`](Self::delete_log) that holds locks. `reopening` keeps `log` from being replaced.
    fn remove_log(
        &self,
        log: &Log,
        reopening: ReentrantMutexGuard<'_, ()>,
        freeing: Option<&Freeing>,
        now_ms: i64,
    ) -> Result<(), Error> {
        let partition = log.topic_partition();
        let mut logs = self.logs.write();
        let name = OsString::from(deleted_name(partition));
        let renamed = self.path.join(&name);
        let delay_ms = if freeing.is_some() { 0 } else { log.config().file_delete_delay_ms };
        // Lock `deleted` until the new name is in it. `remove_deleted` would otherwise find an unknown `-delete`
        // directory, and remove it without the delay.
        let mut deleted = self.deleted.lock();
        // The lock on `logs` keeps the name from being reused. If the rename fails, the log stays open.
        match log.close_unflushed(Some(&renamed)) {
            Ok(()) => _ = deleted.insert(name.clone(), PendingRemoval::new(now_ms, delay_ms)),
            Err(error) if is_immovable(&error) => {
                log.close_unflushed(None)?;
                remove_in_place(&*self.storage, &log.directory())?;
            }
            Err(error) => return Err(error),
        }

        logs.remove(partition);
        self.remote_starts.lock().remove(partition);
        self.stale.lock().insert(partition.clone());
        drop(logs);
        drop(reopening);

        // No file may be removed while a power loss can still bring the old name back.
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        if freeing.is_some() && deleted.contains_key(&name) {
            // A directory that is still in use is left to `remove_deleted`.
            let is_removed = unlink_tree(&*self.storage, &renamed, freeing)?;
            if is_removed {
                deleted.remove(&name);
            }
        }
        Ok(())
    }

    /// The Unix time in ms at which the next deleted partition may be removed.
    pub(crate) fn next_removal_ms(&self) -> Option<i64> {
        self.deleted.lock().values().map(|pending| pending.due_ms).min()
    }

    /// Removes partitions that were deleted, or found deleted at open, at least `file.delete.delay.ms` ago, and returns
    /// their number. On NFS, one with open files is left for a later call. Also calls
    /// [`Log::remove_deleted`](crate::log::Log::remove_deleted) on every log.
    ///
    /// # Errors
    /// The first failure. Everything is tried, except that no partition is removed if the directory cannot be synced.
    pub(crate) fn remove_deleted(&self, now_ms: i64) -> Result<usize, Error> {
        let freeing = Freeing::default();
        let removed = self.unlink_deleted(now_ms, &freeing);
        freeing.finish();
        removed
    }

    /// Like [`remove_deleted`](Self::remove_deleted), but leaves the large files to `freeing`.
    pub(crate) fn unlink_deleted(&self, now_ms: i64, freeing: &Freeing) -> Result<usize, Error> {
        self.check_process()?;
        let mut removed = 0;
        let mut result = Ok(());

        for log in self.logs() {
            result = result.and(log.unlink_deleted(now_ms, freeing).map(drop));
        }

        let mut deleted = self.deleted.lock();
        let entries = list_names(&*self.storage, &self.path).map_err(Error::io("list", &self.path))?;
        // A directory that someone else has removed would stay due for good.
        deleted.retain(|name, _| {
            entries.iter().any(|entry| entry.name == *name && entry.kind == EntryKind::Directory)
        });
        let mut are_renames_durable = false;
        for entry in entries {
            let name = entry.name.to_str().and_then(DirectoryName::parse);
            let is_deleted = name.is_some_and(|name| name.state == DirectoryState::Delete);
            // A symlink is skipped, because its target may not belong to this log directory.
            if !is_deleted || entry.kind != EntryKind::Directory {
                continue;
            }

            // A directory without a recorded delay is removed at once.
            if let Some(pending) = deleted.get_mut(&entry.name) {
                // Setting the clock back does not extend the delay.
                pending.due_ms = now_ms.saturating_add(pending.delay_ms).min(pending.due_ms);
                if pending.due_ms > now_ms {
                    continue;
                }
            }

            // The sync after the rename may have failed. A power loss would then bring the old name back, with
            // only some of its files.
            if !are_renames_durable {
                if let Err(error) = self.storage.sync_directory(&self.path) {
                    return result.and(Err(Error::sync(&self.path)(error)));
                }
                are_renames_durable = true;
            }

            match unlink_tree(&*self.storage, &self.path.join(&entry.name), Some(freeing)) {
                Ok(true) => {
                    removed += 1;
                    deleted.remove(&entry.name);
                }
                // The directory is still in use.
                Ok(false) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }
        drop(deleted);

        result?;
        if removed > 0 {
            self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        }
        Ok(removed)
    }
}
