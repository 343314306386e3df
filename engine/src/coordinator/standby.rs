//! Warm standby: keeps the index of each [followed](super::loading) log current, so that an election has little left to
//! read.
//!
//! This file has the coordinator's methods for that, and their background loop. [`FollowedLog`] does the work, in three
//! tasks: it catches up with the log, verifies CRCs, and writes a checkpoint of the index.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::loading::{Attempt, Election, FollowedLog, StandbyConfig, StandbyStatus, StandbyTask};
use super::services::catch_panic;
use super::shard::Leadership;
use super::state_machine::CoordinatorError;
use super::transaction_coordinator::{POLL_INTERVAL, TransactionCoordinator};
use crate::cold::ColdCollect;
use crate::error::Error;
use crate::log::Log;
use crate::replay::Replay;
use crate::throttle::{SLEEP_MAX, SLEEP_MIN};

impl TransactionCoordinator {
    /// Keeps an index of a `__transaction_state` log current, as follower and as leader, so that an election reads only
    /// the records that the index lacks. The index follows the high watermark and starts from a checkpoint if there is
    /// one. [`run_standby`](Self::run_standby) does the work.
    ///
    /// Call this again after reopening the log. For a log that is already followed, it has no effect.
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use redrive::{Error, coordinator::*, log::Log};
    /// fn take_over(coordinator: &TransactionCoordinator, log: Arc<Log>, epoch: i32) -> Result<(), Error> {
    ///     let partition = log.topic_partition().partition;
    ///     coordinator.follow(log, &StandbyConfig::default())?;
    ///     coordinator.catch_up();
    ///     println!("lag: {}", coordinator.standby_status()[&partition].lag);
    ///     coordinator.promote(partition, Leadership::new(epoch))?;
    ///     coordinator.load_next();
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] for a setting out of range.
    pub fn follow(&self, log: Arc<Log>, config: &StandbyConfig) -> Result<(), Error> {
        let rate = config.io_max_bytes_per_second;
        if rate.is_nan() || rate < 1.0 {
            let reason = format!("the standby's io_max_bytes_per_second is {rate}; set it to at least 1");
            return Err(Error::Config { reason });
        }

        let mut all = self.states().followed.lock();
        let partition = log.topic_partition().partition;
        if all.get(&partition).is_some_and(|followed| Arc::ptr_eq(&followed.log, &log)) {
            return Ok(());
        }

        // Opening a replay counts the available cores, which takes longer than a warm election. So open only the first,
        // and copy it for the other logs.
        let replay = match all.values().next() {
            Some(other) => other.replay(),
            None => Replay::open(log.storage(), Vec::<PathBuf>::new())?,
        };

        let replaced = all.insert(partition, Arc::new(FollowedLog::new(log, config.clone(), replay)));
        drop(all);
        if let Some(replaced) = replaced {
            replaced.cancel.cancel();
        }
        Ok(())
    }

    /// Resigns from a partition and releases its log and index. Call this before deleting the log.
    pub fn unfollow(&self, partition: i32) {
        // Without the epoch of a new leader, the resignation is unconditional.
        let new_leader_epoch = None;
        self.resign(partition, new_leader_epoch);
        let removed = self.states().followed.lock().remove(&partition);
        if let Some(removed) = removed {
            removed.cancel.cancel();
        }
    }

    /// Like [`become_leader`](Self::become_leader), for a [followed](Self::follow) log. It does no I/O.
    ///
    /// # Errors
    /// [`Error::Config`] if the partition is not followed, and the errors of `become_leader`.
    pub fn promote(&self, partition: i32, leadership: Leadership) -> Result<bool, Error> {
        let followed =
            self.states().followed.lock().get(&partition).cloned().ok_or_else(|| Error::Config {
                reason: format!(
                    "cannot promote partition {partition}: it is not followed; call follow first"
                ),
            })?;
        let log = Arc::clone(&followed.log);
        let partition_count = self.config.partition_count;
        self.become_leader(Election {
            log,
            leadership,
            partition_count,
            replay: followed.replay(),
            priority: 0,
        })
    }

    /// Returns the lag and checkpoint state of every followed partition.
    pub fn standby_status(&self) -> BTreeMap<i32, StandbyStatus> {
        self.states()
            .all_followed()
            .iter()
            .map(|followed| (followed.partition(), followed.status()))
            .cold_collect()
    }

    /// Advances every followed log's index to its high watermark, and rebuilds it after a compaction or truncation.
    /// The index of a served partition may lag by up to 1,024 offsets. This writes nothing.
    pub fn catch_up(&self) {
        self.run_on_all(StandbyTask::CatchUp);
    }

    /// Runs [`catch_up`](Self::catch_up), checks the CRCs of segments that checkpoints let loads skip, and writes the
    /// checkpoints that are due. The checks and writes are throttled, so this can be slow. It keeps catching up
    /// while they wait.
    ///
    /// A corrupt partition is refused. Other failures are retried after 10 s; see [`StandbyStatus::error`].
    pub fn maintain_standby(&self) {
        for task in [StandbyTask::CatchUp, StandbyTask::Verify, StandbyTask::Checkpoint] {
            self.run_on_all(task);
        }
    }

    fn run_on_all(&self, task: StandbyTask) {
        let throttle = StandbyThrottle::catching_up(self);
        for followed in self.states().all_followed() {
            if followed.is_backing_off(task, self.services.clock.now_ms()) {
                continue;
            }
            if let Err(error) = self.run_throttled(&followed, task, &throttle) {
                tracing::warn!(partition = followed.partition(), ?task, %error, "standby task failed");
            }
        }
    }

    /// Runs one task of [`maintain_standby`](Self::maintain_standby), for a `Store`, which schedules the tasks itself.
    pub(crate) fn run_standby_task(
        &self,
        followed: &FollowedLog,
        task: StandbyTask,
    ) -> Result<Attempt, Error> {
        self.run_throttled(followed, task, &StandbyThrottle::default())
    }

    /// Runs a task on one log, and stops serving the partition if the task finds it corrupt.
    fn run_throttled(
        &self,
        followed: &FollowedLog,
        task: StandbyTask,
        throttle: &StandbyThrottle<'_>,
    ) -> Result<Attempt, Error> {
        let now_ms = self.services.clock.now_ms();
        let pace = |bytes| throttle.pace(followed, bytes);
        let result = match task {
            StandbyTask::CatchUp => match self.states().shard_of(&followed.log) {
                // An election loads the index itself, on more threads.
                Err(CoordinatorError::CoordinatorLoadInProgress) => return Ok(Attempt::Done),
                shard => {
                    // The log has a shard only if this broker serves its partition.
                    let shard = shard.as_deref().ok();
                    followed.attempt(task, now_ms, || followed.catch_up(shard, now_ms))
                }
            },
            StandbyTask::Verify => followed.attempt(task, now_ms, || followed.verify(&pace)),
            StandbyTask::Checkpoint => followed.attempt(task, now_ms, || followed.checkpoint(&pace)),
        };

        if let Err(error @ Error::Corrupt(_)) = &result {
            self.states().refuse(&followed.log, error);
            self.report_refusal(followed.partition(), error);
        }
        result
    }

    /// Runs [`maintain_standby`](Self::maintain_standby) ten times a second until [`shut_down`](Self::shut_down). Give
    /// it one thread.
    pub fn run_standby(&self) {
        while self.check_running().is_ok() {
            // Waiting first leaves the cores to the elections at startup.
            self.following.wait(POLL_INTERVAL);
            catch_panic("run_standby", || self.maintain_standby());
        }
    }

    /// Writes a checkpoint, unthrottled, for each followed log that has none or has grown by more than 1/128 since.
    /// Returns the bytes written. For a clean shutdown, call it after [`shut_down`](Self::shut_down) and before closing
    /// the logs. It waits for running compaction passes.
    ///
    /// # Errors
    /// The first error, after all partitions were tried. The next load is then slower, but nothing is lost.
    pub fn write_checkpoints(&self) -> Result<u64, Error> {
        // Collect first, because `sum` stops at the first error.
        let results: Vec<_> =
            self.states().all_followed().iter().map(|followed| followed.checkpoint_now()).collect();
        results.into_iter().sum()
    }
}

