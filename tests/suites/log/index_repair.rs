//! Repair at startup of missing or corrupt indexes, and of segments that overlap.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{BatchBuilder, Limits, NewRecord};
use redrive::internals::LogState;
use redrive::log::{Log, LogConfig, LogRecovery, ReadUpTo};
use redrive::producer_state::Isolation;
use redrive::testing::{MemoryStorage, Operation};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, every_batch, fill, follow, index_name, lead, lead_marker, log_name, memory, places,
    producers, segments_of, singles, snapshots, state, transactional,
};

use crate::support::{
    ABORT, ABORT_ENTRY_BYTES, Abort, CLEAN_SHUTDOWN, CRASH, IndexDamage, OFFSET_ENTRY_BYTES,
    TIME_ENTRY_BYTES, aborts, append_timestamps, assert_finds, clean_shutdown, copy_files, empty_storage,
    fill_and_shut_down, from_producer, killed_at_every_change, new_logs, offset_at_time, open_log, shut_down,
    tiny_segments,
};

fn path(base: i64, suffix: &str) -> String {
    format!("/t-0/{base:020}.{suffix}")
}

/// One batch per offset, whose timestamp is 1000 plus that offset.
fn batches(offsets: Range<i64>) -> Vec<u8> {
    let batch = |offset| {
        let mut batch = BatchBuilder::new(Offset(offset));
        batch.leader_epoch(0).push(&NewRecord { timestamp: 1000 + offset, ..NewRecord::default() })?;
        batch.build()
    };
    offsets.flat_map(|offset| batch(offset).expect("a batch")).collect()
}

/// Opens the log and closes it, so that all repairs are in the files. The log stays readable.
fn open(storage: &MemoryStorage, clean_shutdown: bool) -> (Log, LogRecovery) {
    let config = LogConfig { index_interval_bytes: 100, segment_index_bytes: 1200, ..LogConfig::default() };
    let state = LogState { clean_shutdown, ..LogState::default() };
    let opened = Fixture::on(Arc::new(storage.clone()), "/t-0").open_as(&config, &state);
    opened.0.close().expect("a clean shutdown");
    opened
}

/// Segments with the given base offsets and records, each with matching indexes.
fn segments(segments: &[(i64, Range<i64>)]) -> MemoryStorage {
    let storage = MemoryStorage::new();
    for (base, offsets) in segments {
        let alone = MemoryStorage::new();
        alone.write(path(*base, "log"), batches(offsets.clone()));
        open(&alone, CLEAN_SHUTDOWN);
        for file in ["log", "index", "timeindex"].map(|suffix| path(*base, suffix)) {
            storage.write(&file, alone.content(&file).expect("a file"));
        }
    }
    storage
}

fn assert_holds(log: &Log, offsets: Range<i64>) {
    assert_eq!(log.update_high_watermark(Offset(99)).expect("an offset").0, offsets.end);
    for offset in offsets {
        assert_eq!(offset_at_time(log, 1000 + offset), Some(offset));
        let mut records = log.records(Offset(offset), Isolation::ReadCommitted);
        assert_eq!(records.next().expect("a read").map(|record| record.offset.0), Some(offset));
    }
}

#[test]
fn indexes_that_contradict_their_segment_are_rebuilt() {
    type Damage = fn(&mut Vec<u8>);
    let cases: [(&str, Damage); 10] = [
        ("timeindex", |bytes| bytes.fill(0)),
        ("timeindex", Vec::clear),
        ("timeindex", |bytes| bytes.truncate(TIME_ENTRY_BYTES)),
        ("timeindex", |bytes| bytes[TIME_ENTRY_BYTES..2 * TIME_ENTRY_BYTES].fill(0)),
        ("timeindex", |bytes| bytes.resize(1200, 0)),
        // Every timestamp is far too high.
        ("timeindex", |bytes| bytes.chunks_mut(TIME_ENTRY_BYTES).for_each(|entry| entry[2] = 1)),
        ("index", |bytes| bytes.fill(0)),
        ("index", |bytes| bytes.push(1)),
        // Every position is off by one.
        ("index", |bytes| bytes.chunks_mut(OFFSET_ENTRY_BYTES).for_each(|entry| entry[7] ^= 1)),
        ("txnindex", |bytes| bytes.resize(ABORT_ENTRY_BYTES, 0)),
    ];

    for (number, (suffix, damage)) in cases.into_iter().enumerate() {
        for base in [0, 10] {
            let storage = segments(&[(0, 0..10), (10, 10..20)]);
            let file = path(base, suffix);
            let healthy = storage.content(&file);
            let mut bytes = healthy.clone().unwrap_or_default();
            damage(&mut bytes);
            storage.write(&file, bytes);

            let (log, recovery) = open(&storage, CLEAN_SHUTDOWN);
            assert_eq!(recovery.segments.len(), 1, "{number} {base}");
            assert!(!recovery.lost_records(), "{number} {base}");
            assert_eq!(storage.content(&file), healthy, "{number} {base}");
            assert_holds(&log, 0..20);

            assert_eq!(open(&storage, CLEAN_SHUTDOWN).1.segments, []);
        }
    }
}

