//! Segment grouping, sizes, corruption and replacement.

use std::cell::Cell;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport};
use redrive::log::{Log, LogConfig};
use redrive::testing::Operation;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, bases, index_name, log_name, memory, on_disk, places, snapshots, transactional,
};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};

use crate::harness::notation::{
    NotationWriter, append, batches, check_unclean_restart, clean, committed, compacted, last_offsets, range,
    records, seal, with_map_for, written,
};
use crate::harness::random_log::aborted;

/// The smallest `segment.bytes`, with which no two segments are merged.
const SEGMENT_BYTES_MIN: u32 = 14;
const TIME_INDEX_ENTRY_BYTES: u32 = 12;

/// Appends an uncompressed batch of records with these keys and long values.
fn append_long(log: &Log, keys: &[&str], value_bytes: usize) {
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
    clean(log, &with_map_for(100), 0, NOW)
}

// ---- sizes ----

#[test]
fn a_large_aborted_batch_or_a_long_run_of_them_is_removed_and_later_batches_are_kept() {
    for (count, value_bytes) in [(1, 3 << 20), (20, 200 << 10)] {
        let (dir, _) = memory();
        let log = dir.open(&compacted());
        for base_sequence in 0..count {
            let batch = transactional(long_batch(&log, &["a"], value_bytes));
            append(&log, &BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence, ..batch });
        }
        let mut writer = NotationWriter { sequences: [(1, count)].into(), ..NotationWriter::default() };
        writer.append(&log, "n b; n b; A1; p1 c; C1 |");

        clean_all(&log).expect("a pass");
        // The first `b` is at offset `count`, and superseded. The four batches after it stay.
        let next = i64::from(count);
        let retained = Vec::from_iter(next + 1..next + 5);
        assert_eq!(records(&log), retained);
        assert_eq!(last_offsets(&log), retained);
        check_unclean_restart(&dir, log, "aborted batches");
    }
}

#[test]
fn a_compacted_segment_has_no_preallocated_space_after_its_batches() {
    for dir in places() {
        let config = LogConfig { preallocate: true, segment_bytes: 1 << 20, ..compacted() };
        let log = dir.open(&config);
        NotationWriter::default().append(&log, "n a; n b; n c; n a; n b; n c | n d |");

        clean_all(&log).expect("a pass");
        assert_eq!(records(&log), [3, 4, 5, 6]);
        assert_eq!(bases(&log), [0, 7]);
        let bytes: usize = batches(&log).iter().map(|batch| batch.bytes.len()).sum();
        assert_eq!(dir.file(log_name(0)).len(), bytes);

        drop(log);
        let (log, recovery) = dir.open_unclean(&config);
        assert_eq!(recovery.segments[0].cut, None);
        assert_eq!(records(&log), [3, 4, 5, 6]);
        assert_eq!(dir.file(log_name(0)).len(), bytes);
    }
}

#[test]
fn without_aborted_transactions_there_is_no_transaction_index() {
    let (dir, log) = written(&compacted(), "n a | n a |");
    clean_all(&log).expect("a pass");
    assert_eq!(records(&log), [1]);
    assert!(dir.with_suffix(".txnindex").is_empty());
}

#[test]
fn segments_merge_up_to_the_size_and_index_limits() {
    // Compacts nine segments of one record each under these limits, and expects these base offsets.
    let check = |limits: &dyn Fn(&Fixture, &mut LogConfig), expected: Vec<i64>| {
        let (dir, _) = memory();
        // Each segment gets one time index entry and no offset index entry.
        let log = dir.open(&LogConfig { index_interval_bytes: 4096, ..compacted() });
        NotationWriter::default().append(&log, "n 0 | n 1 | n 2 | n 3 | n 4 | n 5 | n 6 | n 7 | n 8 |");
        let mut config = log.config();
        let before = batches(&log);
        limits(&dir, &mut config);
        log.set_config(config).expect("settings");

        clean_all(&log).expect("a pass");
        assert_eq!(bases(&log), expected);
        assert!(batches(&log) == before);
        check_unclean_restart(&dir, log, "groups");
    };

    for (per_group, expected) in [(3, vec![0, 3, 6, 9]), (2, vec![0, 2, 4, 6, 8, 9])] {
        check(
            &|dir, config| config.segment_bytes = per_group * dir.file(log_name(0)).len() as u32,
            expected.clone(),
        );
        check(&|_, config| config.segment_index_bytes = per_group * TIME_INDEX_ENTRY_BYTES, expected);
    }
    check(&|_, config| config.segment_bytes = SEGMENT_BYTES_MIN, (0..10).collect());
    check(&|_, config| config.segment_bytes = i32::MAX as u32, vec![0, 9]);
}

