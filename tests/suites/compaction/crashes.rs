//! A full disk or a crash at each storage operation of a pass over a fixed log.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::io::{CrashFault, CrashStorage, Storage};
use redrive::log::{Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, state};
use redrive_tests::logs::BatchSpec;

use crate::harness::notation::{Left, Writing, append, batches, clean, compacted, records, room_for};

const LOG: &str = "p1 a b; n c; n a; A1; n x | n b; n c; p2 d; n y | C2; n e; n d; p1 f; n -x | A1; n -y; p2 a; C2; n g | n g";

/// Settings under which a compaction pass has more than one group.
fn config() -> LogConfig {
    LogConfig { segment_bytes: 800, ..compacted() }
}

fn open(storage: &CrashStorage, state: &LogState) -> Log {
    let partition = TopicPartition::new("t", 0);
    let opened = Log::open(Arc::new(storage.clone()), Path::new("/log/t-0"), partition, config(), state);
    let log = opened.expect("a log that opens").0;
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log
}

/// A log that is durable, and can be cleaned.
fn prepared(seed: u64) -> (CrashStorage, Log) {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new("/log")).expect("a folder");
    storage.sync_directory(Path::new("/")).expect("synced");
    let log = open(&storage, &state(true));
    Writing::default().append(&log, LOG);
    log.flush(log.log_end_offset()).expect("flushed");
    storage.sync_directory(Path::new("/log")).expect("synced");
    (storage, log)
}

/// Offset and value of the newest record of each key.
type Live = BTreeMap<Vec<u8>, (i64, Vec<u8>)>;

/// What the log says of each key: its last committed record, if that has a value.
fn live(log: &Log) -> Live {
    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    let mut live = BTreeMap::new();
    while let Some(record) = records.next().expect("a record") {
        let key = record.key.expect("a key").to_vec();
        match record.value {
            Some(value) => live.insert(key, (record.offset.0, value.to_vec())),
            None => live.remove(&key),
        };
    }
    live
}

/// What is left where nothing goes wrong, and how many changes of the storage that takes.
fn undisturbed() -> (Vec<Left>, Live, usize) {
    let (storage, log) = prepared(0);
    let (before, start) = (live(&log), storage.operations());
    let report = clean(&log, &room_for(100), 0, NOW).expect("a cleaning");
    assert!(report.written > 1 && report.replaced == 4, "{report:?}");
    assert!(live(&log) == before && before.len() == 6, "{before:?}");
    (batches(&log), before, storage.operations() - start)
}

/// Cleans again, after whatever happened.
fn check_again(log: &Log, left: &[Left], expected: &Live, why: &str) {
    assert_eq!(live(log), *expected, "{why}");
    for _ in 0..2 {
        clean(log, &room_for(100), 0, NOW).unwrap_or_else(|error| panic!("{why}: {error}"));
        let offsets = |batch: &Left| (batch.last_offset, batch.records.clone(), batch.times.clone());
        let again = batches(log);
        assert!(again.iter().map(offsets).eq(left.iter().map(offsets)), "{why}: {again:?}");
    }
    assert_eq!(live(log), *expected, "{why}");
}

fn leftovers(storage: &CrashStorage) -> Vec<String> {
    let files = storage.list(Path::new("/log/t-0")).expect("a folder");
    let names = files.into_iter().map(|entry| entry.name.into_string().expect("ASCII"));
    names.filter(|name| name.ends_with(".cleaned") || name.ends_with(".swap")).collect()
}

