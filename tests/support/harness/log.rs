//! Fixtures, batch builders and accessors for tests of partition logs.
//!
//! The `lead` functions append as a leader, which assigns the offsets. The `follow` functions append as a follower, which
//! keeps them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::compaction::{CleanerConfig, CleaningRange};
use redrive::internals::{LogState, read_small, recover_partition, remove_if_there};
use redrive::io::{FileSystem, Storage};
use redrive::log::validate::AppendOrigin;
use redrive::log::{
    AppendError, AppendInfo, LeaderRequest, Log, LogConfig, LogRecovery, MarkersAppended, ReadUpTo,
};
use redrive::testing::MemoryStorage;
use redrive::types::{Offset, TopicPartition};
use tempfile::TempDir;

use crate::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};
use crate::scale::scratch_dir;

/// The timestamp of the tests' records and appends, as Unix time in ms.
pub const NOW: i64 = 1_700_000_000_000;

/// A partition directory on some storage.
pub struct Fixture {
    pub storage: Arc<dyn Storage>,
    pub directory: PathBuf,
    _temporary: Option<TempDir>,
}

/// One fixture in memory and one on the file system.
pub fn places() -> [Fixture; 2] {
    [memory().0, on_disk()]
}

/// A fixture in memory, and its storage.
pub fn memory() -> (Fixture, MemoryStorage) {
    let memory = MemoryStorage::new();
    memory.create_directory("/log");
    let storage = Arc::new(memory.clone());
    (Fixture { storage, directory: "/log/t-0".into(), _temporary: None }, memory)
}

/// A fixture in a temporary directory, which is removed with it.
pub fn on_disk() -> Fixture {
    let temporary = scratch_dir().expect("a directory");
    let directory = temporary.path().join("t-0");
    Fixture { storage: Arc::new(FileSystem), directory, _temporary: Some(temporary) }
}

