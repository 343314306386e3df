//! The reopen of a poisoned log, which is an open after a kill.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::admission::{Admission, Admitted, OpenPlan};
use super::log_manager::LogManager;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::manifest_file::Recording;
use crate::log::owner::LogOwner;
use crate::log::{Damage, Log, LogPlan, LogState, Opener};
use crate::log_dir::view::{LogDir, PartitionDir};
use crate::sys::io::storage::{exists, list_names};

impl LogManager {
    /// Recovers a [poisoned](Log::is_poisoned) log from its files and returns the new log. Returns a healthy log as it
    /// is, and `None` for a partition that is not open. Other partitions stay available.
    ///
    /// The new log keeps the old one's settings, durability and syncer. The old handle stays poisoned, and its pending
    /// tickets fail. A coordinator must be elected again with the new log.
    ///
    /// # Errors
    /// As the open of the directory after a kill. The log then stays poisoned, and the call can be repeated. If that
    /// open would only report a loss of published or flushed records, the log is reopened, and this call alone fails with
    /// [`Error::MissingRecords`].
    pub(crate) fn reopen(&self, partition: &TopicPartition, now_ms: i64) -> Result<Option<Arc<Log>>, Error> {
        self.check_process()?;
        let old = match self.log(partition) {
            Some(log) if log.is_poisoned() => log,
            other => return Ok(other),
        };

        old.retire();
        let _reopening = self.reopening.lock();
        // Another thread may have reopened or deleted the log while this thread waited for the lock.
        match self.log(partition) {
            Some(log) if Arc::ptr_eq(&log, &old) => {}
            other => return Ok(other),
        }
        // The old log still knows the segments that a failed truncation has removed.
        old.create_owed_marker()?;

        // The log is opened at the log start offset that a crash would leave, so that its producer state is rebuilt
        // from there. It is raised to `start` afterwards, which is capped because records after the recovery point may
        // be lost.
        let start = old.log_start_offset().min(old.recovery_point());
        // A failed reset may have left no segment. The log then gets an empty one, which must reach `start`.
        let is_empty = !self.has_segments(&old.directory())?;
        let durable_start =
            if is_empty { start } else { old.durable_log_start(Some(&*self.checkpoints))?.min(start) };
        // The first segment's name usually tells that offset.
        let needs_start = is_empty || durable_start > old.first_stored_offset();
        // After a failed truncation, this recovery point is lower than the one in memory.
        let checkpointed @ (recovery_point, _) = old.offsets_to_checkpoint();
        let state = LogState {
            recovery_point,
            log_start_offset: needs_start.then_some(durable_start),
            high_watermark: Some(old.high_watermark()),
            now_ms,
            ..LogState::default()
        };
        let log_start = self.log_start_entry(&old, durable_start);
        let storage = Arc::clone(&self.storage);
        let dir =
            LogDir::after_kill(Arc::clone(&storage), self.path.clone(), partition, checkpointed, log_start);
        let plan =
            self.readmit(&dir, PartitionDir { topic_partition: partition.clone(), path: old.directory() })?;
        let (log, recovery) =
            Log::open_as(plan, storage, &old.directory(), partition.clone(), old.config(), &state)?;
        let mut losses = OpenPlan::default().take_losses(&dir, &log, &recovery)?;
        let end = log.log_end_offset();
        if end < start {
            return Err(Error::EndsBelowLogStart { partition: partition.clone(), end, log_start: start });
        }

        log.increment_log_start_offset(start)?;
        log.inherit_settings(&old)?;
        log.set_owner(Arc::clone(&self.checkpoints) as _);
        self.checkpoints.lower_recovery_point(partition, log.recovery_point())?;
        self.checkpoints.lower_cleaner_offset(partition, log.log_end_offset())?;
        tracing::info!(%partition, end = %log.log_end_offset(), "reopened poisoned log");

        let log = Arc::new(log);
        self.logs.write().insert(partition.clone(), Arc::clone(&log));
        let report = |loss| Err(Error::MissingRecords(Box::new(self.opener.advise(Damage::Unflushed, loss))));
        losses.pop().map_or(Ok(Some(log)), report)
    }

    /// A directory that is gone is left for the admission to refuse.
    fn has_segments(&self, directory: &Path) -> Result<bool, Error> {
        let entries = match list_names(&*self.storage, directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(Error::io("list", directory))?,
        };
        Ok(entries.iter().any(|entry| entry.name.as_encoded_bytes().ends_with(b".log")))
    }

    fn readmit(&self, dir: &LogDir, partition: PartitionDir) -> Result<LogPlan, Error> {
        if !exists(&*self.storage, &partition.path).map_err(Error::io("read", &partition.path))? {
            return Err(self.opener.inconsistent(Damage::NoDirectory, partition.path, "it was removed"));
        }
        // In a broker's directory, the open may have left the evidence of a loss that it has accepted.
        let uses_guesses = self.opener != Opener::Kafka || self.recording == Recording::FromOpen;
        let Admitted { keeps, end_at, .. } =
            Admission { uses_guesses, ..Admission::new(dir, self.opener) }.admit(&partition)?;
        Ok(LogPlan { keeps, end_at, ..LogPlan::new(self.opener, self.recording) })
    }
}
