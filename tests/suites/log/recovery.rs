//! Crash recovery: the recovery point, corrupt batches and leftover files.

use redrive::Error;
use redrive::batch::{BatchFrame, Limits};
use redrive::internals::LogState;
use redrive::log::{LogConfig, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, bases, bounds, every_batch, fill, follow_at, index_name, lead, log_name, memory, places, range,
    segments_of, singles, snapshots, state, timed,
};
use redrive_tests::logs::reseal;

use crate::support::{
    AT_LEAST_ONE, BASE_OFFSET_FIELD, CLEAN_SHUTDOWN, CRASH, IN_FIRST_RECORD, LAST_OFFSET_DELTA_FIELD,
    LEADER_EPOCH_FIELD, LENGTH_FIELD, MAGIC_AT, RECORD_COUNT_FIELD, fill_and_crash, fill_and_shut_down,
    from_producer, new_logs, recovered_bases, stop_refusing, write_closed_log,
};

#[test]
fn a_cleanly_closed_log_is_not_scanned() {
    for dir in places() {
        fill_and_shut_down(&dir, &segments_of(4), 10);

        // A corrupt batch in the first segment is not scanned, so it stays.
        dir.edit(log_name(0), |bytes| bytes[75] ^= 1);
        let (log, report) = dir.open_as(&segments_of(4), &state(CLEAN_SHUTDOWN));
        assert!(report.segments.is_empty());
        assert_eq!(log.log_end_offset(), Offset(10));
        assert_eq!(log.recovery_point(), Offset(10));
    }
}

#[test]
fn the_recovery_point_advances_only_at_the_first_flush_after_a_crash() {
    for dir in places() {
        fill_and_crash(&dir, &segments_of(30), 100);

        let point = Offset(10);
        let (log, report) =
            dir.open_as(&segments_of(30), &LogState { recovery_point: point, ..state(CRASH) });
        assert_eq!(log.log_end_offset().0, 100);
        assert_eq!(log.recovery_point(), point);
        assert!(!report.lost_records());

        log.flush(Offset(i64::MAX)).expect("flushed");
        assert_eq!(log.recovery_point().0, 100);
    }
}

#[test]
fn corruption_at_any_byte_truncates_there_and_drops_later_segments() {
    let size = range(0, 0).encode().len();
    for at in (0..6 * size).step_by(5) {
        let (dir, _) = memory();
        fill_and_crash(&dir, &segments_of(2), 10);

        let segment = at / (2 * size);
        let base = 2 * segment as i64;
        dir.edit(log_name(base), |bytes| bytes[at % (2 * size)] ^= 0x10);
        let kept = (at / size) as i64;
        let (log, report) = dir.open_unclean(&segments_of(2));

        // The CRC covers neither the base offset nor the leader epoch.
        let position = at % size;
        if BASE_OFFSET_FIELD.contains(&position) || LEADER_EPOCH_FIELD.contains(&position) {
            continue;
        }

        assert_eq!(log.log_end_offset(), Offset(kept), "byte {at}: {report:?}");
        assert_eq!(bounds(&log), singles(0..kept));
        let dropped: Vec<i64> = report.dropped.iter().map(|base| base.0).collect();
        assert_eq!(dropped, (base + 2..10).step_by(2).collect::<Vec<_>>());
        assert!(snapshots(&dir).iter().all(|offset| *offset <= kept));
        assert_eq!(bases(&log).last(), Some(&base));
    }
}

#[test]
fn a_log_that_ends_below_its_start_opens_only_with_permission_to_reset() {
    for dir in places() {
        fill_and_crash(&dir, &segments_of(1), 9);
        dir.edit(log_name(1), |bytes| bytes.fill(0xff));

        let start = Offset(4);
        let from = LogState { log_start_offset: Some(start), ..state(CRASH) };
        // Records are never discarded without permission.
        let refused = dir.try_open(&segments_of(1), &from);
        assert!(matches!(refused, Err(Error::EndsBelowLogStart { .. })), "{refused:?}");

        let (log, report) = dir.open_as(&segments_of(1), &LogState { may_reset: true, ..from });
        assert!(report.was_reset);
        assert!(report.lost_records());
        assert_eq!(bases(&log), [4]);
        assert_eq!(log.log_start_offset(), start);
        assert_eq!(log.log_end_offset(), start);
        assert_eq!(log.size(), 0);

        // New snapshots reuse the names of those that await deletion.
        fill(&log, 3);
        let kept = snapshots(&dir);
        assert_eq!(kept, [5, 6]);
        log.remove_deleted(i64::MAX).expect("removed");
        assert_eq!(snapshots(&dir), kept);
        assert_eq!(bounds(&log), singles(4..7));
    }
}