/// Limits background reads to [`StandbyConfig::io_max_bytes_per_second`].
#[derive(Default)]
struct StandbyThrottle<'a> {
    /// The coordinator whose indexes this thread must keep current during the reads. It is `None` for a `Store`, which
    /// schedules that work itself.
    coordinator: Option<&'a TransactionCoordinator>,
    /// Sleep time that was too short to be worth sleeping, carried over to the next call.
    remaining_sleep: Cell<Duration>,
    /// When the indexes were last brought up to date.
    caught_up: Cell<Option<Instant>>,
}

impl<'a> StandbyThrottle<'a> {
    /// Creates a throttle that regularly interrupts its sleep to bring the coordinator's indexes up to date.
    fn catching_up(coordinator: &'a TransactionCoordinator) -> Self {
        Self {
            coordinator: Some(coordinator),
            remaining_sleep: Cell::default(),
            caught_up: Cell::new(Some(Instant::now())),
        }
    }

    /// Sleeps for the time that `bytes` take at the configured rate. Breaks if the task is cancelled or the log closes.
    fn pace(&self, followed: &FollowedLog, bytes: u64) -> ControlFlow<()> {
        let mut remaining = self.remaining_sleep.take()
            + Duration::from_secs_f64(bytes as f64 / followed.config.io_max_bytes_per_second);
        while !followed.cancel.is_cancelled() && !followed.log.compaction.is_closed() {
            if let Some(coordinator) = self.coordinator
                && self.caught_up.get().is_some_and(|caught_up| caught_up.elapsed() >= POLL_INTERVAL)
            {
                coordinator.catch_up();
                self.caught_up.set(Some(Instant::now()));
            }

            // Another thread is waiting for this task to release the log, so do not sleep.
            if followed.log.compaction.is_hurried() {
                return ControlFlow::Continue(());
            }
            if remaining < SLEEP_MIN {
                self.remaining_sleep.set(remaining);
                return ControlFlow::Continue(());
            }

            std::thread::sleep(remaining.min(SLEEP_MAX));
            remaining = remaining.saturating_sub(SLEEP_MAX);
        }
        ControlFlow::Break(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::mpsc;
    use std::thread;

    use super::*;
    use crate::io::memory::MemoryStorage;
    use crate::log::{LogConfig, LogState};
    use crate::types::TopicPartition;

    #[test]
    fn a_checkpoint_is_not_throttled_while_a_start_or_a_close_waits_for_its_log() -> Result<(), Error> {
        let memory = MemoryStorage::new();
        memory.create_directory("/logs");
        let directory = Path::new("/logs/__transaction_state-0");
        let partition = TopicPartition::new("__transaction_state", 0);
        let log_config = LogConfig { segment_index_bytes: 1200, ..LogConfig::default() };
        let (log, _) = Log::open(Arc::new(memory), directory, partition, log_config, &LogState::default())?;
        let replay = Replay::open(log.storage(), Vec::<PathBuf>::new())?;
        let config = StandbyConfig { io_max_bytes_per_second: 1.0, ..StandbyConfig::default() };
        let followed = FollowedLog::new(Arc::new(log), config, replay);

        let (sender, receiver) = mpsc::channel();
        let paced = thread::scope(|scope| {
            // At this rate, the bytes take an hour.
            scope
                .spawn(|| sender.send(StandbyThrottle::default().pace(&followed, 3600)).expect("a receiver"));
            let paced = followed.log.compaction.hurry(|| receiver.recv_timeout(Duration::from_secs(30)));
            followed.cancel.cancel();
            paced
        });
        assert_eq!(paced, Ok(ControlFlow::Continue(())));
        Ok(())
    }
}
