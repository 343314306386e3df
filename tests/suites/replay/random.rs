//! Replay of random logs with every batch shape, checked against the reference model.

use redrive::replay::IoChoice;
use redrive_tests::harness::replay::{self as harness, ReferenceDir, Root};
use redrive_tests::logs::{BatchSpec, SegmentFile, Shape, TransactionValue, encode_key, random_log};
use redrive_tests::scale::scaled;

use super::support::{HEADER_BYTES, WHOLE_LOG, assert_equals_reference, threads};

const SEEDS: u64 = 300;

/// Shapes from what brokers write to everything at once.
fn shape(seed: u64) -> Shape {
    let many_records = Shape { records_per_batch_max: 40, ids: 200, ..Shape::default() };
    let many_segments = Shape { segments_max: 12, batches_per_segment_max: 4, ..Shape::default() };
    let shapes = [Shape::broker_like(), many_records, many_segments, Shape::default()];
    shapes[seed as usize % shapes.len()].clone()
}

#[test]
fn random_logs_load_as_the_reference_model_loads_them() {
    let reference_dir = ReferenceDir::new();
    let seeds = scaled(SEEDS / 3, SEEDS);
    let mut ids = 0;
    for seed in 0..seeds {
        let log = random_log(seed, &shape(seed));
        let reference = reference_dir.load(&log.segments, WHOLE_LOG);
        let reference = reference.unwrap_or_else(|error| panic!("seed {seed}: {error}"));

        let root = Root::of(&log.segments);
        for (io, buffer_bytes) in harness::ways() {
            let what = format!("seed {seed}, {io:?}, buffer of {buffer_bytes}");
            let outcome = harness::run_one(&root.replay().io(io).chunk_bytes(buffer_bytes));
            assert_equals_reference(&outcome, &reference, &what);

            let map = outcome.map().expect("loaded");
            let stored: u64 = map.iter().map(|entry| u64::from(entry.expect("there").stored_bytes())).sum();
            assert_eq!(outcome.live_bytes(), Some(stored), "{what}");
            let counted =
                harness::run_one(&root.replay().io(io).chunk_bytes(buffer_bytes).counts_live_bytes(true));
            assert_eq!(counted.live_bytes(), Some(stored), "{what}, counted with the load");
        }
        ids += reference.entries.len();
    }
    assert!(ids > 5 * seeds as usize, "{ids} ids met");
}

#[test]
fn random_logs_load_alike_from_real_files_in_any_number_of_threads() {
    assert_real_files_load_alike(&[
        (1, IoChoice::Mmap, 256 << 10),
        (2, IoChoice::Pread, 256 << 10),
        (5, IoChoice::Mmap, 256 << 10),
        (16, IoChoice::Pread, 256 << 10),
    ]);
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn random_logs_load_alike_through_io_uring() {
    assert_real_files_load_alike(&[
        (1, IoChoice::Uring, 256 << 10),
        (1, IoChoice::Uring, HEADER_BYTES),
        (3, IoChoice::Uring, 1500),
    ]);
}

/// Each load has a number of threads, an I/O mode and a chunk size.
fn assert_real_files_load_alike(loads: &[(usize, IoChoice, usize)]) {
    let reference_dir = ReferenceDir::new();
    for seed in 1000..scaled(1004, 1040) {
        let logs: Vec<_> = (0..5).map(|n| random_log(seed * 10 + n, &shape(seed + n))).collect();
        let disk = tempfile::tempdir().expect("a temporary directory");
        let mut root = Root::default();
        for (partition, log) in logs.iter().enumerate() {
            root = root.partition(&format!("__transaction_state-{partition}"), &log.segments);
        }
        // A corrupt index must not affect the result.
        root = root.file("__transaction_state-0/00000000000000000000.index", vec![0xff; 77]);
        root.on_disk(disk.path());

        for &(count, io, chunk_bytes) in loads {
            if io == IoChoice::Uring {
                harness::require_uring(disk.path());
            }
            let replay = redrive::replay(disk.path()).expect("a log directory").threads(threads(count));
            let loaded = replay.io(io).chunk_bytes(chunk_bytes).run().expect("a load");
            assert_eq!(loaded.partitions.len(), 5);
            assert!((count.min(5)..=count).contains(&loaded.threads));

            for (outcome, log) in loaded.partitions.iter().zip(&logs) {
                let what = format!("seed {seed}, {}, {io:?}, {count} threads", outcome.topic_partition);
                let reference =
                    reference_dir.load(&log.segments, WHOLE_LOG).expect("loaded by the reference model");
                let map = outcome.map().unwrap_or_else(|| panic!("{what}: {:?}", outcome.error()));
                harness::assert_same_entries(&harness::entries(map), &reference.entries, &what);
            }
        }
    }
}

/// The later record wins and keeps its bytes, and a lookup of any form finds it.
#[test]
fn invalid_utf8_keys_that_decode_to_the_same_text_are_one_id() {
    let forms: [&[u8]; 4] = [b"\xff", b"\xed\xa0\x80", b"\xf0\x9f\x98", "\u{fffd}".as_bytes()];
    let reference_dir = ReferenceDir::new();
    for (last, stored) in forms.iter().enumerate() {
        // Rotate the forms, so that `stored` is written last.
        let order = (0..forms.len()).map(|n| forms[(last + 1 + n) % forms.len()]);
        let mut bytes = Vec::new();
        for (offset, id) in order.enumerate() {
            let value = TransactionValue { producer_id: offset as i64, ..TransactionValue::default() };
            bytes.extend(BatchSpec::single(offset as i64, encode_key(0, id), Some(value.encode())).encode());
        }
        let mut segments = vec![SegmentFile { base_offset: 0, bytes }];

        let outcome = harness::run_one(&Root::of(&segments).replay());
        let map = outcome.map().expect("loaded");
        assert_eq!(map.len().unwrap(), 1);
        for form in forms {
            let entry = map.get(form).expect("a look-up").expect("each form finds it");
            assert_eq!(entry.offset().0, 3);
            assert_eq!(entry.id().as_ref(), "\u{fffd}");
            assert_eq!(entry.stored_id(), *stored);
        }
        let reference = reference_dir.load(&segments, WHOLE_LOG).expect("loaded by the reference model");
        harness::assert_same_entries(&harness::entries(map), &reference.entries, "collapsed");

        // A tombstone under another form removes it.
        let other = forms[(last + 2) % forms.len()];
        segments[0].bytes.extend(BatchSpec::single(4, encode_key(0, other), None).encode());
        assert!(harness::run_one(&Root::of(&segments).replay()).map().expect("loaded").is_empty().unwrap());
    }
}
