//! Logs and batches that several scenarios use.

use std::fs;
use std::num::NonZero;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord};
use redrive::compaction::LogCleanerConfig;
use redrive::internals::{CoordinatorBatches, CoordinatorRecord};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::files::layout::{CLEAN_SHUTDOWN, RECOVERY_POINTS};
use redrive::testing::ManualClock;
use redrive::types::{Offset, ProducerId};
use redrive::{Durability, Logs, LogsOptions};

use crate::error::Outcome;

pub(crate) const NOW_MS: i64 = 1_700_000_000_000;
pub(crate) const ONE_THREAD: NonZero<usize> = NonZero::<usize>::MIN;
/// The leader epoch of all batches and appends.
pub(crate) const LEADER_EPOCH: i32 = 0;
/// A coordinator record that takes about 200 bytes with its batch.
pub(crate) const RECORD: CoordinatorRecord<'static> =
    CoordinatorRecord { timestamp_ms: NOW_MS, key: &[b'k'; 40], value: Some(&[7; 85]) };

/// Options under which the logs do only what a scenario asks for: no cleaner runs, and the clock stands still. The mode is
/// `PageCache`, as in Kafka. No descriptor cache is used, so that the results do not depend on `ulimit`.
pub(crate) fn options(config: LogConfig) -> LogsOptions {
    LogsOptions::new(config)
        .durability(Durability::PageCache)
        .cleaner(LogCleanerConfig { threads: 0, ..LogCleanerConfig::default() })
        .clock(Arc::new(ManualClock::new(NOW_MS)))
        .storage(Arc::new(FileSystem))
}

/// Lets this process open as many files as it may, and returns that number.
pub(crate) fn raise_descriptor_limit() -> Outcome<u64> {
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
    Ok(descriptors)
}

/// Opens or creates a log directory that has no threads.
pub(crate) fn open_root(dir: &Path, config: LogConfig) -> Logs {
    Logs::open(dir, options(config).manual()).expect("the log directory opens")
}

/// A log that keeps its log directory open.
pub(crate) struct OpenLog {
    log: Arc<Log>,
    root: Logs,
}

impl Deref for OpenLog {
    type Target = Arc<Log>;

    fn deref(&self) -> &Arc<Log> {
        &self.log
    }
}

impl OpenLog {
    pub(crate) fn close(self) -> Outcome {
        Ok(self.root.close()?)
    }
}

/// Opens or creates the partition `name`, such as `log-0`, in the log directory `dir`.
pub(crate) fn open_log(dir: &Path, name: &str) -> OpenLog {
    open_log_with(dir, name, LogConfig::default())
}

/// Like [`open_log`], with other settings than the default ones.
pub(crate) fn open_log_with(dir: &Path, name: &str, config: LogConfig) -> OpenLog {
    let (topic, number) = name.rsplit_once('-').expect("a topic and a partition");
    let root = open_root(dir, config);
    let log = root.log(topic, number.parse().expect("a partition number")).expect("the log opens");
    OpenLog { log, root }
}

/// Leaves a closed log directory as after a kill before the first flush.
pub(crate) fn forget_shutdown(dir: &Path) -> Outcome {
    Ok([CLEAN_SHUTDOWN, RECOVERY_POINTS].iter().try_for_each(|name| fs::remove_file(dir.join(name)))?)
}

/// Has `write` fill a temporary log directory, and moves only its partition `name` into `dir`. Both a store and `Logs` can
/// then open `dir` as their own.
pub(crate) fn import_partition(dir: &Path, name: &str, write: impl FnOnce(&Path) -> Outcome) -> Outcome {
    fs::create_dir_all(dir)?;
    let staged = tempfile::tempdir_in(dir)?;
    write(staged.path())?;
    Ok(fs::rename(staged.path().join(name), dir.join(name))?)
}

/// Kafka's settings for `__transaction_state` and `__consumer_offsets`.
pub(crate) fn coordinator_config() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, segment_bytes: 100 << 20, ..LogConfig::default() }
}

/// A record without headers.
pub(crate) fn record<'a>(timestamp: i64, key: &'a [u8], value: &'a [u8]) -> NewRecord<'a> {
    NewRecord { timestamp, key: Some(key), value: Some(value), headers: &[] }
}

/// Builds a transaction's marker as a batch.
pub(crate) fn marker_batch(
    offset: Offset,
    producer_id: ProducerId,
    epoch: i16,
    committed: bool,
) -> Outcome<Vec<u8>> {
    let no_sequence = -1;
    let mut builder = BatchBuilder::new(offset);
    builder.producer(producer_id, epoch, no_sequence).transactional().control().leader_epoch(LEADER_EPOCH);
    builder.push_marker(NOW_MS, EndTransactionMarker { committed, coordinator_epoch: 0 })?;
    Ok(builder.build()?)
}

/// Builds a batch of one record and about `bytes` bytes.
pub(crate) fn batch(bytes: usize) -> Outcome<Vec<u8>> {
    // The batch header, the key and the record's framing take about 75 bytes.
    let value: Vec<u8> = (0..bytes - 75).map(|i| (i * 31 % 251) as u8).collect();
    let mut builder = BatchBuilder::new(Offset(0));
    builder.push(&record(NOW_MS, b"k", &value))?.leader_epoch(LEADER_EPOCH);
    Ok(builder.build()?)
}

/// Returns the batches that a coordinator writes for `count` copies of [`RECORD`].
pub(crate) fn coordinator_batches(count: usize) -> Outcome<CoordinatorBatches> {
    let mut batches = CoordinatorBatches::new(Offset(0), LEADER_EPOCH);
    for _ in 0..count {
        batches.push(NOW_MS, RECORD.key, RECORD.value)?;
    }
    Ok(batches)
}

/// Sets the batch's base offset and appends it as a follower.
pub(crate) fn append_at(log: &Log, batch: &mut [u8], offset: i64) {
    batch[..8].copy_from_slice(&offset.to_be_bytes());
    log.append_as_follower(batch, LEADER_EPOCH, NOW_MS).expect("an append");
}

/// Lists the files below `dir` with an extension.
pub(crate) fn files(dir: &Path, extension: &str) -> Outcome<Vec<PathBuf>> {
    let mut files = crate::data::files_below(dir)?;
    files.retain(|file| file.extension().is_some_and(|own| own == extension));
    Ok(files)
}

/// Appends about `bytes` of 1 KiB batches from 16 idempotent producers, with rising timestamps.
pub(crate) fn fill(log: &Log, bytes: u64) -> Outcome {
    let end = log.size() + bytes;
    while log.size() < end {
        let mut batches = Vec::new();
        for offset in (log.log_end_offset().0..).take(64) {
            let record =
                NewRecord { timestamp: NOW_MS + offset, value: Some(&[7; 954]), ..NewRecord::default() };
            // The producers take turns, one batch each.
            let producer_id = ProducerId(offset % 16);
            let producer_epoch = 0;
            let sequence = (offset / 16) as i32;
            let mut builder = BatchBuilder::new(Offset(offset));
            builder.producer(producer_id, producer_epoch, sequence).push(&record)?.leader_epoch(LEADER_EPOCH);
            batches.extend(builder.build()?);
        }
        log.append_as_follower(&batches, LEADER_EPOCH, NOW_MS)?;
    }
    Ok(())
}
