//! [`Logs`] as tests need it: on a clock that stands still, and with no job that runs unasked.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use redrive::compaction::LogCleanerConfig;
use redrive::internals::{LogDirRecovery, LogManager, recover_logs};
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::testing::ManualClock;
use redrive::{Durability, Error, Logs, LogsOptions};

use super::log::{Fixture, NOW};

/// Longer than the interval of the checkpoint files.
pub const CHECKPOINT_INTERVAL_MS: i64 = 6000;

/// Options in Kafka's durability mode, under which only [`Logs::compact`] compacts.
pub fn options(storage: Arc<dyn Storage>, config: LogConfig) -> LogsOptions {
    LogsOptions::new(config)
        .storage(storage)
        .durability(Durability::PageCache)
        .cleaner(LogCleanerConfig { threads: 0, ..LogCleanerConfig::default() })
        .clock(Arc::new(ManualClock::new(NOW)))
}

/// Opens a directory as `Logs` does at `now_ms`, and stops before the jobs. Dropping the result leaves the files as a kill would.
/// A refused log does not fail the call.
pub fn recovered(
    storage: &Arc<dyn Storage>,
    path: &Path,
    config: &LogConfig,
    now_ms: i64,
) -> (LogManager, LogDirRecovery) {
    let options = options(Arc::clone(storage), config.clone()).clock(Arc::new(ManualClock::new(now_ms)));
    recover_logs(path, &options.skip_refused()).expect("a log directory")
}

/// A handle in the manual mode, and its clock.
pub struct ManualLogs {
    pub logs: Logs,
    clock: Arc<ManualClock>,
}

impl ManualLogs {
    /// Opens the directory at [`NOW`].
    pub fn open(path: impl AsRef<Path>, options: LogsOptions) -> Result<Self, Error> {
        let clock = Arc::new(ManualClock::new(NOW));
        let logs = Logs::open(path, options.clock(clock.clone()).manual())?;
        Ok(Self { logs, clock })
    }

    /// Moves the clock, and runs the jobs that are then due.
    pub fn run_after(&self, elapsed_ms: i64) {
        self.clock.advance(elapsed_ms);
        self.logs.run_due_jobs().expect("the manual mode");
    }
}

impl Deref for ManualLogs {
    type Target = Logs;

    fn deref(&self) -> &Logs {
        &self.logs
    }
}

impl Fixture {
    /// The log directory that contains the partition.
    pub fn log_dir(&self) -> &Path {
        self.directory.parent().expect("a log directory")
    }

    /// Opens the partition in a handle whose threads sync it.
    pub fn open_in_logs(&self, config: &LogConfig, durability: Durability) -> (Logs, Arc<Log>) {
        let options = options(Arc::clone(&self.storage), config.clone()).durability(durability);
        let logs = Logs::open(self.log_dir(), options).expect("a log directory");
        let log = logs.log("t", 0).expect("a log");
        (logs, log)
    }

    /// Opens the partition in a handle without threads.
    pub fn open_manually(&self, config: &LogConfig, durability: Durability) -> (ManualLogs, Arc<Log>) {
        let options = options(Arc::clone(&self.storage), config.clone()).durability(durability);
        let logs = ManualLogs::open(self.log_dir(), options).expect("a log directory");
        let log = logs.log("t", 0).expect("a log");
        (logs, log)
    }
}
