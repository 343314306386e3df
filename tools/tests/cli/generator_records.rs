//! The generator's records follow the rules of Kafka's coordinator, and its indexes those of a broker.
//!
//! The reference model decodes the files, so that the checks do not depend on the engine.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use redrive_tests::files::files_in;
use redrive_tests::naive::{self, Batch, NaiveEntry};
use redrive_tests::scale::scaled;
use redrive_tools::generate::{Scenario, Spec, ValueVersions};

use crate::common::{COMPLETE_ABORT, COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_ABORT, PREPARE_COMMIT};
use crate::generator::{
    NOW_MS, PARTITIONS, SCENARIOS, SEGMENT_BYTES, VALUE_VERSIONS, batches, generated, non_zero, partition,
    small,
};

const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// From this epoch on, a coordinator gives the producer a new producer id.
const EXHAUSTED_EPOCH: i16 = i16::MAX - 1;

/// Whether a coordinator may write `state` after `before`, which is `None` for a new id.
fn may_follow(before: Option<i8>, state: i8) -> bool {
    match before {
        None => state == EMPTY,
        Some(EMPTY | COMPLETE_COMMIT | COMPLETE_ABORT) => matches!(state, EMPTY | ONGOING | PREPARE_ABORT),
        Some(ONGOING) => matches!(state, ONGOING | PREPARE_COMMIT | PREPARE_ABORT),
        Some(PREPARE_COMMIT) => state == COMPLETE_COMMIT,
        Some(PREPARE_ABORT) => state == COMPLETE_ABORT,
        Some(_) => false,
    }
}

/// Asserts that the start time and the partitions of an entry fit its state.
fn assert_fits_state(entry: &NaiveEntry, what: &str) {
    let has_started = entry.status != EMPTY;
    assert_eq!(entry.start_timestamp_ms >= 0, has_started, "{what}: start");
    assert!(entry.start_timestamp_ms <= entry.last_update_timestamp_ms, "{what}: start");

    let partitions = entry.partitions.as_ref();
    assert_eq!(partitions.is_some(), has_started, "{what}: null exactly for Empty");
    let count = partitions.map_or(0, |partitions| partitions.values().map(|ids| ids.len()).sum::<usize>());
    let is_open = matches!(entry.status, ONGOING | PREPARE_COMMIT | PREPARE_ABORT);
    assert_eq!(count > 0, is_open, "{what}: {count} partitions");
}

/// Asserts that a coordinator could write `entry` after `before`, the previous entry of the same id.
fn assert_follows(before: Option<&NaiveEntry>, entry: &NaiveEntry, what: &str) {
    assert!(may_follow(before.map(|before| before.status), entry.status), "{what}: {before:?} {entry:?}");
    if entry.value_version == 0 {
        // Version 0 has no tagged fields, so these have their defaults.
        assert_eq!((entry.previous_producer_id, entry.client_transaction_version), (-1, 0), "{what}");
    } else {
        let producer_id = before.map_or(entry.producer_id, |before| before.producer_id);
        assert_eq!(entry.previous_producer_id, producer_id, "{what}: previous producer id");
    }

    let Some(before) = before else {
        assert_eq!(entry.producer_epoch, 0, "{what}: first epoch");
        return;
    };
    assert!(entry.last_update_timestamp_ms >= before.last_update_timestamp_ms, "{what}: last update");

    if entry.status == ONGOING && before.status == ONGOING {
        let known = before.partitions.as_ref().expect("an open transaction");
        let current = entry.partitions.as_ref().expect("an open transaction");
        let grows = known.iter().all(|(topic, ids)| current[topic].is_superset(ids));
        assert!(grows && before.partitions != entry.partitions, "{what}: partitions are added");
    }

    let is_decision = matches!(entry.status, PREPARE_COMMIT | PREPARE_ABORT);
    if is_decision {
        assert_eq!(entry.partitions, before.partitions, "{what}: a decision takes all partitions");
    }
    if is_decision || matches!(entry.status, COMPLETE_COMMIT | COMPLETE_ABORT) {
        assert_eq!(entry.start_timestamp_ms, before.start_timestamp_ms, "{what}: start is kept");
    }

    if entry.producer_id != before.producer_id {
        assert!(before.producer_epoch >= EXHAUSTED_EPOCH, "{what}: early rotation");
        assert_eq!(entry.producer_epoch, 0, "{what}: epoch after a rotation");
        return;
    }

    // InitProducerId bumps the epoch. With transaction version 2, so does each decision.
    let bumps = entry.status == EMPTY || is_decision && entry.client_transaction_version == 2;
    assert_eq!(entry.producer_epoch, before.producer_epoch + i16::from(bumps), "{what}: epoch");
}

