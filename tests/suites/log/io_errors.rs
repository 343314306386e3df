//! Failed writes and syncs. The log rejects further changes and still serves reads. After a restart it contains every
//! acknowledged batch.

use std::io::ErrorKind;

use redrive::Error;
use redrive::internals::{CoordinatorRecord, LogState};
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendError, LeaderRequest, Log, LogConfig};
use redrive::testing::{Fault, MemoryStorage, Operation};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, batches_from, bounds, fill, follow, follow_at, index_name, lead, lead_at, log_name, memory,
    producers, range, request, state, transactional,
};
use redrive_tests::logs::BatchSpec;

use crate::support::{
    ABORT, CRASH, HARMLESS_FAULT, append_timestamps, bytes_at, clean_shutdown, copy_files, empty_storage,
    from_producer, killed_at_every_change, open_log, small_segments, stop_refusing,
};

fn log_in_memory() -> (Fixture, MemoryStorage, Log) {
    let (dir, storage) = memory();
    let log = dir.open(&small_segments());
    (dir, storage, log)
}

/// Asserts that the log refuses every change.
fn check_poisoned(log: &Log) {
    assert!(log.is_poisoned());
    let refused = lead_at(log, &range(0, 0), 0, NOW).expect_err("poisoned");
    assert!(matches!(refused, AppendError::Log(Error::Poisoned { .. })), "{refused}");
    assert_eq!(refused.error_name(), Some("KAFKA_STORAGE_ERROR"));
    let refused = follow_at(log, &[range(9999, 9999)], 0).expect_err("poisoned");
    assert_eq!(refused.error_name(), Some("KAFKA_STORAGE_ERROR"));
    assert!(log.append_as_coordinator([], 0, NOW).is_err());

    for refused in [
        log.roll(NOW).map(drop),
        log.truncate_to(Offset(0), NOW).map(drop),
        log.truncate_fully_and_start_at(Offset(0), None, NOW),
        log.flush(Offset(i64::MAX)),
        log.close(),
    ] {
        assert!(matches!(refused, Err(Error::Poisoned { .. })), "{refused:?}");
    }
}

#[test]
fn a_failed_write_poisons_the_log_and_is_absent_after_a_restart() {
    let size = range(0, 0).encode().len() as u64;
    // In the first byte, inside and in the last byte of the third batch.
    for at in [2 * size, 2 * size + 1, 2 * size + 40, 3 * size - 1] {
        let (dir, storage) = memory();
        storage.inject(dir.path(log_name(0)), Fault::WriteAt(at));
        let log = dir.open(&small_segments());
        fill(&log, 2);

        let failed = lead_at(&log, &range(0, 0), 0, NOW).expect_err("a write error");
        assert!(matches!(failed, AppendError::Log(Error::Io { .. })), "{failed}");
        assert_eq!(failed.error_name(), Some("KAFKA_STORAGE_ERROR"));
        check_poisoned(&log);
        assert_eq!(log.log_end_offset(), Offset(2));
        assert_eq!(log.size(), 2 * size);
        assert_eq!(bounds(&log), [(0, 0), (1, 1)]);

        drop(log);
        storage.inject(dir.path(log_name(0)), HARMLESS_FAULT);
        let (log, report) = dir.open_unclean(&small_segments());
        assert_eq!(report.segments[0].cut, None, "no partial batch is left at byte {at}");
        assert_eq!(bounds(&log), [(0, 0), (1, 1)], "failed at byte {at}");
        assert_eq!(lead(&log, &range(0, 0)).first_offset, Offset(2));
    }
}

#[test]
fn a_failed_sync_of_a_segment_or_its_index_poisons_the_log_and_keeps_it_readable() {
    for name in [log_name(0), index_name(0)] {
        let (dir, storage) = memory();
        storage.inject(dir.path(&name), Fault::Sync);
        let log = dir.open(&small_segments());
        fill(&log, 3);

        let failed = log.flush(Offset(2));
        assert!(matches!(failed, Err(Error::Io { .. })), "{name}: {failed:?}");
        assert_eq!(log.recovery_point(), Offset(0), "{name}");
        check_poisoned(&log);
        assert_eq!(bounds(&log), [(0, 0), (1, 1), (2, 2)], "{name}");
    }
}

