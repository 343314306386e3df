//! The statistics of a log do not depend on its chunks, the number of threads or the I/O mode.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use redrive::batch::Limits;
use redrive::internals::LogWalk;
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::offsets_log::{ClassicGroup, OffsetCommit, OffsetKey, encode_group_key};
use redrive::replay::{Cancel, IoUsed, OffsetsPartition, PartitionStats};
use redrive_tests::corpus::offsets_cases;
use redrive_tests::harness::replay::Root;
use redrive_tests::logs::{
    BatchSpec, Codec, RecordSpec, Rng, SegmentFile, Shape, TRANSACTIONAL, TransactionValue, encode_key,
    random_log,
};
use redrive_tests::scale::scaled;
use tempfile::TempDir;

use super::chunks::{CHUNK_BYTES, ChunkedLog};
use super::commit_pass;
use super::counters::Counters;
use super::history::Layout;
use super::latest::{Context, LiveRecordStats};
use super::owners::Owners;
use super::scan::Scan;
use super::transactions::{LiveOffsets, read_all, read_history, read_latest};

const NOW_MS: i64 = 1_900_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const OFFSETS_PARTITION: &str = "__consumer_offsets-0";
/// The record types of a consumer group and a share group, each with a valid value.
const CONSUMER_GROUP: (u8, &[u8]) = (3, &[0; 7]);
const SHARE_GROUP: (u8, &[u8]) = (11, &[0; 15]);

/// Lends `read` a partition as one thread reads it in the largest chunks. The second half counts as active.
fn with_log<T>(
    directory: &Path,
    stats: &PartitionStats,
    read: impl FnOnce(ChunkedLog<'_>, &Context<'_>) -> T,
) -> T {
    let dir = LogDir::open(Arc::new(FileSystem), directory).unwrap();
    let (listing, _) = dir.listing(&dir.partitions()[0]).unwrap();
    let cancel = &Cancel::new();
    let log = ChunkedLog {
        storage: &FileSystem,
        listing: &listing,
        layout: &Layout::new(&listing.segments, listing.bytes() / 2),
        stats,
        is_mapped: false,
        limits: &Limits::default(),
        cancel,
        threads: NonZero::<usize>::MIN,
        chunk_bytes_max: CHUNK_BYTES,
    };
    let hour = Duration::from_secs(3600);
    let owners = &Owners::new();
    read(log, &Context { now_ms: NOW_MS, id_expiration: hour, transaction_timeout_max: hour, owners, cancel })
}

/// The log on 1, 2, 16 and 64 threads, each with other chunks.
fn ways(log: ChunkedLog<'_>) -> [ChunkedLog<'_>; 4] {
    [(1, 1, true), (2, 9, false), (16, 40, true), (64, 130, false)].map(|(threads, chunks, is_mapped)| {
        ChunkedLog {
            threads: NonZero::new(threads).unwrap(),
            chunk_bytes_max: (log.stats.bytes / chunks).max(100),
            is_mapped: is_mapped && !log.stats.skipped.any(),
            ..log
        }
    })
}

/// Everything but the caches of the groups, whose order is random.
fn describe(scan: &mut Scan) -> String {
    let groups = std::mem::take(&mut scan.latest.groups);
    let text = format!("{scan:?} {:?}", groups.all);
    scan.latest.groups = groups;
    text
}

fn on_disk(root: &Root) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    root.on_disk(dir.path());
    dir
}

/// Puts batches into segments. The base offset of each batch is taken as the gap before it.
fn segments(mut batches: Vec<BatchSpec>, per_segment: usize) -> Vec<SegmentFile> {
    let mut next_offset = 0;
    for batch in &mut batches {
        batch.base_offset += next_offset;
        next_offset = batch.last_offset() + 1;
    }
    let segment = |batches: &[BatchSpec]| SegmentFile {
        base_offset: batches[0].base_offset,
        bytes: Vec::from_iter(batches.iter().map(BatchSpec::encode)).concat(),
    };
    batches.chunks(per_segment).map(segment).collect()
}

