//! Producer snapshot files, and the producer state that a log rebuilds from them.

use redrive::internals::LogState;
use redrive::log::{Log, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, every_batch, fill, follow, lead, lead_at, lead_marker, memory, places, producers,
    segments_of, snapshots, state, transactional,
};
use redrive_tests::logs::{BatchSpec, RecordSpec};

use crate::support::{
    CLEAN_SHUTDOWN, COMMIT, CRASH, fill_and_shut_down, from_producer, new_logs, producer_ids,
    recovered_bases, remove_all, shut_down, snapshot_name, write_closed_log,
};

// A snapshot starts with a version of two bytes, a CRC of all later bytes, and the number of entries.
const VERSION_LOW_BYTE: usize = 1;
const CRC_AT: usize = 2;
const COUNT_AT: usize = 6;

#[test]
fn producer_state_is_rebuilt_whatever_the_snapshot_corruption() {
    type Damage = fn(&Fixture);
    fn edit(dir: &Fixture, change: impl Fn(&mut Vec<u8>)) {
        dir.edit(snapshot_name(9), change);
    }
    fn seal(bytes: &mut [u8]) {
        let crc = crc32c::crc32c(&bytes[COUNT_AT..]);
        bytes[CRC_AT..COUNT_AT].copy_from_slice(&crc.to_be_bytes());
    }

    let damages: [(&str, Damage); 6] = [
        ("no bytes", |dir| edit(dir, Vec::clear)),
        ("wrong CRC", |dir| edit(dir, |bytes| bytes[CRC_AT + 1] ^= 1)),
        ("version 7", |dir| edit(dir, |bytes| bytes[VERSION_LOW_BYTE] = 7)),
        ("count too large", |dir| {
            edit(dir, |bytes| {
                bytes[COUNT_AT] = 0x7f;
                seal(bytes);
            });
        }),
        ("above the end", |dir| {
            let newest = snapshot_name(9);
            dir.rename(&newest, snapshot_name(12));
        }),
        ("none is good", |dir| {
            for name in dir.with_suffix(".snapshot") {
                dir.edit(name, |bytes| bytes[CRC_AT] ^= 8);
            }
        }),
    ];

    for (what, damage) in damages {
        for is_clean in [true, false] {
            for (dir, log) in new_logs(&segments_of(3)) {
                for at in 0..9 {
                    lead(&log, &from_producer(at % 4).sequence((at / 4) as i32).batch());
                }
                log.close().expect("closed");
                let expected = producers(&log);
                assert_eq!(expected.len(), 4);
                assert_eq!(snapshots(&dir), [3, 6, 9]);
                drop(log);

                damage(&dir);
                let (log, _) = dir.open_as(&segments_of(3), &state(is_clean));
                assert_eq!(producers(&log), expected, "{what}");
                drop(log);

                // The first open deleted the unusable snapshots.
                let (_, report) = dir.open_as(&segments_of(3), &state(CLEAN_SHUTDOWN));
                assert!(report.producers.unusable.is_empty(), "{what}: {report:?}");
                assert!(snapshots(&dir).iter().all(|offset| *offset <= 9), "{what}");
            }
        }
    }
}

#[test]
fn a_sequence_that_wrapped_survives_a_restart() {
    for is_clean in [true, false] {
        for (dir, log) in new_logs(&every_batch()) {
            follow(&log, &[from_producer(1).sequence(i32::MAX - 1).records(4).batch()]);
            let last_sequence = |log: &Log| producers(log)[0].last_batch.map(|batch| batch.last_sequence);
            assert_eq!(last_sequence(&log), Some(1));

            if is_clean {
                log.close().expect("closed");
            }
            drop(log);
            let (log, _) = dir.open_as(&every_batch(), &state(is_clean));
            assert_eq!(last_sequence(&log), Some(1));

            lead(&log, &from_producer(1).sequence(2).batch());
            assert!(lead_at(&log, &from_producer(1).sequence(7).batch(), 0, NOW).is_err());

            // The sequence also wraps between two batches.
            follow(&log, &[from_producer(2).sequence(i32::MAX).at(5).batch()]);
            lead(&log, &from_producer(2).batch());
        }
    }
}

