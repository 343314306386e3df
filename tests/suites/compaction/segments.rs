//! Segment grouping, sizes and replacement. Expected results are in `fixtures/cases/cleaner.json`.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::io::Operation;
use redrive::log::{Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, bases, log_name, memory, on_disk, places, snapshots, transactional,
};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};
use redrive_tests::rows::{lists, number, numbers};

use crate::harness::notation::{
    Writing, aborted, append, batches, clean, committed, compacted, last_offsets, range, records, room_for,
    stop_and_check,
};
use crate::retained_records_cases::{check_files, set_limits};

fn row(name: &str) -> serde_json::Value {
    redrive_tests::rows::row("cleaner.json", name)
}

/// Appends an uncompressed batch of records with these keys and long values.
fn long(log: &Log, keys: &[&str], value_bytes: usize) {
    append(log, &long_batch(log, keys, value_bytes));
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

fn long_batch(log: &Log, keys: &[&str], value_bytes: usize) -> BatchSpec {
    let mut random = redrive_tests::logs::Rng::new(7);
    let records = keys.iter().enumerate().map(|(delta, key)| {
        let block: Vec<u8> = (0..4099).map(|_| random.below(256) as u8).collect();
        let value = block.repeat(value_bytes.div_ceil(block.len()))[..value_bytes].to_vec();
        RecordSpec::new(delta as i32, key.as_bytes().to_vec(), Some(value))
    });
    let base_offset = log.log_end_offset().0;
    BatchSpec { base_offset, base_timestamp: NOW, records: records.collect(), ..BatchSpec::default() }
}

fn clean_all(log: &Log) -> Result<CleaningReport, Error> {
    clean(log, &room_for(100), 0, NOW)
}

#[test]
fn c03_r245_offsets_that_are_missing_at_the_end_of_a_segment() {
    check_files("c03_r245");
}

// ---- sizes ----

#[test]
fn c03_r257_batches_larger_than_what_is_written_at_once() {
    let place = memory().0;
    let log = place.open(&compacted());
    for keys in [["a", "b"], ["a", "c"], ["a", "d"], ["a", "e"]] {
        long(&log, &keys, 1_300_000);
    }
    log.roll(NOW).expect("a roll");
    clean_all(&log).expect("a cleaning");
    assert_eq!((records(&log), last_offsets(&log)), (vec![1, 3, 5, 6, 7], vec![1, 3, 5, 7]));
    stop_and_check(&place, log, "large batches");
}

/// Aborted batches that go completely, and what comes after them.
fn check_aborted(count: i32, value_bytes: usize) {
    let place = memory().0;
    let log = place.open(&compacted());
    for base_sequence in 0..count {
        let batch = transactional(long_batch(&log, &["a"], value_bytes));
        append(&log, &BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence, ..batch });
    }
    let mut writing = Writing { sequences: [(1, count)].into(), ..Writing::default() };
    writing.append(&log, "n b; n b; A1; p1 c; C1 |");
    clean_all(&log).expect("a cleaning");
    let next = i64::from(count);
    assert_eq!(
        (records(&log), last_offsets(&log)),
        ((next + 1..next + 5).collect(), (next + 1..next + 5).collect())
    );
    stop_and_check(&place, log, "aborted batches");
}

#[test]
fn c03_r280_a_large_aborted_batch_and_what_comes_after_it() {
    check_aborted(1, 3 << 20);
}

#[test]
fn fc_53_a_stretch_of_which_nothing_is_kept() {
    check_aborted(20, 200 << 10);
}

/// Cleans a log with room set aside for its segments; the file must be as long as its batches.
fn check_preallocated(place: &Fixture) {
    let config = LogConfig { preallocate: true, segment_bytes: 1 << 20, ..compacted() };
    let log = place.open(&config);
    Writing::default().append(&log, "n a; n b; n c; n a; n b; n c | n d |");
    clean_all(&log).expect("a cleaning");
    assert_eq!((records(&log), bases(&log)), (vec![3, 4, 5, 6], vec![0, 7]));
    let bytes: usize = batches(&log).iter().map(|batch| batch.bytes.len()).sum();
    assert_eq!(place.file(log_name(0)).len(), bytes);
    drop(log);
    let (log, recovery) = place.open_unclean(&config);
    assert_eq!(recovery.segments[0].cut, None);
    assert_eq!((records(&log), place.file(log_name(0)).len()), (vec![3, 4, 5, 6], bytes));
}