#[test]
fn merging_segments_deletes_the_producer_snapshots_inside_them() {
    for dir in places() {
        let log = dir.open(&compacted());
        NotationWriter::default().append(&log, "i1 a | i2 b | i3 c | i4 d | i5 e |");
        assert_eq!(snapshots(&dir), [1, 2, 3, 4, 5]);

        let segment_bytes = (2 * log.size() / 5) as u32;
        log.set_config(LogConfig { segment_bytes, ..compacted() }).expect("settings");
        clean_all(&log).expect("a pass");
        assert_eq!(bases(&log), [0, 2, 4, 5]);
        assert_eq!(snapshots(&dir), [2, 4, 5]);
        assert_eq!(records(&log), [0, 1, 2, 3, 4]);
        check_unclean_restart(&dir, log, "merged");
    }
}

#[test]
fn a_batch_larger_than_max_message_bytes_is_kept() {
    for value_bytes in [100 << 10, 1 << 20] {
        for codec in [Codec::None, Codec::Zstd] {
            let (dir, _) = memory();
            let log = dir.open(&compacted());
            let mut writer = NotationWriter { codec, ..NotationWriter::default() };
            writer.append(&log, "n a; n b");
            append_long(&log, &["c", "d"], value_bytes);
            writer.append(&log, "n a |");

            log.set_config(LogConfig { max_message_bytes: 1024, ..log.config() }).expect("settings");
            clean_all(&log).expect("a pass");
            assert_eq!(records(&log), [1, 2, 3, 4]);
            check_unclean_restart(&dir, log, "a large batch");
        }
    }
}

// ---- corruption ----

/// Checks that a corrupt batch fails the pass and changes no file.
fn check_damaged(damage: impl Fn(&mut Vec<u8>)) {
    for dir in places() {
        write_two_segments(&dir);
        dir.edit(log_name(0), &damage);
        check_refused(&dir, &dir.open(&compacted()));
    }
}

fn write_two_segments(dir: &Fixture) {
    let log = dir.open(&compacted());
    NotationWriter::default().append(&log, "n a; n a; n a; n a | n b; n b |");
    log.close().expect("closed");
}

fn check_refused(dir: &Fixture, log: &Log) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let before = dir.files();
    for _ in 0..2 {
        let failed = clean_all(log).expect_err("a corrupt batch");
        assert!(matches!(failed, Error::Corrupt { .. }), "{failed}");
        assert!(dir.files() == before, "{failed}");
    }
    assert!(!log.is_poisoned());
}

/// Flips bits in the first segment of an open log. Opening would repair an overlap before the cleaner sees it.
fn flip_while_open(dir: &Fixture, position: usize, bits: u8) {
    let path = dir.path(log_name(0));
    let byte = std::fs::read(&path).expect("a segment")[position] ^ bits;
    let file = std::fs::File::options().write(true).open(path).expect("a segment");
    file.write_all_at(&[byte], position as u64).expect("written");
}

/// The size of each batch of [`write_two_segments`]: the header and one record.
const BATCH_BYTES: usize = 61 + 9;

// Positions in a batch, which starts with its base offset.
const BASE_OFFSET_LOW_BYTE: usize = 7;
const LENGTH_AT: usize = 8;
const MAGIC_AT: usize = 16;

#[test]
fn a_wrong_magic_byte_or_batch_length_fails_the_pass() {
    check_damaged(|bytes| bytes[BATCH_BYTES + MAGIC_AT] = 9);
    check_damaged(|bytes| bytes[3 * BATCH_BYTES + LENGTH_AT..][..4].copy_from_slice(&1000u32.to_be_bytes()));
}

#[test]
fn a_batch_length_far_beyond_the_file_fails_the_pass() {
    check_damaged(|bytes| {
        bytes.truncate(4 * BATCH_BYTES);
        bytes.extend([0; 300]);
        bytes[4 * BATCH_BYTES..][..8].copy_from_slice(&4u64.to_be_bytes());
        bytes[4 * BATCH_BYTES + LENGTH_AT..][..4].copy_from_slice(&500_000_000u32.to_be_bytes());
        bytes[4 * BATCH_BYTES + MAGIC_AT] = 2;
    });
}

