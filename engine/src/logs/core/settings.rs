//! The settings of the core, and the policy that they give each of its jobs.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use super::job::{CoreJob, LogWork};
use crate::compaction::LogCleanerConfig;
use crate::runtime::scheduler::Role::{Cache, Duty, Queue};
use crate::runtime::scheduler::{Policy, WallClock};
use crate::sys::clock::Clock;

/// The longest *tick*. Ticks come at a fixed interval. When a log changes, the background work that follows from the
/// change starts at the next tick.
const TICK_MS_MAX: u64 = 100;
/// The least time between two recovery checkpoints or writes of leader epochs.
pub(super) const FLUSH_INTERVAL_MS: i64 = 1000;

/// An interval is the least time between two runs of its job.
#[derive(Clone)]
pub(crate) struct CoreSettings {
    pub(crate) clock: Arc<dyn Clock>,
    /// The longest time until a jump of the clock is noticed. It is `None` for a user's clock, which may run at any speed,
    /// and so is read at every tick.
    pub(crate) clock_sleep_max: Option<Duration>,
    /// Whether the owner's user runs the jobs, so that the core starts no thread.
    pub(crate) is_manual: bool,
    pub(crate) cleaner: LogCleanerConfig,
    /// The pause between the cleaner's checks for logs that consist mostly of superseded records.
    pub(crate) dead_data_interval_ms: u64,
    pub(crate) retention_interval_ms: i64,
    pub(crate) producer_expiration_interval_ms: i64,
    /// For Kafka's checkpoint files.
    pub(crate) checkpoint_interval_ms: i64,
    /// The least growth of a log that is worth a recovery checkpoint, or `None` to write none.
    pub(crate) recovery_checkpoint_bytes_min: Option<u64>,
    pub(crate) sync_threads: NonZero<usize>,
}

impl CoreSettings {
    /// The time between two ticks: `TICK_MS_MAX`, or the shortest of three intervals if that is less.
    pub(super) fn tick(&self) -> Duration {
        let tick_ms = TICK_MS_MAX
            .min(self.retention_interval_ms.unsigned_abs())
            .min(self.checkpoint_interval_ms.unsigned_abs())
            .min(self.dead_data_interval_ms);
        Duration::from_millis(tick_ms)
    }

    /// The tick that a change of a log waits for. It saves the threads wake-ups, so the manual mode has none.
    pub(super) fn tick_of_changes(&self) -> Option<Duration> {
        (!self.is_manual).then(|| self.tick())
    }

    pub(super) fn wall_clock(&self) -> WallClock {
        let clock = Arc::clone(&self.clock);
        let sleep_max = self.clock_sleep_max.unwrap_or_else(|| self.tick());
        WallClock { now_ms: Box::new(move || clock.now_ms()), sleep_max }
    }

    pub(crate) fn policy(&self, job: &CoreJob) -> Policy {
        match job {
            CoreJob::Sync => Policy::new("sync", "sync", Queue).on_threads(self.sync_threads.get()),
            CoreJob::CheckpointDirectory => {
                Policy::new("checkpointing offsets", "maintain", Duty).every(self.checkpoint_interval_ms)
            }
            CoreJob::CheckpointLongestLogs => self.flush_policy("checkpointing the longest logs"),
            CoreJob::RemovePartitions => {
                Policy::new("removing deleted partitions", "free", Duty).every(self.retention_interval_ms)
            }
            CoreJob::Free => Policy::new("free", "free", Duty),
            CoreJob::Partition(work, _) => self.policy_of_work(*work),
        }
    }

    fn policy_of_work(&self, work: LogWork) -> Policy {
        let maintain = |name| Policy::new(name, "maintain", Duty);
        match work {
            LogWork::Compact => {
                Policy::new("compaction", "clean", Duty).on_threads(self.cleaner.threads.max(1))
            }
            LogWork::Retention => maintain("retention").every(self.retention_interval_ms),
            LogWork::DeleteSegments => maintain("deleting segments below the log start"),
            LogWork::RemoveSegments => Policy::new("removing deleted segments", "free", Duty),
            LogWork::ExpireProducers => {
                maintain("producer expiration").every(self.producer_expiration_interval_ms)
            }
            LogWork::CheckpointLog => self.flush_policy("recovery checkpoint"),
            LogWork::WriteEpochs => maintain("writing leader epochs"),
        }
    }

    /// The policy for the checkpoints that bound the work after a crash.
    pub(crate) fn flush_policy(&self, name: &'static str) -> Policy {
        Policy::new(name, "flush", Cache).every(FLUSH_INTERVAL_MS.min(self.checkpoint_interval_ms))
    }
}