/// The latest entry of each id of a partition, or `None` after its tombstone.
type LatestEntries = HashMap<String, Option<NaiveEntry>>;

/// Checks the partitions of one log, and counts the kinds of record that it has seen.
#[derive(Default)]
struct LogChecker {
    /// Names the log in failure messages.
    label: String,
    /// The transactional id of each producer id.
    owners: HashMap<i64, String>,
    values_by_version: [usize; 2],
    values_of_transaction_version_2: usize,
    /// Tombstones that share their batch with another record.
    batched_tombstones: usize,
}

impl LogChecker {
    /// Checks every batch of a partition, and returns the timestamp of the last.
    fn check_partition(&mut self, dir: &Path) -> i64 {
        let mut latest = LatestEntries::new();
        let mut next_offset = 0;
        let mut time = 0;
        for file in files_in(dir, "log") {
            let bytes = fs::read(&file).expect("a log file");
            for (_, batch) in batches(&bytes) {
                let header = &batch.header;
                // A coordinator's batches are uncompressed, and have no producer.
                assert_eq!((header.attributes, header.producer_id, header.base_sequence), (0, -1, -1));
                assert_eq!((header.partition_leader_epoch, header.base_offset), (0, next_offset));
                assert!(header.base_timestamp >= time && header.max_timestamp <= NOW_MS);

                time = header.base_timestamp;
                next_offset += self.check_records(&batch, &mut latest);
            }
        }
        time
    }

    /// Checks each record against the previous one of its id, and returns the number of records.
    fn check_records(&mut self, batch: &Batch<'_>, latest: &mut LatestEntries) -> i64 {
        let payload = batch.decompress(MAX_PAYLOAD_BYTES).expect("plain records");
        let records = batch.records(&payload).expect("good records");
        for record in &records {
            let id = naive::read_key(record.key.expect("a key")).expect("a key").expect("an id");
            let what = format!("{} {id} at {}", self.label, batch.header.base_offset);
            let before = latest.get(&id).cloned();
            assert_ne!(before, Some(None), "{what}: nothing comes after a tombstone");
            let before = before.flatten();

            let Some(value) = record.value else {
                let status = before.expect("a tombstone of something").status;
                assert!(
                    matches!(status, EMPTY | COMPLETE_COMMIT | COMPLETE_ABORT),
                    "{what}: {status} never expires"
                );
                self.batched_tombstones += usize::from(records.len() > 1);
                latest.insert(id, None);
                continue;
            };

            let entry = naive::read_value(value).expect("a value").expect("a known version");
            assert_fits_state(&entry, &what);
            assert_follows(before.as_ref(), &entry, &what);
            let lag = batch.header.base_timestamp - entry.last_update_timestamp_ms;
            assert!((0..1000).contains(&lag), "{what}: {lag} ms from change to append");
            let owner = self.owners.insert(entry.producer_id, id.clone());
            assert!(owner.is_none_or(|owner| owner == id), "{what}: a producer id of two transactional ids");

            self.values_by_version[usize::from(entry.value_version == 1)] += 1;
            self.values_of_transaction_version_2 += usize::from(entry.client_transaction_version == 2);
            latest.insert(id, Some(entry));
        }
        records.len() as i64
    }
}

#[test]
fn records_follow_the_coordinators_state_transitions() {
    for (seed, scenario) in (20..).zip(SCENARIOS) {
        // A short run takes one choice of versions, in rotation. A full run takes all.
        let turn = seed as usize % VALUE_VERSIONS.len();
        for &versions in scaled(&VALUE_VERSIONS[turn..=turn], &VALUE_VERSIONS[..]) {
            let spec = Spec { value_versions: versions, gaps: 0.0, ..small(scenario, seed) };
            let (out, _) = generated(&spec);

            let label = format!("{} {versions:?}", scenario.name());
            let mut checker = LogChecker { label, ..LogChecker::default() };
            for number in 0..PARTITIONS {
                let last_timestamp = checker.check_partition(&partition(out.path(), number));
                assert!(last_timestamp > NOW_MS - 60_000 || scenario == Scenario::Flink, "recent");
            }

            let by_version = checker.values_by_version;
            assert_eq!(by_version[0] > 0, versions != ValueVersions::V1, "{by_version:?}");
            assert_eq!(by_version[1] > 0, versions != ValueVersions::V0, "{by_version:?}");
            assert_eq!(checker.values_of_transaction_version_2 > 0, versions != ValueVersions::V0);
            assert!(checker.batched_tombstones > 10, "tombstones come in batches");
        }
    }
}