/// An aborted batch's records are unused, but its record count still determines an allocation.
#[test]
fn an_aborted_batch_with_an_inflated_record_count_fails_the_pass() {
    let (dir, _) = memory();
    let batch = BatchSpec {
        producer_id: 1,
        producer_epoch: 0,
        base_sequence: 0,
        records_count: Some(i32::MAX),
        ..transactional(BatchSpec::single(0, b"a".to_vec(), None))
    };
    let marker = BatchSpec::marker(1, 1, 0, false, 0);
    dir.put(log_name(0), &[batch.encode(), marker.encode()].concat());

    let log = dir.open_unclean(&compacted()).0;
    seal(&log);
    assert_eq!(log.log_end_offset(), Offset(2));
    assert_eq!(aborted(&log).len(), 1);

    // Disable the check before replacement, which would read the records.
    let unchecked = CleanerConfig { checks_all: false, ..with_map_for(100) };
    let failed = clean(&log, &unchecked, 0, NOW).expect_err("a corrupt batch");
    assert!(matches!(failed, Error::Corrupt { .. }), "{failed}");
}

/// Covers a batch that would be removed and one that would be copied.
#[test]
fn a_wrong_checksum_fails_the_pass() {
    check_damaged(|bytes| bytes[BATCH_BYTES - 2] ^= 1);
    check_damaged(|bytes| bytes[4 * BATCH_BYTES - 2] ^= 1);
}

/// Other threads start at the positions that the offset index gives, and check no offset before those.
#[test]
fn a_pass_on_several_threads_ignores_a_wrong_index_and_refuses_a_wrong_offset() {
    const BATCHES: i64 = 200;
    const KEYS: i64 = 150;
    const INDEX_ENTRY_BYTES: usize = 8;
    let batch = |offset: i64| BatchSpec::single(offset, vec![(offset % KEYS) as u8], Some(vec![7; 5000]));
    let batch_bytes = batch(0).encode().len();
    // The second part starts at the first indexed batch after 256 KiB.
    let second_part = (256 << 10) / batch_bytes + 1;

    for has_wrong_offset in [false, true] {
        let dir = on_disk();
        let log = dir.open(&compacted());
        (0..BATCHES).for_each(|offset| append(&log, &batch(offset)));
        log.roll(NOW).expect("a roll");
        log.close().expect("closed");
        if !has_wrong_offset {
            dir.edit(index_name(0), |index| {
                let entries = index.chunks_mut(INDEX_ENTRY_BYTES);
                entries.take(BATCHES as usize / 2).for_each(|entry| entry[INDEX_ENTRY_BYTES - 1] ^= 1);
            });
        }

        let log = dir.open(&compacted());
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        if has_wrong_offset {
            // The batch gets offset 0.
            flip_while_open(&dir, second_part * batch_bytes + BASE_OFFSET_LOW_BYTE, second_part as u8);
        }
        let threads = NonZero::new(2).expect("not zero");
        let mut cleaner = Cleaner::new(&with_map_for(1000)).expect("a cleaner").with_threads(threads);
        match cleaner.clean(&log, range(&log, 0), NOW, &|_| ControlFlow::Continue(())) {
            Ok(_) if !has_wrong_offset => assert_eq!(records(&log), Vec::from_iter(BATCHES - KEYS..BATCHES)),
            Err(Error::Corrupt { .. }) if has_wrong_offset => {}
            other => panic!("{other:?}"),
        }
    }
}

/// The newest record of a key would be ambiguous.
#[test]
fn segments_with_overlapping_offsets_fail_the_pass() {
    let dir = on_disk();
    for (base, offsets) in [(0, &[0, 2][..]), (5, &[5])] {
        let batches = offsets.iter().map(|offset| BatchSpec::single(*offset, b"a".to_vec(), Some(vec![])));
        dir.put(log_name(base), &batches.flat_map(|batch| batch.encode()).collect::<Vec<u8>>());
    }
    let log = dir.open_unclean(&compacted()).0;
    seal(&log);

    // These values are empty, so a batch is one byte shorter. The flip turns offset 2 into 10.
    let second_batch = BATCH_BYTES - 1;
    flip_while_open(&dir, second_batch + BASE_OFFSET_LOW_BYTE, 8);
    let failed = clean_all(&log).expect_err("decreasing offsets");
    assert!(failed.to_string().contains("byte 69: offset 10 is above 4"), "{failed}");

    flip_while_open(&dir, second_batch + BASE_OFFSET_LOW_BYTE, 8);
    assert_eq!(records(&log), [0, 2, 5]);
}