/// Returns the statistics of a transaction log, after checking that every way gives those of the two sequential passes.
fn scan_transactions(root: &Root) -> Scan {
    let dir = on_disk(root);
    let loaded = redrive::replay(dir.path()).unwrap().run().unwrap();
    let outcome = &loaded.partitions[0];
    let (map, stats) = outcome.result.as_ref().unwrap();

    with_log(&outcome.directory, stats, |log, context| {
        let (mut latest, live) = read_latest(0, map, context).unwrap();
        let history = read_history(0, &log, Counters::new(0), &mut latest, live).unwrap();
        assert_eq!(Some(latest.work.bytes), outcome.live_bytes());
        let mut scan = Scan { latest, history, ..Scan::default() };
        let expected = describe(&mut scan);

        for log in ways(log) {
            let walk =
                LogWalk::new(map, if log.is_mapped { IoUsed::Mmap } else { IoUsed::Pread }, log.cancel);
            let (latest, history) = read_all(0, &walk, &log, Counters::new(0), context).unwrap();
            assert_eq!(
                describe(&mut Scan { latest, history, ..Scan::default() }),
                expected,
                "{} threads",
                log.threads
            );
        }
        scan
    })
}

/// A batch with one record of a transactional id. A load ignores the bytes after the value's last field.
fn transaction(id: &str, trailing_bytes: &[u8]) -> BatchSpec {
    let value = [&TransactionValue::default().encode(), trailing_bytes].concat();
    BatchSpec::single(0, encode_key(0, id.as_bytes()), Some(value))
}

#[test]
fn a_random_transaction_log_has_the_same_statistics_on_any_number_of_threads() {
    for seed in 0..scaled(16, 1000) {
        let mut rng = Rng::new(seed);
        let shape = if seed % 2 == 0 { Shape::broker_like() } else { Shape::default() };
        let mut log =
            random_log(seed, &Shape { ids: *rng.pick(&[2, 12, 60]), batches_per_segment_max: 60, ..shape });
        if rng.once_in(4) {
            let torn_tail = [7; 30];
            log.segments.last_mut().unwrap().bytes.extend(torn_tail);
        }
        let mut root = Root::of(&log.segments);
        if rng.once_in(4) {
            let start = rng.below(log.log_end_offset as u64 + 1);
            root = root.file("log-start-offset-checkpoint", format!("0\n1\n__transaction_state 0 {start}\n"));
        }
        scan_transactions(&root);
    }
}

#[test]
fn more_patterns_and_ids_than_fit_give_the_same_statistics_on_any_number_of_threads() {
    let mut rng = Rng::new(1);
    let batches = (0..22_000).map(|_| {
        let digits = rng.below(6000).to_string();
        let name = String::from_iter(digits.bytes().map(|digit| char::from(digit - b'0' + b'm')));
        transaction(&format!("{name}-{}", rng.below(2)), &[])
    });

    let scan = scan_transactions(&Root::of(&segments(batches.collect(), 9000)));
    assert_eq!(scan.latest.groups.all.len(), 4097);
    assert!(scan.history.busiest[0].records_error > 0);
}

#[test]
fn batches_inside_a_value_are_not_counted() {
    let inner = transaction("inner", &[]).encode().repeat(5);
    let scan = scan_transactions(&Root::of(&segments(vec![transaction("outer", &inner); 50], 50)));
    let busiest = Vec::from_iter(scan.history.busiest.iter().map(|id| (&*id.transactional_id, id.records)));
    assert_eq!(busiest, [("outer", 50)]);
}

#[test]
fn batches_and_summaries_that_are_too_large_for_an_early_read_are_counted_once() {
    let compressed = |batch| BatchSpec { codec: Codec::Lz4, ..batch };
    let large = transaction("large", &vec![0; 3 << 20]);
    let long_ids = (0..120).map(|number| compressed(transaction(&format!("{number:030000}"), &[])));
    let batches = long_ids.chain([large.clone(), compressed(large), transaction("large", &[])]);

    let scan = scan_transactions(&Root::of(&segments(batches.collect(), 200)));
    assert_eq!((scan.latest.work.ids, scan.history.busiest[0].records), (121, 3));
}

#[test]
fn an_id_whose_live_record_is_not_reached_is_still_ranked() {
    let dir = on_disk(&Root::of(&segments(vec![transaction("busy", &[]); 3], 3)));
    let loaded = redrive::replay(dir.path()).unwrap().run().unwrap();
    let history = with_log(dir.path(), loaded.partitions[0].stats().unwrap(), |log, _| {
        read_history(0, &log, Counters::new(0), &mut LiveRecordStats::default(), LiveOffsets::default())
            .unwrap()
    });
    assert_eq!((&*history.busiest[0].transactional_id, history.busiest[0].records), ("busy", 3));
}

