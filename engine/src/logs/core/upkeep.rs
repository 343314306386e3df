//! Decides which of the core's [jobs](super::job) a change of a log has made due, and runs them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::core::{LogsCore, STARTUP_DELAY};
use super::job::{CoreJob, JobResult, LogWork, OwnerJob};
use super::settings::FLUSH_INTERVAL_MS;
use crate::compaction::{Interest, Step};
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::{Log, LogConfig};
use crate::runtime::scheduler::{Due, Occasion};

/// A new leader epoch is written this much later, by when the election's marker re-drive has usually ended. The syncs
/// would compete with it.
const EPOCHS_DELAY_MS: i64 = 2000;

/// Whether a log's settings permit a pass as soon as most of the log is dead, before Kafka's rules ask for one.
pub(crate) fn may_compact_early(config: &LogConfig) -> bool {
    // Early compaction would delay retention: each pass merges old records with new ones, and retention deletes only
    // whole segments.
    let has_retention =
        config.cleanup_policy.delete && (config.retention_ms >= 0 || config.retention_bytes >= 0);
    config.cleanup_policy.compact && config.min_compaction_lag_ms <= 0 && !has_retention
}

impl<J: OwnerJob> LogsCore<J> {
    /// Schedules the jobs that a log needs after a change. It does no I/O. `name` is that of the log.
    pub(crate) fn schedule_upkeep(&self, log: &Log, name: &Arc<TopicPartition>) {
        let schedule = |work, due| self.schedule_work(work, name, due);
        let needs = log.needs();

        if needs.has_segment_below_start {
            schedule(LogWork::DeleteSegments, Due::Now);
        }
        if needs.has_retention {
            schedule(LogWork::Retention, Due::Now);
        }
        if needs.has_producers {
            schedule(LogWork::ExpireProducers, Due::Now);
        }
        if self.may_checkpoint_log(log, needs.has_many_producers, Occasion::Running) {
            schedule(LogWork::CheckpointLog, Due::Now);
        }

        if self.may_have_long_tail(log) {
            self.schedule(CoreJob::CheckpointLongestLogs, self.after_opening(FLUSH_INTERVAL_MS));
        }
        if needs.has_deferred_epochs {
            schedule(LogWork::WriteEpochs, Due::WallClock(self.now_ms().saturating_add(EPOCHS_DELAY_MS)));
        }
        if let Some(due_ms) = needs.next_removal_ms {
            // The delay can be skipped, because readers hold their files open and so are not affected by an unlink.
            let skips_delay = log.reclaim_settings().skips_delete_delay;
            schedule(LogWork::RemoveSegments, if skips_delay { Due::Now } else { Due::WallClock(due_ms) });
        }
        if needs.is_compacted
            && let Some(due) = self.compaction_due(log)
        {
            schedule(LogWork::Compact, due);
        }

        self.schedule_checkpoint();
    }

    /// When the cleaner is to look at a compacted log that has changed.
    fn compaction_due(&self, log: &Log) -> Option<Due> {
        let settings = &self.settings;
        let backoff = Duration::from_millis(settings.cleaner.backoff_ms);
        let delay = match self.cleaner.interest(log) {
            Interest::None => return None,
            Interest::SealedSegments => backoff,
            Interest::DeadData => Duration::from_millis(settings.dead_data_interval_ms),
        };
        // In the manual mode, the caller decides when there is time for a pass.
        let startup = if settings.is_manual { Duration::ZERO } else { STARTUP_DELAY };
        let first_look = self.opened + startup.min(backoff);
        let now = Instant::now();
        let has_just_opened = now <= first_look + settings.tick();
        if has_just_opened {
            return Some(Due::At(first_look));
        }
        // A tick of the delay has already passed between the change and this call.
        Some(Due::At(now + delay.saturating_sub(settings.tick())))
    }

    /// Runs a job. One that takes many steps ends early once its owner `has_stopped`.
    pub(crate) fn run(&self, job: &CoreJob, occasion: Occasion, has_stopped: &dyn Fn() -> bool) -> JobResult {
        Ok(match job {
            CoreJob::Sync => {
                self.syncer.sync_due();
                None
            }
            CoreJob::CheckpointDirectory => {
                self.root().map_or(Ok(()), |root| root.checkpoint()).map(|()| None)?
            }
            CoreJob::CheckpointLongestLogs => self.checkpoint_longest_logs(has_stopped)?,
            CoreJob::RemovePartitions => self.remove_partitions(self.now_ms())?,
            CoreJob::Free => {
                // A segment's file is in use until the segment is dropped, so collect the garbage first.
                let next_look = self.garbage.collect();
                next_look.into_iter().chain(self.freeing.work()).min().map(Due::At)
            }
            CoreJob::Partition(work, name) => {
                // The partition may have been deleted. A poisoned log gets its jobs back if it is reopened.
                let log = self.root().and_then(|root| root.log(name));
                let Some(log) = log.filter(|log| !log.is_poisoned()) else { return Ok(None) };
                match self.run_on_log(*work, &log, name, occasion) {
                    // The log was deleted or reopened during the job.
                    Err(_) if log.compaction.is_closed() => None,
                    result => result?,
                }
            }
        })
    }