#[test]
fn c03_r258_a_cleaned_segment_is_as_long_as_its_batches() {
    check_preallocated(&memory().0);
}

#[test]
fn fc_63_no_zeros_behind_the_batches() {
    places().iter().for_each(check_preallocated);
}

#[test]
fn without_aborted_transactions_there_is_no_transaction_index() {
    let place = memory().0;
    let log = place.open(&compacted());
    Writing::default().append(&log, "n a | n a |");
    clean_all(&log).expect("a cleaning");
    assert_eq!((records(&log), place.with_suffix(".txnindex")), (vec![1], vec![]));
}

#[test]
fn c03_r259_segments_that_become_one() {
    let row = row("c03_r259");
    let check = |limits: &dyn Fn(&Fixture, &mut LogConfig), expected: Vec<i64>| {
        let place = memory().0;
        // Only an entry of the time index for each segment.
        let log = place.open(&LogConfig { index_interval_bytes: 4096, ..compacted() });
        Writing::default().append(&log, row["log"].as_str().expect("a log"));
        let (mut config, before) = (log.config(), batches(&log));
        limits(&place, &mut config);
        log.set_config(config).expect("settings");
        clean_all(&log).expect("a cleaning");
        assert_eq!((bases(&log), batches(&log) == before), (expected, true));
        stop_and_check(&place, log, "groups");
    };
    for by_size in row["bySize"].as_array().expect("a list") {
        let limit = |place: &Fixture, config: &mut LogConfig| {
            let segment = place.file(log_name(0)).len() as i64;
            config.segment_bytes = (segment * number(&by_size[0])) as u32;
        };
        check(&limit, numbers(&by_size[1]));
    }
    for by_index in row["byIndex"].as_array().expect("a list") {
        let limit = |_: &Fixture, config: &mut LogConfig| {
            config.segment_index_bytes = 12 * number(&by_index[0]) as u32;
        };
        check(&limit, numbers(&by_index[1]));
    }
    check(&|_, config| config.segment_bytes = 14, numbers(&row["tiny"]));
    check(&|_, config| config.segment_bytes = i32::MAX as u32, numbers(&row["huge"]));
}

#[test]
fn c03_r176_snapshots_of_segments_that_became_one() {
    let row = row("c03_r176");
    for place in places() {
        let log = place.open(&compacted());
        Writing::default().append(&log, row["log"].as_str().expect("a log"));
        assert_eq!(snapshots(&place), numbers(&row["before"]));
        let segment_bytes = (number(&row["perSegment"]) * log.size() as i64 / 5) as u32;
        log.set_config(LogConfig { segment_bytes, ..compacted() }).expect("settings");
        clean_all(&log).expect("a cleaning");
        assert_eq!((bases(&log), snapshots(&place)), (numbers(&row["segments"]), numbers(&row["after"])));
        assert_eq!(records(&log), [0, 1, 2, 3, 4]);
        stop_and_check(&place, log, "merged");
    }
}

#[test]
fn c03_r260_offsets_within_reach_of_one_segment() {
    check_files("c03_r260");
}

#[test]
fn c03_r261_empty_segments_are_within_reach() {
    check_files("c03_r261");
}

#[test]
fn fc_61_offsets_far_apart_and_empty_segments() {
    check_files("fc_61");
}

#[test]
fn fc_62_offsets_out_of_reach_of_their_segment() {
    check_files("fc_62");
}

/// A large batch, and a limit that would not let it in any more.
fn check_large(value_bytes: usize) {
    let row = row("c03_r262");
    for codec in [Codec::None, Codec::Zstd] {
        let place = memory().0;
        let log = place.open(&compacted());
        let mut writing = Writing { codec, ..Writing::default() };
        writing.append(&log, "n a; n b");
        long(&log, &["c", "d"], value_bytes);
        writing.append(&log, "n a |");
        set_limits(&log, &row);
        clean_all(&log).expect("a cleaning");
        assert_eq!(records(&log), numbers(&row["records"]));
        stop_and_check(&place, log, "a large batch");
    }
}