/// The batches acknowledged before a call in [`scenario`] failed, and those of the failed call.
struct Stopped {
    acknowledged: Vec<Vec<u8>>,
    attempt: Vec<Vec<u8>>,
}

/// The batches that a call appends, and the call, which returns whether it succeeded.
type Call = (Vec<BatchSpec>, fn(&Log, &[BatchSpec]) -> bool);

/// Every kind of append, with a roll, a flush and a close, across four leader epochs.
fn calls() -> Vec<Call> {
    fn lead_one(log: &Log, batches: &[BatchSpec]) -> bool {
        let sent = BatchSpec { base_offset: 0, ..batches[0].clone() };
        lead_at(log, &sent, sent.partition_leader_epoch, NOW).is_ok()
    }
    fn follow_all(log: &Log, batches: &[BatchSpec]) -> bool {
        follow_at(log, batches, i32::MAX).is_ok()
    }
    fn mark(log: &Log, batches: &[BatchSpec]) -> bool {
        let request = LeaderRequest { origin: AppendOrigin::Coordinator, ..request(0, NOW) };
        let mut bytes = BatchSpec { base_offset: 0, ..batches[0].clone() }.encode();
        log.append_as_leader(&mut bytes, &request).is_ok()
    }
    fn coordinate(log: &Log, batches: &[BatchSpec]) -> bool {
        let records = batches.iter().map(|batch| CoordinatorRecord {
            timestamp_ms: batch.base_timestamp,
            key: batch.records[0].key.as_deref().expect("a key"),
            value: batch.records[0].value.as_deref(),
        });
        log.append_as_coordinator(records, 2, NOW).is_ok()
    }

    let at = |batch: BatchSpec, epoch| BatchSpec { partition_leader_epoch: epoch, ..batch };
    let single = |offset, epoch| at(BatchSpec::single(offset, b"k".to_vec(), Some(b"v".to_vec())), epoch);
    let marker = BatchSpec { base_timestamp: NOW, ..BatchSpec::marker(6, 7, 0, ABORT, 0) };

    vec![
        (vec![at(range(0, 1), 0)], lead_one),
        (vec![at(from_producer(3).records(2).at(2).batch(), 0)], lead_one),
        (vec![transactional(from_producer(7).at(4).batch()), range(5, 5)], follow_all),
        (vec![marker], mark),
        (vec![], |log, _| log.roll(NOW).is_ok()),
        (vec![at(range(7, 8), 1)], lead_one),
        (vec![], |log, _| log.flush(Offset(i64::MAX)).is_ok()),
        (vec![single(9, 2), single(10, 2), single(11, 2)], coordinate),
        (vec![at(range(12, 13), 2), at(range(20, 21), 3), at(range(22, 22), 3)], follow_all),
        (vec![at(range(23, 23), 3)], lead_one),
        (vec![], |log, _| log.close().is_ok()),
    ]
}

/// Runs the calls until one fails.
fn scenario(log: &Log) -> Option<Stopped> {
    let mut acknowledged = Vec::new();
    for (batches, call) in calls() {
        let attempt: Vec<Vec<u8>> = batches.iter().map(BatchSpec::encode).collect();
        if !call(log, &batches) {
            return Some(Stopped { acknowledged, attempt });
        }
        acknowledged.extend(attempt);
    }
    None
}

