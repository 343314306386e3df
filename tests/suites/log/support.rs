//! Helpers shared by the tests of logs and log directories.
//!
//! The tests also use `redrive_tests::harness::log`. There, `places` gives a directory in memory and one on disk,
//! `lead` and `follow` append as a leader and as a follower, and `bounds` lists the first and last offset of each
//! batch. Dropping a log without closing it simulates a crash of the process.

use std::io::ErrorKind;
use std::num::NonZero;
use std::ops;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redrive::Error;
use redrive::batch::{BatchBuilder, Limits, NewRecord};
use redrive::compaction::{Cleaner, CleaningReport};
use redrive::internals::index::AbortedTransaction;
use redrive::internals::{LogState, OpenOptions};
use redrive::io::Storage;
use redrive::log::{Log, LogConfig, LogRecovery, ReadUpTo};
use redrive::testing::{Fault, MemoryStorage};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, cleanable_from, every_batch, fill, first, places, produced, range,
    request, with_map_for,
};
use redrive_tests::logs::BatchSpec;

// How a log stopped: the values of `LogState::clean_shutdown`.
pub(crate) const CLEAN_SHUTDOWN: bool = true;
pub(crate) const CRASH: bool = false;

// Whether a read returns its first batch whole, even if that exceeds the byte limit.
pub(crate) const AT_LEAST_ONE: bool = true;
pub(crate) const STRICT_LIMIT: bool = false;

// The outcome that a marker records.
pub(crate) const COMMIT: bool = true;
pub(crate) const ABORT: bool = false;

// Positions in a batch. The CRC covers the bytes from the attributes on.
pub(crate) const BASE_OFFSET_FIELD: ops::Range<usize> = 0..8;
pub(crate) const LENGTH_FIELD: ops::Range<usize> = 8..12;
pub(crate) const LEADER_EPOCH_FIELD: ops::Range<usize> = 12..16;
pub(crate) const MAGIC_AT: usize = 16;
pub(crate) const ATTRIBUTES_FIELD: ops::Range<usize> = 21..23;
pub(crate) const LAST_OFFSET_DELTA_FIELD: ops::Range<usize> = 23..27;
pub(crate) const RECORD_COUNT_FIELD: ops::Range<usize> = 57..61;
pub(crate) const HEADER_BYTES: usize = 61;
/// A byte in the first record of a batch.
pub(crate) const IN_FIRST_RECORD: usize = 70;

// The size of an entry in each kind of index.
pub(crate) const OFFSET_ENTRY_BYTES: usize = 8;
pub(crate) const TIME_ENTRY_BYTES: usize = 12;
pub(crate) const ABORT_ENTRY_BYTES: usize = 34;
/// The position of the marker's offset in a transaction index entry.
pub(crate) const ABORT_MARKER_FIELD: ops::Range<usize> = 18..26;

pub(crate) const NO_TIMESTAMP: i64 = -1;
/// The default of `producer.id.expiration.ms`.
pub(crate) const DAY_MS: i64 = 86_400_000;
/// The epoch that a clean shutdown records.
pub(crate) const BROKER_EPOCH: i64 = 1;
/// The file that [`Log::checkpoint_recovery`] writes.
pub(crate) const RECOVERY_CHECKPOINT: &str = "redrive-recovery-checkpoint";
/// Asks [`Log::checkpoint_recovery`] for a checkpoint however little the log has grown.
pub(crate) const ANY_GROWTH: u64 = 0;
/// Injecting this replaces a file's earlier fault, so that the file works again.
pub(crate) const HARMLESS_FAULT: Fault = Fault::ShortReads(1 << 20);

/// Ends the failures that [`MemoryStorage::refuse_from`] began.
pub(crate) fn stop_refusing(storage: &MemoryStorage) {
    let never = usize::MAX;
    storage.refuse_from(never, ErrorKind::Other);
}

