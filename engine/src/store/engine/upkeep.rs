//! Runs the store's [jobs](crate::store::context::job), and decides which of them a change of a log has made due.
//!
//! Each change of a log schedules the partition's `Follow` job. That job applies the new records to the state in memory
//! that depends on them, and schedules any longer job that is now due. Such work is batched or retried at the next tick
//! of the store's [core](crate::logs::core).
//!
//! The coordinator keeps an index of transactional ids for each partition of `__transaction_state`, whether it leads
//! that partition or not. A *standby task* keeps such an index up to date, verified and checkpointed.

use std::sync::Arc;
#[cfg(feature = "metrics")]
use std::time::Duration;

use super::maintenance;
use crate::coordinator::{Attempt, StandbyTask};
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::logs::core::{CoreJob, JobResult, STARTUP_DELAY};
use crate::runtime::scheduler::{Due, Failure, Occasion, Runner};
use crate::store::context::context::Context;
use crate::store::context::job::{Job, Work};
use crate::store::coordinator::requests::Requests;
use crate::store::error::StoreError;
use crate::store::partition::catalog::Catalog;
use crate::store::partition::partition::Partition;
use crate::store::table::Tables;

#[cfg(feature = "metrics")]
const METRICS_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of the store that its jobs work on.
pub(crate) struct Upkeep {
    pub(crate) requests: Requests,
    pub(crate) tables: Arc<Tables>,
    #[cfg(feature = "metrics")]
    pub(crate) path: std::path::PathBuf,
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self { reason: error.to_string(), is_disk_full: matches!(error, StoreError::DiskFull(_)) }
    }
}

impl Runner<Job> for Upkeep {
    fn run(&self, job: &Job, occasion: Occasion) -> JobResult {
        let context = self.context();
        // A close runs some jobs for a last time after it has stopped the store.
        let may_work = || occasion == Occasion::Closing || context.check().is_ok();
        // A blocking call fails at once in a stopped store, and its future waits for that result.
        let runs_after_stop = job.finishes_commits() || matches!(job, Job::Stop | Job::Blocking(_));
        if !runs_after_stop && !may_work() {
            return Ok(None);
        }

        let result = self.run_job(job, occasion);
        // If the store's directory is gone, that may be why the job has failed.
        if result.is_err() {
            context.watch_directory();
        }
        match result {
            // The store has stopped, and its own error explains this failure, so do not report another.
            Err(_) if !may_work() => Ok(None),
            result => result,
        }
    }

    /// Stops the store. The job may have left its state halfway through a change, so nothing more may be written.
    fn panicked(&self, name: &'static str, reason: String) {
        // Log the panic, because setting the error below has no effect on a store that has already stopped.
        tracing::error!(job = name, reason, "a background job has panicked");
        self.context().stopped.set(StoreError::Background { task: name, reason });
    }
}

impl Upkeep {
    fn catalog(&self) -> &Catalog {
        &self.requests.catalog
    }

    fn context(&self) -> &Context {
        &self.catalog().context
    }

    fn run_job(&self, job: &Job, occasion: Occasion) -> JobResult {
        let context = self.context();
        let catalog = self.catalog();
        let coordinator = &self.requests.coordinator;

        match job {
            Job::Commit => context.executor.run(),
            Job::Blocking(queue) => context.blocking.run_queue(*queue),
            Job::Core(job) => return self.run_core_job(job, occasion),
            Job::SwitchJournal => {
                let journal = context.journal.as_ref().expect("only a journal schedules this job");
                let is_forced = false;
                context.stop_on(journal.checkpoint(is_forced))?;
            }
            Job::Serve => return Ok(coordinator.serve_once(context.now_ms()).map(Due::WallClock)),
            Job::WakeRequests => {
                catalog.state_partitions().iter().for_each(Partition::wake_waiters);
                context.alarm.notify(usize::MAX);
            }
            Job::LoadIds => {
                // Each call loads one queued partition, until there is none.
                while coordinator.load_next().is_some() {}
                return Ok(coordinator.states().next_retry_ms().map(Due::WallClock));
            }
            Job::AbortTimedOut => {
                return Ok(coordinator.abort_timed_out(context.now_ms()).map(Due::WallClock));
            }
            Job::ExpireIds => {
                return match coordinator.expire_ids(context.now_ms()) {
                    Ok(next_ms) => Ok(next_ms.map(Due::WallClock)),
                    Err(reason) => Err(Failure { reason, is_disk_full: false }),
                };
            }
            Job::WatchDirectory => context.watch_directory(),
            Job::Stop => {
                release_waiters(&self.requests);
                self.requests.offsets.stop(context);
                context.core.stop_freeing();
            }
            #[cfg(feature = "metrics")]
            Job::PublishMetrics => {
                super::metrics::publish(&self.requests, &context.core.cleaner, &self.path);
                return Ok(Some(Due::At(std::time::Instant::now() + METRICS_INTERVAL)));
            }
            Job::Partition(work, name) => {
                // The topic may have been deleted.
                let Ok(partition) = catalog.partition(&name.topic, name.partition) else { return Ok(None) };
                return match self.run_partition_job(*work, &partition, occasion) {
                    // The log was closed during the job, as happens when its topic is deleted.
                    Err(_) if partition.log().compaction.is_closed() => Ok(None),
                    result => result,
                };
            }
        }
        Ok(None)
    }

