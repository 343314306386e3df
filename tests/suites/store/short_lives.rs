//! Opening and closing a store does only what has changed, and what it leaves out is not missed after a power loss.
//!
//! A *life* is one run of a store, from its open to its close.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use redrive::TopicPartition;
use redrive::internals::{OpenOptions, open_like_kafka};
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::store::{StoreOptions, TopicConfig};
use redrive::testing::{CrashStorage, Operation};

use super::hooked::{counting, fail_if, hooked};
use super::image::deleted_partitions;
use super::support::{DIR, Outcome, assert_verifies, clock, quiet, values};

const CLEAN_SHUTDOWN: &str = "/data/store/.kafka_cleanshutdown";

/// Opens the store, commits `value` to the first `topics` topics, and closes it. Returns the operations of all that.
fn short_life(disk: &CrashStorage, topics: usize, value: &str) -> Outcome<Vec<Operation>> {
    let start = disk.operations();
    write_and_close(quiet(disk), topics, value)?;
    Ok(disk.trace().split_off(start))
}

fn write_and_close(options: StoreOptions, topics: usize, value: &str) -> Outcome {
    let store = options.open(DIR)?;
    let mut txn = store.producer("writer")?.begin()?;
    for number in 0..topics {
        txn.send(&store.topic(&format!("t{number}"), TopicConfig::partitions(1))?, 0, "key", value)?;
    }
    txn.commit()?;
    Ok(store.close()?)
}

/// The number of syncs of each file and directory.
fn syncs(operations: &[Operation]) -> BTreeMap<PathBuf, usize> {
    let mut counts = BTreeMap::new();
    for operation in operations {
        if let Operation::SyncData(path) | Operation::SyncDirectory(path) = operation {
            *counts.entry(path.clone()).or_default() += 1;
        }
    }
    counts
}

/// The extensions of the synced files of `t0-0`, each with its number of syncs.
fn syncs_of_first_topic(operations: &[Operation]) -> Vec<(String, usize)> {
    let mut counts = syncs(operations);
    counts.retain(|path, _| path.starts_with("/data/store/t0-0"));
    let name =
        |path: PathBuf| path.extension().map_or("directory".into(), |kind| kind.to_string_lossy().into());
    counts.into_iter().map(|(path, count)| (name(path), count)).collect()
}

/// The result of [`syncs_of_first_topic`] if each of these files is synced once.
fn once(names: &[&str]) -> Vec<(String, usize)> {
    names.iter().map(|name| (name.to_string(), 1)).collect()
}

fn snapshots(disk: &CrashStorage) -> Outcome<usize> {
    let entries = disk.list(Path::new("/data/store/t0-0"))?;
    Ok(entries.iter().filter(|entry| entry.name.to_string_lossy().ends_with(".snapshot")).count())
}

#[test]
fn reopening_writing_to_and_closing_100_topics_takes_two_syncs_for_each() -> Outcome {
    let disk = CrashStorage::new(0);
    write_and_close(quiet(&disk), 100, "first")?;

    let start = disk.operations();
    // With a later timestamp, the time index gets a closing entry.
    let later = clock();
    later.advance(1000);
    write_and_close(quiet(&disk).clock(later), 100, "second")?;

    let operations = &disk.trace()[start..];
    assert_eq!(syncs_of_first_topic(operations), once(&["log", "timeindex"]));
    let total: usize = syncs(operations).values().sum();
    assert!(total <= 2 * 100 + 20, "{total} syncs");
    Ok(())
}

#[test]
fn a_close_after_a_large_write_syncs_each_file_of_the_partition_once() -> Outcome {
    let disk = CrashStorage::new(0);
    short_life(&disk, 1, "first")?;

    for _ in 0..3 {
        let operations = short_life(&disk, 1, &"large".repeat(5000))?;
        // The snapshot is synced under its temporary name.
        assert_eq!(syncs_of_first_topic(&operations), once(&["directory", "index", "log", "tmp"]));
    }
    assert_eq!(snapshots(&disk)?, 2);
    Ok(())
}

#[test]
fn an_untouched_partition_is_neither_written_nor_synced() -> Outcome {
    let disk = CrashStorage::new(0);
    short_life(&disk, 2, "first")?;
    // The second life takes a new snapshot, and the third does not.
    for value in ["large".repeat(5000), "small".to_owned()] {
        short_life(&disk, 2, &value)?;
        let mut operations = short_life(&disk, 1, "only the first topic")?;
        operations.retain(|operation| format!("{operation:?}").contains("/t1-0"));
        assert_eq!(operations, []);
    }
    Ok(())
}

#[test]
fn checkpoint_files_are_written_only_if_they_change() -> Outcome {
    let disk = CrashStorage::new(0);
    short_life(&disk, 1, "first")?;

    let mut counts = syncs(&short_life(&disk, 1, "second")?);
    counts.retain(|path, _| path.to_string_lossy().ends_with("-offset-checkpoint.tmp"));
    let written = ["recovery-point-offset-checkpoint.tmp", "replication-offset-checkpoint.tmp"];
    assert_eq!(counts, BTreeMap::from(written.map(|name| (Path::new(DIR).join(name), 1))));
    Ok(())
}