#[test]
fn a_bad_index_does_not_cause_truncation_at_a_corrupt_batch() {
    let storage = segments(&[(0, 0..10), (10, 10..20)]);
    let mut corrupt = batches(0..10);
    corrupt[batches(0..3).len() - 1] ^= 1;
    storage.write(path(0, "log"), corrupt.clone());
    storage.write(path(0, "timeindex"), []);

    let (log, recovery) = open(&storage, CLEAN_SHUTDOWN);
    assert!(!recovery.lost_records());
    assert_eq!(storage.content(path(0, "log")), Some(corrupt));
    assert_holds(&log, 10..20);
    let mut records = log.records(Offset(3), Isolation::ReadCommitted);
    assert_eq!(records.next().expect("a read").map(|record| record.offset), Some(Offset(3)));

    // The corrupt batch may have had any timestamp.
    let found = log.find_by_timestamp(1003, ReadUpTo::LogEnd, &Limits::default());
    assert!(matches!(found, Err(Error::Corrupt(_))), "{found:?}");
}

#[test]
fn overlapping_segments_end_up_with_each_offset_once() {
    // Each row has the segments, and whether the repair keeps a copy of the first one.
    let cases = [
        (vec![(0, 0..15), (5, 5..10), (10, 10..15), (15, 15..20)], false),
        (vec![(0, 0..20), (5, 5..5)], false),
        (vec![(0, 0..10), (5, 10..20)], false),
        (vec![(0, 0..15), (10, 10..20)], true),
    ];
    for (layout, is_backed_up) in cases {
        for clean_shutdown in [true, false] {
            let storage = segments(&layout);
            let (log, _) = open(&storage, clean_shutdown);
            assert_holds(&log, 0..20);
            assert_eq!(log.size(), batches(0..20).len() as u64, "{layout:?}");

            let first = batches(layout[0].1.clone());
            let backup = storage.content(format!("/t-0/redrive-overlap-0-{}", first.len()));
            assert_eq!(backup, is_backed_up.then_some(first));

            let again = open(&storage, CLEAN_SHUTDOWN).1;
            assert!(again.segments.is_empty(), "{again:?}");
            assert!(again.tidied.is_empty(), "{again:?}");
        }
    }
}

#[test]
fn wrong_offset_index_entries_do_not_affect_lookups() {
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 3] = [
        ("beyond the log", |index| {
            let relative_offset = 200_u32;
            let position = 1_u32 << 20;
            index.extend(relative_offset.to_be_bytes());
            index.extend(position.to_be_bytes());
        }),
        ("twice", |index| {
            let last = index[index.len() - OFFSET_ENTRY_BYTES..].to_vec();
            index.extend(last);
        }),
        ("backwards", |index| {
            // Swaps the second and the third entry.
            index[OFFSET_ENTRY_BYTES..3 * OFFSET_ENTRY_BYTES].rotate_left(OFFSET_ENTRY_BYTES);
        }),
    ];

    for (what, damage) in damages {
        for is_clean in [true, false] {
            for dir in places() {
                fill_and_shut_down(&dir, &segments_of(8), 12);

                let right = dir.file(index_name(0));
                dir.edit(index_name(0), damage);
                let (log, report) = dir.open_as(&segments_of(8), &state(is_clean));
                let why = format!("{what}, clean {is_clean}");
                assert_finds(&log, 0..12, &why);
                assert_eq!(bounds(&log), singles(0..12), "{why}");
                assert!(!report.lost_records(), "{why}");

                shut_down(log);
                // After a clean shutdown the index is rebuilt in memory only, so that `verify` can report the file.
                if !is_clean {
                    assert_eq!(dir.file(index_name(0)), right, "{why}");
                }
            }
        }
    }
}

