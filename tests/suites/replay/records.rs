//! Replay of each kind of record and batch. Every log must load the same in each I/O mode, after a clean and an unclean
//! shutdown.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use redrive::Error;
use redrive::error::Reason;
use redrive::io::Storage;
use redrive::replay::{IoChoice, Replay, ReplayedPartition, UnknownKind};
use redrive::testing::{Fault, MemoryStorage};
use redrive::transaction_log::TransactionState::{
    self, CompleteCommit, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::Offset;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::replay::{self as harness, PARTITION, ROOT, Root, run_one};
use redrive_tests::logs::{
    BatchSpec, Codec, RecordSpec, Rng, SegmentFile, TopicPartitions, TransactionValue, encode_key,
};
use redrive_tests::scale::scaled;
use redrive_tests::vectors::{hex, to_hex};

use super::support::{HEADER_BYTES, batch, threads};

const STRICT: bool = false;
const LENIENT: bool = true;

/// A value in the state Empty.
fn empty() -> TransactionValue {
    TransactionValue::default()
}

/// A value with these partitions of one topic.
fn value(state: TransactionState, partitions: &[i32]) -> TransactionValue {
    let topic = TopicPartitions { topic: b"out".to_vec(), partition_ids: partitions.to_vec(), tags: vec![] };
    let topics = if partitions.is_empty() { vec![] } else { vec![topic] };
    TransactionValue { status: state.code(), partitions: Some(topics), ..empty() }
}

fn put(id: &str, value: TransactionValue) -> RecordSpec {
    RecordSpec::new(0, encode_key(0, id.as_bytes()), Some(value.encode()))
}

fn put_hex(id: &str, value: &str) -> RecordSpec {
    RecordSpec { value: Some(hex(value)), ..tombstone(id) }
}

fn tombstone(id: &str) -> RecordSpec {
    RecordSpec::new(0, encode_key(0, id.as_bytes()), None)
}

/// A record whose key and value are given in hex. Each starts with a version of two bytes.
fn raw(key: &str, value: Option<&str>) -> RecordSpec {
    RecordSpec::new(0, hex(key), value.map(hex))
}

/// Builds a partition's segments with consecutive offsets.
struct Log {
    segments: Vec<SegmentFile>,
    end: i64,
}

impl Log {
    fn new() -> Self {
        Self { segments: Vec::new(), end: 0 }.roll_at(0)
    }

    fn roll_at(mut self, base_offset: i64) -> Self {
        self.segments.push(SegmentFile { base_offset, bytes: Vec::new() });
        Self { end: base_offset, ..self }
    }

    fn push(mut self, batch: BatchSpec) -> Self {
        let batch = BatchSpec { base_offset: self.end, ..batch };
        self.segments.last_mut().expect("a segment").bytes.extend(batch.encode());
        Self { end: batch.last_offset() + 1, ..self }
    }

    /// Appends the records as one batch.
    fn batch(self, records: impl IntoIterator<Item = RecordSpec>) -> Self {
        let records =
            records.into_iter().zip(0..).map(|(record, offset_delta)| RecordSpec { offset_delta, ..record });
        self.push(BatchSpec { records: records.collect(), ..BatchSpec::default() })
    }

    /// Appends one batch for each record.
    fn each(self, records: impl IntoIterator<Item = RecordSpec>) -> Self {
        records.into_iter().fold(self, |log, record| log.batch([record]))
    }

    /// Appends a batch without records, as compaction leaves one.
    fn empty_batch(self, last_offset: i64) -> Self {
        let last_offset_delta = Some((last_offset - self.end) as i32);
        self.push(BatchSpec { last_offset_delta, ..BatchSpec::default() })
    }

    /// Loads the log in every I/O mode and shutdown state.
    fn outcomes(&self, lenient: bool) -> Vec<(String, Arc<ReplayedPartition>)> {
        let root = Root::of(&self.segments);
        let mut outcomes = Vec::new();
        for root in [root.clone(), root.clone().clean(), root.recovery_point(1)] {
            for (io, buffer_bytes) in harness::ways() {
                let replay = root.replay().io(io).chunk_bytes(buffer_bytes).lenient(lenient);
                outcomes
                    .push((format!("{io:?}, buffer of {buffer_bytes}, lenient {lenient}"), run_one(&replay)));
            }
        }
        outcomes
    }

    /// Asserts the result of both a strict and a lenient load.
    #[track_caller]
    fn loads(&self, expected: &Expected<'_>) {
        for (what, outcome) in [self.outcomes(STRICT), self.outcomes(LENIENT)].concat() {
            expected.check(&outcome, &what);
        }
    }

    /// Asserts that a strict load is refused at the batch with this offset, and the result of a lenient load.
    #[track_caller]
    fn is_refused(&self, offset: i64, reason: &str, lenient: &Expected<'_>) {
        for (what, outcome) in self.outcomes(STRICT) {
            let Some(Error::Corrupt(corruption)) = outcome.error() else { panic!("{what}: not refused") };
            assert_eq!(corruption.offset.0, offset, "{what}");
            assert!(corruption.reason.to_string().contains(reason), "{what}: {corruption}");
            assert!(outcome.map().is_none(), "{what}: a partial map");
        }
        for (what, outcome) in self.outcomes(LENIENT) {
            lenient.check(&outcome, &what);
        }
    }
}

/// The result of a load.
#[derive(Default)]
struct Expected<'a> {
    end: i64,
    /// Every id, with the offset and value of its record.
    map: &'a [(&'a str, i64, TransactionValue)],
    /// The records of unknown versions, with their offsets.
    unknown: &'a [(i64, UnknownKind)],
    empty_batches: u64,
    control_batches: u64,
    skipped_records: u64,
    skipped_batches: u64,
}