/// The CRC does not cover the base offset. A misplaced batch must not start a segment, or later batches become hard
/// to find.
#[test]
fn a_corrupt_base_offset_fails_the_pass() {
    // Batch 1 is in the middle of its segment, and batch 3 is the last. The flipped bit makes the offset too low, too high,
    // or too far from the segment's base offset for an index.
    for (batch, bit) in [(1, 0), (1, 8), (1, 32), (3, 1), (3, 8), (3, 40)] {
        let dir = on_disk();
        write_two_segments(&dir);
        let log = dir.open(&compacted());
        flip_while_open(&dir, batch * BATCH_BYTES + BASE_OFFSET_LOW_BYTE - bit / 8, 1 << (bit % 8));
        check_refused(&dir, &log);
    }
}

/// The fast path takes the batches after the first as one run.
#[test]
fn any_flip_in_a_base_offset_of_a_run_fails_the_pass_at_its_batch() {
    let dir = on_disk();
    write_two_segments(&dir);
    let log = dir.open(&compacted());
    log.update_high_watermark(log.log_end_offset()).expect("an offset");

    for batch in 1..4 {
        for bit in 0..64 {
            let position = batch * BATCH_BYTES + bit / 8;
            flip_while_open(&dir, position, 1 << (bit % 8));
            let failed = clean_all(&log).expect_err("a corrupt batch").to_string();
            assert!(
                failed.contains(&format!("byte {}:", batch * BATCH_BYTES)),
                "batch {batch}, bit {bit}: {failed}"
            );
            flip_while_open(&dir, position, 1 << (bit % 8));
        }
    }
}

// ---- concurrent operations ----

