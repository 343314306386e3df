//! Logs and batches that several scenarios use.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::CoordinatorRecord;
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, Log, LogConfig, LogState};
use redrive::log_dir::{LogManager, OpenOptions};
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::error::Outcome;

pub(crate) const NOW_MS: i64 = 1_700_000_000_000;
pub(crate) const ONE_THREAD: NonZero<usize> = NonZero::<usize>::MIN;
/// The leader epoch of all batches and appends.
pub(crate) const LEADER_EPOCH: i32 = 0;
/// The broker epoch with which a log directory outside a cluster is closed.
pub(crate) const NO_BROKER_EPOCH: i64 = -1;
/// A coordinator record that takes about 200 bytes with its batch.
pub(crate) const RECORD: CoordinatorRecord<'static> =
    CoordinatorRecord { timestamp_ms: NOW_MS, key: &[b'k'; 40], value: Some(&[7; 85]) };

/// Opens or creates the partition directory `name` in `dir`.
pub(crate) fn open(dir: &Path, name: &str, clean_shutdown: bool) -> Log {
    let (topic, number) = name.split_once('-').unwrap_or((name, "0"));
    let partition = TopicPartition::new(topic, number.parse().expect("a partition number"));
    let state = LogState { clean_shutdown, now_ms: NOW_MS, ..LogState::default() };
    let opened = Log::open(Arc::new(FileSystem), &dir.join(name), partition, LogConfig::default(), &state);
    let (log, _) = opened.expect("the log opens");
    log
}

/// Opens or creates a log directory.
pub(crate) fn root(dir: &Path) -> LogManager {
    let (manager, _) =
        LogManager::open(Arc::new(FileSystem), dir, &options()).expect("the log directory opens");
    manager
}

/// Default settings, with one recovery thread.
pub(crate) fn options() -> OpenOptions<'static> {
    let config = &|_: &TopicPartition| LogConfig::default();
    OpenOptions { threads: ONE_THREAD, config, may_reset: false, now_ms: NOW_MS, progress: None }
}

/// Kafka's settings for `__transaction_state` and `__consumer_offsets`.
pub(crate) fn coordinator_config() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, segment_bytes: 100 << 20, ..LogConfig::default() }
}

/// Builds a batch of one record and about `bytes` bytes.
pub(crate) fn batch(bytes: usize) -> Outcome<Vec<u8>> {
    // The batch header, the key and the record's framing take about 75 bytes.
    let value: Vec<u8> = (0..bytes - 75).map(|i| (i * 31 % 251) as u8).collect();
    let mut builder = BatchBuilder::new(Offset(0));
    builder
        .push(&NewRecord { timestamp: NOW_MS, key: Some(b"k"), value: Some(&value), headers: &[] })?
        .leader_epoch(LEADER_EPOCH);
    Ok(builder.build()?)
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
