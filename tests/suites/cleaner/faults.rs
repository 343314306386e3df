//! Fault cases of the log cleaner: transactions over several segments, small maps, producers, full devices and crashes. Logs
//! and right results are data, in `fixtures/cases/cleaner.json`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use crate::logs::{
    Left, Writing, append, batches, check, check_files, clean, committed, compacted, last_offsets,
    last_sequences, records, room_for, stop_and_check,
};
use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig};
use redrive::io::{CrashFault, CrashStorage, Storage};
use redrive::log::{Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, batches_from, lead_at, memory, state};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TransactionValue, encode_key};
use redrive_tests::rows::{lists, number, numbers};

fn row(name: &str) -> serde_json::Value {
    redrive_tests::rows::row("cleaner.json", name)
}

// ---- records ----

#[test]
fn fc_05_unknown_tags_outlive_a_cleaning() {
    let place = memory().0;
    let log = place.open(&compacted());
    let value = |tags: &[(u32, &[u8])]| {
        let tags = tags.iter().map(|(tag, bytes)| (*tag, bytes.to_vec())).collect();
        TransactionValue { version: 1, producer_id: 1000, tags, ..TransactionValue::default() }.encode()
    };
    let [previous, next] = [900_i64, 1200].map(i64::to_be_bytes);
    let tagged = value(&[(0, &previous), (1, &next), (2, &2_i16.to_be_bytes()), (9, b"new")]);
    let record = |delta, id: &[u8], value| RecordSpec::new(delta, encode_key(0, id), Some(value));
    // The first record goes, so that the others are written again.
    for codec in [Codec::None, Codec::Zstd] {
        let base_offset = log.log_end_offset().0;
        let both = vec![record(0, b"old", value(&[])), record(1, b"new", tagged.clone())];
        append(&log, &BatchSpec { base_offset, codec, records: both, ..BatchSpec::default() });
        let newer = vec![record(0, b"old", value(&[]))];
        append(&log, &BatchSpec { base_offset: base_offset + 2, records: newer, ..BatchSpec::default() });
        log.roll(NOW).expect("a roll");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        clean(&log, &room_for(10), base_offset, NOW).expect("a cleaning");
        assert_eq!(records(&log), [base_offset + 1, base_offset + 2]);
        assert_eq!(batches(&log)[0].records[0].2.as_ref(), Some(&tagged));
    }
}

#[test]
fn fc_07_a_record_without_a_key() {
    check("fc_07");
    let log = memory().0.open(&compacted());
    let records = [Some("a"), None, Some("b")].into_iter().enumerate().map(|(delta, key)| RecordSpec {
        offset_delta: delta as i32,
        key: key.map(|key| key.as_bytes().to_vec()),
        value: Some(vec![]),
        ..RecordSpec::default()
    });
    let batch = BatchSpec { base_timestamp: NOW, records: records.collect(), ..BatchSpec::default() };
    let refused = lead_at(&log, &batch, 0, NOW).expect_err("a record without a key");
    assert!(refused.to_string().contains("key"), "{refused}");
    assert_eq!((log.size(), log.log_end_offset()), (0, Offset(0)));
}

// ---- transactions ----

#[test]
fn fc_45_a_control_batch_without_its_record_is_cleaned() {
    let place = memory().0;
    let log = place.open(&compacted());
    let mut writing = Writing::default();
    writing.append(&log, "n a; n b; n c");
    let marker = BatchSpec::marker(3, 4, 0, true, 0);
    append(&log, &BatchSpec { records: vec![], last_offset_delta: Some(0), ..marker });
    writing.append(&log, "n d |");
    let log = stop_and_check(&place, log, "a control batch without its record");
    clean(&log, &room_for(10), 0, NOW).expect("a cleaning");
    assert_eq!((committed(&log), last_offsets(&log)), (vec![0, 1, 2, 4], vec![0, 1, 2, 4]));
    stop_and_check(&place, log, "a control batch without its record");
}

#[test]
fn fc_48_data_and_marker_are_cleaned_apart() {
    check("fc_48");
    check("fc_48_aborted");
}

#[test]
fn fc_49_the_transaction_index_of_a_segment_that_was_cleaned_in_part() {
    check("fc_49");
}

#[test]
fn fc_50_tombstones_and_markers_have_a_delay_of_their_own() {
    check("fc_50");
    check("fc_50_last_position");
}