fn ends_at<'a>(end: i64, map: &'a [(&'a str, i64, TransactionValue)]) -> Expected<'a> {
    Expected { end, map, ..Expected::default() }
}

impl Expected<'_> {
    #[track_caller]
    fn check(&self, outcome: &ReplayedPartition, what: &str) {
        let (map, stats) = outcome.result.as_ref().unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(map.len().unwrap(), self.map.len(), "{what}: ids");
        for (id, offset, value) in self.map {
            let entry = map.get(id).expect("a look-up").unwrap_or_else(|| panic!("{what}: no {id}"));
            let found = entry.metadata().expect("a loaded value decodes");
            let topics = found.partitions.map(|topics| {
                let topics = topics.into_iter().map(|topic| TopicPartitions {
                    topic: topic.topic_name().as_bytes().to_vec(),
                    partition_ids: topic.partition_ids,
                    tags: vec![],
                });
                topics.collect::<Vec<_>>()
            });
            assert_eq!(entry.offset().0, *offset, "{what}: {id}");
            assert_eq!(found.state.code(), value.status, "{what}: {id}");
            assert_eq!(found.producer_id.0, value.producer_id, "{what}: {id}");
            assert_eq!(&topics, &value.partitions, "{what}: {id}");
        }

        assert_eq!(stats.log_end_offset.0, self.end, "{what}");
        assert_eq!(stats.empty_batches, self.empty_batches, "{what}: empty batches");
        assert_eq!(stats.control_batches, self.control_batches, "{what}: control batches");
        assert_eq!(stats.skipped.records, self.skipped_records, "{what}: skipped records");
        assert_eq!(stats.skipped.batches, self.skipped_batches, "{what}: skipped batches");
        let unknown: Vec<_> = stats.unknown.iter().map(|record| (record.offset.0, record.kind)).collect();
        assert_eq!(unknown, self.unknown, "{what}: unknown records");
        assert_eq!(stats.unknown_records, unknown.len() as u64, "{what}");
        assert!(stats.tail.is_none(), "{what}: {:?}", stats.tail);
    }
}

/// The map as text, for an exact comparison.
fn dump(outcome: &ReplayedPartition) -> String {
    let map = outcome.map().unwrap_or_else(|| panic!("{:?}", outcome.error()));
    let lines =
        map.sorted().expect("the log is still there").into_iter().map(|entry| {
            format!("{} {} {}\n", to_hex(entry.stored_id()), entry.offset(), to_hex(entry.value()))
        });
    lines.collect()
}

#[test]
fn a_tombstone_removes_the_id() {
    Log::new().each([put("x", empty()), tombstone("x")]).loads(&ends_at(2, &[]));
    Log::new().batch([put("x", empty()), tombstone("x")]).loads(&ends_at(2, &[]));
}

#[test]
fn a_record_after_a_tombstone_recreates_the_id() {
    let new = TransactionValue { producer_id: 77, ..empty() };
    let log = Log::new().each([put("x", value(Ongoing, &[0])), tombstone("x"), put("x", new.clone())]);
    log.loads(&ends_at(3, &[("x", 2, new)]));
}

/// Ten records of four ids, then an empty segment at offset 20. Returns the log and its map.
fn log_with_a_gap() -> (Log, [(&'static str, i64, TransactionValue); 3]) {
    let log = Log::new()
        .each([put("a", empty()), put("b", empty()), put("a", value(Ongoing, &[0]))])
        .each([put("c", empty()), tombstone("c")])
        .each([put("a", value(PrepareCommit, &[0])), put("a", value(CompleteCommit, &[]))])
        .each([put("b", value(Ongoing, &[1])), put("d", empty()), put("b", value(PrepareAbort, &[1]))]);
    (
        log.roll_at(20),
        [("a", 6, value(CompleteCommit, &[])), ("b", 9, value(PrepareAbort, &[1])), ("d", 8, empty())],
    )
}

#[test]
fn a_gap_before_the_log_end_does_not_stop_the_load() {
    let (log, map) = log_with_a_gap();
    log.loads(&ends_at(20, &map));
}

#[test]
fn empty_segments_load_as_an_empty_map_that_ends_at_the_last_base_offset() {
    Log::new().roll_at(20).loads(&ends_at(20, &[]));
    Log::new().roll_at(10).roll_at(20).loads(&ends_at(20, &[]));
}

#[test]
fn a_log_that_ends_without_a_usable_record_keeps_the_earlier_ones() {
    let log = || Log::new().each([put("txn-a", empty()), put("txn-a", value(Ongoing, &[0, 1]))]);
    let map = [("txn-a", 1, value(Ongoing, &[0, 1]))];
    log().empty_batch(4).roll_at(5).loads(&Expected { empty_batches: 1, ..ends_at(5, &map) });

    let ten = [4, 7, 8, 9, 20, 21, 22, 23, 24, 25].into_iter().fold(log(), Log::empty_batch);
    ten.roll_at(26).loads(&Expected { empty_batches: 10, ..ends_at(26, &map) });

    let unknown = &[(2, UnknownKind::Key(7))];
    log().each([raw("00070178", Some("00"))]).roll_at(3).loads(&Expected { unknown, ..ends_at(3, &map) });
}

#[test]
fn the_load_continues_after_a_segment_that_ends_in_an_empty_batch() {
    let log = Log::new().each([put("x", empty())]).empty_batch(9).roll_at(10).each([put("y", empty())]);
    log.loads(&Expected { empty_batches: 1, ..ends_at(11, &[("x", 0, empty()), ("y", 10, empty())]) });

    let open = value(Ongoing, &[0, 1]);
    let log = Log::new().each([put("txn-a", empty())]).roll_at(1).empty_batch(4).roll_at(5);
    let log = log.each([put("txn-a", open.clone())]);
    log.loads(&Expected { empty_batches: 1, ..ends_at(6, &[("txn-a", 5, open)]) });
}

#[test]
fn control_batches_are_counted_and_skipped() {
    let marker = |is_commit| BatchSpec::marker(0, 7, 0, is_commit, 0);
    let log =
        Log::new().each([put("x", empty())]).push(marker(true)).each([put("y", empty())]).push(marker(false));
    log.loads(&Expected { control_batches: 2, ..ends_at(4, &[("x", 0, empty()), ("y", 2, empty())]) });
}

/// Three records, of which the first and the last are valid.
fn around(record: RecordSpec) -> [RecordSpec; 3] {
    [put("txn-a", empty()), record, put("txn-b", empty())]
}

/// The map of [`around`].
fn neighbours() -> [(&'static str, i64, TransactionValue); 2] {
    [("txn-a", 0, empty()), ("txn-b", 2, empty())]
}

#[test]
fn records_with_an_unknown_key_version_are_reported_and_skipped() {
    let log = Log::new().batch(around(raw("0005000178", Some("01"))));
    log.loads(&Expected { unknown: &[(1, UnknownKind::Key(5))], ..ends_at(3, &neighbours()) });

    let log = Log::new().each([raw("000100", Some("01")), put("x", empty()), raw("ffff", None)]);
    let log = log.each([put("y", empty()), raw("7fff0178", Some(""))]);
    let unknown = &[(0, UnknownKind::Key(1)), (2, UnknownKind::Key(-1)), (4, UnknownKind::Key(32_767))];
    log.loads(&Expected { unknown, ..ends_at(5, &[("x", 1, empty()), ("y", 3, empty())]) });
}

#[test]
fn records_with_an_unknown_value_version_are_reported_and_leave_the_earlier_value() {
    let log = Log::new().each(around(put_hex("bad", "0007ffff")));
    log.loads(&Expected { unknown: &[(1, UnknownKind::Value(7))], ..ends_at(3, &neighbours()) });

    let log =
        Log::new().each([put("x", empty()), put_hex("x", "0002"), put_hex("y", "fffe00"), put("z", empty())]);
    let unknown = &[(1, UnknownKind::Value(2)), (2, UnknownKind::Value(-2))];
    log.loads(&Expected { unknown, ..ends_at(4, &[("x", 0, empty()), ("z", 3, empty())]) });
}

/// The decoded tagged fields of a value.
#[derive(Debug, PartialEq)]
struct Tags {
    previous_producer_id: i64,
    next_producer_id: i64,
    transaction_version: i16,
    unknown: Vec<(u32, Vec<u8>)>,
}

#[test]
fn tagged_fields_are_decoded_or_default_and_unknown_ones_are_kept() {
    let untagged = value(CompleteCommit, &[]);
    let tags = [(0, "0000000000000384"), (1, "00000000000004b0"), (2, "0002"), (9, "0a0b0c")];
    let tagged =
        TransactionValue { tags: tags.map(|(tag, bytes)| (tag, hex(bytes))).into(), ..untagged.clone() };
    let version_0 = TransactionValue { version: 0, ..untagged.clone() };
    let decoded = Tags {
        previous_producer_id: 900,
        next_producer_id: 1200,
        transaction_version: 2,
        unknown: vec![(9, hex("0a0b0c"))],
    };
    let defaults =
        Tags { previous_producer_id: -1, next_producer_id: -1, transaction_version: 0, unknown: vec![] };

    for (value, expected) in [(tagged, &decoded), (untagged, &defaults), (version_0, &defaults)] {
        let log = Log::new().each([put("a", value.clone())]);
        log.loads(&ends_at(1, &[("a", 0, value)]));
        for (what, outcome) in [log.outcomes(STRICT), log.outcomes(LENIENT)].concat() {
            let found = outcome.map().unwrap().get("a").unwrap().unwrap().metadata().unwrap();
            let unknown =
                found.unknown_tagged_fields.into_iter().map(|field| (field.tag, field.data)).collect();
            let tags = Tags {
                previous_producer_id: found.previous_producer_id.0,
                next_producer_id: found.next_producer_id.0,
                transaction_version: found.client_transaction_version,
                unknown,
            };
            assert_eq!(&tags, expected, "{what}");
        }
    }
}

#[test]
fn an_undecodable_value_refuses_only_its_partition() {
    let state_9 = "000000000000000003e800050000ea600900000000000000018bcfe568320000018bcfe56800";
    let truncated = &state_9[..20];
    for bad in [state_9, truncated] {
        let log = Log::new().each(around(put_hex("bad", bad)));
        let map = neighbours();
        let lenient = Expected { skipped_records: 1, ..ends_at(3, &map) };
        log.is_refused(1, "value of the record at offset 1", &lenient);

        let other = Log::new().each([put("x", value(Ongoing, &[0])), tombstone("x"), put("x", empty())]);
        let root = Root::of(&log.segments).partition("__transaction_state-1", &other.segments);
        let loaded = root.replay().run().expect("a load");
        assert!(loaded.partitions[0].error().is_some());
        assert!(!loaded.is_complete());
        ends_at(3, &[("x", 2, empty())]).check(&loaded.partitions[1], "the other partition");
        // An id that is not found may be in the refused partition.
        assert!(matches!(loaded.get("txn-a"), Err(Error::Incomplete { .. })));
        assert!(loaded.get("x").expect("found").is_some());
    }
}

#[test]
fn an_open_transaction_with_a_null_partition_array_is_refused() {
    let null = TransactionValue { partitions: None, ..value(Ongoing, &[]) };
    let log = Log::new().each([put("x", empty()), put("y", null.clone())]);
    let map = [("x", 0, empty())];
    let lenient = Expected { skipped_records: 1, ..ends_at(2, &map) };
    log.is_refused(1, "value of the record at offset 1", &lenient);

    let log = Log::new().each([put("y", TransactionValue { version: 0, ..null })]);
    log.is_refused(0, "value of the record at offset 0", &Expected { skipped_records: 1, ..ends_at(1, &[]) });
}

#[test]
fn a_record_without_a_key_is_refused() {
    let log = Log::new().batch(around(RecordSpec { key: None, ..put("", empty()) }));
    let map = neighbours();
    log.is_refused(0, "record at offset 1 has no key", &Expected { skipped_records: 1, ..ends_at(3, &map) });
}

#[test]
fn a_batch_with_an_unknown_codec_is_refused() {
    let codec_6 = BatchSpec { attributes: 6, records: vec![put("b", empty())], ..BatchSpec::default() };
    let log = Log::new().each([put("a", empty())]).push(codec_6).each([put("c", empty())]);
    let map = [("a", 0, empty()), ("c", 2, empty())];
    log.is_refused(1, "codec id 6", &Expected { skipped_batches: 1, ..ends_at(3, &map) });
}

#[test]
fn codecs_and_batch_sizes_do_not_change_the_map() {
    let record = |n: i64, delta: i32| {
        let value = TransactionValue { producer_id: n, ..TransactionValue::default() };
        let id = format!("txn-{}", n % 37);
        RecordSpec::new(delta, encode_key(0, id.as_bytes()), (n % 11 != 0).then(|| value.encode()))
    };
    let log = |per_batch: i64, codec: &dyn Fn(i64) -> Codec| {
        let batches = (0..500 / per_batch).map(|batch| {
            let base_offset = batch * per_batch;
            let records = (0..per_batch).map(|n| record(base_offset + n, n as i32)).collect();
            BatchSpec { base_offset, codec: codec(batch), records, ..BatchSpec::default() }.encode()
        });
        SegmentFile { base_offset: 0, bytes: batches.collect::<Vec<_>>().concat() }
    };

    let logs = [
        log(1, &|_| Codec::None),
        log(100, &|_| Codec::None),
        log(20, &|_| Codec::Gzip),
        log(20, &|_| Codec::Snappy),
        log(20, &|_| Codec::Lz4),
        log(20, &|_| Codec::Zstd),
        log(5, &|batch| Codec::ALL[batch as usize % Codec::ALL.len()]),
    ];

    let mut dumps = BTreeSet::new();
    for log in logs {
        for (io, buffer_bytes) in harness::ways() {
            let outcome =
                run_one(&Root::of(std::slice::from_ref(&log)).replay().io(io).chunk_bytes(buffer_bytes));
            assert_eq!(outcome.stats().expect("loaded").records, 500);
            dumps.insert(dump(&outcome));
        }
    }
    assert_eq!(dumps.len(), 1, "seven identical maps");
    // Three of the 37 ids end with a tombstone.
    assert!(dumps.first().is_some_and(|dump| dump.lines().count() == 34), "{dumps:?}");
}

#[test]
fn a_batch_larger_than_the_read_buffer_is_loaded_and_no_record_is_read_twice() {
    let open = value(Ongoing, &Vec::from_iter(0..3000));
    let large = Log::new().each([put("txn-a", open.clone())]).segments[0].bytes.len();
    assert!((12_000..13_000).contains(&large), "{large} bytes");
    let log = Log::new().each([put("txn-a", empty()), put("txn-a", open.clone()), put("txn-b", empty())]);
    let map = [("txn-a", 1, open), ("txn-b", 2, empty())];

    let root = Root::of(&log.segments);
    let reference = run_one(&root.replay().io(IoChoice::Pread).chunk_bytes(5 << 20));
    for buffer_bytes in [1, HEADER_BYTES, 1 << 10, large / 12, large - 1, large, large + 1] {
        let what = format!("buffer of {buffer_bytes}");
        let outcome = run_one(&root.replay().io(IoChoice::Pread).chunk_bytes(buffer_bytes));
        assert_eq!(dump(&outcome), dump(&reference), "{what}");
        ends_at(3, &map).check(&outcome, &what);
        assert_eq!(outcome.stats().expect("loaded").records, 3, "{what}");
    }
}

#[test]
fn every_record_is_read_once_wherever_the_buffer_ends() {
    let bytes: Vec<u8> = (0..7).flat_map(|offset| batch(offset, "x")).collect();
    let root = Root::of(&[SegmentFile { base_offset: 0, bytes: bytes.clone() }]);

    for buffer_bytes in 1..=bytes.len() + 1 {
        let outcome = run_one(&root.replay().io(IoChoice::Pread).chunk_bytes(buffer_bytes));
        let stats = outcome.stats().expect("loaded");
        assert_eq!(stats.records, 7, "buffer of {buffer_bytes}");
        assert_eq!(stats.batches, 7, "buffer of {buffer_bytes}");
        assert_eq!(stats.bytes, bytes.len() as u64, "buffer of {buffer_bytes}");
        assert_eq!(stats.log_end_offset, Offset(7), "buffer of {buffer_bytes}");

        let entry = outcome.map().expect("loaded").get("x").expect("a look-up").expect("x");
        assert_eq!(entry.offset(), Offset(6));
        assert_eq!(entry.metadata().expect("decoded").producer_id.0, 6);
    }
}

enum Delay {
    Nothing,
    Yield,
    Micros(u64),
}

/// Delays the opening of files at random, so that threads finish in varying order.
fn with_delays(storage: MemoryStorage) -> Arc<dyn Storage> {
    let seed = AtomicU64::new(1);
    hooked(Arc::new(storage), move |call, _| {
        if call == "open" {
            let delays = [Delay::Nothing, Delay::Yield, Delay::Micros(40), Delay::Micros(60)];
            match Rng::new(seed.fetch_add(1, Ordering::Relaxed)).pick(&delays) {
                Delay::Nothing => {}
                Delay::Yield => thread::yield_now(),
                Delay::Micros(micros) => thread::sleep(Duration::from_micros(*micros)),
            }
        }
        Ok(())
    })
}

#[test]
fn the_map_does_not_depend_on_thread_count_or_timing() {
    let open = value(Ongoing, &[0]);
    let log = Log::new().each([put("a", empty()), put("b", empty())]);
    let log = log.roll_at(2).each([tombstone("a"), tombstone("zzz")]);
    let log = log.roll_at(4).each([put("b", open.clone()), tombstone("b")]);
    let log = log.roll_at(6).each([put("a", open.clone())]);
    let map = [("a", 6, open)];
    log.loads(&ends_at(7, &map));

    let mut root = Root::default();
    for partition in 0..8 {
        root = root.partition(&format!("__transaction_state-{partition}"), &log.segments);
    }
    let storage = with_delays(root.in_memory());
    let mut dumps = BTreeSet::new();
    for repetition in 0..scaled(20, 200) {
        for workers in [1, 2, 4, 8] {
            let replay = Replay::open(storage.clone(), [ROOT]).expect("a log directory").skip_refused();
            let replay = replay.threads(threads(workers));
            let io = if repetition % 2 == 0 { IoChoice::Mmap } else { IoChoice::Pread };
            let loaded = replay.io(io).run().expect("a load");
            assert_eq!(loaded.partitions.len(), 8);
            assert_eq!(loaded.threads, workers);
            for outcome in &loaded.partitions {
                dumps.insert(dump(outcome));
                ends_at(7, &map).check(outcome, &format!("{workers} workers, {repetition}"));
            }
        }
    }
    assert_eq!(dumps.len(), 1, "identical maps");
}

#[test]
fn a_read_error_gives_no_partial_map_and_a_later_load_succeeds() {
    let (Log { segments: good, .. }, map) = log_with_a_gap();
    let root = Root::of(&good).partition("__transaction_state-1", &good);
    let path = format!("{ROOT}/{PARTITION}/{}", good[0].file_name());
    let middle = good[0].bytes.len() as u64 / 2;
    let faults = [
        Some(Fault::ReadAt(middle)),
        Some(Fault::Open(io::ErrorKind::PermissionDenied)),
        Some(Fault::ShrinksWhenOpened(middle)),
        Some(Fault::ShrinksWhenRead(middle)),
        // No fault of the storage, but a flipped bit.
        None,
    ];
    for fault in faults {
        for io in [IoChoice::Pread, IoChoice::Mmap] {
            // A mapping cannot report a sector that fails: see IoChoice::Mmap.
            if io == IoChoice::Mmap && matches!(fault, Some(Fault::ReadAt(_))) {
                continue;
            }
            let storage = root.in_memory();
            match fault {
                Some(fault) => storage.inject(path.clone(), fault),
                None => {
                    let mut damaged = good[0].bytes.clone();
                    damaged[middle as usize] ^= 1;
                    storage.write(path.clone(), damaged);
                }
            }

            let what = format!("{fault:?}, {io:?}");
            let loaded = harness::open(storage).io(io).chunk_bytes(64).run().expect("a load");
            let outcome = &loaded.partitions[0];
            assert!(outcome.map().is_none() && outcome.stats().is_none(), "{what}");
            match (fault, outcome.error().expect("refused")) {
                (Some(Fault::ReadAt(_) | Fault::Open(_)), Error::Io { path: at, .. }) => {
                    assert!(at.ends_with(good[0].file_name()), "{what}");
                }
                (
                    Some(Fault::ShrinksWhenOpened(_) | Fault::ShrinksWhenRead(_)),
                    Error::Corrupt(corruption),
                ) => {
                    assert!(matches!(corruption.reason, Reason::Shrunk { .. }), "{what}: {corruption}");
                }
                (None, Error::Corrupt(corruption)) => {
                    assert!(matches!(corruption.reason, Reason::Crc(_)), "{what}: {corruption}");
                }
                (_, other) => panic!("{what}: {other}"),
            }

            ends_at(20, &map).check(&loaded.partitions[1], &what);
            assert!(
                loaded.pending_completion().all(|entry| entry.expect("still there").offset() == Offset(9)),
                "{what}"
            );
        }
    }

    ends_at(20, &map).check(&root.replay().run().expect("a load").partitions[0], "again");
}
