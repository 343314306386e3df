//! A background cleaner that compacts the transaction log from a replayed index.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::compaction::{Cleaner, CleanerConfig, LogCleaner, LogCleanerConfig};
use redrive::internals::clean_fastest;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::{LogManager, OpenOptions};
use redrive::testing::CrashStorage;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, encode_key};
use redrive::{Isolation, Offset, TopicPartition};
use redrive_tests::harness::faults::disk_with;
use redrive_tests::harness::log::{NOW, bounds, cleanable_from, request, singles, with_map_for};

const LOG_DIR: &str = "/logs";
/// A value of version 0 whose fields are all zero, which means the state Empty without partitions.
const EMPTY_STATE: Option<&[u8]> = Some(&[0; 37]);
const TOMBSTONE: Option<&[u8]> = None;

fn open(disk: &CrashStorage, topic: &str) -> (Arc<LogManager>, Arc<Log>) {
    let config =
        &|_: &TopicPartition| LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
    let threads = NonZero::<usize>::MIN;
    let options = OpenOptions { threads, config, may_reset: false, now_ms: NOW, progress: None };
    let (manager, _) = LogManager::open(Arc::new(disk.clone()), Path::new(LOG_DIR), &options).unwrap();

    let name = TopicPartition::new(topic, 0);
    let log = manager.create(&name, None, config(&name), NOW).unwrap();
    (Arc::new(manager), log)
}

fn append(log: &Log, id: &str, value: Option<&[u8]>) {
    let mut key = Vec::new();
    encode_key(id.as_bytes(), &mut key).unwrap();
    let record = NewRecord { timestamp: NOW, key: Some(&key), value, headers: &[] };
    let mut batch = BatchBuilder::new(Offset(0)).push(&record).unwrap().build().unwrap();
    log.append_as_leader(&mut batch, &request(0, NOW)).unwrap().unwrap();
}

/// Makes all records so far eligible for compaction.
fn seal(log: &Log) {
    log.update_high_watermark(log.log_end_offset()).unwrap();
    log.roll(NOW).unwrap();
}

/// Runs a cleaner until its first pass has ended, and returns the first dirty offset that the pass has left.
fn compact(manager: &Arc<LogManager>, log: &Log, config: LogCleanerConfig) -> Offset {
    let cleaner = LogCleaner::start_indexed(vec![Arc::clone(manager)], config, || NOW).unwrap();
    first_pass(&cleaner, manager, log)
}

fn first_pass(cleaner: &LogCleaner, manager: &LogManager, log: &Log) -> Offset {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        if let Some(first_dirty) = manager.cleaner_offset(log.topic_partition()) {
            return first_dirty;
        }
        let failures = cleaner.metrics().uncleanable;
        assert!(failures.is_empty(), "{failures:?}");
        assert!(Instant::now() < deadline, "the cleaner has run no pass");
        std::thread::sleep(Duration::from_millis(1));
    }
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

        assert_eq!(compact(&manager, &log, LogCleanerConfig::default()), Offset(5));
        assert_eq!(bounds(&log), [(0, 0), (3, 3), (4, 4), (5, 5)], "{topic}");

        drop((manager, log));
        disk.power_loss(1);
        let (_manager, log) = open(&disk, topic);
        assert_eq!(bounds(&log)[..3], [(0, 0), (3, 3), (4, 4)], "{topic}");
    }
}

#[test]
fn more_ids_than_the_key_map_holds_are_compacted_in_one_pass() {
    let (manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
    for number in 0..200 {
        append(&log, &format!("id-{}", number % 100), EMPTY_STATE);
    }
    seal(&log);
    let config = LogCleanerConfig { cleaner: with_map_for(10), ..LogCleanerConfig::default() };

    // `start` chooses the index by itself.
    let cleaner = LogCleaner::start(vec![Arc::clone(&manager)], config, || NOW).unwrap();
    assert_eq!(first_pass(&cleaner, &manager, &log), Offset(200));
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
        let mut key = Vec::new();
        encode_key(format!("id-{number}").as_bytes(), &mut key).unwrap();
        let record = NewRecord { timestamp: NOW, key: Some(&key), value: EMPTY_STATE, headers: &[] };
        let batch =
            BatchBuilder::new(Offset(number * 10)).leader_epoch(0).push(&record).unwrap().build().unwrap();
        log.append_as_follower(&batch, 0, NOW).unwrap();
    }
    seal(&log);

    let mut cleaner = Cleaner::new(&with_map_for(10_000)).unwrap();
    let report = clean_fastest(&mut cleaner, &log, cleanable_from(&log, 0), NOW).unwrap();

    assert_eq!((report.keys, report.replaced), (6000, 0));
}

#[test]
fn a_newest_record_of_an_unknown_version_survives_although_a_replay_skips_it() {
    let (manager, log) = open(&disk_with(LOG_DIR, 0), TRANSACTION_STATE_TOPIC);
    let unknown_version = 99_i16.to_be_bytes();
    append(&log, "future", Some(&unknown_version));
    append(&log, "twice", EMPTY_STATE);
    append(&log, "twice", EMPTY_STATE);
    seal(&log);

    assert_eq!(compact(&manager, &log, LogCleanerConfig::default()), Offset(3));

    assert_eq!(bounds(&log), [(0, 0), (2, 2)]);
    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    assert_eq!(records.next().unwrap().unwrap().value, Some(&unknown_version[..]));
}
