//! What goes from a root: old segments of its logs, and partitions that were deleted.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::partition_name::{DirectoryName, DirectoryState, deleted_name};
use super::root::LogRoot;
use crate::error::Error;
use crate::io::{EntryKind, remove_if_there};
use crate::log::DeletedSegments;
use crate::types::TopicPartition;

impl LogRoot {
    /// Lets old segments go, as a broker does every five minutes (LogManager.cleanupLogs): from every log whose policy is
    /// without `compact`. The others are the cleaner's, who calls [`Log::delete_old_segments`](crate::log::Log::delete_old_segments)
    /// when he does not work on them. Gives the partitions from which something went, and those where that failed; one
    /// does not keep the others from it.
    ///
    /// No checkpoint file has to be written: a start takes the first segment for the log start, unless it was raised
    /// above that.
    pub fn delete_old_segments(
        &self,
        now_ms: i64,
    ) -> BTreeMap<TopicPartition, Result<DeletedSegments, Error>> {
        let mut results = BTreeMap::new();
        for log in self.logs().iter().filter(|log| !log.config().cleanup_policy.compact) {
            let result = log.delete_old_segments(now_ms);
            let partition = log.topic_partition();
            // One that was deleted meanwhile has nothing to keep, nor to complain of.
            let is_there = self.log(partition).is_some_and(|current| Arc::ptr_eq(&current, log));
            if is_there && !matches!(&result, Ok(deleted) if deleted.count() == 0) {
                results.insert(partition.clone(), result);
            }
        }
        results
    }

    /// Takes a partition out of use: its folder is renamed so that every start takes it for one that waits for its
    /// removal, which [`remove_deleted`](Self::remove_deleted) does. Says whether there was one. Readers that hold bytes
    /// of it go on undisturbed.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn delete(&self, partition: &TopicPartition, now_ms: i64) -> Result<bool, Error> {
        // Waits before taking the lock, so that other partitions stay available.
        if let Some(log) = self.log(partition) {
            log.compaction.close();
        }
        let _reopening = self.reopening.lock();
        let mut logs = self.logs.write();
        let Some(log) = logs.get(partition).cloned() else { return Ok(false) };
        let name = deleted_name(partition);
        let delay_ms = log.config().file_delete_delay_ms;
        let due = (now_ms.saturating_add(delay_ms), delay_ms);
        // First, since one of which nothing is known is removed at once.
        self.deleted.lock().insert(name.clone().into(), due);
        // Nobody may make one of the same name meanwhile; and where it cannot be renamed it stays.
        log.rename_directory(&self.path.join(&name))?;
        logs.remove(partition);
        self.remote_starts.lock().remove(partition);
        self.points.forget_cleaner_offset(partition)?;
        drop(logs);
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;
        self.checkpoint()?;
        Ok(true)
    }

    /// Removes the folders of partitions that were deleted at least `file.delete.delay.ms` ago, or found deleted that long
    /// ago when the root was opened; says how many. So it does with the deleted segments of all logs
    /// ([`Log::remove_deleted`](crate::log::Log::remove_deleted)).
    ///
    /// # Errors
    /// The first failure; everything was tried.
    pub fn remove_deleted(&self, now_ms: i64) -> Result<usize, Error> {
        let (mut removed, mut result) = (0, Ok(()));
        for log in self.logs() {
            result = result.and(log.remove_deleted(now_ms).map(drop));
        }
        let mut deleted = self.deleted.lock();
        for entry in self.storage.list(&self.path).map_err(Error::io("list", &self.path))? {
            let name = entry.name.to_str().and_then(DirectoryName::parse);
            // A link is not gone through: what lies behind it is not this root's.
            if entry.kind == EntryKind::Directory
                && name.is_some_and(|name| name.state == DirectoryState::Delete)
                && deleted.get_mut(&entry.name).is_none_or(|(due_ms, delay_ms)| {
                    // A clock that was set back keeps none for longer.
                    *due_ms = now_ms.saturating_add(*delay_ms).min(*due_ms);
                    *due_ms <= now_ms
                })
            {
                match self.remove_folder(&self.path.join(&entry.name)) {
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

    fn remove_folder(&self, folder: &Path) -> Result<(), Error> {
        for file in self.storage.list(folder).map_err(Error::io("list", folder))? {
            let path = folder.join(&file.name);
            remove_if_there(&*self.storage, &path).map_err(Error::io("remove", path))?;
        }
        self.storage.remove_dir(folder).map_err(Error::io("remove", folder))
    }
}