#[test]
fn consecutive_records_mostly_belong_to_different_ids() {
    let mut spec = small(Scenario::UpdateHeavy, 2);
    spec.partitions = non_zero(1);
    let (out, _) = generated(&spec);

    let mut records = 0;
    let mut same = 0;
    let mut previous = Vec::new();
    for file in files_in(&partition(out.path(), 0), "log") {
        let bytes = fs::read(&file).expect("a log file");
        for (_, batch) in batches(&bytes) {
            let payload = batch.decompress(MAX_PAYLOAD_BYTES).expect("plain records");
            for record in batch.records(&payload).expect("good records") {
                let key = record.key.expect("a key").to_vec();
                records += 1;
                same += usize::from(key == previous);
                previous = key;
            }
        }
    }
    assert!(records > 5000 && same * 10 < records, "{same} of {records} follow one of the same id");
}

/// The index files that a broker would write for a segment.
struct Indexes {
    offsets: Vec<u8>,
    times: Vec<u8>,
}

impl Indexes {
    /// Kafka's default `index.interval.bytes`.
    const INTERVAL_BYTES: usize = 4096;
    const OFFSET_ENTRY_BYTES: usize = 8;

    /// Follows Kafka's `LogSegment`, which adds an offset and a time entry after each interval, and a time entry when
    /// it closes.
    fn of(segment: &[u8], base_offset: i64) -> Self {
        let relative = |offset: i64| ((offset - base_offset) as i32).to_be_bytes();
        let mut offsets = Vec::new();
        let mut times = Vec::new();
        let mut indexed_timestamp = -1;
        let mut index_time_if_newer = |timestamp: i64, offset: i64| {
            if timestamp > indexed_timestamp {
                times.extend(timestamp.to_be_bytes());
                times.extend(relative(offset));
                indexed_timestamp = timestamp;
            }
        };

        let mut indexed_position = 0;
        let mut max_timestamp = -1;
        let mut offset_of_max_timestamp = base_offset;
        for (position, batch) in batches(segment) {
            let last_offset = batch.header.last_offset().expect("an offset");
            if batch.header.max_timestamp > max_timestamp {
                max_timestamp = batch.header.max_timestamp;
                offset_of_max_timestamp = last_offset;
            }
            if position - indexed_position > Self::INTERVAL_BYTES {
                offsets.extend(relative(last_offset));
                offsets.extend((position as i32).to_be_bytes());
                index_time_if_newer(max_timestamp, offset_of_max_timestamp);
                indexed_position = position;
            }
        }
        index_time_if_newer(max_timestamp, offset_of_max_timestamp);
        Self { offsets, times }
    }
}

#[test]
fn indexes_equal_those_that_a_broker_would_write() {
    /// A version, a CRC and a count of zero producers.
    const EMPTY_SNAPSHOT_BYTES: usize = 10;

    let mut spec = small(Scenario::UpdateHeavy, 4);
    spec.gaps = 0.2;
    let (out, summary) = generated(&spec);

    let mut entries = 0;
    assert_eq!(summary.partitions.len(), PARTITIONS);
    for (number, reported) in summary.partitions.iter().enumerate() {
        let dir = partition(out.path(), number);
        let files = files_in(&dir, "log");
        for (index, file) in files.iter().enumerate() {
            let bytes = fs::read(file).expect("a log file");
            let name = file.file_stem().expect("a name").to_string_lossy().into_owned();
            let base: i64 = name.parse().expect("a base offset");
            if index > 0
                && let Some((_, first)) = batches(&bytes).next()
            {
                assert_eq!(first.header.base_offset, base, "a roll is at the first offset");
            }

            let Indexes { offsets, times } = Indexes::of(&bytes, base);
            assert_eq!(fs::read(file.with_extension("index")).expect("an index"), offsets, "{name}");
            assert_eq!(fs::read(file.with_extension("timeindex")).expect("an index"), times, "{name}");
            entries += offsets.len() / Indexes::OFFSET_ENTRY_BYTES;

            assert!(bytes.len() <= SEGMENT_BYTES, "{name} has {} bytes", bytes.len());
            let is_last = index + 1 == files.len();
            let is_nearly_full = bytes.len() > SEGMENT_BYTES - 1000;
            assert!(is_last || is_nearly_full, "{name} was rolled at {} bytes", bytes.len());
        }

        // A broker takes a producer snapshot at each roll, and at shutdown.
        let end = reported.log_end_offset;
        let snapshots = files.iter().skip(1).map(|file| file.with_extension("snapshot"));
        for snapshot in snapshots.chain([dir.join(format!("{end:020}.snapshot"))]) {
            assert_eq!(
                fs::read(&snapshot).expect("a snapshot").len(),
                EMPTY_SNAPSHOT_BYTES,
                "{}",
                snapshot.display()
            );
        }
    }
    assert!(entries > 100, "{entries} entries compared");
}
