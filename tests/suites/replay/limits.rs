//! The limits of a load: the size of a partition, the memory budget, and the memory that a map may take.

use redrive::Error;
use redrive::replay::{Identity, IoChoice};
use redrive_tests::harness::replay::{self as harness, PARTITION, Root};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, SegmentFile, TransactionValue, encode_key};

use super::support::{TORN_TAIL, segment_of};

/// The segments are sparse files.
#[test]
fn a_partition_above_one_tebibyte_is_refused() {
    let disk = tempfile::tempdir().expect("a temporary directory");
    let dir = disk.path().join(PARTITION);
    std::fs::create_dir(&dir).expect("created");
    let segments = (1u64 << 40) / i32::MAX as u64 + 1;
    for number in 0..segments {
        let file = std::fs::File::create(dir.join(format!("{number:020}.log"))).expect("created");
        file.set_len(i32::MAX as u64).expect("a sparse file");
    }
    // Otherwise the last segment would count as preallocated.
    std::fs::write(disk.path().join(".kafka_cleanshutdown"), "").expect("written");

    let loaded = redrive::replay(disk.path()).expect("a log directory").skip_refused().run().expect("a load");
    match loaded.partitions[0].error() {
        Some(Error::LogTooLong { bytes, most, .. }) => {
            assert_eq!(*bytes, segments * i32::MAX as u64);
            assert_eq!(*most, 1 << 40);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_partition_above_the_memory_budget_is_refused_and_the_others_load() {
    let many = segment_of(0..5000);
    let few = segment_of(0..3);

    // A later torn tail does not hide the memory error.
    let torn = SegmentFile { base_offset: 0, bytes: [&many.bytes[..], &TORN_TAIL].concat() };
    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let replay = Root::of(std::slice::from_ref(&torn)).replay().io(io);
        let outcome = harness::run_one(&replay.memory_budget(Some(40_000)));
        assert!(matches!(outcome.error(), Some(Error::Memory { .. })), "{io:?}: {:?}", outcome.error());
    }

    let root = Root::of(&[many]).partition("__transaction_state-1", &[few]);
    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let loaded = root.replay().io(io).memory_budget(Some(40_000)).run().expect("a load");
        match loaded.partitions[0].error() {
            Some(Error::Memory { needed, ids, .. }) => {
                assert!(*needed > 40_000 && (100..5000).contains(ids), "{needed} bytes, {ids} ids");
            }
            other => panic!("{io:?}: {other:?}"),
        }
        assert_eq!(loaded.partitions[1].map().expect("loaded").len().unwrap(), 3);
        assert!(loaded.peak_map_bytes <= 40_000);

        let loaded = root.replay().io(io).memory_budget(Some(2_000_000)).run().expect("a load");
        assert_eq!(loaded.partitions[0].map().expect("loaded").len().unwrap(), 5000);
        // Every id has one record, so all bytes are live; there are enough of them for every check on the way.
        let outcome = &loaded.partitions[0];
        let all_bytes = outcome.stats().map(|stats| stats.bytes);
        assert_eq!(outcome.live_bytes(), all_bytes, "{:?}", outcome.decode_error());

        let bytes: usize = loaded.maps().map(|map| map.bytes()).sum();
        assert!(loaded.peak_map_bytes >= bytes as u64);
        assert!(loaded.peak_map_bytes <= 2_000_000);
    }
}

#[test]
fn many_ids_at_the_start_of_a_log_do_not_inflate_the_map() {
    let value = || Some(TransactionValue::default().encode());
    let record = |n: i32, delta| RecordSpec::new(delta, encode_key(0, format!("id-{n}").as_bytes()), value());

    // 6,000 ids in a few compressed bytes, then 40,000 updates of one of them.
    let dense = (0..60).map(|batch: i32| BatchSpec {
        codec: Codec::Gzip,
        records: (0..100).map(|delta| record(batch * 100 + delta, delta)).collect(),
        ..BatchSpec::single(i64::from(batch) * 100, Vec::new(), None)
    });
    let mut bytes: Vec<u8> = dense.flat_map(|batch| batch.encode()).collect();
    let begun = bytes.len();
    let same = |offset: i64| BatchSpec::single(6000 + offset, encode_key(0, b"id-7"), value()).encode();
    bytes.extend((0..40_000).flat_map(same));
    assert!(bytes.len() > 40 * begun, "{begun} of {} bytes", bytes.len());

    let root = Root::of(&[SegmentFile { base_offset: 0, bytes }]);
    let outcome =
        harness::run_one(&root.replay().io(IoChoice::Mmap).identity(Identity::Hash).chunk_bytes(2000));
    let map = outcome.map().expect("loaded");
    assert_eq!(map.len().unwrap(), 6000);

    // These allowances for each id are generous. They leave room for a table that was sized for several times the ids.
    const TABLE_BYTES_PER_ID: usize = 352;
    const COPIED_BYTES_PER_ID: usize = 200;
    let bytes_max = map.len().unwrap() * (TABLE_BYTES_PER_ID + COPIED_BYTES_PER_ID);
    assert!(map.bytes() < bytes_max, "{} bytes", map.bytes());
}

#[test]
fn copies_of_ids_do_not_grow_with_the_updates_of_an_unmapped_log() {
    for batch_records in [1, 20] {
        let peak = |records: i32| {
            let batch = |first: i32| {
                let record = |delta| {
                    let key = encode_key(0, format!("id-{}", (first + delta) % 500).as_bytes());
                    RecordSpec::new(delta, key, Some(TransactionValue::default().encode()))
                };
                let records = (0..batch_records).map(record).collect();
                BatchSpec { records, ..BatchSpec::single(first.into(), Vec::new(), None) }.encode()
            };
            let bytes = (0..records).step_by(batch_records as usize).flat_map(batch).collect();
            let replay = Root::of(&[SegmentFile { base_offset: 0, bytes }]).replay();
            replay.io(IoChoice::Pread).chunk_bytes(2000).run().expect("a load").peak_map_bytes
        };
        assert!(peak(12_000) < 2 * peak(1000), "batches of {batch_records}");
    }
}
