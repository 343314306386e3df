//! A full disk or a crash at each storage operation of a pass over a fixed log.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::internals::LogState;
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::testing::CrashStorage;
use redrive::types::Offset;
use redrive_tests::harness::faults::{Case, FULL_DISK, KILL, POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::log::{Fixture, NOW, state};
use redrive_tests::logs::{BatchSpec, DELETE_HORIZON};
use redrive_tests::models::compaction::ParsedBatch;

use crate::harness::notation::{NotationWriter, append, batches, clean, compacted, records, with_map_for};
use crate::harness::random_log::consume;
use crate::harness::{CLEAN_SHUTDOWN, UNCLEAN_SHUTDOWN};

const LOG: &str = "p1 a b; n c; n a; A1; n x | n b; n c; p2 d; n y | C2; n e; n d; p1 f; n -x | A1; n -y; p2 a; C2; n g | n g";

/// Settings under which a compaction pass has more than one group.
fn config() -> LogConfig {
    LogConfig { segment_bytes: 800, ..compacted() }
}

fn directory(storage: &CrashStorage) -> Fixture {
    Fixture::on(Arc::new(storage.clone()), "/log/t-0")
}

fn open(storage: &CrashStorage, state: &LogState) -> Log {
    let (log, _) = directory(storage).open_as(&config(), state);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// Writes a durable log that is ready for compaction.
fn prepared(seed: u64) -> (CrashStorage, Log) {
    let storage = disk_with("/log", seed);
    let log = open(&storage, &state(CLEAN_SHUTDOWN));
    NotationWriter::default().append(&log, LOG);
    log.flush(log.log_end_offset()).expect("flushed");
    storage.sync_directory(Path::new("/log")).expect("synced");
    (storage, log)
}

/// Offset and value of the newest record of each key.
type Live = BTreeMap<Vec<u8>, (i64, Vec<u8>)>;

/// Returns the last committed record of each key that is not deleted.
fn live(log: &Log) -> Live {
    let mut live = BTreeMap::new();
    for (offset, key, value) in consume(log, 0, Isolation::ReadCommitted) {
        let key = key.expect("a key");
        match value {
            Some(value) => live.insert(key, (offset, value)),
            None => live.remove(&key),
        };
    }
    live
}

/// Runs a pass without faults. Returns its batches, its live records and its number of storage operations.
fn undisturbed() -> (Vec<ParsedBatch>, Live, usize) {
    let (storage, log) = prepared(0);
    let before = live(&log);
    let start = storage.operations();
    let report = clean(&log, &with_map_for(100), 0, NOW).expect("a pass");
    assert!(report.written > 1, "{report:?}");
    assert_eq!(report.replaced, 4, "{report:?}");
    assert!(live(&log) == before, "{before:?}");
    assert_eq!(before.len(), 6, "{before:?}");
    (batches(&log), before, storage.operations() - start)
}

/// Checks that no live record was lost and that further passes reach the undisturbed result.
fn check_again(log: &Log, retained: &[ParsedBatch], expected: &Live) {
    assert_eq!(live(log), *expected);
    for _ in 0..2 {
        clean(log, &with_map_for(100), 0, NOW).expect("a further pass");
        let offsets = |batch: &ParsedBatch| (batch.last_offset(), batch.records.clone());
        let again = batches(log);
        assert!(again.iter().map(offsets).eq(retained.iter().map(offsets)), "{again:?}");
    }
    assert_eq!(live(log), *expected);
}

fn leftovers(storage: &CrashStorage) -> Vec<String> {
    [".cleaned", ".swap"].map(|suffix| directory(storage).with_suffix(suffix)).concat()
}

#[test]
fn a_full_disk_at_any_operation_loses_nothing_and_leaves_no_temporary_files() {
    let (retained, expected, operations) = undisturbed();
    let mut failed = 0;
    Sweep::of(&[FULL_DISK]).at(0..operations, |case| {
        let (storage, log) = prepared(case.at as u64);
        case.inject(&storage);
        let result = clean(&log, &with_map_for(100), 0, NOW);
        assert_eq!(live(&log), expected);
        if let Err(error) = &result {
            failed += 1;
            let Error::Io { source, .. } = error else { panic!("{error}") };
            assert_eq!(source.kind(), ErrorKind::StorageFull);
        }

        case.end(&storage);
        if !log.is_poisoned() {
            assert_eq!(leftovers(&storage), [""; 0]);
            check_again(&log, &retained, &expected);
        }

        drop(log);
        storage.kill();
        let log = open(&storage, &state(UNCLEAN_SHUTDOWN));
        assert_eq!(leftovers(&storage), [""; 0]);
        check_again(&log, &retained, &expected);
    });
    assert!(failed > 6, "{failed} of {operations}");
}

/// Kills the process or loses power at each storage operation of a pass.
fn check_crashes(prepare: impl Fn(&CrashStorage)) {
    let (retained, expected, operations) = undisturbed();
    let check = |case: Case| {
        let (storage, log) = prepared(case.seed);
        prepare(&storage);
        let recovery_point = if case.seed.is_multiple_of(2) { Offset(0) } else { log.recovery_point() };

        case.inject(&storage);
        clean(&log, &with_map_for(100), 0, NOW).expect_err("stopped");
        drop(log);
        case.end(&storage);

        let log = open(&storage, &LogState { recovery_point, ..state(UNCLEAN_SHUTDOWN) });
        assert_eq!(leftovers(&storage), [""; 0]);
        check_again(&log, &retained, &expected);
    };

    Sweep::of(&[KILL]).seeds(2).at(0..operations, check);
    Sweep::of(&[POWER_LOSS]).seeds(6).at(0..operations, check);
}

#[test]
fn a_crash_at_any_operation_loses_nothing_and_leaves_no_temporary_files() {
    check_crashes(|_| {});
}

/// Recovery takes a `.cleaned` file as a sign that the new segments after it are incomplete.
#[test]
fn a_leftover_of_a_failed_pass_does_not_undo_a_later_pass() {
    check_crashes(|storage| {
        let path = Path::new("/log/t-0/00000000000000000001.log.cleaned");
        storage.create_file(path).expect("a file").write_at(0, b"half").expect("written");
        storage.sync_directory(Path::new("/log/t-0")).expect("synced");
    });
}

/// Fully removed segments reappear if a power loss undoes their rename. A segment with a value must not reappear without
/// the one with its tombstone.
#[test]
fn a_power_loss_does_not_resurrect_a_deleted_key() {
    let prepared = |seed| {
        let storage = disk_with("/log", seed);
        let log = open(&storage, &state(CLEAN_SHUTDOWN));
        let mut writer = NotationWriter::default();
        writer.append(&log, "n a | n b | ");

        // An expired tombstone whose key did not fit in the offset map of an earlier pass.
        let tombstone = BatchSpec::single(2, b"b".to_vec(), None);
        append(&log, &BatchSpec { attributes: DELETE_HORIZON, base_timestamp: NOW - 1, ..tombstone });
        log.roll(NOW).expect("a roll");
        writer.append(&log, "n c");
        log.flush(log.log_end_offset()).expect("flushed");
        storage.sync_directory(Path::new("/log")).expect("synced");
        (storage, log)
    };

    let (storage, log) = prepared(0);
    let expected = live(&log);
    let start = storage.operations();
    clean(&log, &with_map_for(100), 0, NOW).expect("a pass");
    assert_eq!(records(&log), [0, 3]);
    assert!(live(&log) == expected);

    Sweep::of(&[POWER_LOSS]).seeds(32).at(0..storage.operations() - start, |case| {
        let (storage, log) = prepared(case.seed);
        case.inject(&storage);
        clean(&log, &with_map_for(100), 0, NOW).expect_err("stopped");
        drop(log);
        case.end(&storage);
        assert_eq!(live(&open(&storage, &state(UNCLEAN_SHUTDOWN))), expected);
    });
}