#[test]
fn a_pass_over_batches_larger_than_the_write_buffer_changes_nothing_until_it_completes() {
    let (dir, _) = memory();
    let log = dir.open(&compacted());
    for keys in [["a", "b"], ["a", "c"], ["a", "d"], ["a", "e"]] {
        append_long(&log, &keys, 1_300_000);
    }
    log.roll(NOW).expect("a roll");
    let before = batches(&log);
    let mut cleaner = Cleaner::new(&with_map_for(10)).expect("a cleaner");

    // Each pass is cancelled one call of the throttle later than the last, until one completes.
    let mut cancellations = 0;
    loop {
        let calls = Cell::new(0);
        let throttle = |_| {
            calls.set(calls.get() + 1);
            if calls.get() > cancellations { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        match cleaner.clean(&log, range(&log, 0), NOW, &throttle) {
            Ok(_) => break,
            Err(error) => assert!(matches!(error, Error::Cancelled), "{error}"),
        }
        assert!(batches(&log) == before);
        assert_eq!(dir.with_suffix("cleaned"), [""; 0]);
        cancellations += 1;
    }

    assert!(cancellations > 6, "while keys were read and while segments were written: {cancellations}");
    assert_eq!(records(&log), [1, 3, 5, 6, 7]);
    assert_eq!(last_offsets(&log), [1, 3, 5, 7]);
    check_unclean_restart(&dir, log, "large batches");
}

#[test]
fn segments_deleted_during_a_pass_are_removed_exactly_once() {
    // The four segments with the offsets 0 to 7 form one group. Retention deletes the first of them, or all four.
    for (log_start, retained, segments) in [
        (2, vec![1, 3, 5, 7, 8, 9], vec![0, 8, 10]),
        (8, vec![8, 9], vec![8, 10]),
        (9, vec![8, 9], vec![8, 10]),
    ] {
        let (dir, storage) = memory();
        let log = dir.open(&LogConfig { segment_bytes: 12 << 20, ..compacted() });
        for keys in [["a", "b"], ["a", "c"], ["a", "d"], ["a", "e"]] {
            append_long(&log, &keys, 1_300_000);
            log.roll(NOW).expect("a roll");
        }
        append_long(&log, &["a", "f"], 5_000_000);
        log.roll(NOW).expect("a roll");

        // Retention runs once, as soon as the pass has begun to write.
        let is_deleted = Cell::new(false);
        let throttle = |_| {
            if !is_deleted.get() && !dir.with_suffix(".cleaned").is_empty() {
                is_deleted.set(true);
                log.increment_log_start_offset(Offset(log_start)).expect("moved");
                log.delete_old_segments(NOW).expect("deleted");
            }
            ControlFlow::Continue(())
        };
        let mut cleaner = Cleaner::new(&with_map_for(10)).expect("a cleaner");
        let report = cleaner.clean(&log, range(&log, 0), NOW, &throttle).expect("no error");
        assert!(is_deleted.get());
        assert_eq!(report.end_offset, Offset(10));
        assert_eq!(records(&log), retained);
        assert_eq!(bases(&log), segments);

        assert_eq!(log.remove_deleted(i64::MAX).expect("removed"), 4);
        for old in ["00.log", "02.log", "04.log", "06.log"] {
            let is_old = |path: &Path| path.to_string_lossy().ends_with(&format!("{old}.deleted"));
            let mut renamed = 0;
            let mut removed = 0;
            for operation in storage.operations() {
                match operation {
                    Operation::Rename { to, .. } if is_old(&to) => renamed += 1,
                    Operation::RemoveFile(path) if is_old(&path) => removed += 1,
                    _ => {}
                }
            }
            assert_eq!(renamed, 1, "{old}, log start {log_start}");
            assert_eq!(removed, 1, "{old}, log start {log_start}");
        }
        check_unclean_restart(&dir, log, "deleted during the pass");
    }
}

/// The cleaner never sees the abort marker, because its segment is deleted while it is being scanned.
#[test]
fn an_abort_deleted_during_a_pass_does_not_abort_the_producers_later_commits() {
    let (dir, _) = memory();
    let log = dir.open(&compacted());
    let large = transactional(long_batch(&log, &["a"], 1_300_000));
    append(&log, &BatchSpec { producer_id: 1, producer_epoch: 0, base_sequence: 0, ..large });
    let mut writer = NotationWriter { sequences: [(1, 1)].into(), ..NotationWriter::default() };
    writer.append(&log, "n b; A1 | p1 c d; C1 | p1 e; A1; p1 f; C1 |");
    log.set_config(LogConfig { segment_bytes: SEGMENT_BYTES_MIN, ..compacted() }).expect("settings");

    let throttle = |_| {
        if log.log_start_offset() == Offset(0) {
            log.increment_log_start_offset(Offset(3)).expect("moved");
            assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
        }
        ControlFlow::Continue(())
    };
    let mut cleaner = Cleaner::new(&with_map_for(10)).expect("a cleaner");
    cleaner.clean(&log, range(&log, 0), NOW, &throttle).expect("no error");

    assert_eq!(records(&log), [3, 4, 5, 7, 8, 9]);
    assert_eq!(committed(&log), [3, 4, 8]);
    assert_eq!(aborted(&log), [[1, 6, 7, 8]]);
    check_unclean_restart(&dir, log, "a transaction deleted during the pass");
}

// ---- output that exceeds the limits ----

#[test]
fn a_group_that_overflows_its_index_is_written_as_two_segments() {
    let (dir, log) = written(
        &LogConfig { index_interval_bytes: 4096, ..compacted() },
        "p1 a b; n c; n a; A1; n d; n e; n f; n g | n h; n i; n a; n j |",
    );

    // With these settings, the batches no longer fit in one index.
    log.set_config(LogConfig { index_interval_bytes: 0, segment_index_bytes: 48, ..log.config() })
        .expect("settings");

    let report = clean_all(&log).expect("a pass");
    assert_eq!(report.replaced, 2);
    assert_eq!(report.written, 2);
    assert_eq!(records(&log), [2, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    assert_eq!(aborted(&log), [[1, 0, 4, 5]]);
    check_unclean_restart(&dir, log, "two segments");
}

#[test]
fn output_that_grows_through_recompression_keeps_every_record() {
    let (dir, _) = memory();
    let log = dir.open(&LogConfig {
        segment_bytes: 1 << 20,
        compression_zstd_level: -100_000,
        delete_retention_ms: 1000,
        ..compacted()
    });

    // Highly compressed batches. A tombstone in each forces recompression at the weaker level.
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

    let before = batches(&log);
    let size = log.size();
    let report = clean(&log, &with_map_for(1 << 20), 0, NOW).expect("a pass");
    assert!(log.size() > size, "{} bytes of {size}, {report:?}", log.size());
    assert_eq!(report.replaced, 2, "{} bytes of {size}, {report:?}", log.size());
    let after = batches(&log);
    assert!(before.iter().map(|batch| &batch.records).eq(after.iter().map(|batch| &batch.records)));
    check_unclean_restart(&dir, log, "larger");
}
