//! The steps of a close, and the catch-up after a lifetime that has had none.
//!
//! A program may always end before any background job has run. So these calls run the jobs that free disk space on the
//! caller's thread, which bounds the disk use of such a program. An owner calls `quiesce`, `reclaim_disk_space` and `close`,
//! and does its own last work between them.

use std::sync::Arc;

use super::core::LogsCore;
use super::job::{CoreJob, LogWork, OwnerJob};
use crate::format::error::Error;
use crate::format::types::NO_BROKER_EPOCH;
use crate::log::journal::Journal;
use crate::log::{Log, create_owed_markers};
use crate::log_dir::LogManager;
use crate::runtime::scheduler::{Due, Occasion};

impl<J: OwnerJob> LogsCore<J> {
    /// Compacts the overdue logs, and schedules retention.
    pub(crate) fn catch_up_after_crash(&self) {
        let logs = self.logs();
        self.cleaner.after_crash(&logs);
        for log in logs.iter().filter(|log| log.segments_count() > 1 && log.needs().has_retention) {
            self.schedule(job_of(LogWork::Retention, log), Due::Now);
        }
    }

    /// Ends the background runs of the selected jobs for good. They must include those that
    /// [free disk space](CoreJob::frees_disk_space).
    pub(crate) fn quiesce(&self, is_retired: fn(&J) -> bool) {
        self.scheduler.retire(is_retired);
        self.cleaner.interrupt(|| self.scheduler.wait_for_retired());
    }

    /// Gives the jobs that free disk space a last run. Retention covers the `changed` logs, and compaction those `to_compact`.
    pub(crate) fn reclaim_disk_space(&self, changed: &[Arc<Log>], to_compact: Option<Vec<Arc<Log>>>) {
        let logs = self.logs();
        for log in logs.iter().filter(|log| log.needs().has_segment_below_start) {
            self.run_last(LogWork::DeleteSegments, log);
        }
        for log in changed.iter().filter(|log| log.needs().has_retention) {
            self.run_last(LogWork::Retention, log);
        }

        if let Some(to_compact) = to_compact {
            self.cleaner.before_close(to_compact);
        }
        for log in logs.iter().filter(|log| log.needs().next_removal_ms.is_some()) {
            self.run_last(LogWork::RemoveSegments, log);
        }
    }

    /// Writes a log's recovery checkpoint, if that shortens an open after a later crash.
    pub(crate) fn checkpoint_before_close(&self, log: &Log) {
        if self.may_checkpoint_log(log, log.needs().has_many_producers, Occasion::Closing) {
            self.run_last(LogWork::CheckpointLog, log);
        }
    }

    /// Ends all jobs, closes the `journal` and the logs, marks a clean shutdown and unlocks the directory. The owner must have
    /// dropped its own references to the directory. An error in `health` is reported ahead of one that follows from it.
    pub(crate) fn close<E: From<Error>>(
        &self,
        journal: Option<&Journal>,
        health: Result<(), E>,
    ) -> Result<(), E> {
        self.cleaner.stop();
        self.scheduler.close();
        self.stop_freeing();
        // This completes the flushes of rolled segments, and the tickets of the last appends. A bare log takes further appends
        // until its own close, which then syncs those.
        self.syncer.sync_waiting_once();

        let root = self.root.lock().take().expect("a directory is closed once");
        let logs = root.logs();
        let closed = close_files(root, journal);
        // Handles may outlive their owner, and keep its logs alive. Those logs must not keep the directory locked, or
        // touch their files after a failed close.
        for log in &logs {
            if closed.is_err() {
                log.retire();
            }
            log.leave_syncer();
        }
        // Empty the syncer's queue, because a log that is still in it would never be freed.
        self.syncer.sync_waiting();
        // Nor must they keep the space of the files that the next owner deletes.
        self.files.close_idle();
        create_owed_markers(&logs).map_err(E::from).and(health).and(closed.map_err(E::from))
    }

    /// Runs one of a log's jobs for the last time, on this thread.
    fn run_last(&self, work: LogWork, log: &Log) {
        self.scheduler.run_here(&job_of(work, log).into(), Occasion::Closing);
    }
}

fn job_of(work: LogWork, log: &Log) -> CoreJob {
    CoreJob::Partition(work, Arc::new(log.topic_partition().clone()))
}

/// Closes the journal and the logs, and marks a clean shutdown.
fn close_files(root: Arc<LogManager>, journal: Option<&Journal>) -> Result<(), Error> {
    let Some(journal) = journal else {
        return Arc::into_inner(root).map_or(Ok(()), |root| root.close(NO_BROKER_EPOCH));
    };
    // Have the journal record the values of each log that have no checksum elsewhere, such as its start offset.
    let values_queued = root.queue_facts();
    let logs_synced = journal.sync_logs(root.threads);

    match Arc::into_inner(root) {
        // Once the logs are synced, they and the journal can be closed concurrently.
        Some(root) if logs_synced.is_ok() && values_queued.is_ok() => {
            root.close_beside(NO_BROKER_EPOCH, &|| journal.close())
        }
        // Close only the journal, and mark no clean shutdown. If the sync has failed, closing the journal returns
        // that error again. The directory stays locked until the journal is closed.
        _ => journal.close().and(values_queued),
    }
}
