//! Passes that compact the transaction log from a replayed index, and the choice of that method.

use std::path::Path;
use std::sync::Arc;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::{LogManager, clean_fastest};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::testing::CrashStorage;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::{Isolation, Offset, TopicPartition};
use redrive_tests::harness::faults::disk_with;
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::log::{NOW, bounds, cleanable_from, follow, lead, singles, with_map_for};
use redrive_tests::logs::{BatchSpec, encode_key};

use crate::harness::notation::seal;
use crate::harness::unthrottled;

const LOG_DIR: &str = "/logs";
/// A value of version 0 whose fields are all zero, which means the state Empty without partitions.
const EMPTY_STATE: Option<&[u8]> = Some(&[0; 37]);
const TOMBSTONE: Option<&[u8]> = None;

fn compacted() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() }
}

/// Dropping the directory leaves its files as a kill would.
fn open(disk: &CrashStorage, topic: &str) -> (LogManager, Arc<Log>) {
    let (manager, _) = recovered(&(Arc::new(disk.clone()) as _), Path::new(LOG_DIR), &compacted(), NOW);
    let log = manager.create(&TopicPartition::new(topic, 0), None, compacted(), NOW).unwrap();
    (manager, log)
}

fn record(offset: i64, id: &str, value: Option<&[u8]>) -> BatchSpec {
    BatchSpec::single(offset, encode_key(0, id.as_bytes()), value.map(<[u8]>::to_vec))
}

fn append(log: &Log, id: &str, value: Option<&[u8]>) {
    lead(log, &record(0, id, value));
}

/// Runs a pass from the index, and returns the first dirty offset that it has left.
fn compact(log: &Log) -> Offset {
    let range =
        CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: log.high_watermark() };
    let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();
    cleaner.clean_indexed(log, range, NOW, &unthrottled).unwrap().end_offset
}

#[test]
fn the_newest_replicated_record_of_each_id_survives_a_pass_and_a_power_loss() {
    // Any other topic is compacted by key, with the same result.
    for topic in [TRANSACTION_STATE_TOPIC, "orders"] {
        let disk = disk_with(LOG_DIR, 0);
        let (manager, log) = open(&disk, topic);
        for id in ["once", "twice", "deleted", "twice"] {
            append(&log, id, EMPTY_STATE);
        }
        append(&log, "deleted", TOMBSTONE);
        seal(&log);
        // This record may still be truncated, so it must not supersede the first.
        append(&log, "once", EMPTY_STATE);
        log.roll(NOW).unwrap();

        assert_eq!(compact(&log), Offset(5));
        assert_eq!(bounds(&log), [(0, 0), (3, 3), (4, 4), (5, 5)], "{topic}");

        drop((manager, log));
        disk.power_loss(1);
        let (_manager, log) = open(&disk, topic);
        assert_eq!(bounds(&log)[..3], [(0, 0), (3, 3), (4, 4)], "{topic}");
    }
}

#[test]
fn more_ids_than_the_key_map_holds_are_compacted_in_one_pass() {
    let (_manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
    for number in 0..200 {
        append(&log, &format!("id-{}", number % 100), EMPTY_STATE);
    }
    seal(&log);

    let mut cleaner = Cleaner::new(&with_map_for(10)).unwrap();
    let report = clean_fastest(&mut cleaner, &log, cleanable_from(&log, 0), NOW).unwrap();

    assert_eq!(report.end_offset, Offset(200));
    assert_eq!(bounds(&log), singles(100..200));
}

#[test]
fn the_index_is_chosen_only_for_a_dirty_log_that_is_mostly_superseded() {
    const RECORDS: i64 = 12_000;
    for (ids, clean_records, is_indexed) in [(500, 0, true), (RECORDS, 0, false), (500, RECORDS / 2, false)] {
        let (_manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
        (0..clean_records).for_each(|number| append(&log, &format!("clean-{number}"), EMPTY_STATE));
        seal(&log);
        (0..RECORDS).for_each(|number| append(&log, &format!("id-{}", number % ids), EMPTY_STATE));
        seal(&log);

        let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();
        let report = clean_fastest(&mut cleaner, &log, cleanable_from(&log, clean_records), NOW).unwrap();

        // Only a pass by key counts keys.
        assert_eq!(report.keys == 0, is_indexed, "{ids} ids after {clean_records} clean records");
        assert_eq!(report.records_after as i64, clean_records + ids);
    }
}

#[test]
fn a_live_log_with_more_offsets_than_the_key_map_holds_is_compacted_by_key() {
    let (_manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
    for number in 0..6000 {
        follow(&log, &[record(number * 10, &format!("id-{number}"), EMPTY_STATE)]);
    }
    seal(&log);

    let mut cleaner = Cleaner::new(&with_map_for(10_000)).unwrap();
    let report = clean_fastest(&mut cleaner, &log, cleanable_from(&log, 0), NOW).unwrap();

    assert_eq!((report.keys, report.replaced), (6000, 0));
}

#[test]
fn a_newest_record_of_an_unknown_version_survives_although_a_replay_skips_it() {
    let (_manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
    let unknown_version = 99_i16.to_be_bytes();
    append(&log, "future", Some(&unknown_version));
    append(&log, "twice", EMPTY_STATE);
    append(&log, "twice", EMPTY_STATE);
    seal(&log);

    assert_eq!(compact(&log), Offset(3));

    assert_eq!(bounds(&log), [(0, 0), (2, 2)]);
    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    assert_eq!(records.next().unwrap().unwrap().value, Some(&unknown_version[..]));
}