/// Returns the statistics of a partition of offsets, after checking that every way gives those of one thread that
/// checks every record.
fn scan_partition(outcome: &OffsetsPartition) -> Scan {
    let (map, stats) = outcome.result.as_ref().unwrap();
    with_log(&outcome.directory, stats, |log, context| {
        let read = |log, is_validated| {
            let mut scan = Scan::default();
            let result = commit_pass::read(&mut scan, map, &log, context, is_validated);
            Scan { error: result.err().map(|error| error.to_string()), ..scan }
        };

        let mut scan = read(log, false);
        let expected = describe(&mut scan);
        for log in ways(log) {
            assert_eq!(describe(&mut read(log, !stats.skipped.any())), expected, "{} threads", log.threads);
        }
        scan
    })
}

fn scan_offsets(segments: &[SegmentFile]) -> Scan {
    let dir = on_disk(&Root::default().partition(OFFSETS_PARTITION, segments).clean());
    let loaded = redrive::replay(dir.path()).unwrap().lenient(true).run_offsets().unwrap();
    scan_partition(&loaded.partitions[0])
}

fn commit(group: &[u8], topic: &[u8], partition: i32, ms: i64) -> RecordSpec {
    let mut key = Vec::new();
    OffsetKey { group, topic, partition }.encode(&mut key).unwrap();
    let mut value = Vec::new();
    OffsetCommit::new(7, ms).encode(&mut value).unwrap();
    RecordSpec::new(0, key, Some(value))
}

fn classic_group(group: &[u8]) -> RecordSpec {
    let mut key = Vec::new();
    encode_group_key(group, &mut key).unwrap();
    let mut value = Vec::new();
    ClassicGroup::default().encode(&mut value).unwrap();
    RecordSpec::new(0, key, Some(value))
}

fn modern_group(group: &[u8], (record_type, value): (u8, &[u8])) -> RecordSpec {
    let mut key = classic_group(group).key.unwrap();
    key[1] = record_type;
    RecordSpec::new(0, key, Some(value.to_vec()))
}

fn tombstone(record: RecordSpec) -> RecordSpec {
    RecordSpec { value: None, ..record }
}

fn batch_at(ms: i64, records: impl IntoIterator<Item = RecordSpec>) -> BatchSpec {
    let records =
        records.into_iter().zip(0..).map(|(record, offset_delta)| RecordSpec { offset_delta, ..record });
    BatchSpec { base_timestamp: ms, records: records.collect(), ..BatchSpec::default() }
}

fn random_record(rng: &mut Rng, group: &[u8], ms: i64) -> RecordSpec {
    let mut record = if rng.once_in(100) {
        modern_group(group, *rng.pick(&[CONSUMER_GROUP, SHARE_GROUP]))
    } else if rng.once_in(7) {
        classic_group(group)
    } else {
        let mut commit = commit(group, rng.pick(&["orders", "audit"]).as_bytes(), rng.below(3) as i32, ms);
        // Neither the legacy record type nor a trailing byte makes another key.
        let key = commit.key.as_mut().unwrap();
        key[1] = u8::from(!rng.once_in(500));
        key.extend(rng.once_in(40).then_some(0xee));
        commit
    };
    record.timestamp_delta = *rng.pick(&[0, 0, 5, -900]);
    if rng.once_in(12) { tombstone(record) } else { record }
}

/// A marker or a batch of records, at about the time `ms`. It may be transactional, compressed, or after a gap.
fn random_batch(rng: &mut Rng, ms: i64) -> BatchSpec {
    const GROUPS: [&[u8]; 4] = [b"billing", b"job-1", b"job-2", b"not UTF-8: \xff"];
    let ms = ms - rng.below(500) as i64;
    let producer_id = rng.below(4) as i64;
    if rng.once_in(6) {
        let commits = rng.once_in(2);
        return BatchSpec { base_timestamp: ms, ..BatchSpec::marker(0, producer_id, 0, commits, 0) };
    }

    let mut group = *rng.pick(&GROUPS);
    let mut records = Vec::new();
    for _ in 0..=rng.below(8) {
        if rng.once_in(10) {
            group = *rng.pick(&GROUPS);
        }
        records.push(random_record(rng, group, ms));
    }

    let mut batch = batch_at(ms, records);
    batch.base_offset = rng.once_in(100).into();
    batch.records.last_mut().unwrap().offset_delta += i32::from(rng.once_in(100));
    if rng.once_in(20) {
        batch.codec = *rng.pick(&Codec::ALL);
    }
    if rng.once_in(3) {
        batch = BatchSpec {
            attributes: TRANSACTIONAL,
            producer_id,
            producer_epoch: 0,
            base_sequence: 0,
            ..batch
        };
    }
    batch
}