    fn run_on_log(
        &self,
        work: LogWork,
        log: &Arc<Log>,
        name: &Arc<TopicPartition>,
        occasion: Occasion,
    ) -> Result<Option<Due>, Error> {
        match work {
            LogWork::Compact => Ok(self.compact(log)),
            // Both do the same work, but `Retention` has a minimum interval between its runs.
            LogWork::Retention | LogWork::DeleteSegments => {
                let next = self.apply_retention(log)?;
                // `Due::At` means that a compaction pass was using the log. Retry with the job that can run again that soon.
                if let Some(retry @ Due::At(_)) = next {
                    self.schedule_work(LogWork::DeleteSegments, name, retry);
                }
                // Only `Retention` is scheduled again for the time at which the next segment expires.
                Ok(next.filter(|_| work == LogWork::Retention))
            }
            LogWork::RemoveSegments => self.remove_segments(log),
            LogWork::ExpireProducers => {
                log.remove_expired_producers(self.now_ms());
                Ok(log.next_producer_expiry_ms().map(Due::WallClock))
            }
            LogWork::CheckpointLog => self.checkpoint_log(log, occasion).map(|()| None),
            LogWork::WriteEpochs => log.write_deferred_epochs().map(|()| None),
        }
    }

    /// Runs a compaction pass if one is due.
    fn compact(&self, log: &Arc<Log>) -> Option<Due> {
        let step = self.cleaner.step(log);
        // All logs share one allowance for dead bytes, and this log may have reduced the share of others.
        for other in self.cleaner.take_logs_with_smaller_share() {
            self.schedule_work(LogWork::Compact, &Arc::new(other.topic_partition().clone()), Due::Now);
        }
        match step {
            Step::Compacted => Some(Due::Now),
            Step::Idle(next_ms) => next_ms.map(Due::WallClock),
            Step::Blocked => Some(self.next_tick()),
            Step::Postponed => None,
        }
    }

    /// Deletes the segments that are below the log start offset or exceed the limits, and returns when to do so again.
    pub(crate) fn apply_retention(&self, log: &Log) -> Result<Option<Due>, Error> {
        let now_ms = self.now_ms();
        let delete = || log.delete_old_segments(now_ms);
        // Retention must not overlap a compaction pass. If a pass is running, the result is `None`.
        let result = if log.config().cleanup_policy.compact {
            self.cleaner.between_passes(log, delete)
        } else {
            Some(delete())
        };
        match result {
            Some(Ok(_)) => Ok(log.next_retention_ms()?.map(Due::WallClock)),
            Some(Err(error)) => Err(error),
            None => Ok(Some(self.next_tick())),
        }
    }

    /// Unlinks the files of the deleted segments that are due. Their disk space is left to the `Free` job.
    fn remove_segments(&self, log: &Log) -> Result<Option<Due>, Error> {
        // Without a delay, use a time at which every deleted segment is due.
        let now_ms = if log.reclaim_settings().skips_delete_delay { i64::MAX } else { self.now_ms() };
        let mut unlinked = Vec::new();
        let result = log.try_unlink_deleted(now_ms, &self.freeing, &mut unlinked);
        for segment in unlinked {
            tracing::debug!(bytes = segment.written_size(), "freeing a deleted segment");
            self.free_later(segment);
        }
        result?;
        match log.needs().next_removal_ms {
            // A segment is still due, because compaction was replacing segment files and nothing was unlinked.
            Some(due_ms) if due_ms <= now_ms => Ok(Some(self.next_tick())),
            due_ms => Ok(due_ms.map(Due::WallClock)),
        }
    }

    /// Removes the deleted partitions and segments whose `file.delete.delay.ms` has passed at `now_ms`. On NFS, a
    /// directory stays due while its files are open, and the job's interval spaces the attempts.
    pub(crate) fn remove_partitions(&self, now_ms: i64) -> Result<Option<Due>, Error> {
        let Some(root) = self.root() else { return Ok(None) };
        let unlinked = root.unlink_deleted(now_ms, &self.freeing);
        self.schedule(CoreJob::Free, Due::Now);
        unlinked.map(|_| root.next_removal_ms().map(Due::WallClock))
    }
}