#[test]
fn fc_64_the_device_is_full() {
    let (left, expected, changes) = undisturbed();
    let mut failed = 0;
    for at in 0..changes {
        let (storage, log) = prepared(at as u64);
        storage.set_fault(storage.operations() + at, CrashFault::DiskFull);
        let why = format!("full at change {at} of {changes}");
        let result = clean(&log, &room_for(100), 0, NOW);
        assert_eq!(live(&log), expected, "{why}");
        if let Err(error) = &result {
            failed += 1;
            let Error::Io { source, .. } = error else { panic!("{why}: {error}") };
            assert_eq!(source.kind(), ErrorKind::StorageFull, "{why}");
        }
        storage.clear_fault();
        if !log.is_poisoned() {
            assert_eq!(leftovers(&storage), [""; 0], "{why}");
            check_again(&log, &left, &expected, &why);
        }
        drop(log);
        storage.kill();
        let log = open(&storage, &state(false));
        assert_eq!(leftovers(&storage), [""; 0], "{why}");
        check_again(&log, &left, &expected, &why);
    }
    assert!(failed > 6, "{failed} of {changes}");
}

/// Lets the process or the machine die at each change of the storage that a compaction pass makes.
fn check_crashes(prepare: impl Fn(&CrashStorage)) {
    let (left, expected, changes) = undisturbed();
    for at in 0..changes {
        for seed in 0..8 {
            let (storage, log) = prepared(seed);
            prepare(&storage);
            let recovery_point = if seed % 2 == 0 { Offset(0) } else { log.recovery_point() };
            storage.set_fault(storage.operations() + at, CrashFault::Stop);
            let why = format!("stopped at change {at} of {changes}, seed {seed}");
            clean(&log, &room_for(100), 0, NOW).expect_err(&why);
            drop(log);
            match seed {
                0 | 1 => storage.kill(),
                _ => storage.power_loss(seed),
            }
            storage.clear_fault();
            let log = open(&storage, &LogState { recovery_point, ..state(false) });
            assert_eq!(leftovers(&storage), [""; 0], "{why}");
            check_again(&log, &left, &expected, &why);
        }
    }
}

#[test]
fn fc_65_a_crash_at_any_point() {
    check_crashes(|_| {});
}

/// To a start after a crash, a file called `.cleaned` says that the new segments after it are not complete.
#[test]
fn what_a_failed_cleaning_left_does_not_undo_a_later_one() {
    check_crashes(|storage| {
        let path = Path::new("/log/t-0/00000000000000000001.log.cleaned");
        storage.create_file(path).expect("a file").write_at(0, b"half").expect("written");
        storage.sync_directory(Path::new("/log/t-0")).expect("synced");
    });
}

/// Old segments of which nothing is left come back if a power loss takes their renaming. One with a value must not do so
/// without the one with its tombstone.
#[test]
fn no_value_comes_back_without_its_tombstone() {
    const DELETE_HORIZON: i16 = 0x40;
    let prepared = |seed| {
        let storage = CrashStorage::new(seed);
        storage.create_dir(Path::new("/log")).expect("a folder");
        storage.sync_directory(Path::new("/")).expect("synced");
        let log = open(&storage, &state(true));
        let mut writing = Writing::default();
        writing.append(&log, "n a | n b | ");
        // Its time has come, as that of one that had no room in the map of keys before.
        let tombstone = BatchSpec::single(2, b"b".to_vec(), None);
        append(&log, &BatchSpec { attributes: DELETE_HORIZON, base_timestamp: NOW - 1, ..tombstone });
        log.roll(NOW).expect("a roll");
        writing.append(&log, "n c");
        log.flush(log.log_end_offset()).expect("flushed");
        storage.sync_directory(Path::new("/log")).expect("synced");
        (storage, log)
    };
    let (storage, log) = prepared(0);
    let (expected, start) = (live(&log), storage.operations());
    clean(&log, &room_for(100), 0, NOW).expect("a cleaning");
    assert_eq!((records(&log), live(&log) == expected), (vec![0, 3], true));
    for at in 0..storage.operations() - start {
        for seed in 0..32 {
            let (storage, log) = prepared(seed);
            storage.set_fault(storage.operations() + at, CrashFault::Stop);
            clean(&log, &room_for(100), 0, NOW).expect_err("stopped");
            drop(log);
            storage.power_loss(seed << 8 | at as u64);
            storage.clear_fault();
            let log = open(&storage, &state(false));
            assert!(live(&log) == expected, "stopped at change {at}, seed {seed}: {:?}", live(&log));
        }
    }
}