#[test]
fn expired_producers_are_dropped_at_startup_unless_their_transaction_is_open() {
    let (dir, _) = memory();
    let aging = LogConfig { producer_id_expiration_ms: 1000, ..every_batch() };
    let log = dir.open(&aging);
    let ids = 20_000;
    let batches: Vec<BatchSpec> = (0..ids)
        .map(|id| BatchSpec {
            records: vec![RecordSpec::new(0, b"k".to_vec(), None)],
            ..from_producer(id).at(id).batch()
        })
        .collect();
    follow(&log, &batches);
    follow(&log, &[transactional(from_producer(ids).at(ids).batch())]);
    log.close().expect("closed");
    assert_eq!(producers(&log).len() as i64, ids + 1);
    drop(log);

    let later = LogState { now_ms: NOW + 2000, ..state(CLEAN_SHUTDOWN) };
    let (log, report) = dir.open_as(&aging, &later);
    assert_eq!(report.producers.snapshot, Some(Offset(ids + 1)));
    let left = producers(&log);
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].current_txn_first_offset, Some(Offset(ids)));
}

/// A snapshot without producers.
const EMPTY_SNAPSHOT: [u8; 10] = [0, 1, 0x48, 0x67, 0x4b, 0xc7, 0, 0, 0, 0];

fn put_snapshots(dir: &Fixture, offsets: &[i64]) {
    remove_all(dir, ".snapshot");
    for offset in offsets {
        dir.put(snapshot_name(*offset), &EMPTY_SNAPSHOT);
    }
}

#[test]
fn no_snapshot_is_written_without_new_records() {
    let expected = [3];
    for dir in places() {
        fill_and_shut_down(&dir, &every_batch(), 3);
        assert_eq!(snapshots(&dir), expected);

        let before = dir.files();
        // The second time, the active segment is empty.
        for rolls in [true, false] {
            let log = dir.open(&every_batch());
            assert_eq!(log.roll(NOW).expect("no error"), rolls);
            shut_down(log);
            assert_eq!(snapshots(&dir), expected);
        }
        assert_eq!(dir.file(snapshot_name(3)), before[&snapshot_name(3)]);
    }
}

#[test]
fn truncation_deletes_snapshots_outside_the_log() {
    for (dir, log) in new_logs(&segments_of(1)) {
        fill(&log, 5);
        log.roll(NOW).expect("rolled");
        assert_eq!(snapshots(&dir), [1, 2, 3, 4, 5]);

        log.update_high_watermark(Offset(5)).expect("an offset");
        log.increment_log_start_offset(Offset(1)).expect("moved");
        log.truncate_to(Offset(3), NOW).expect("truncated");
        assert_eq!(snapshots(&dir), [2, 3]);
    }
}

/// Writes four segments with one producer each, and returns the producer state.
fn produced_log(dir: &Fixture) -> Vec<redrive::producer_state::ProducerEntry> {
    let log = dir.open(&every_batch());
    for id in 1..5 {
        lead(&log, &from_producer(id).batch());
        if id < 4 {
            log.roll(NOW).expect("rolled");
        }
    }
    assert_eq!(snapshots(dir), [1, 2, 3]);
    log.close().expect("closed");
    producers(&log)
}

#[test]
fn corrupt_snapshots_fall_back_to_an_older_one() {
    for damage in ["empty", "half", "overwritten"] {
        for dir in places() {
            let expected = produced_log(&dir);
            assert_eq!(expected.len(), 4);

            for offset in [3, 4] {
                dir.edit(snapshot_name(offset), |bytes| match damage {
                    "empty" => bytes.clear(),
                    "half" => bytes.truncate(bytes.len() / 2),
                    _ => bytes[20..28].fill(0x5a),
                });
            }
            let damaged = dir.file(snapshot_name(4));

            let (log, report) = dir.open_as(&every_batch(), &state(CLEAN_SHUTDOWN));
            assert_eq!(report.producers.snapshot.map(|offset| offset.0), Some(2), "{damage}");
            assert_eq!(report.producers.unusable.len(), 2, "{damage}");
            assert_eq!(producers(&log), expected, "{damage}");
            assert_ne!(dir.file(snapshot_name(4)), damaged, "{damage}");
        }
    }
}