#[test]
fn c03_r262_a_batch_larger_than_the_limit() {
    check_large(1 << 20);
}

// ---- damage ----

/// A damaged batch ends the cleaning, and nothing is changed.
fn check_damaged(damage: impl Fn(&mut Vec<u8>)) {
    for place in places() {
        write_two_segments(&place);
        place.edit(log_name(0), &damage);
        check_refused(&place, &place.open(&compacted()));
    }
}

fn write_two_segments(place: &Fixture) {
    let log = place.open(&compacted());
    Writing::default().append(&log, "n a; n a; n a; n a | n b; n b |");
    log.close().expect("closed");
}

fn check_refused(place: &Fixture, log: &Log) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let before = place.files();
    for _ in 0..2 {
        let failed = clean_all(log).expect_err("a damaged batch");
        assert!(matches!(failed, Error::Corrupt { .. }), "{failed}");
        assert!(place.files() == before, "{failed}");
    }
    assert!(!log.is_poisoned());
}

/// Flips bits in the first segment of an open log. Opening would repair an overlap before the cleaner sees it.
fn flip_while_open(place: &Fixture, position: usize, bits: u8) {
    let path = place.path(log_name(0));
    let byte = std::fs::read(&path).expect("a segment")[position] ^ bits;
    let file = std::fs::File::options().write(true).open(path).expect("a segment");
    file.write_all_at(&[byte], position as u64).expect("written");
}

const BATCH: usize = 61 + 9;

#[test]
fn c03_r263_headers_that_are_wrong() {
    check_damaged(|bytes| bytes[BATCH + 16] = 9);
    check_damaged(|bytes| bytes[3 * BATCH + 8..][..4].copy_from_slice(&1000u32.to_be_bytes()));
}

#[test]
fn fc_54_a_batch_larger_than_the_limit_or_than_its_file() {
    check_large(100 << 10);
    check_damaged(|bytes| {
        bytes.truncate(4 * BATCH);
        bytes.extend([0; 300]);
        bytes[4 * BATCH..][..8].copy_from_slice(&4u64.to_be_bytes());
        bytes[4 * BATCH + 8..][..4].copy_from_slice(&500_000_000u32.to_be_bytes());
        bytes[4 * BATCH + 16] = 2;
    });
}

/// An aborted batch's records are unused, but its record count still determines an allocation.
#[test]
fn an_aborted_batch_with_fewer_records_than_it_says() {
    let place = memory().0;
    let batch = BatchSpec {
        producer_id: 1,
        producer_epoch: 0,
        base_sequence: 0,
        records_count: Some(i32::MAX),
        ..transactional(BatchSpec::single(0, b"a".to_vec(), None))
    };
    let marker = BatchSpec::marker(1, 1, 0, false, 0);
    place.put(log_name(0), &[batch.encode(), marker.encode()].concat());
    let log = place.open_unclean(&compacted()).0;
    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    assert_eq!((log.log_end_offset(), aborted(&log).len()), (Offset(2), 1));
    // The check before a replacement would read them.
    let unchecked = CleanerConfig { checks_all: false, ..room_for(100) };
    let failed = clean(&log, &unchecked, 0, NOW).expect_err("a damaged batch");
    assert!(matches!(failed, Error::Corrupt { .. }), "{failed}");
}

/// The checksum of a batch that loses a record, and of one that stays whole.
#[test]
fn a_batch_with_a_wrong_checksum_is_not_written_again() {
    check_damaged(|bytes| bytes[BATCH - 2] ^= 1);
    check_damaged(|bytes| bytes[4 * BATCH - 2] ^= 1);
}

