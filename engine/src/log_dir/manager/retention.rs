//! Retention and partition deletion.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use super::log_manager::LogManager;
use crate::error::Error;
use crate::io::EntryKind;
use crate::io::storage::remove_if_there;
use crate::log::DeletedSegments;
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState, deleted_name};
use crate::types::TopicPartition;

impl LogManager {
    /// Applies retention to every log whose cleanup policy lacks `compact`, as a broker does every five minutes
    /// (LogManager.cleanupLogs). The cleaner does this for compacted logs. Time and size limits never apply to
    /// `__transaction_state`.
    ///
    /// Returns the partitions that had segments deleted or failed. One failure does not stop the others. No checkpoint
    /// is written, because startup derives the log start offset from the first segment.
    pub fn delete_old_segments(
        &self,
        now_ms: i64,
    ) -> BTreeMap<TopicPartition, Result<DeletedSegments, Error>> {
        let mut results = BTreeMap::new();
        for log in self.logs().iter().filter(|log| !log.config().cleanup_policy.compact) {
            let result = log.delete_old_segments(now_ms);
            let partition = log.topic_partition();
            // Ignores a partition that was deleted concurrently.
            let is_there = self.log(partition).is_some_and(|current| Arc::ptr_eq(&current, log));
            if is_there && !matches!(&result, Ok(deleted) if deleted.count() == 0) {
                results.insert(partition.clone(), result);
            }
        }
        results
    }

    /// Deletes a partition and returns whether it existed. Cancels a running compaction pass, waits for it, and renames
    /// the directory to `-delete`. [`remove_deleted`](Self::remove_deleted) removes it later. Bytes that readers hold
    /// stay valid.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn delete(&self, partition: &TopicPartition, now_ms: i64) -> Result<bool, Error> {
        if self.rename_deleted(partition, now_ms)?.is_none() {
            return Ok(false);
        }
        self.points.forget_cleaner_offsets(std::slice::from_ref(partition))?;
        self.checkpoint().map(|()| true)
    }

    /// Deletes partitions in the given order, and with `frees_now` removes their files at once. Their checkpoint entries
    /// stay until the next checkpoint, so the cost does not depend on the number of other partitions.
    pub(crate) fn delete_all(
        &self,
        partitions: &[TopicPartition],
        frees_now: bool,
        now_ms: i64,
    ) -> Result<(), Error> {
        for partition in partitions {
            if let Some(name) = self.rename_deleted(partition, now_ms)?.filter(|_| frees_now) {
                let mut deleted = self.deleted.lock();
                self.remove_directory(&self.path.join(&name))?;
                deleted.remove(OsStr::new(&name));
            }
        }
        self.points.forget_cleaner_offsets(partitions)
    }

    /// Durably renames a partition's directory, if it exists, and returns the new name.
    fn rename_deleted(&self, partition: &TopicPartition, now_ms: i64) -> Result<Option<String>, Error> {
        // Waits before taking the lock, so that other partitions stay available.
        if let Some(log) = self.log(partition) {
            log.compaction.close();
        }
        let _reopening = self.reopening.lock();
        let mut logs = self.logs.write();
        let Some(log) = logs.get(partition).cloned() else { return Ok(None) };
        let name = deleted_name(partition);
        let delay_ms = log.config().file_delete_delay_ms;
        let due = (now_ms.saturating_add(delay_ms), delay_ms);
        // Registered first, because an unknown `-delete` directory is removed immediately.
        self.deleted.lock().insert(name.clone().into(), due);
        // The lock keeps the name from being reused. If the rename fails, the log stays open.
        log.rename_directory(&self.path.join(&name))?;
        logs.remove(partition);
        self.remote_starts.lock().remove(partition);
        self.stale.lock().insert(partition.clone());
        drop(logs);
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        Ok(Some(name))
    }

    /// Removes partitions that were deleted, or found deleted at open, at least `file.delete.delay.ms` ago, and returns
    /// their number. Also calls [`Log::remove_deleted`](crate::log::Log::remove_deleted) on every log.
    ///
    /// # Errors
    /// The first failure, after everything was tried.
    pub fn remove_deleted(&self, now_ms: i64) -> Result<usize, Error> {
        let (mut removed, mut result) = (0, Ok(()));
        for log in self.logs() {
            result = result.and(log.remove_deleted(now_ms).map(drop));
        }
        let mut deleted = self.deleted.lock();
        for entry in self.storage.list(&self.path).map_err(Error::io("list", &self.path))? {
            let name = entry.name.to_str().and_then(DirectoryName::parse);
            // A symlink's target is not ours to delete.
            if entry.kind == EntryKind::Directory
                && name.is_some_and(|name| name.state == DirectoryState::Delete)
                && deleted.get_mut(&entry.name).is_none_or(|(due_ms, delay_ms)| {
                    // Setting the clock back does not extend the delay.
                    *due_ms = now_ms.saturating_add(*delay_ms).min(*due_ms);
                    *due_ms <= now_ms
                })
            {
                match self.remove_directory(&self.path.join(&entry.name)) {
                    Ok(()) => {
                        removed += 1;
                        deleted.remove(&entry.name);
                    }
                    Err(error) => result = result.and(Err(error)),
                }
            }
        }
        drop(deleted);
        result?;
        if removed > 0 {
            self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        }
        Ok(removed)
    }

    fn remove_directory(&self, directory: &Path) -> Result<(), Error> {
        for file in self.storage.list(directory).map_err(Error::io("list", directory))? {
            let path = directory.join(&file.name);
            remove_if_there(&*self.storage, &path).map_err(Error::io("remove", path))?;
        }
        self.storage.remove_dir(directory).map_err(Error::io("remove", directory))
    }
}