    fn run_partition_job(&self, work: Work, partition: &Partition, occasion: Occasion) -> JobResult {
        let catalog = self.catalog();
        let offsets = &self.requests.offsets;

        Ok(match work {
            Work::Follow => {
                self.follow(partition);
                None
            }
            Work::RebuildIds => {
                let next = self.run_standby_task(partition, StandbyTask::CatchUp, occasion)?;
                // The new index may need a check or a checkpoint.
                self.schedule_index_upkeep(partition);
                next
            }
            Work::VerifyIds => {
                let next = self.run_standby_task(partition, StandbyTask::Verify, occasion)?;
                // The job may have replaced a provisional index, which a fast load had built, with a complete one. The
                // coordinator keeps using the old index until `Follow` runs.
                partition.follow_soon();
                next
            }
            Work::CheckpointIdOffsets => self.checkpoint_id_offsets(partition)?,
            Work::CheckpointIds => self.run_standby_task(partition, StandbyTask::Checkpoint, occasion)?,
            Work::LoadOffsets => offsets.load(partition),
            Work::RebuildOffsets => offsets.rebuild(partition)?,
            Work::MergeOffsets => offsets.merge(catalog, partition),
            Work::CheckpointOffsets => offsets.checkpoint(catalog, partition, occasion)?,
            Work::RebuildTables | Work::MergeTables | Work::CheckPlacement | Work::CheckpointTables => {
                self.tables.work(work, partition, occasion)?
            }
        })
    }

    /// Runs a job of the core. Those that write the directory's files hold `directory`, as each change of a topic does.
    fn run_core_job(&self, job: &CoreJob, occasion: Occasion) -> JobResult {
        let context = self.context();
        let catalog = self.catalog();
        match job {
            CoreJob::CheckpointDirectory => Ok(maintenance::checkpoint(catalog).map(|()| None)?),
            CoreJob::RemovePartitions => {
                Ok(maintenance::remove_deleted_topics(catalog, &*catalog.directory()?, context.now_ms())?)
            }
            _ => context.core.run(job, occasion, &|| context.check().is_err()),
        }
    }

    // ---- following ----

    /// The `Follow` job. It does only short work, because all partitions share one thread for it.
    fn follow(&self, partition: &Partition) {
        let context = self.context();
        // Arm the log's listener first, so that any later change schedules this job again.
        partition.log().arm_listener();
        context.stop_if_poisoned(partition.log());
        context.watch_log(partition.log());
        // Commits cannot notice that the directory is gone, because they write to open files.
        context.scheduler.schedule(&Job::WatchDirectory, Due::Now);
        if context.check().is_err() {
            return;
        }
        if partition.is_transaction_state() {
            self.follow_ids(partition);
        } else if partition.topic_partition().topic == CONSUMER_OFFSETS_TOPIC {
            self.requests.offsets.follow(partition);
        }
        self.tables.follow(partition);
        if !context.options.is_read_only {
            context.core.schedule_upkeep(partition.log(), &partition.0.name);
        }
    }

