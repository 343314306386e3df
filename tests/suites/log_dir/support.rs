//! Helpers that open and fill a log directory.

use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{LogDirRecovery, LogManager, open_like_kafka};
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::testing::MemoryStorage;
use redrive::types::TopicPartition;
use redrive_tests::harness::handle::{ManualLogs, options};
use redrive_tests::harness::log::{NOW, fill};

use crate::support::open_options;

/// The clean-shutdown marker.
pub(crate) const CLEAN: &str = ".kafka_cleanshutdown";
pub(crate) const LOG_DIR: &str = "/logs";

pub(crate) fn config(_: &TopicPartition) -> LogConfig {
    LogConfig { index_interval_bytes: 0, segment_index_bytes: 4096, ..LogConfig::default() }
}

pub(crate) fn open(storage: &Arc<dyn Storage>, path: &Path) -> Result<(LogManager, LogDirRecovery), Error> {
    open_like_kafka(Arc::clone(storage), path, &open_options(2, NOW, &config))
}

pub(crate) fn partition(number: i32) -> TopicPartition {
    TopicPartition::new("t", number)
}

/// One storage twice: to inspect it and inject faults, and to open logs on it.
pub(crate) fn memory_storage() -> (MemoryStorage, Arc<dyn Storage>) {
    let memory = MemoryStorage::new();
    memory.create_directory(LOG_DIR);
    (memory.clone(), Arc::new(memory))
}

pub(crate) fn opened(storage: &Arc<dyn Storage>) -> (LogManager, LogDirRecovery) {
    open(storage, Path::new(LOG_DIR)).expect("a log directory")
}

/// Opens the log directory and creates partitions with these numbers of records.
pub(crate) fn filled(storage: &Arc<dyn Storage>, records: &[i64]) -> LogManager {
    let (manager, _) = opened(storage);
    for (number, records) in (0..).zip(records) {
        let log = create(&manager, number);
        fill(&log, *records);
    }
    manager
}

/// Like [`filled`], for a handle without threads.
pub(crate) fn filled_logs(storage: &Arc<dyn Storage>, records: &[i64]) -> ManualLogs {
    let options = options(Arc::clone(storage), config(&partition(0)));
    let logs = ManualLogs::open(LOG_DIR, options).expect("a log directory");
    for (number, records) in (0..).zip(records) {
        let log = logs.log("t", number).expect("a log");
        fill(&log, *records);
    }
    logs
}

pub(crate) fn create(manager: &LogManager, number: i32) -> Arc<Log> {
    manager.create(&partition(number), None, config(&partition(number)), NOW).expect("a log")
}

/// The log end offset of each partition.
pub(crate) fn ends(manager: &LogManager) -> Vec<i64> {
    manager.logs().iter().map(|log| log.log_end_offset().0).collect()
}

/// The epoch of a shutdown by a program that is no broker.
pub(crate) const NO_BROKER_EPOCH: i64 = -1;