/// Fails every storage operation in turn.
#[test]
fn a_failure_at_any_operation_keeps_all_acknowledged_batches() {
    // A run without failures lists the storage operations.
    let (dir, storage, log) = log_in_memory();
    let from = storage.operations().len();
    assert!(scenario(&log).is_none());
    let expected: Vec<Vec<u8>> =
        calls().iter().flat_map(|(batches, _)| batches.iter().map(BatchSpec::encode)).collect();
    assert_eq!(batches_from(&log, 0), expected);
    assert!(log.segments_count() > 2);
    drop(log);
    drop(dir);
    let operations = storage.operations()[from..].to_vec();

    let mut writes = 0;
    let mut partly = 0;
    for (number, operation) in operations.iter().enumerate() {
        let (dir, storage, log) = log_in_memory();
        storage.refuse_from(from + number, ErrorKind::StorageFull);
        let why = format!("{operation:?} fails");
        let stopped = scenario(&log).unwrap_or_else(|| panic!("{why}, but no call failed"));
        assert!(log.is_poisoned(), "{why}");
        check_poisoned(&log);

        // Reads still succeed.
        let Stopped { acknowledged, attempt } = stopped;
        let read = batches_from(&log, 0);
        assert!(read.starts_with(&acknowledged), "{why}");
        let surplus = &read[acknowledged.len()..];
        assert!(attempt.starts_with(surplus), "{why}");
        drop(log);

        // After a restart, at most a prefix of the failed call follows the acknowledged batches.
        stop_refusing(&storage);
        let (log, report) = dir.open_unclean(&small_segments());
        assert!(report.dropped.is_empty(), "{why}: {report:?}");
        let found = batches_from(&log, 0);
        let is_log_write = matches!(operation, Operation::Write { path, .. } if path.extension().is_some_and(|e| e == "log"));
        if is_log_write {
            writes += 1;
            assert!(found == acknowledged, "{why}: the failed append survived");
        }
        assert!(found.starts_with(&acknowledged), "{why}");
        let surplus = &found[acknowledged.len()..];
        assert!(attempt.starts_with(surplus), "{why}");
        partly += usize::from(!surplus.is_empty());

        // Appends continue at the log end.
        let end = log.log_end_offset();
        follow(&log, &[BatchSpec { partition_leader_epoch: 9, ..range(end.0, end.0) }]);
        assert_eq!(batches_from(&log, 0).len(), found.len() + 1);
    }
    assert!(operations.len() > 40 && writes >= 7, "{} changes, {writes} of logs, {partly}", operations.len());
}

const BATCHES_PER_EPOCH: i32 = 7;

/// A flushed log of 30 batches in several segments and leader epochs. Each batch's sequence is its offset.
fn flushed_log(dir: &Fixture) -> Log {
    let log = dir.open(&small_segments());
    for sequence in 0..30 {
        lead_at(&log, &from_producer(1).sequence(sequence).batch(), sequence / BATCHES_PER_EPOCH, NOW)
            .expect("an append");
    }
    log.flush(Offset(i64::MAX)).expect("flushed");
    assert!(log.segments_count() > 3);
    log
}

/// Asserts that a [`flushed_log`] recovers to at least `kept` of its batches, with their producer state and epochs.
fn assert_recovers_to_prefix(dir: &Fixture, before: &[Vec<u8>], kept: usize, why: &str) {
    // The lowered recovery point was not written yet.
    let stale = LogState { recovery_point: Offset(30), ..state(CRASH) };
    let (log, report) = dir.open_as(&small_segments(), &stale);
    let found = batches_from(&log, 0);
    assert!(found.len() >= kept, "{why}: {} {report:?}", found.len());
    assert!(before.starts_with(&found), "{why}: {} {report:?}", found.len());
    assert_eq!(log.log_end_offset(), Offset(found.len() as i64), "{why}");

    let last_sequence = found.len().checked_sub(1).map(|last| last as i32);
    let last_batch = producers(&log).first().and_then(|entry| entry.last_batch);
    assert_eq!(last_batch.map(|batch| batch.last_sequence), last_sequence, "{why}: {report:?}");
    let epoch = log.leader_epochs().latest_epoch();
    assert_eq!(epoch, last_sequence.map(|last| last / BATCHES_PER_EPOCH), "{why}: {report:?}");
}