#[test]
fn a_missing_index_file_is_rebuilt_byte_for_byte() {
    for (base, has_records) in [(0, true), (8, true), (8, false)] {
        for kinds in [&["index"][..], &["timeindex"], &["index", "timeindex"]] {
            for is_clean in [true, false] {
                for (dir, log) in new_logs(&segments_of(8)) {
                    let end = if has_records { 12 } else { 8 };
                    fill(&log, end);
                    log.roll(NOW).expect("rolled");
                    log.truncate_to(Offset(end), NOW).expect("nothing to do");
                    shut_down(log);

                    let before: Vec<_> =
                        kinds.iter().map(|kind| dir.file(format!("{base:020}.{kind}"))).collect();
                    for kind in kinds {
                        dir.remove(format!("{base:020}.{kind}"));
                    }

                    let (log, report) = dir.open_as(&segments_of(8), &state(is_clean));
                    let why = format!("{base} {kinds:?}, clean {is_clean}: {report:?}");
                    assert_eq!(log.log_end_offset(), Offset(end), "{why}");
                    assert_finds(&log, 0..end, &why);

                    shut_down(log);
                    for (kind, before) in kinds.iter().zip(before) {
                        let path = format!("{base:020}.{kind}");
                        assert_eq!(dir.file(path), before, "{kind} of {why}");
                    }
                }
            }
        }
    }
}

fn aborted_log(dir: &Fixture) {
    let log = dir.open(&every_batch());
    follow(&log, &[transactional(from_producer(1).batch())]);
    lead_marker(&log, 1, 0, ABORT);
    fill(&log, 1);
    log.roll(NOW).expect("rolled");
    fill(&log, 1);
    log.close().expect("closed");
}

/// See `read_committed::transaction_index` for the effect on readers.
#[test]
fn recovery_rebuilds_a_missing_or_corrupt_transaction_index() {
    let name = format!("{:020}.txnindex", 0);
    for damage in IndexDamage::ALL {
        for dir in places() {
            aborted_log(&dir);
            let right = dir.file(&name);
            assert_eq!(right.len(), ABORT_ENTRY_BYTES);

            damage.apply(&dir, &name);
            if damage == IndexDamage::UnknownVersion {
                // Kafka also fails on an unknown version. Removing the file allows recovery.
                let refused = dir.try_open(&every_batch(), &state(CRASH));
                assert!(
                    matches!(&refused, Err(Error::Index { path, .. }) if path.ends_with(&name)),
                    "{refused:?}"
                );
                dir.remove(&name);
            }

            let (log, report) = dir.open_unclean(&every_batch());
            assert!(report.segments.iter().any(|segment| segment.base_offset == Offset(0)), "{damage:?}");
            assert_eq!(dir.file(&name), right, "{damage:?}");

            assert_eq!(aborts(&log), [Abort { producer: 1, first: 0, marker: 1, stable: 2 }], "{damage:?}");
        }
    }
}