/// Which of their records is the newest is not certain.
#[test]
fn segments_whose_offsets_overlap_are_not_cleaned() {
    let place = on_disk();
    for (base, offsets) in [(0, &[0, 2][..]), (5, &[5])] {
        let batches = offsets.iter().map(|offset| BatchSpec::single(*offset, b"a".to_vec(), Some(vec![])));
        place.put(log_name(base), &batches.flat_map(|batch| batch.encode()).collect::<Vec<u8>>());
    }
    let log = place.open_unclean(&compacted()).0;
    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    flip_while_open(&place, BATCH - 1 + 7, 8);
    let failed = clean_all(&log).expect_err("offsets that go back");
    assert!(failed.to_string().contains("offset out of order: found 5, expected at least 11"), "{failed}");
    assert_eq!(records(&log), [0, 10, 5]);
}

/// The CRC does not cover the base offset. A misplaced batch must not start a segment, or later batches become hard
/// to find.
#[test]
fn batches_whose_offsets_go_back_are_not_cleaned() {
    // Of the first, a middle and the last batch of a segment: a bit less, more, and more than a segment reaches.
    for (batch, byte, bit) in [(1, 7, 1), (1, 6, 1), (1, 3, 1), (3, 7, 2), (3, 6, 1), (3, 2, 1)] {
        let place = on_disk();
        write_two_segments(&place);
        let log = place.open(&compacted());
        flip_while_open(&place, batch * BATCH + byte, bit);
        check_refused(&place, &log);
    }
}

// ---- concurrent operations ----