#[test]
fn a_crash_at_any_point_of_a_truncation_leaves_a_prefix_of_the_log() {
    type Truncation = fn(&Log) -> Result<(), Error>;
    let truncations: [(Truncation, usize); 3] = [
        (|log| log.truncate_to(Offset(9), NOW).map(drop), 9),
        (|log| log.truncate_to(Offset(0), NOW).map(drop), 0),
        (|log| log.truncate_fully_and_start_at(Offset(0), None, NOW), 0),
    ];
    for (truncate, kept) in truncations {
        for has_view in [false, true] {
            // A run without a crash counts the storage operations.
            let (dir, storage) = memory();
            let log = flushed_log(&dir);
            let before = batches_from(&log, 0);
            let view = has_view.then(|| log.view());
            let from = storage.operations().len();
            truncate(&log).expect("truncated");
            assert!(batches_from(&log, 0) == before[..kept]);
            let operations = storage.operations().len() - from;
            drop(view);

            for crash in 0..operations {
                let why = format!("change {crash} of {operations}, view {has_view}");
                let (dir, storage) = memory();
                let log = flushed_log(&dir);
                let before = batches_from(&log, 0);
                let view = has_view.then(|| log.view());

                storage.refuse_from(from + crash, ErrorKind::Other);
                assert!(truncate(&log).is_err(), "{why} fails, but the truncation succeeded");
                check_poisoned(&log);
                drop((view, log));

                stop_refusing(&storage);
                assert_recovers_to_prefix(&dir, &before, kept, &why);
            }
        }
    }
}

#[test]
fn a_failed_truncation_keeps_earlier_records_readable() {
    let storage = empty_storage();
    let log =
        open_log(&storage, LogConfig { index_interval_bytes: 0, ..LogConfig::default() }, &clean_shutdown());
    let log = log.expect("a log");
    append_timestamps(&log, 1000..1010);

    for later in 0..4 {
        storage.refuse_from(storage.operations().len() + later, ErrorKind::StorageFull);
        if log.truncate_to(Offset(5), 1).is_err() {
            break;
        }
    }
    assert!(log.is_poisoned());
    assert_eq!(log.segments_count(), 1);
    assert!(bytes_at(&log, 2) > 0);
}

/// Interrupts `truncate` at each of its changes to a log with the offsets from 1000 up to 1005. Returns each start and end
/// with which the log then opens.
fn ranges_after_interrupted(truncate: impl Fn(&Log) -> Result<(), Error>) -> Vec<(i64, i64)> {
    let storage = empty_storage();
    let log = open_log(&storage, LogConfig::default(), &clean_shutdown()).expect("a log");
    log.truncate_fully_and_start_at(Offset(1000), None, 1).expect("restarted");
    append_timestamps(&log, 0..5);

    let mut ranges = Vec::new();
    killed_at_every_change(&storage, |killed, number| {
        let log = open_log(killed, LogConfig::default(), &LogState::default()).expect("a log");
        killed.refuse_from(killed.operations().len() + number, ErrorKind::Other);
        let is_done = truncate(&log).is_ok();

        let log = open_log(&copy_files(killed), LogConfig::default(), &LogState::default()).expect("a log");
        ranges.push((log.log_start_offset().0, log.log_end_offset().0));
        is_done
    });
    ranges.dedup();
    ranges
}

/// A follower with such a gap would pass for up to date, although it has missed the markers in it.
#[test]
fn an_interrupted_reset_never_leaves_old_records_before_the_new_end() {
    let ranges = ranges_after_interrupted(|log| log.truncate_fully_and_start_at(Offset(2000), None, 1));
    assert_eq!(ranges, [(1000, 1005), (0, 0), (2000, 2000)]);
}

/// Repeating the truncation would not raise the end again.
#[test]
fn an_interrupted_truncation_below_the_first_segment_never_ends_below_its_offset() {
    let ranges = ranges_after_interrupted(|log| log.truncate_to(Offset(500), 1).map(drop));
    assert_eq!(ranges, [(1000, 1005), (500, 1005), (500, 500)]);
}
