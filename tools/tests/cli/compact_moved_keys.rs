//! Compaction outside a store, of a topic whose keys moved when it grew.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::{OpenOptions, open_like_kafka};
use redrive::io::FileSystem;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::{Offset, Store, TopicConfig, TopicPartition};
use redrive_tests::logs::{BatchSpec, DELETE_HORIZON, RecordSpec};
use redrive_tests::scale::scratch_dir;

use crate::common::{redrive, redrive_in, write_topic};

const KEYS: usize = 400;

fn config(partitions: i32) -> TopicConfig {
    TopicConfig::partitions(partitions).compacted().set("delete.retention.ms", 0)
}

/// Writes keys to one partition, adds three, and deletes every key. The tombstones have expired at the next pass.
fn write_store(root: &Path) {
    let store = Store::open(root).unwrap();
    let producer = store.producer("writer").unwrap();
    let keys = || (0..KEYS).map(|number| format!("key-{number}"));

    let topic = store.topic("users", config(1)).unwrap();
    let mut transaction = producer.begin().unwrap();
    for key in keys() {
        transaction.send(&topic, topic.partition_for(&key), &key, "value").unwrap();
    }
    transaction.commit().unwrap();

    let topic = store.topic("users", config(4)).unwrap();
    let mut transaction = producer.begin().unwrap();
    for key in keys() {
        transaction.delete(&topic, topic.partition_for(&key), &key).unwrap();
    }
    transaction.commit().unwrap();

    store.get_topic("users").unwrap().compact().unwrap();
    store.close().unwrap();
    assert_eq!(live_keys(root), 0);
}

fn live_keys(root: &Path) -> usize {
    let store = Store::open(root).unwrap();
    let keys = store.topic("users", config(4)).unwrap().table().unwrap().len().unwrap();
    store.close().unwrap();
    keys
}

/// The tombstones in each partition.
fn tombstones(root: &Path) -> Vec<usize> {
    let count = |number| {
        let partition = root.join(format!("users-{number}"));
        let records = redrive(["read", partition.to_str().unwrap(), "--format", "ndjson"]).expect(0).lines();
        records.iter().filter(|record| record["value"].is_null()).count()
    };
    (0..4).map(count).collect()
}

#[test]
fn a_compacted_copy_keeps_only_the_tombstones_that_hide_a_value_in_another_partition() {
    let dir = scratch_dir().unwrap();
    let [root, copy] = ["store", "copy"].map(|name| dir.path().join(name));
    write_store(&root);
    let before = tombstones(&root);
    let run = redrive_in(&dir, "compact store --topic users --out copy");

    // All values are in partition 0, so only its own tombstones can be removed.
    let moved: usize = before[1..].iter().sum();
    assert!(moved > KEYS / 2, "{before:?}");
    run.expect(0).says(&format!("keeping {moved} expired tombstones, because they hide values"));
    assert_eq!(tombstones(&copy), [&[0], &before[1..]].concat());
    assert_eq!(live_keys(&copy), 0);
}

#[test]
fn a_copy_keeps_the_expired_tombstones_if_a_partition_of_the_topic_is_elsewhere() {
    let dir = scratch_dir().unwrap();
    let [root, copy, elsewhere] = ["store", "copy", "users-0"].map(|name| dir.path().join(name));
    write_store(&root);
    std::fs::rename(root.join("users-0"), &elsewhere).unwrap();

    let run = redrive_in(&dir, "compact store --topic users --out copy");
    run.expect(0).says("they may hide values in partitions that cannot be read in full here: 0");
    std::fs::rename(&elsewhere, copy.join("users-0")).unwrap();
    assert_eq!(live_keys(&copy), 0);
}

#[test]
fn a_cleaner_without_a_store_brings_no_deleted_key_back() {
    let dir = scratch_dir().unwrap();
    write_store(dir.path());
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let config =
        |_: &TopicPartition| LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
    let options = OpenOptions {
        threads: 1.try_into().unwrap(),
        config: &config,
        may_reset: false,
        now_ms,
        progress: None,
    };

    let (root, _) = open_like_kafka(Arc::new(FileSystem), dir.path(), &options).unwrap();

    for number in 0..4 {
        let log = root.log(&TopicPartition::new("users", number)).unwrap();
        let end = log.update_high_watermark(log.log_end_offset()).unwrap();
        log.roll(now_ms).unwrap();
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
        let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();
        let report = cleaner.clean(&log, range, now_ms, &|_| ControlFlow::Continue(())).unwrap();
        assert_eq!(report.end_offset, end);
    }
    root.close(-1).unwrap();
    assert_eq!(live_keys(dir.path()), 0);
}

#[test]
fn a_topic_that_is_too_large_to_check_is_compacted_and_keeps_its_expired_tombstones() {
    let dir = scratch_dir().unwrap();
    let [root, copy] = ["broker", "copy"].map(|name| dir.path().join(name));
    // The keys have 48 MB, and the cleaner holds only their hashes.
    let expired = |offset: i64| BatchSpec {
        base_offset: offset,
        attributes: DELETE_HORIZON,
        records: vec![RecordSpec::new(0, offset.to_be_bytes().repeat(50_000), None)],
        ..BatchSpec::default()
    };

    write_topic(&root, "users-0", &Vec::from_iter((0..120).map(expired)));
    write_topic(&root, "users-1", &[BatchSpec::single(0, b"key".to_vec(), Some(b"value".to_vec()))]);

    let run = redrive_in(&dir, "compact broker --topic=users --memory=6M --accept-data-loss --out copy");
    run.expect(0).says("checking them needs more --memory: 0");

    let segment = copy.join(format!("users-0/{:020}.log", 0));
    assert!(segment.metadata().unwrap().len() > 48_000_000);
}