#[test]
fn an_empty_last_segment_is_kept_and_gets_an_index() {
    for (dir, log) in new_logs(&segments_of(5)) {
        fill(&log, 5);
        log.roll(NOW).expect("rolled");
        log.flush(Offset(i64::MAX)).expect("flushed");
        drop(log);
        if dir.names().contains(&index_name(5)) {
            dir.remove(index_name(5));
        }

        let (log, report) = dir.open_unclean(&segments_of(5));
        assert_eq!(log.log_end_offset(), Offset(5));
        assert_eq!(bases(&log), [0, 5]);
        assert!(!report.lost_records());
        assert!(dir.names().contains(&index_name(5)));
    }
}

#[test]
fn deleted_files_and_indexes_without_a_segment_are_removed_at_startup() {
    let deleted =
        ["log", "index", "timeindex", "txnindex", "snapshot"].map(|kind| format!("{:020}.{kind}.deleted", 2));
    let orphans = ["index", "timeindex", "txnindex"].map(|kind| format!("{:020}.{kind}", 70));
    for leftovers in [&deleted[..], &orphans] {
        for dir in places() {
            write_closed_log(&dir, &[0, 4], 6);
            leftovers.iter().for_each(|name| dir.put(name, &[0; 24]));

            let (log, report) = dir.open_as(&every_batch(), &state(CLEAN_SHUTDOWN));
            assert_eq!(report.tidied.len(), leftovers.len());
            assert!(dir.names().iter().all(|name| !name.ends_with(".deleted") && !name.contains("70.")));
            assert_eq!(log.log_end_offset(), Offset(6));
            assert_eq!(bases(&log), [0, 4]);
            assert_eq!(bounds(&log), singles(0..6));
        }
    }
}

#[test]
fn recovery_truncates_at_a_batch_with_an_invalid_header_or_crc() {
    type Damage = fn(&mut [u8]);
    let damages: [(&str, Damage); 9] = [
        ("length -1", |batch| batch[LENGTH_FIELD].copy_from_slice(&(-1i32).to_be_bytes())),
        ("length 0", |batch| batch[LENGTH_FIELD].copy_from_slice(&0i32.to_be_bytes())),
        ("length 13", |batch| batch[LENGTH_FIELD].copy_from_slice(&13i32.to_be_bytes())),
        ("length 2147483647", |batch| batch[LENGTH_FIELD].copy_from_slice(&i32::MAX.to_be_bytes())),
        ("magic 9", |batch| batch[MAGIC_AT] = 9),
        ("last offset delta -5", |batch| {
            batch[LAST_OFFSET_DELTA_FIELD].copy_from_slice(&(-5i32).to_be_bytes())
        }),
        ("records count -1", |batch| batch[RECORD_COUNT_FIELD].copy_from_slice(&(-1i32).to_be_bytes())),
        ("sealed, records count -1", |batch| {
            batch[RECORD_COUNT_FIELD].copy_from_slice(&(-1i32).to_be_bytes());
            reseal(batch);
        }),
        ("a flipped bit", |batch| batch[IN_FIRST_RECORD] ^= 4),
    ];

    let size = range(0, 0).encode().len();
    for (what, damage) in damages {
        for dir in places() {
            fill_and_crash(&dir, &every_batch(), 5);
            dir.edit(log_name(0), |bytes| damage(&mut bytes[2 * size..3 * size]));

            let (log, report) = dir.open_unclean(&every_batch());
            assert_eq!(bounds(&log), singles(0..2), "{what}");
            let removed = report.segments[0].cut.clone().expect("a truncation");
            assert_eq!(removed.position, 2 * size as u64, "{what}");
            assert_eq!(removed.bytes, 3 * size as u64, "{what}");
            assert!(!removed.reason.to_string().is_empty());
        }
    }
}