#[test]
fn fc_66_a_copy_that_missed_a_marker() {
    let config = compacted();
    let first = memory().0.open(&config);
    Writing::default().append(&first, "p1 k; A1; n d |");
    // The producer is forgotten, so that nothing of it needs to stay.
    assert_eq!(first.remove_expired_producers(i64::MAX), 1);
    let copy = || {
        let place = memory().0;
        let log = place.open(&config);
        Writing::default().append(&log, "p1 k");
        for batch in batches_from(&first, 1) {
            log.append_as_follower(&batch, 0, NOW).expect("an append").expect("a batch");
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        stop_and_check(&place, log, "a copy")
    };
    for (after, left) in [(0, &[1, 2][..]), (0, &[1, 2]), (49_999, &[1, 2]), (50_000, &[2])] {
        clean(&first, &room_for(10), 0, NOW + after).expect("a cleaning");
        assert_eq!(records(&first), left);
        let second = copy();
        let open: Vec<_> = second.ongoing_transactions().iter().map(|open| open.first_offset.0).collect();
        if left[0] == 1 {
            assert_eq!((committed(&second), second.last_stable_offset().0, open), (vec![2], 3, vec![]));
        } else {
            assert_eq!((committed(&second), second.last_stable_offset().0, open), (vec![], 0, vec![0]));
        }
    }
}

// ---- producers and ends ----

#[test]
fn fc_51_the_last_position_of_a_producer() {
    check("fc_51");
    let (row, place) = (row("fc_51_one_sequence"), memory().0);
    let log = place.open(&compacted());
    Writing::default().append(&log, &format!("{} C6; n k |", "g6 k; ".repeat(100)));
    clean(&log, &room_for(10), 0, NOW).expect("a cleaning");
    let log = stop_and_check(&place, log, "one sequence");
    assert_eq!(
        (records(&log), last_offsets(&log), last_sequences(&log)),
        (numbers(&row["records"]), numbers(&row["batches"]), lists(&row["sequences"]))
    );
}

#[test]
fn fc_52_a_segment_of_headers() {
    check("fc_52");
}

#[test]
fn fc_67_the_end_of_what_was_cleaned() {
    let (row, place) = (row("fc_67"), memory().0);
    let log = place.open(&compacted());
    Writing::default().append(&log, row["log"].as_str().expect("a log"));
    assert_eq!(log.remove_expired_producers(i64::MAX), 1);
    for (after, left) in [0, 0, 50_000].into_iter().zip(lists(&row["records"])) {
        clean(&log, &room_for(100), 0, NOW + after).expect("a cleaning");
        assert_eq!(records(&log), left);
    }
    assert_eq!(last_offsets(&log), numbers(&row["batches"]));
    drop(log);
    let end = number(&row["end"]);
    let last = place.names().into_iter().filter(|name| name.starts_with(&format!("{end:020}")));
    last.for_each(|name| place.remove(name));
    let (log, _) = place.open_unclean(&compacted());
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut reader = log.records(Offset(0), Isolation::ReadCommitted);
    while reader.next().expect("a record").is_some() {}
    assert_eq!((log.log_end_offset().0, reader.next_offset().0), (end, end));
}

#[test]
fn fc_57_a_clean_offset_in_a_gap() {
    check_files("fc_57");
}

#[test]
fn fc_58_what_is_not_replicated_or_decided_replaces_nothing() {
    check("fc_58");
    check("fc_58_open");
}

// ---- a small map ----

#[test]
fn fc_56_more_keys_than_the_map_takes() {
    let mut text = String::new();
    for _ in 0..2 {
        (0..1000).for_each(|key| text += &format!("n {key}; "));
    }
    let whole = memory().0.open(&compacted());
    Writing::default().append(&whole, &format!("{text} |"));
    clean(&whole, &room_for(2000), 0, NOW).expect("a cleaning");
    assert!(records(&whole).into_iter().eq(1000..2000));

    let place = memory().0;
    let mut log = place.open(&compacted());
    Writing::default().append(&log, &format!("{text} |"));
    let config = CleanerConfig { dedupe_buffer_bytes: 2134, load_factor: 0.9, ..CleanerConfig::default() };
    let mut end = 0;
    while end < 2000 {
        let report = clean(&log, &config, end, NOW).expect("a cleaning");
        assert!(report.end_offset.0 > end && report.keys == 90.min(2000 - end as usize), "{report:?}");
        end = report.end_offset.0;
        log = stop_and_check(&place, log, "a small map");
    }
    assert!(batches(&log) == batches(&whole));
    for (dedupe_buffer_bytes, load_factor) in [(42, 1.0), (2133, 0.009), (0, 0.9), (2000, 0.0)] {
        let refused =
            Cleaner::new(&CleanerConfig { dedupe_buffer_bytes, load_factor, ..CleanerConfig::default() });
        assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    }
}

/// The map has room for all offsets that there may be, unless the machine has not.
#[test]
fn a_map_larger_than_the_machine() {
    let log = memory().0.open(&compacted());
    Writing::default().append(&log, "n a; gap 4000000000; n a |");
    let config = CleanerConfig { dedupe_buffer_bytes: usize::MAX, ..room_for(1) };
    let report = clean(&log, &config, 0, NOW).expect("a cleaning");
    assert_eq!((report.keys, records(&log)), (2, vec![4_000_000_001, 4_000_000_002]));
}

// ---- full devices and crashes ----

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
