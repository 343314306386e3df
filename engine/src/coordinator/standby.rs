//! Warm standby: keeps the index of each [followed](super::loading) log current, so that an election has little left to
//! read.
//!
//! This file has the coordinator's methods for that. [`FollowedLog`] does the work, in three
//! tasks: it catches up with the log, verifies CRCs, and writes a checkpoint of the index.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::loading::{Attempt, Election, FollowedLog, StandbyConfig, StandbyStatus, StandbyTask};
use super::shard::Leadership;
use super::state_machine::CoordinatorError;
use super::transaction_coordinator::TransactionCoordinator;
use crate::format::error::Error;
use crate::log::Log;
use crate::replay::Replay;
use crate::runtime::throttle::{SLEEP_MAX, SLEEP_MIN};
use crate::sys::cold::ColdCollect;

impl TransactionCoordinator {
    /// Keeps an index of a `__transaction_state` log current, as follower and as leader, so that an election reads only
    /// the records that the index lacks. The index follows the high watermark and starts from a checkpoint if there is
    /// one. [`run_standby_task`](Self::run_standby_task) does the work.
    ///
    /// Call this again after reopening the log. For a log that is already followed, it has no effect.
    ///
    /// # Errors
    /// [`Error::Config`] for a setting out of range.
    pub(crate) fn follow(&self, log: Arc<Log>, config: &StandbyConfig) -> Result<(), Error> {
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

    /// Like [`become_leader`](Self::become_leader), for a [followed](Self::follow) log. It does no I/O.
    ///
    /// # Errors
    /// [`Error::Config`] if the partition is not followed, and the errors of `become_leader`.
    pub(crate) fn promote(&self, partition: i32, leadership: Leadership) -> Result<bool, Error> {
        let followed =
            self.states().followed.lock().get(&partition).cloned().ok_or_else(|| Error::Config {
                reason: format!(
                    "cannot promote partition {partition}: it is not followed; call follow first"
                ),
            })?;
        let log = Arc::clone(&followed.log);
        let partition_count = self.config.partition_count;
        self.become_leader(Election { log, leadership, partition_count, replay: followed.replay() })
    }

    /// Returns the lag and checkpoint state of every followed partition.
    pub fn standby_status(&self) -> BTreeMap<i32, StandbyStatus> {
        self.states()
            .all_followed()
            .iter()
            .map(|followed| (followed.partition(), followed.status()))
            .cold_collect()
    }

    /// Runs a task on one log, and stops serving the partition if the task finds it corrupt.
    pub(crate) fn run_standby_task(
        &self,
        followed: &FollowedLog,
        task: StandbyTask,
    ) -> Result<Attempt, Error> {
        let now_ms = self.services.clock.now_ms();
        let throttle = StandbyThrottle::default();
        let pace = |bytes| throttle.pace(followed, bytes);
        let result = match task {
            StandbyTask::CatchUp => match self.states().shard_of(&followed.log) {
                // An election loads the index itself, on more threads.
                Err(CoordinatorError::CoordinatorLoadInProgress) => return Ok(Attempt::Done),
                shard => {
                    // The log has a shard only if this broker serves its partition.
                    let shard = shard.as_deref().ok();
                    followed.attempt(task, || followed.catch_up(shard, now_ms))
                }
            },
            StandbyTask::Verify => followed.attempt(task, || followed.verify(&pace)),
            StandbyTask::Checkpoint => followed.attempt(task, || followed.checkpoint(&pace)),
        };

        if let Err(error @ Error::Corrupt(_)) = &result {
            self.states().refuse(&followed.log, error);
            self.report_refusal(followed.partition(), error);
        }
        result
    }
}

/// Limits background reads to [`StandbyConfig::io_max_bytes_per_second`].
#[derive(Default)]
struct StandbyThrottle {
    /// Sleep time that was too short to be worth sleeping, carried over to the next call.
    remaining_sleep: Cell<Duration>,
}

impl StandbyThrottle {
    /// Sleeps for the time that `bytes` take at the configured rate. Breaks if the task is cancelled or the log closes.
    fn pace(&self, followed: &FollowedLog, bytes: u64) -> ControlFlow<()> {
        let mut remaining = self.remaining_sleep.take()
            + Duration::from_secs_f64(bytes as f64 / followed.config.io_max_bytes_per_second);
        while !followed.cancel.is_cancelled() && !followed.log.compaction.is_closed() {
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
    use crate::format::types::TopicPartition;
    use crate::log::{LogConfig, LogState};
    use crate::sys::io::memory::MemoryStorage;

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