/// A snapshot is stray if no segment starts at its offset.
#[test]
fn stray_snapshots_are_deleted_at_startup_except_the_newest() {
    for (case, bases, end, before, after) in [
        ("one is below the first segment", &[3, 5][..], 42, &[2, 5, 42][..], &[5, 42][..]),
        ("two are below the last segment", &[3, 42], 42, &[2, 5, 42], &[42]),
        ("two are above the last segment's base", &[0, 1, 2], 4, &[1, 2, 3, 4], &[1, 2, 4]),
    ] {
        for dir in places() {
            write_closed_log(&dir, bases, end);
            put_snapshots(&dir, before);
            let log = dir.open(&every_batch());
            assert_eq!(snapshots(&dir), after, "{case}");
            assert_eq!(log.log_end_offset(), Offset(end), "{case}");
        }
    }
}

#[test]
fn a_snapshot_in_an_empty_log_is_deleted_at_startup() {
    for dir in places() {
        dir.put(snapshot_name(42), &EMPTY_SNAPSHOT);
        let log = dir.open(&every_batch());
        assert!(snapshots(&dir).is_empty());
        assert_eq!(log.log_end_offset(), Offset(0));
    }
}

#[test]
fn segment_deletion_tolerates_a_missing_snapshot() {
    for (dir, log) in new_logs(&segments_of(2)) {
        fill(&log, 6);
        dir.remove(snapshot_name(2));

        log.update_high_watermark(Offset(6)).expect("an offset");
        log.increment_log_start_offset(Offset(4)).expect("moved");
        assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 2);
        assert_eq!(log.remove_deleted(i64::MAX).expect("removed"), 2);
        assert_eq!(snapshots(&dir), [4]);
    }
}

#[test]
fn truncation_leaves_a_snapshot_at_the_new_log_end() {
    for (dir, log) in new_logs(&every_batch()) {
        for (records, id) in [(2, 1), (1, 2)] {
            for sequence in 0..records {
                lead(&log, &from_producer(id).sequence(sequence).batch());
            }
            log.roll(NOW).expect("rolled");
        }
        assert_eq!(snapshots(&dir), [2, 3]);

        for (target, newest, map_end) in [(2, Some(2), 2), (1, Some(1), 1), (0, None, 0)] {
            log.truncate_to(Offset(target), NOW).expect("truncated");
            assert_eq!(snapshots(&dir).last().copied(), newest, "{target}");
            assert_eq!(log.producer_state().unwrap().map_end_offset(), Offset(map_end));
            assert_eq!(producers(&log).len(), usize::from(target > 0));
        }
    }
}

#[test]
fn a_full_truncation_removes_all_producers_and_snapshots() {
    let start = 29;
    for dir in places() {
        let log = dir.open(&every_batch());
        for id in 1..4 {
            lead(&log, &transactional(from_producer(id).batch()));
            log.roll(NOW).expect("rolled");
        }

        log.truncate_fully_and_start_at(Offset(start), None, NOW).expect("restarted");
        assert!(snapshots(&dir).is_empty());
        assert!(producers(&log).is_empty());
        assert_eq!(log.producer_state().unwrap().first_unstable_offset(), None);
        assert_eq!(log.producer_state().unwrap().map_end_offset(), Offset(start));
    }
}