#[test]
fn corruption_below_the_recovery_point_is_neither_scanned_nor_truncated() {
    for dir in places() {
        fill_and_crash(&dir, &segments_of(2), 20);
        dir.edit(log_name(2), |bytes| bytes[IN_FIRST_RECORD] ^= 1);
        let damaged = dir.file(log_name(2));

        let from = LogState { recovery_point: Offset(10), ..state(CRASH) };
        let (log, report) = dir.open_as(&segments_of(2), &from);
        assert!(!report.lost_records(), "{report:?}");
        assert!(report.segments.iter().all(|segment| segment.base_offset >= Offset(10)));
        assert_eq!(log.log_end_offset(), Offset(20));
        assert_eq!(log.segments_count(), 10);
        assert_eq!(dir.file(log_name(2)), damaged);

        for offset in 0..20 {
            let read = log.read(Offset(offset), 1, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
            let (frame, _) = BatchFrame::parse(&read.bytes).expect("a batch");
            assert_eq!(frame.base_offset(), Offset(offset));
            assert_eq!(frame.verify().is_ok(), offset != 2, "{offset}");
        }
    }
}

#[test]
fn recovery_caps_the_recovery_point_at_the_log_end_and_never_raises_it() {
    for dir in places() {
        fill_and_crash(&dir, &segments_of(4), 10);

        let above = LogState { recovery_point: Offset(99), ..state(CRASH) };
        let (log, report) = dir.open_as(&segments_of(4), &above);
        assert_eq!(log.recovery_point(), Offset(10));
        assert_eq!(log.log_end_offset(), Offset(10));
        assert!(!report.lost_records());
        drop(log);

        // The recovery point has not moved, so the next startup recovers the same segments.
        for _ in 0..2 {
            let from = LogState { recovery_point: Offset(5), ..state(CRASH) };
            let (log, report) = dir.open_as(&segments_of(4), &from);
            assert_eq!(recovered_bases(&report), [4, 8]);
            assert_eq!(log.recovery_point(), Offset(5));
        }
    }
}

#[test]
fn a_crash_at_any_point_of_recovery_is_recovered_by_the_next_startup() {
    let prepare = || {
        let (dir, storage) = memory();
        let log = dir.open(&segments_of(3));
        for sequence in 0..11 {
            lead(&log, &from_producer(1).sequence(sequence).batch());
        }
        drop(log);
        let in_second_batch = 144;
        dir.edit(log_name(6), |bytes| bytes[in_second_batch] ^= 1);
        (dir, storage)
    };

    // A recovery without a crash counts the storage operations.
    let (dir, storage) = prepare();
    let from = storage.operations().len();
    drop(dir.open_unclean(&segments_of(3)));
    let operations = storage.operations().len() - from;
    assert!(operations > 10, "{operations}");

    for crash in 0..operations {
        let (dir, storage) = prepare();
        storage.refuse_from(storage.operations().len() + crash, std::io::ErrorKind::Other);
        let died = dir.try_open(&segments_of(3), &state(CRASH));
        assert!(died.is_err(), "operation {crash} of {operations} is not noticed");

        stop_refusing(&storage);
        let (log, _) = dir.open_unclean(&segments_of(3));
        assert_eq!(bounds(&log), singles(0..7), "after operation {crash}");
        assert_eq!(lead(&log, &from_producer(1).sequence(7).batch()).first_offset, Offset(7));
    }
}

#[test]
fn recovery_truncates_at_a_batch_whose_offset_decreases() {
    for dir in places() {
        let batches = [(0, 9), (15, 19), (12, 14), (20, 24)];
        let bytes: Vec<u8> = batches.iter().flat_map(|(first, last)| range(*first, *last).encode()).collect();
        let position = range(0, 9).encode().len() + range(15, 19).encode().len();
        dir.put(log_name(0), &bytes);

        let (log, report) = dir.open_unclean(&every_batch());
        assert_eq!(bounds(&log), [(0, 9), (15, 19)]);
        assert_eq!(report.segments[0].cut.as_ref().map(|removed| removed.position), Some(position as u64));
        assert_eq!(log.log_end_offset(), Offset(20));
    }
}

#[test]
fn recovery_indexes_only_increasing_timestamps() {
    let config = LogConfig { index_interval_bytes: 1, ..every_batch() };
    for (dir, log) in new_logs(&config) {
        for (offset, time) in (0..).zip([5000, 100, 4999, 9000, -1]) {
            follow_at(&log, &[timed(offset, &[time])], 0).expect("an append");
        }
        drop(log);

        let (log, _) = dir.open_unclean(&config);
        let view = log.view();
        let index = view.segments()[0].time_index().expect("an index");
        let entries: Vec<_> = index.entries().map(|entry| (entry.timestamp, entry.offset.0)).collect();
        assert_eq!(entries, [(5000, 0), (9000, 3)]);

        let found = log.find_by_timestamp(4999, ReadUpTo::LogEnd, &Limits::default()).expect("a search");
        assert_eq!(found.map(|found| (found.timestamp, found.offset.0)), Some((5000, 0)));
        let found = log.find_by_timestamp(5001, ReadUpTo::LogEnd, &Limits::default()).expect("a search");
        assert_eq!(found.map(|found| (found.timestamp, found.offset.0)), Some((9000, 3)));
        assert_eq!(view.segments()[0].largest_timestamp().expect("a time"), 9000);
    }
}