#[test]
fn a_random_offsets_log_has_the_same_statistics_on_any_number_of_threads() {
    let mut scans = Vec::new();
    for seed in 0..scaled(12, 1000) {
        let mut rng = Rng::new(seed);
        let start_ms = NOW_MS - *rng.pick(&[0, 2, 48]) * HOUR_MS;
        let batches = Vec::from_iter((0..200).map(|number| random_batch(&mut rng, start_ms + 20 * number)));
        let records: usize = batches.iter().map(|batch| batch.records.len()).sum();

        let scan = scan_offsets(&segments(batches, *rng.pick(&[15, 70, 200])));
        let history = &scan.history;
        let total =
            scan.latest.work + history.cleanable + history.active + history.tombstones + scan.commits.blocked;
        assert_eq!((total.records, total.batches), (records as u64, 200), "seed {seed}");
        scans.push(scan);
    }

    assert!(scans.iter().any(|scan| scan.commits.pending > 0));
    assert!(scans.iter().any(|scan| scan.commits.excess_records > 0));
    assert!(scans.iter().any(|scan| scan.commits.rebalances.records > 0));
    assert!(scans.iter().any(|scan| scan.commits.load_failure.is_some()));
    assert!(scans.iter().any(|scan| scan.latest.expired.records > 0));
}

#[test]
fn a_brokers_offsets_have_the_same_statistics_on_any_number_of_threads() {
    let mut superseded = 0;
    for case in offsets_cases() {
        let loaded = redrive::replay(&case.data_dirs[0]).unwrap().run_offsets().unwrap();
        for outcome in &loaded.partitions {
            let scan = scan_partition(outcome);
            assert_eq!(scan.error, None);
            superseded += scan.history.active.records;
        }
    }
    assert!(superseded > 100, "{superseded}");
}

#[test]
fn a_commit_after_a_groups_tombstone_creates_a_group_that_a_share_group_cannot_replace() {
    let commit = commit(b"g", b"orders", 0, NOW_MS);
    let records = [commit.clone(), tombstone(classic_group(b"g")), commit, modern_group(b"g", SHARE_GROUP)];
    for per_batch in [1, 4] {
        let batches = records.chunks(per_batch).map(|records| batch_at(NOW_MS, records.to_vec()));
        assert_eq!(
            scan_offsets(&segments(batches.collect(), 4)).commits.load_failure.unwrap(),
            "at offset 3, group \"g\" is a classic group, but this is a share group's record"
        );
    }
}

#[test]
fn of_two_corrupt_batches_the_first_is_reported_on_any_number_of_threads() {
    let mut batches = vec![batch_at(NOW_MS, [commit(b"g", b"orders", 0, NOW_MS)]); 100];
    batches[37].crc_flip = 1;
    batches[45].crc_flip = 1;

    let scan = scan_offsets(&segments(batches, 60));
    let error = scan.error.unwrap();
    assert!(error.contains("offset 37"), "{error}");
    assert_eq!(scan.history.cleanable.records, 37);
}

#[test]
fn a_deleted_segment_or_a_cancellation_ends_every_thread() {
    let files = segments(vec![batch_at(NOW_MS, [commit(b"g", b"orders", 0, NOW_MS)]); 100], 30);
    let dir = on_disk(&Root::default().partition(OFFSETS_PARTITION, &files));
    let loaded = redrive::replay(dir.path()).unwrap().run_offsets().unwrap();
    let (map, stats) = loaded.partitions[0].result.as_ref().unwrap();

    with_log(dir.path(), stats, |log, context| {
        let errors = || {
            ways(log)
                .map(|log| commit_pass::read(&mut Scan::default(), map, &log, context, true).unwrap_err())
        };
        fs::remove_file(&log.listing.segments[1].path).unwrap();
        assert!(errors().iter().all(|error| error.to_string().contains(&files[1].file_name())));
        log.cancel.cancel();
        assert!(errors().iter().all(|error| matches!(error, redrive::Error::Cancelled)));
    });
}