#[test]
fn truncating_a_marker_reopens_its_transaction() {
    for (dir, log) in new_logs(&every_batch()) {
        log.truncate_fully_and_start_at(Offset(99), None, NOW).expect("restarted");
        follow(&log, &[transactional(from_producer(1).at(99).batch())]);
        log.roll(NOW).expect("rolled");
        fill(&log, 5);

        let marker = lead_marker(&log, 1, 0, COMMIT);
        assert_eq!(marker.first_offset, Offset(105));
        log.roll(NOW).expect("rolled");
        shut_down(log);

        let log = dir.open(&every_batch());
        for (target, expected) in [(106, None), (100, Some(99))] {
            log.truncate_to(Offset(target), NOW).expect("truncated");
            let open = log.producer_state().unwrap().first_undecided_offset();
            assert_eq!(open.map(|offset| offset.0), expected, "{target}");
        }
    }
}

#[test]
fn recovery_rewrites_missing_snapshots() {
    for (dir, log) in new_logs(&segments_of(2)) {
        for id in 0..10 {
            lead(&log, &from_producer(id).batch());
        }
        // Producer fields do not change the size of a batch.
        assert_eq!(log.segments_count(), 5);
        let expected = producers(&log);
        shut_down(log);

        let given = [8, 10];
        for offset in snapshots(&dir).into_iter().filter(|offset| !given.contains(offset)) {
            dir.remove(snapshot_name(offset));
        }

        let from = LogState { recovery_point: Offset(2), ..state(CRASH) };
        let (log, report) = dir.open_as(&segments_of(2), &from);
        assert_eq!(recovered_bases(&report), [2, 4, 6, 8]);
        assert!(report.segments.iter().all(|segment| segment.batches == 2));
        assert_eq!(producers(&log), expected);
        assert_eq!(snapshots(&dir), [2, 4, 6, 8, 10]);
    }
}

/// Kafka assumes in this case that there are no producers.
#[test]
fn a_clean_startup_without_snapshots_rebuilds_producer_state_and_writes_snapshots() {
    for dir in places() {
        // Each row has the number of records in each segment, and the offsets of the new snapshots.
        for (records, expected) in [
            (&[10, 10, 5][..], &[10, 20, 25][..]),
            (&[10, 10, 0], &[10, 20]),
            (&[9, 1, 10, 5], &[10, 20, 25]),
            (&[5], &[5]),
        ] {
            let log = dir.open(&every_batch());
            for (id, records) in (1..).zip(records) {
                if id > 1 {
                    log.roll(NOW).expect("rolled");
                }
                if *records > 0 {
                    lead(&log, &from_producer(id).records(*records).batch());
                }
            }
            let known = producers(&log);
            shut_down(log);

            put_snapshots(&dir, &[]);
            let (log, report) = dir.open_as(&every_batch(), &state(CLEAN_SHUTDOWN));
            assert_eq!(report.producers.snapshot, None);
            assert_eq!(producers(&log), known);
            assert_eq!(snapshots(&dir), expected);

            drop(log);
            for name in dir.names() {
                dir.remove(name);
            }
        }
    }
}

#[test]
fn only_the_producers_with_records_above_the_log_start_are_recovered() {
    // Producers 1 and 2 have one segment each.
    for (case, log_start, deletes, expected) in [
        ("the batch of producer 1 contains the log start", 1, false, &[1, 2][..]),
        ("the segment of producer 1 was deleted", 3, true, &[2]),
    ] {
        for dir in places() {
            let log = dir.open(&every_batch());
            lead(&log, &from_producer(1).records(3).batch());
            log.roll(NOW).expect("rolled");
            lead(&log, &from_producer(2).batch());
            lead(&log, &from_producer(2).sequence(1).batch());

            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            log.increment_log_start_offset(Offset(log_start)).expect("moved");
            if deletes {
                assert_eq!(log.delete_old_segments(NOW).expect("deleted").count(), 1);
            }

            drop(log);
            let from = LogState { log_start_offset: Some(Offset(log_start)), ..state(CRASH) };
            let log = dir.open_as(&every_batch(), &from).0;
            assert_eq!(log.log_start_offset(), Offset(log_start));
            assert_eq!(producer_ids(&log), expected, "{case}");
        }
    }
}