/// Counts the calls of a storage whose names pass the filter.
pub(crate) fn counting(
    storage: Arc<dyn Storage>,
    is_counted: fn(&str) -> bool,
) -> (Arc<dyn Storage>, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    let storage = hooked(storage, move |call, _| {
        counter.fetch_add(usize::from(is_counted(call)), Ordering::Relaxed);
        Ok(())
    });
    (storage, count)
}

/// While the returned flag is set, fails the calls whose name and path pass the filter.
pub(crate) fn failing(
    storage: Arc<dyn Storage>,
    error: ErrorKind,
    is_affected: fn(&str, &str) -> bool,
) -> (Arc<dyn Storage>, Arc<AtomicBool>) {
    let is_failing = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_failing);
    let storage = hooked(storage, move |call, path| {
        let fails = flag.load(Ordering::Acquire) && is_affected(call, &path.to_string_lossy());
        if fails { Err(error.into()) } else { Ok(()) }
    });
    (storage, is_failing)
}

/// Names the five numbers that [`produced`] takes.
pub(crate) struct ProducerBatch {
    producer_id: i64,
    epoch: i16,
    sequence: i32,
    records: usize,
    base_offset: i64,
}

/// Starts a producer's batch of one record. Its epoch, sequence and base offset are 0 unless they are set.
pub(crate) fn from_producer(producer_id: i64) -> ProducerBatch {
    ProducerBatch { producer_id, epoch: 0, sequence: 0, records: 1, base_offset: 0 }
}

impl ProducerBatch {
    pub(crate) fn epoch(self, epoch: i16) -> Self {
        Self { epoch, ..self }
    }

    pub(crate) fn sequence(self, sequence: i32) -> Self {
        Self { sequence, ..self }
    }

    pub(crate) fn records(self, records: usize) -> Self {
        Self { records, ..self }
    }

    pub(crate) fn at(self, base_offset: i64) -> Self {
        Self { base_offset, ..self }
    }

    pub(crate) fn batch(self) -> BatchSpec {
        produced(self.base_offset, self.records, self.producer_id, self.epoch, self.sequence)
    }
}

/// A transaction index entry, in plain numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Abort {
    pub(crate) producer: i64,
    /// The offset of the transaction's first record.
    pub(crate) first: i64,
    /// The offset of its ABORT marker.
    pub(crate) marker: i64,
    /// The last stable offset after that marker.
    pub(crate) stable: i64,
}

impl From<AbortedTransaction> for Abort {
    fn from(entry: AbortedTransaction) -> Self {
        Self {
            producer: entry.producer_id.0,
            first: entry.first_offset.0,
            marker: entry.last_offset.0,
            stable: entry.last_stable_offset.0,
        }
    }
}

/// Every transaction index entry. Asserts that each is stored in its marker's segment.
pub(crate) fn aborts(log: &Log) -> Vec<Abort> {
    let view = log.view();
    let segments = view.segments();
    let mut found = Vec::new();
    for (number, segment) in segments.iter().enumerate() {
        let next = segments.get(number + 1).map_or(i64::MAX, |next| next.base_offset().0);
        for entry in segment.aborted_transactions().expect("entries") {
            let marker = entry.last_offset.0;
            let base = segment.base_offset().0;
            assert!((base..next).contains(&marker), "the marker at {marker} is not in the segment {base}");
            found.push(Abort::from(entry));
        }
    }
    found
}

/// Damage to a transaction index that has one entry.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum IndexDamage {
    Missing,
    PartialEntry,
    UnknownVersion,
    MarkerBelowBase,
}

impl IndexDamage {
    pub(crate) const ALL: [Self; 4] =
        [Self::Missing, Self::PartialEntry, Self::UnknownVersion, Self::MarkerBelowBase];