#[test]
fn a_missing_index_recovers_only_its_segment_and_keeps_snapshots_unless_data_is_lost() {
    let (dir, storage) = memory();
    let log = dir.open(&segments_of(50));
    for sequence in 0..1000 {
        lead(&log, &from_producer(1).sequence(sequence).batch());
    }
    log.close().expect("closed");
    let expected = producers(&log);
    drop(log);

    let right = dir.file(index_name(50));
    dir.remove(index_name(50));
    let before = snapshots(&dir);
    assert_eq!(before.len(), 20);

    let operations = storage.operations().len();
    let (log, report) = dir.open_as(&segments_of(50), &state(CLEAN_SHUTDOWN));
    let [segment] = &report.segments[..] else { panic!("{report:?}") };
    assert_eq!(segment.base_offset, Offset(50));
    assert_eq!(segment.batches, 50);
    assert!(segment.cut.is_none());
    // The newest snapshot is at the log end, so no batch is replayed.
    assert_eq!(report.producers.snapshot, Some(Offset(1000)));
    assert_eq!(report.producers.replayed_batches, 0);
    assert_eq!(snapshots(&dir), before);
    assert_eq!(producers(&log), expected);

    let done = storage.operations();
    let touched = done[operations..].iter().filter(|operation| {
        let path = match operation {
            Operation::Write { path, .. } | Operation::CreateFile(path) | Operation::RemoveFile(path) => path,
            _ => return false,
        };
        path.to_string_lossy().ends_with(".snapshot")
    });
    assert_eq!(touched.count(), 0, "snapshots stay as they are");

    shut_down(log);
    assert_eq!(dir.file(index_name(50)), right);

    // If recovery truncates the segment, later snapshots may describe lost batches.
    dir.remove(index_name(50));
    let in_eleventh_batch = 810;
    dir.edit(log_name(50), |bytes| bytes[in_eleventh_batch] ^= 1);
    let (log, report) = dir.open_as(&segments_of(50), &state(CLEAN_SHUTDOWN));
    let [segment] = &report.segments[..] else { panic!("{report:?}") };
    assert!(segment.cut.is_some());
    assert!(segment.leaves_gap);
    assert!(report.lost_records());
    assert!(report.producers.snapshot.is_none_or(|offset| offset <= Offset(50)));
    assert!(report.producers.replayed_batches > 800, "{report:?}");
    assert_eq!(log.log_end_offset(), Offset(1000));
}

#[test]
fn a_flipped_bit_in_the_active_offset_index_does_not_fail_the_open() {
    let storage = empty_storage();
    let config = || LogConfig { index_interval_bytes: 0, ..LogConfig::default() };
    let log = open_log(&storage, config(), &clean_shutdown()).expect("a log");
    append_timestamps(&log, 1000..1010);
    log.close().expect("closed");

    let path = "/r/t-0/00000000000000000000.index";
    let right = storage.content(path).expect("an index");
    for at in 0..right.len() {
        let storage = copy_files(&storage);
        let mut wrong = right.clone();
        wrong[at] ^= 1;
        storage.write(path, wrong);

        let log = open_log(&storage, config(), &clean_shutdown()).expect("a log");
        assert_eq!(log.log_end_offset(), Offset(10), "byte {at}");
        append_timestamps(&log, 1010..1012);
        assert_eq!(offset_at_time(&log, 1011), Some(11), "byte {at}");
    }
}

#[test]
fn an_interrupted_index_rebuild_is_repeated_at_the_next_startup() {
    let storage = empty_storage();
    let log = open_log(&storage, tiny_segments(), &clean_shutdown()).expect("a log");
    append_timestamps(&log, 1000..1030);
    log.close().expect("closed");
    storage.remove("/r/t-0/00000000000000000000.index");

    let state = LogState { recovery_point: Offset(30), ..LogState::default() };
    killed_at_every_change(&storage, |killed, number| {
        killed.refuse_from(number, ErrorKind::Other);
        let is_done = open_log(killed, tiny_segments(), &state).is_ok();
        let log = open_log(&copy_files(killed), tiny_segments(), &state).expect("a log");
        assert_eq!(offset_at_time(&log, 1001), Some(1), "killed at {number}");
        assert_eq!(log.log_end_offset(), Offset(30), "killed at {number}");
        is_done
    });
}

fn index_files(dir: &Fixture) -> BTreeMap<String, Vec<u8>> {
    let mut files = dir.files();
    files.retain(|name, _| name.ends_with("index"));
    files
}

#[test]
fn recovery_rebuilds_indexes_that_are_missing_or_contain_garbage() {
    let cases = ["missing", "garbage"].map(|damage| places().map(|dir| (dir, damage)));
    for (dir, damage) in cases.into_iter().flatten() {
        fill_and_shut_down(&dir, &segments_of(7), 20);

        let before = index_files(&dir);
        assert_eq!(before.len(), 6);
        for (name, bytes) in &before {
            match damage {
                "missing" => dir.remove(name),
                _ => dir.put(name, &b"garbage.".repeat(bytes.len() / 4)),
            }
        }

        let (log, _) = dir.open_unclean(&segments_of(7));
        assert_finds(&log, 0..20, damage);
        shut_down(log);
        assert_eq!(index_files(&dir), before);
    }
}