/// Settings under which every batch gets an index entry.
pub fn every_batch() -> LogConfig {
    LogConfig {
        index_interval_bytes: 0,
        segment_index_bytes: 4096,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

/// Settings under which a segment holds this many batches of one record.
pub fn segments_of(batches: i64) -> LogConfig {
    let size = range(0, 0).encode().len() as u32;
    LogConfig { segment_bytes: size * batches as u32, ..every_batch() }
}

/// Appends batches of one record, each with the timestamp `NOW` plus its offset.
pub fn fill(log: &Log, records: i64) {
    for _ in 0..records {
        let offset = log.log_end_offset().0;
        lead(log, &timed(0, &[NOW + offset]));
    }
}

/// The [`bounds`] of batches of one record each.
pub fn singles(offsets: std::ops::Range<i64>) -> Vec<(i64, i64)> {
    offsets.map(|offset| (offset, offset)).collect()
}

/// The state with which a log opens at [`NOW`], after a clean or unclean shutdown.
pub fn state(clean_shutdown: bool) -> LogState {
    LogState { clean_shutdown, now_ms: NOW, ..LogState::default() }
}

impl Fixture {
    /// Uses a directory on the given storage.
    pub fn on(storage: Arc<dyn Storage>, directory: impl Into<PathBuf>) -> Self {
        Self { storage, directory: directory.into(), _temporary: None }
    }

    pub fn try_open(&self, config: &LogConfig, state: &LogState) -> Result<(Log, LogRecovery), Error> {
        let storage = Arc::clone(&self.storage);
        recover_partition(storage, &self.directory, TopicPartition::new("t", 0), config.clone(), state)
    }

    pub fn open_as(&self, config: &LogConfig, state: &LogState) -> (Log, LogRecovery) {
        self.try_open(config, state).expect("a log that opens")
    }

    /// Opens the log as after a clean shutdown.
    pub fn open(&self, config: &LogConfig) -> Log {
        self.open_as(config, &state(true)).0
    }

    /// Opens the log as after a crash.
    pub fn open_unclean(&self, config: &LogConfig) -> (Log, LogRecovery) {
        self.open_as(config, &state(false))
    }

    /// Names in the partition's directory, sorted.
    pub fn names(&self) -> Vec<String> {
        let list = self.storage.list(&self.directory).expect("a directory");
        let mut names: Vec<_> = list.into_iter().map(|e| e.name.into_string().expect("ASCII")).collect();
        names.sort();
        names
    }

    /// The [names](Self::names) that end with `suffix`.
    pub fn with_suffix(&self, suffix: &str) -> Vec<String> {
        self.names().into_iter().filter(|name| name.ends_with(suffix)).collect()
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.directory.join(name)
    }

    /// The content of a file.
    pub fn file(&self, name: impl AsRef<Path>) -> Vec<u8> {
        let path = self.path(name);
        read_small(&*self.storage, &path, 1 << 30).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    pub fn remove(&self, name: impl AsRef<Path>) {
        self.storage.remove_file(&self.path(name)).expect("removed");
    }

    /// Replaces a file with a new one that has this content.
    pub fn put(&self, name: impl AsRef<Path>, bytes: &[u8]) {
        let path = self.path(name);
        match self.storage.create_dir(&self.directory) {
            Ok(()) => {}
            Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::AlreadyExists, "{e}"),
        }
        remove_if_there(&*self.storage, &path).expect("removed");
        self.storage.create_file(&path).expect("a new file").write_at(0, bytes).expect("written");
    }

    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) {
        self.storage.rename(&self.path(from), &self.path(to)).expect("renamed");
    }

    /// Replaces a file with a changed copy.
    pub fn edit(&self, name: impl AsRef<Path>, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.file(&name);
        change(&mut bytes);
        self.put(name, &bytes);
    }

    /// Every file of the directory, by name.
    pub fn files(&self) -> std::collections::BTreeMap<String, Vec<u8>> {
        self.names().into_iter().map(|name| (name.clone(), self.file(&name))).collect()
    }
}

pub fn log_name(base: i64) -> String {
    format!("{base:020}.log")
}

pub fn index_name(base: i64) -> String {
    format!("{base:020}.index")
}

/// A batch with one record at each offset from `first` to `last`, at `NOW`.
pub fn range(first: i64, last: i64) -> BatchSpec {
    timed(first, &vec![NOW; (last - first + 1) as usize])
}

/// A batch with one record for each timestamp.
pub fn timed(base_offset: i64, times: &[i64]) -> BatchSpec {
    let records = times.iter().enumerate().map(|(delta, time)| RecordSpec {
        timestamp_delta: time - times[0],
        ..RecordSpec::new(delta as i32, b"key".to_vec(), Some(b"value".to_vec()))
    });
    BatchSpec { base_offset, base_timestamp: times[0], records: records.collect(), ..BatchSpec::default() }
}

/// A batch from an idempotent producer.
pub fn produced(base_offset: i64, records: usize, producer_id: i64, epoch: i16, sequence: i32) -> BatchSpec {
    let batch = timed(base_offset, &vec![NOW; records]);
    BatchSpec { producer_id, producer_epoch: epoch, base_sequence: sequence, ..batch }
}

pub fn transactional(batch: BatchSpec) -> BatchSpec {
    BatchSpec { attributes: batch.attributes | TRANSACTIONAL, ..batch }
}

/// A client's request, without transaction verification.
pub fn request(leader_epoch: i32, now_ms: i64) -> LeaderRequest {
    LeaderRequest {
        origin: AppendOrigin::Client,
        leader_epoch,
        now_ms,
        verification_guard: None,
        transaction_version: 0,
    }
}

/// Appends a client's batch in leader epoch 0, at [`NOW`].
pub fn lead(log: &Log, batch: &BatchSpec) -> AppendInfo {
    lead_at(log, batch, 0, NOW).expect("an append").expect("a batch")
}

pub fn lead_at(
    log: &Log,
    batch: &BatchSpec,
    leader_epoch: i32,
    now_ms: i64,
) -> Result<Option<AppendInfo>, AppendError> {
    Ok(log
        .append_as_leader(&mut batch.encode(), &request(leader_epoch, now_ms))?
        .map(|appended| appended.info))
}

/// Appends a coordinator's marker as the leader.
pub fn lead_marker(log: &Log, producer_id: i64, epoch: i16, is_commit: bool) -> AppendInfo {
    let request = LeaderRequest { origin: AppendOrigin::Coordinator, ..request(0, NOW) };
    let marker = BatchSpec { base_timestamp: NOW, ..BatchSpec::marker(0, producer_id, epoch, is_commit, 0) };
    log.append_as_leader(&mut marker.encode(), &request).expect("an append").expect("a batch").info
}

/// Appends as a follower whose leader epoch is so high that it holds back none of the batches.
pub fn follow(log: &Log, batches: &[BatchSpec]) -> Option<AppendInfo> {
    follow_at(log, batches, 1 << 20).expect("an append")
}

pub fn follow_at(
    log: &Log,
    batches: &[BatchSpec],
    leader_epoch: i32,
) -> Result<Option<AppendInfo>, AppendError> {
    let bytes: Vec<u8> = batches.iter().flat_map(BatchSpec::encode).collect();
    Ok(log.append_as_follower(&bytes, leader_epoch, NOW)?.map(|appended| appended.info))
}

/// The bytes of every batch from `start` on.
pub fn batches_from(log: &Log, start: i64) -> Vec<Vec<u8>> {
    let mut at = Offset(start);
    let mut found = Vec::new();
    loop {
        let read = log.read(at, 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        if read.bytes.is_empty() {
            return found;
        }

        let mut rest = &read.bytes[..];
        while !rest.is_empty() {
            let (frame, after) = BatchFrame::parse(rest).expect("a whole batch");
            frame.verify().expect("a good checksum");
            assert!(frame.last_offset() >= at || found.is_empty(), "reads go forward");
            found.push(frame.bytes().to_vec());
            at = frame.last_offset().next();
            rest = after;
        }
    }
}

/// Base and last offset of every batch from the log start on.
pub fn bounds(log: &Log) -> Vec<(i64, i64)> {
    let bounds_of = |bytes: &Vec<u8>| {
        let frame = BatchFrame::new(bytes).expect("a batch");
        (frame.base_offset().0, frame.last_offset().0)
    };
    batches_from(log, log.log_start_offset().0).iter().map(bounds_of).collect()
}

/// The base offsets of the segments.
pub fn bases(log: &Log) -> Vec<i64> {
    log.segment_base_offsets().iter().map(|base| base.0).collect()
}

/// Each leader epoch and its start offset.
pub fn epochs(log: &Log) -> Vec<Vec<i64>> {
    let entries = log.leader_epochs().entries().to_vec();
    entries.iter().map(|entry| vec![i64::from(entry.epoch), entry.start_offset.0]).collect()
}

/// The base offset of the first batch that a read returns, if any.
pub fn first(log: &Log, offset: i64, bytes_max: u32, at_least_one: bool) -> Option<i64> {
    let read = log.read(Offset(offset), bytes_max, ReadUpTo::LogEnd, at_least_one).expect("a read");
    let found = read.bytes.first_chunk::<8>().map(|bytes| i64::from_be_bytes(*bytes));
    if found.is_some() {
        assert_eq!(found, Some(read.offset.0));
    }
    found
}

/// The producer state as snapshot entries, sorted by producer id.
pub fn producers(log: &Log) -> Vec<redrive::producer_state::ProducerEntry> {
    let producers = log.producer_state().unwrap();
    let mut entries: Vec<_> = producers.entries().map(|entry| entry.to_snapshot()).collect();
    entries.sort_by_key(|entry| entry.producer_id);
    entries
}

/// Offsets of the producer snapshots in the directory.
pub fn snapshots(dir: &Fixture) -> Vec<i64> {
    dir.with_suffix(".snapshot").iter().map(|name| name[..20].parse().expect("an offset")).collect()
}

/// Returns cleaner settings whose offset map holds exactly this many keys.
pub fn with_map_for(keys: usize) -> CleanerConfig {
    // Three slots take 64 bytes, and one stays free.
    CleanerConfig { dedupe_buffer_bytes: (64 * (keys + 1)).div_ceil(3), load_factor: 1.0, checks_all: true }
}

/// Returns the range from an offset to the segment that holds the last stable offset.
pub fn cleanable_from(log: &Log, first_dirty_offset: i64) -> CleaningRange {
    let bases = log.segment_base_offsets();
    let stable = log.last_stable_offset();
    let first_uncleanable_offset = *bases.iter().rfind(|base| **base <= stable).unwrap_or(&bases[0]);
    CleaningRange { first_dirty_offset: Offset(first_dirty_offset), first_uncleanable_offset }
}

/// The result of each marker, as a broker takes it from a call that may have rejected some.
pub fn marker_results(result: Result<MarkersAppended, AppendError>) -> MarkersAppended {
    match result {
        Ok(appended) => {
            assert!(appended.results.iter().all(Result::is_ok), "a rejection is an error: {appended:?}");
            appended
        }
        Err(AppendError::MarkerRejected { appended, .. }) => *appended,
        Err(error) => panic!("{error}"),
    }
}
