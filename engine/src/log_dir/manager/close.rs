//! Closes a log directory: first its logs, then the checkpoints, and last the clean-shutdown marker.
//!
//! The marker tells the next startup to skip crash recovery for every log in the directory. That includes the
//! [inactive](super::inactive) logs. So the marker is written only if all logs are known to be intact.

use std::path::Path;

use super::inactive::InactiveLog;
use super::log_manager::LogManager;
use crate::format::error::Error;
use crate::log::create_owed_markers;
use crate::log_dir::files::CleanShutdown;
use crate::log_dir::files::layout::CLEAN_SHUTDOWN;
use crate::log_dir::view::NoticeKind;
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::sys::io::storage::{exists, temporary_path, write_temporary};

impl LogManager {
    /// Closes the logs in parallel, writes the checkpoints and then the clean-shutdown marker, and releases the lock.
    /// The marker is withheld if a log could not be recovered after an unclean shutdown.
    ///
    /// `broker_epoch` is stored in the marker; pass -1 if there is none. Drop every [`Log`](crate::log::Log) before you open
    /// the directory again.
    ///
    /// # Errors
    /// The first failure, after every log was tried. The next startup then runs recovery.
    pub fn close(self, broker_epoch: i64) -> Result<(), Error> {
        self.check_process()?;
        let closed = self.close_logs();
        self.finish_close(closed, broker_epoch)
    }

    /// Like [`close`](Self::close), but also runs `step` while the logs close. The step must succeed too.
    ///
    /// The step may sync the log directory, because the closing logs do not. Two concurrent syncs would be unsafe: the
    /// kernel could report a failure to only one of them.
    pub(crate) fn close_beside(
        self,
        broker_epoch: i64,
        step: &(dyn Fn() -> Result<(), Error> + Sync),
    ) -> Result<(), Error> {
        self.check_process()?;
        let close_logs = || self.close_logs();
        let steps: [&(dyn Fn() -> Result<(), Error> + Sync); 2] = [step, &close_logs];
        let closed = map_on_threads(&steps, self.threads, |step| step()).into_iter().collect();
        self.finish_close(closed, broker_epoch)
    }

    fn close_logs(&self) -> Result<(), Error> {
        map_on_threads(&self.logs(), threads_for_syncs(self.threads), |log| log.close_unguarded())
            .into_iter()
            .collect()
    }

    /// Writes the checkpoints, and the marker if the logs were `closed` without an error.
    fn finish_close(self, closed: Result<(), Error>, broker_epoch: i64) -> Result<(), Error> {
        let logs = self.logs.read().clone();
        let checkpoint = || self.write_checkpoints(&logs, self.threads);
        // What a failed deletion has left of a log was never flushed.
        let has_remains = logs.values().any(|log| log.is_deleted());
        let is_clean = closed.is_ok() && !has_remains && self.finish_recovery();
        if !is_clean {
            let checkpointed = checkpoint();
            return create_owed_markers(logs.values()).and(closed).and(checkpointed);
        }

        // The marker is written together with the checkpoints, and gets its name only once those are durable.
        let path = self.path.join(CLEAN_SHUTDOWN);
        let text = CleanShutdown::encode(broker_epoch);
        let write_marker = || {
            write_temporary(&*self.storage, &path, &|file| file.write_at(0, text.as_bytes()))
                .map_err(Error::replace(&path))
        };
        let steps: [&(dyn Fn() -> Result<(), Error> + Sync); 2] = [&checkpoint, &write_marker];
        map_on_threads(&steps, self.threads, |step| step()).into_iter().collect::<Result<(), Error>>()?;
        self.storage.rename(&temporary_path(&path), &path).map_err(Error::io("write", &path))?;
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))
    }

    /// Completes the crash recovery that the open has postponed, and returns whether every log is now recovered.
    fn finish_recovery(&self) -> bool {
        if self.was_clean() {
            return true;
        }
        if !self.failed().is_empty() {
            return false;
        }

        let is_failed = |kind: &NoticeKind| matches!(kind, NoticeKind::InactiveFailed(_));
        // A directory that cannot be examined counts as present.
        let is_there = |path: &Path| exists(&*self.storage, path).unwrap_or(true);
        if self.notices().iter().any(|notice| is_failed(&notice.kind) && is_there(&notice.path)) {
            return false;
        }

        // Returns whether the log is recovered or gone.
        let recover = |log: &InactiveLog| {
            if !is_there(&log.path) {
                return true;
            }
            let result = log.recover(&self.storage);
            !is_failed(&result)
        };
        let results = map_on_threads(&self.unrecovered, self.threads, recover);
        !results.contains(&false)
    }
}