    /// Brings the index of a partition of `__transaction_state` up to date. If the store serves the partition, this
    /// also schedules the jobs for its timeouts and its expiring ids.
    fn follow_ids(&self, partition: &Partition) {
        let context = self.context();
        let coordinator = &self.requests.coordinator;
        let Some(followed) = coordinator.states().followed(partition.log()) else { return };
        // `CatchUp` is due only if the index must be rebuilt or the last attempt has failed. That is long work, so
        // leave it to `RebuildIds`. Applying new records is short, so do that here.
        if followed.is_due(StandbyTask::CatchUp) {
            partition.schedule(Work::RebuildIds, Due::Now);
        } else {
            match coordinator.run_standby_task(&followed, StandbyTask::CatchUp) {
                Ok(Attempt::Done) => {}
                Ok(Attempt::Blocked) => partition.follow_soon(),
                // `RebuildIds` tries again, and reports the error if it fails too.
                Err(_) => partition.schedule(Work::RebuildIds, Due::Now),
            }
            self.schedule_index_upkeep(partition);
        }

        let Ok(shard) = coordinator.states().shard_of(partition.log()) else { return };
        let config = &context.settings.coordinator;
        if shard.needs_timeout_check() {
            context
                .scheduler
                .schedule(&Job::AbortTimedOut, context.core.after_opening(config.abort_interval_ms));
        }
        // A program may always be killed before the first interval has passed, so growth also starts the job.
        if !context.options.is_broker() && maintenance::is_expiration_due(partition) {
            context.scheduler.schedule(&Job::ExpireIds, Due::Now);
        } else if partition.log().log_end_offset().0 > 0 {
            context
                .scheduler
                .schedule(&Job::ExpireIds, context.core.after_opening(config.remove_interval_ms));
        }
    }

    fn schedule_index_upkeep(&self, partition: &Partition) {
        let Some(followed) = self.requests.coordinator.states().followed(partition.log()) else { return };
        if followed.is_due(StandbyTask::Verify) {
            // Delay the check, because it reads the whole log, and would compete with the first requests for the disk.
            partition.schedule(Work::VerifyIds, Due::At(self.context().core.opened + STARTUP_DELAY));
        }
        if followed.is_due(StandbyTask::Checkpoint) {
            partition.schedule(Work::CheckpointIds, Due::Now);
        }
        if !self.context().options.is_read_only && followed.are_id_offsets_due() {
            partition.schedule(Work::CheckpointIdOffsets, Due::Now);
        }
    }

    /// Extends the [id offsets](crate::replay::transactions::resume::id_offsets), which shortens the next load.
    fn checkpoint_id_offsets(&self, partition: &Partition) -> Result<Option<Due>, Error> {
        let Some(followed) = self.requests.coordinator.states().followed(partition.log()) else {
            return Ok(None);
        };
        let result = followed.checkpoint_id_offsets(&self.context().checkpoint_throttle);
        // If the id offsets could not be written, only an index checkpoint can shorten the next load.
        if followed.is_due(StandbyTask::Checkpoint) {
            partition.schedule(Work::CheckpointIds, Due::Now);
        }
        let is_due_again = result?;
        Ok(is_due_again.then_some(Due::Now))
    }

    /// Runs a standby task. During a close, it writes a last checkpoint instead, whichever task is given.
    fn run_standby_task(
        &self,
        partition: &Partition,
        task: StandbyTask,
        occasion: Occasion,
    ) -> Result<Option<Due>, Error> {
        let coordinator = &self.requests.coordinator;
        let Some(followed) = coordinator.states().followed(partition.log()) else { return Ok(None) };
        if occasion == Occasion::Closing {
            // A checkpoint covers only the records below the high watermark, so sync and raise that first.
            partition.log().sync()?;
            partition.advance();
            return followed.checkpoint_now().map(|_| None);
        }
        match coordinator.run_standby_task(&followed, task)? {
            Attempt::Done => Ok(None),
            Attempt::Blocked => Ok(Some(self.context().core.next_tick())),
        }
    }
}

/// Ends the requests and waits of a store that has stopped.
pub(crate) fn release_waiters(requests: &Requests) {
    requests.coordinator.shut_down();
    requests.catalog.context.alarm.notify(usize::MAX);
    requests.catalog.partitions().iter().for_each(Partition::wake_waiters);
}