    pub(crate) fn apply(self, dir: &Fixture, name: &str) {
        match self {
            Self::Missing => dir.remove(name),
            Self::PartialEntry => dir.edit(name, |bytes| bytes.truncate(ABORT_ENTRY_BYTES - 1)),
            // An entry starts with a version of two bytes.
            Self::UnknownVersion => dir.edit(name, |bytes| bytes[1] = 1),
            Self::MarkerBelowBase => {
                dir.edit(name, |bytes| bytes[ABORT_MARKER_FIELD].copy_from_slice(&(-9i64).to_be_bytes()))
            }
        }
    }
}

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

pub(crate) fn test_partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

/// A storage with the empty log directory `/r`.
pub(crate) fn empty_storage() -> MemoryStorage {
    let storage = MemoryStorage::new();
    storage.create_directory("/r");
    storage
}

pub(crate) fn open_log(storage: &MemoryStorage, config: LogConfig, state: &LogState) -> Result<Log, Error> {
    Ok(Fixture::on(Arc::new(storage.clone()), "/r/t-0").try_open(&config, state)?.0)
}

pub(crate) fn clean_shutdown() -> LogState {
    LogState { clean_shutdown: true, ..LogState::default() }
}

/// A batch of one record, in leader epoch 2.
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

/// The number of bytes that a read from this offset returns.
pub(crate) fn bytes_at(log: &Log, offset: i64) -> usize {
    log.read(Offset(offset), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read").bytes.len()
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

/// The size of a batch of [`range`] with one record.
pub(crate) fn batch_bytes() -> i64 {
    range(0, 0).encode().len() as i64
}

/// An empty log in each of the [`places`].
pub(crate) fn new_logs(config: &LogConfig) -> [(Fixture, Log); 2] {
    places().map(|dir| {
        let log = dir.open(config);
        (dir, log)
    })
}

/// Shuts a log down cleanly, and releases its files.
pub(crate) fn shut_down(log: Log) {
    log.close().expect("closed");
}

/// Writes a log with [`fill`], and drops it as a crash would.
pub(crate) fn fill_and_crash(dir: &Fixture, config: &LogConfig, records: i64) {
    fill(&dir.open(config), records);
}

pub(crate) fn fill_and_shut_down(dir: &Fixture, config: &LogConfig, records: i64) {
    let log = dir.open(config);
    fill(&log, records);
    shut_down(log);
}

/// Removes the files whose names end with `suffix`.
pub(crate) fn remove_all(dir: &Fixture, suffix: &str) {
    for name in dir.with_suffix(suffix) {
        dir.remove(name);
    }
}

pub(crate) fn snapshot_name(offset: i64) -> String {
    format!("{offset:020}.snapshot")
}

/// The offset of the first record at or after a time.
pub(crate) fn offset_at_time(log: &Log, timestamp: i64) -> Option<i64> {
    let found = log.find_by_timestamp(timestamp, ReadUpTo::LogEnd, &Limits::default()).expect("a lookup");
    found.map(|found| found.offset.0)
}

/// Asserts that these records of [`fill`] are found by offset and by timestamp.
#[track_caller]
pub(crate) fn assert_finds(log: &Log, offsets: impl IntoIterator<Item = i64>, why: &str) {
    for offset in offsets {
        assert_eq!(first(log, offset, 1, AT_LEAST_ONE), Some(offset), "{why}");
        assert_eq!(offset_at_time(log, NOW + offset), Some(offset), "{why}");
    }
}

/// The base offsets of the segments that an open has recovered.
pub(crate) fn recovered_bases(report: &LogRecovery) -> Vec<i64> {
    report.segments.iter().map(|segment| segment.base_offset.0).collect()
}

/// The ids of a log's producers, sorted.
pub(crate) fn producer_ids(log: &Log) -> Vec<i64> {
    harness::producers(log).iter().map(|entry| entry.producer_id.0).collect()
}

/// Runs a pass over the stable segments of a log that has at most 100 keys.
pub(crate) fn compact(log: &Log) -> Result<CleaningReport, Error> {
    let unthrottled = |_| ops::ControlFlow::Continue(());
    Cleaner::new(&with_map_for(100))?.clean(log, cleanable_from(log, 0), NOW, &unthrottled)
}
