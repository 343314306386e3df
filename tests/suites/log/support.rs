//! Helpers shared by the tests of logs and log directories.

use std::num::NonZero;
use std::ops;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::io::Storage;
use redrive::log::{Log, LogConfig, LogState, ReadUpTo};
use redrive::log_dir::{LogManager, OpenOptions};
use redrive::testing::MemoryStorage;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{self as harness, Fixture, NOW, every_batch, fill, request};

pub(crate) fn open_options<'a>(
    threads: usize,
    now_ms: i64,
    config: &'a (dyn Fn(&TopicPartition) -> LogConfig + Sync),
) -> OpenOptions<'a> {
    let threads = NonZero::new(threads).expect("not 0");
    OpenOptions { threads, config, may_reset: false, now_ms, progress: None }
}

/// About three records per segment, and an index entry for each.
pub(crate) fn tiny_segments() -> LogConfig {
    LogConfig { segment_bytes: 300, index_interval_bytes: 0, ..LogConfig::default() }
}

pub(crate) fn config_for(_: &TopicPartition) -> LogConfig {
    tiny_segments()
}

pub(crate) fn test_partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

pub(crate) fn empty_storage() -> MemoryStorage {
    let storage = MemoryStorage::new();
    storage.create_directory("/r");
    storage
}

pub(crate) fn open_log(storage: &MemoryStorage, config: LogConfig, state: &LogState) -> Result<Log, Error> {
    let storage = Arc::new(storage.clone());
    Ok(Log::open(storage, Path::new("/r/t-0"), test_partition(), config, state)?.0)
}

pub(crate) fn clean_shutdown() -> LogState {
    LogState { clean_shutdown: true, ..LogState::default() }
}

pub(crate) fn open_manager(storage: Arc<dyn Storage>, path: &Path) -> LogManager {
    LogManager::open(storage, path, &open_options(1, 1, &config_for)).expect("a log directory").0
}

pub(crate) fn create_log(manager: &LogManager) -> Arc<Log> {
    manager.create(&test_partition(), None, tiny_segments(), 1).expect("a log")
}

pub(crate) fn record_at(offset: i64, timestamp: i64) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(offset));
    let record = NewRecord { timestamp, key: None, value: Some(b"v"), headers: &[] };
    builder.push(&record).expect("a record").leader_epoch(2);
    builder.build().expect("a batch")
}

/// Appends records with these timestamps.
pub(crate) fn append_timestamps(log: &Log, timestamps: ops::Range<i64>) {
    for timestamp in timestamps {
        log.append_as_leader(&mut record_at(0, timestamp), &request(2, 1000)).expect("an append");
    }
}

/// Copies the files, as a killed process would leave them.
pub(crate) fn copy_files(storage: &MemoryStorage) -> MemoryStorage {
    let copy = empty_storage();
    for directory in ["/r", "/r/t-0"] {
        for entry in storage.list(Path::new(directory)).unwrap_or_default() {
            let path = Path::new(directory).join(&entry.name);
            if let Some(bytes) = storage.content(&path) {
                copy.write(path, bytes);
            }
        }
    }
    copy.create_directory("/r/t-0");
    copy
}

pub(crate) fn bytes_at(log: &Log, offset: i64) -> usize {
    log.read(Offset(offset), 1 << 20, ReadUpTo::LogEnd, true).expect("a read").bytes.len()
}

/// Calls `attempt` with a fresh copy of the storage and an increasing number of allowed operations, until it succeeds.
pub(crate) fn killed_at_every_change(
    storage: &MemoryStorage,
    mut attempt: impl FnMut(&MemoryStorage, usize) -> bool,
) {
    let mut number = 0;
    while !attempt(&copy_files(storage), number) {
        number += 1;
    }
    assert!(number > 5, "{number} changes");
}

pub(crate) fn small_segments() -> LogConfig {
    LogConfig { segment_bytes: 600, ..every_batch() }
}

/// Writes and closes a log with these segments, filled with one-record batches.
pub(crate) fn write_closed_log(dir: &Fixture, bases: &[i64], end: i64) {
    let log = dir.open(&every_batch());
    if bases[0] > 0 {
        log.truncate_fully_and_start_at(Offset(bases[0]), None, NOW).expect("restarted");
    }
    for next in bases[1..].iter().chain([&end]) {
        fill(&log, next - log.log_end_offset().0);
        if *next < end || bases.last() == Some(&end) {
            log.roll(NOW).expect("rolled");
        }
    }
    assert_eq!(harness::bases(&log), bases);
    log.close().expect("closed");
}