#[test]
fn c03_r264_a_cleaning_that_is_broken_off() {
    let place = memory().0;
    let log = place.open(&compacted());
    for keys in [["a", "b"], ["a", "c"], ["a", "d"], ["a", "e"]] {
        long(&log, &keys, 1_300_000);
    }
    log.roll(NOW).expect("a roll");
    let (before, mut cleaner) = (batches(&log), Cleaner::new(&room_for(10)).expect("a cleaner"));
    let mut broken_off = 0;
    loop {
        let asked = Cell::new(0);
        let pace = |_| {
            asked.set(asked.get() + 1);
            if asked.get() > broken_off { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        match cleaner.clean(&log, range(&log, 0), NOW, &pace) {
            Ok(_) => break,
            Err(error) => assert!(matches!(error, Error::Cancelled), "{error}"),
        }
        assert!(batches(&log) == before);
        assert_eq!(place.with_suffix("cleaned"), [""; 0]);
        broken_off += 1;
    }
    assert!(broken_off > 6, "while keys were read and while segments were written: {broken_off}");
    assert_eq!(records(&log), [1, 3, 5, 6, 7]);
}

#[test]
fn c03_r265_segments_that_are_deleted_before_they_are_replaced() {
    for (log_start, left, segments) in [
        (2, vec![1, 3, 5, 7, 8, 9], vec![0, 8, 10]),
        (8, vec![8, 9], vec![8, 10]),
        (9, vec![8, 9], vec![8, 10]),
    ] {
        let (place, storage) = memory();
        let log = place.open(&LogConfig { segment_bytes: 12 << 20, ..compacted() });
        for keys in [["a", "b"], ["a", "c"], ["a", "d"], ["a", "e"]] {
            long(&log, &keys, 1_300_000);
            log.roll(NOW).expect("a roll");
        }
        long(&log, &["a", "f"], 5_000_000);
        log.roll(NOW).expect("a roll");
        let is_deleted = Cell::new(false);
        let pace = |_| {
            if !is_deleted.get() && !place.with_suffix(".cleaned").is_empty() {
                is_deleted.set(true);
                log.increment_log_start_offset(Offset(log_start)).expect("moved");
                log.delete_old_segments(NOW).expect("deleted");
            }
            ControlFlow::Continue(())
        };
        let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
        let report = cleaner.clean(&log, range(&log, 0), NOW, &pace).expect("no error");
        assert!(is_deleted.get());
        assert_eq!((report.end_offset, records(&log), bases(&log)), (Offset(10), left, segments));
        assert_eq!(log.remove_deleted(i64::MAX).expect("removed"), 4);
        for old in ["00.log", "02.log", "04.log", "06.log"] {
            let count = |is_it: &dyn Fn(&Operation) -> bool| {
                storage.operations().iter().filter(|operation| is_it(operation)).count()
            };
            let deleted = format!("{old}.deleted");
            let renamed = count(
                &|operation| matches!(operation, Operation::Rename { to, .. } if to.to_string_lossy().ends_with(&deleted)),
            );
            let removed = count(
                &|operation| matches!(operation, Operation::RemoveFile(path) if path.to_string_lossy().ends_with(&deleted)),
            );
            assert_eq!((renamed, removed), (1, 1), "{old}, log start {log_start}");
        }
        stop_and_check(&place, log, "deleted meanwhile");
    }
}

/// The marker of an aborted transaction goes unseen where its segment is deleted while that is gone through: what its producer
/// committed later is not aborted for that.
#[test]
fn a_transaction_that_was_deleted_meanwhile_is_over() {
    let place = memory().0;
    let log = place.open(&compacted());
    let large = transactional(long_batch(&log, &["a"], 1_300_000));
    append(&log, &BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence: 0, ..large });
    let mut writing = Writing { sequences: [(1, 1)].into(), ..Writing::default() };
    writing.append(&log, "n b; A1 | p1 c d; C1 | p1 e; A1; p1 f; C1 |");
    log.set_config(LogConfig { segment_bytes: 14, ..compacted() }).expect("settings");
    let pace = |_| {
        if log.log_start_offset() == Offset(0) {
            log.increment_log_start_offset(Offset(3)).expect("moved");
            assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
        }
        ControlFlow::Continue(())
    };
    let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
    cleaner.clean(&log, range(&log, 0), NOW, &pace).expect("no error");
    assert_eq!((records(&log), committed(&log)), (vec![3, 4, 5, 7, 8, 9], vec![3, 4, 8]));
    assert_eq!(aborted(&log), [[1, 6, 7, 8]]);
    stop_and_check(&place, log, "a transaction deleted meanwhile");
}

// ---- output without room ----

#[test]
fn c03_r266_two_segments_take_the_place_of_two() {
    let row = row("c03_r266");
    let place = memory().0;
    let log = place.open(&LogConfig { index_interval_bytes: 4096, ..compacted() });
    Writing::default().append(&log, row["log"].as_str().expect("a log"));
    // Their batches have no room in one index any more.
    set_limits(&log, &row);
    let report = clean_all(&log).expect("a cleaning");
    assert_eq!((report.replaced, report.written), (2, 2));
    assert_eq!((records(&log), aborted(&log)), (numbers(&row["records"]), lists(&row["aborted"])));
    stop_and_check(&place, log, "two segments");
}

#[test]
fn fc_55_a_cleaned_segment_larger_than_the_old_ones() {
    let place = memory().0;
    let log = place.open(&LogConfig {
        segment_bytes: 1 << 20,
        compression_zstd_level: -100_000,
        delete_retention_ms: 1000,
        ..compacted()
    });
    // Packed well, and to be packed again because of a tombstone in each.
    let batch = |base_offset: i64| {
        let records = (0..1000).map(|delta| {
            let key = format!("key {}", base_offset + delta).into_bytes();
            let text = format!("{:>200}", (base_offset + delta) * 7919 % 1_000_003);
            RecordSpec::new(delta as i32, key, (delta > 0).then(|| text.into_bytes()))
        });
        let records = records.collect();
        BatchSpec { base_offset, base_timestamp: NOW, codec: Codec::Zstd, records, ..BatchSpec::default() }
    };
    for _ in 0..2 {
        let start = log.size();
        while log.size() < start + (500 << 10) {
            append(&log, &batch(log.log_end_offset().0));
        }
        log.roll(NOW).expect("a roll");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let (before, size) = (batches(&log), log.size());
    let report = clean(&log, &room_for(1 << 20), 0, NOW).expect("a cleaning");
    assert!(log.size() > size && report.replaced == 2, "{} bytes of {size}, {report:?}", log.size());
    let after = batches(&log);
    assert!(before.iter().map(|batch| &batch.records).eq(after.iter().map(|batch| &batch.records)));
    stop_and_check(&place, log, "larger");
}