/// Writes to three topics in two runs of a store. Returns the paths of the second run's calls of a storage method.
fn paths_in_second_life(call: &'static str) -> Outcome<Vec<PathBuf>> {
    let disk = CrashStorage::new(0);
    short_life(&disk, 3, "first")?;

    let paths = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&paths);
    let record = move |name, path: &Path| {
        if name == call {
            recorded.lock().expect("no panic").push(path.to_owned());
        }
        Ok(())
    };
    write_and_close(hooked(&disk, record).clock(clock()), 3, "second")?;
    Ok(paths.lock().expect("no panic").clone())
}

#[test]
fn a_reopen_does_not_resolve_the_checkpoints_that_it_has_listed() -> Outcome {
    let checkpoint = Path::new(DIR).join("recovery-point-offset-checkpoint");
    assert!(paths_in_second_life("open")?.contains(&checkpoint));
    assert!(!paths_in_second_life("resolve")?.contains(&checkpoint));
    Ok(())
}

#[test]
fn only_a_new_topic_makes_an_open_store_refill_its_reserve() -> Outcome {
    let reserve = Path::new(DIR).join("redrive-reserve");
    let opened = paths_in_second_life("open_writable")?;
    assert_eq!(opened.iter().filter(|path| **path == reserve).count(), 1, "only the open fills it");

    let disk = CrashStorage::new(0);
    let store = quiet(&disk).open(DIR)?;
    let size_before = disk.open(&reserve)?.size()?;
    store.topic("new", TopicConfig::partitions(10))?;
    assert!(disk.open(&reserve)?.size()? > size_before);
    Ok(())
}

#[test]
fn a_power_loss_after_each_short_life_keeps_the_records_and_the_producers() -> Outcome {
    let disk = CrashStorage::new(0);
    let mut written = Vec::new();
    for life in 0..24 {
        let value = life.to_string().repeat(if life % 5 == 4 { 10_000 } else { 300 });
        short_life(&disk, 1, &value)?;
        written.push(value);

        disk.power_loss(life);
        assert!(disk.content(CLEAN_SHUTDOWN).is_some());
        assert_verifies(&disk, DIR)?;
        // Without one, Kafka would take the log for one that has no producers.
        assert_ne!(snapshots(&disk)?, 0);

        let store = quiet(&disk).read_only().open(DIR)?;
        let topic = store.get_topic("t0").ok_or("no topic")?;
        assert_eq!(values(&topic, 0), written);
        let producers = topic.partition(0)?.log().producer_state().unwrap();
        let epochs = Vec::from_iter(producers.snapshot().entries.iter().map(|entry| entry.producer_epoch));
        // Each life raises the epoch when it takes the id, and again when it commits.
        assert_eq!(epochs, [2 * life as i16 + 1]);
    }
    Ok(())
}

/// Leaves a crashed store whose deleted topic has 20 `-delete` directories.
fn crash_after_deletion() -> Outcome<CrashStorage> {
    let disk = CrashStorage::new(0);
    quiet(&disk).replicated().open(DIR)?.close()?;
    let config = &|_: &_| LogConfig::default();
    let options =
        OpenOptions { threads: NonZero::<usize>::MIN, config, may_reset: false, now_ms: 0, progress: None };
    let (logs, _) = open_like_kafka(Arc::new(disk.clone()), Path::new(DIR), &options)?;

    for number in 0..20 {
        let log = logs.create(&TopicPartition::new("gone", number), None, LogConfig::default(), 0)?;
        let deleted = format!("{DIR}/gone-{number}.{}-delete", "0123456789abcdef".repeat(2));
        disk.rename(&log.directory(), Path::new(&deleted))?;
    }
    drop(logs);
    disk.kill();
    Ok(disk)
}

fn is_deleted(path: &Path) -> bool {
    path.to_string_lossy().contains("-delete")
}

#[test]
fn a_restart_removes_deleted_partitions_without_recovering_them() -> Outcome {
    let disk = crash_after_deletion()?;
    assert_eq!(deleted_partitions(&disk), 20);

    let (options, opened) = counting(&disk, |call, path| call == "open_writable" && is_deleted(path));
    options.clock(clock()).replicated().open(DIR)?.close()?;
    assert_eq!(opened.load(Ordering::SeqCst), 0);
    assert_eq!(deleted_partitions(&disk), 0);
    assert!(disk.content(CLEAN_SHUTDOWN).is_some());
    Ok(())
}

/// A broker loads deleted logs too, and after a clean shutdown it does not check them.
#[test]
fn deleted_partitions_that_stay_are_recovered_before_a_shutdown_is_marked_clean() -> Outcome {
    for can_recover in [true, false] {
        let disk = crash_after_deletion()?;
        // A store leaves the deleted partitions of a directory that has another program's topic.
        disk.create_dir(Path::new("/data/store/foreign-0"))?;
        disk.create_file(Path::new("/data/store/foreign-0/00000000000000000000.log"))?;

        let fail = move |call, path: &Path| {
            fail_if(
                call == "open_writable" && is_deleted(path) && !can_recover,
                io::ErrorKind::PermissionDenied,
            )
        };
        hooked(&disk, fail).clock(clock()).replicated().open(DIR)?.close()?;

        assert_eq!(deleted_partitions(&disk), 20);
        let mut recovered = syncs(&disk.trace());
        recovered.retain(|path, _| is_deleted(path) && path.extension().is_some_and(|kind| kind == "log"));
        assert_eq!(recovered.len(), if can_recover { 20 } else { 0 });
        assert_eq!(disk.content(CLEAN_SHUTDOWN).is_some(), can_recover);
    }
    Ok(())
}
