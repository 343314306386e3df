//! What an open after a kill writes and syncs, in a store and in `Logs`, and what a later power loss may then undo.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use redrive::io::Storage;
use redrive::log::{LeaderRequest, Log, LogConfig};
use redrive::testing::{CrashFault, CrashStorage, Operation};
use redrive::types::Offset;
use redrive::{Logs, LogsOptions, Store, StoreOptions, Topic, TopicConfig};

use super::hooked::{fail_if, hooked};
use super::image::{kill, lose_power};
use super::support::{
    DIR, Outcome, START_MS, assert_verifies, clock, commit, plain_batch, quiet, values, values_of,
};

const PARTITIONS: i32 = 4;
const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// The operations of this process on the partitions of `orders`, each as a verb and a path below the log directory.
fn changes_of_orders(disk: &CrashStorage) -> Vec<String> {
    let describe = |operation: Operation| {
        let (verb, path) = match operation {
            Operation::SyncData(path) | Operation::SyncDirectory(path) => ("sync", path),
            Operation::Write { path, .. } => ("write", path),
            other => return Some(format!("{other:?}")).filter(|text| text.contains("orders-")),
        };
        let name = path.strip_prefix(DIR).ok()?.to_str()?;
        name.starts_with("orders-").then(|| format!("{verb} {name}"))
    };
    disk.trace().into_iter().filter_map(describe).collect()
}

/// The syncs of the first segment and the directory of each partition.
fn syncs_of_both(partitions: impl Iterator<Item = i32>) -> Vec<String> {
    let both = |number| [format!("sync orders-{number}/{FIRST_SEGMENT}"), format!("sync orders-{number}")];
    partitions.flat_map(both).collect()
}

fn in_orders(partition: i32, name: &str) -> PathBuf {
    Path::new(DIR).join(format!("orders-{partition}")).join(name)
}

/// Reopens a store that was closed with a commit in each partition of `orders`, so that all its logs are flushed.
fn reopened_store(options: impl Fn() -> StoreOptions, config: TopicConfig) -> Outcome<(Store, Topic)> {
    let store = options().open(DIR)?;
    let orders = store.topic("orders", config)?;
    commit(&store.producer("p")?, &orders, "flushed")?;
    store.close()?;

    let store = options().open(DIR)?;
    let orders = store.get_topic("orders").ok_or("no topic")?;
    Ok((store, orders))
}

#[test]
fn after_a_kill_a_store_syncs_only_the_segments_with_unflushed_records() -> Outcome {
    for seed in 0..8 {
        let disk = CrashStorage::new(0);
        let (store, orders) = reopened_store(|| quiet(&disk), TopicConfig::partitions(PARTITIONS))?;
        orders.append(1, "key", "unflushed")?;
        kill(&disk, &store);

        let store = quiet(&disk).open(DIR)?;
        assert_eq!(changes_of_orders(&disk), [format!("sync orders-1/{FIRST_SEGMENT}")]);

        // The open has replaced the journal, which had the only durable copy of that record.
        lose_power(&disk, &store, seed);
        let store = quiet(&disk).open(DIR)?;
        assert_eq!(values_of(&store, "orders", 0)?, ["flushed"]);
        assert_eq!(values_of(&store, "orders", 1)?, ["flushed", "unflushed"]);
    }
    Ok(())
}

#[test]
fn after_a_kill_an_idle_log_with_sealed_segments_needs_no_sync() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 1024))?;
    while orders.partition(0)?.log().segments_count() < 3 {
        orders.append(0, "key", "value")?;
    }
    store.close()?;
    kill(&disk, &quiet(&disk).open(DIR)?);

    let _store = quiet(&disk).open(DIR)?;
    assert_eq!(changes_of_orders(&disk), [""; 0]);
    Ok(())
}

#[test]
fn after_a_kill_a_replica_syncs_each_segment_and_directory() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).replicated().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(PARTITIONS))?;
    let partition = orders.partition(0)?;
    partition.become_leader(1)?;
    drop(partition.append(&mut plain_batch("value")?, None)?);
    store.close()?;
    kill(&disk, &quiet(&disk).replicated().open(DIR)?);

    let _store = quiet(&disk).replicated().open(DIR)?;
    assert_eq!(changes_of_orders(&disk), syncs_of_both(0..PARTITIONS));
    Ok(())
}

#[test]
fn after_an_interrupted_open_a_store_syncs_each_segment_and_directory() -> Outcome {
    let disk = CrashStorage::new(0);
    let (store, _) = reopened_store(|| quiet(&disk), TopicConfig::partitions(PARTITIONS))?;
    kill(&disk, &store);

    // This open has renamed the witness file when it fails.
    let fails_at_orders = |call: &str, path: &Path| {
        let fails = call == "open_writable" && path.starts_with(in_orders(0, ""));
        fail_if(fails, std::io::ErrorKind::Other)
    };
    assert!(hooked(&disk, fails_at_orders).clock(clock()).open(DIR).is_err());
    disk.kill();

    let _store = quiet(&disk).open(DIR)?;
    assert_eq!(changes_of_orders(&disk), syncs_of_both(0..PARTITIONS));
    Ok(())
}

#[test]
fn the_close_after_a_kill_replaces_stale_indexes() -> Outcome {
    let disk = CrashStorage::new(0);
    let config = TopicConfig::partitions(1).set("index.interval.bytes", 100);
    let (store, orders) = reopened_store(|| quiet(&disk), config)?;
    for _ in 0..10 {
        orders.append(0, "key", "value")?;
    }
    kill(&disk, &store);
    for extension in ["index", "timeindex"] {
        let path = in_orders(0, FIRST_SEGMENT).with_extension(extension);
        disk.open_writable(&path)?.write_at(0, &[0x17; 600])?;
    }

    quiet(&disk).open(DIR)?.close()?;
    assert_verifies(&disk, DIR)?;
    let store = quiet(&disk).open(DIR)?;
    assert_eq!(values(&store.get_topic("orders").ok_or("no topic")?, 0).len(), 11);
    Ok(())
}

// ---- Logs ----

fn open_logs(disk: &CrashStorage) -> Outcome<Logs> {
    // The directory may exist already.
    let _ = disk.create_dir(Path::new("/data"));
    disk.sync_directory(Path::new("/"))?;

    let options = LogsOptions::new(LogConfig::default()).storage(Arc::new(disk.clone()));
    Ok(Logs::open(DIR, options.clock(clock()).manual())?)
}

fn append(log: &Log, value: &str) -> Outcome {
    log.append_as_leader(&mut plain_batch(value)?, &LeaderRequest::new(0, START_MS))?;
    Ok(())
}

/// Ends the process without a write. The caller then decides between a kill and a power loss.
fn stop(disk: &CrashStorage, logs: Logs) {
    disk.set_fault(disk.operations(), CrashFault::Stop);
    drop(logs);
}

#[test]
fn after_a_kill_logs_sync_only_the_records_that_the_open_publishes() -> Outcome {
    for seed in 0..8 {
        let disk = CrashStorage::new(0);
        let logs = open_logs(&disk)?;
        for partition in 0..PARTITIONS {
            let log = logs.log("orders", partition)?;
            append(&log, "flushed")?;
            log.sync_and_publish()?;
        }
        logs.close()?;

        let logs = open_logs(&disk)?;
        append(&*logs.log("orders", 1)?, "unsynced")?;
        stop(&disk, logs);
        disk.kill();

        let logs = open_logs(&disk)?;
        assert_eq!(logs.log("orders", 1)?.high_watermark(), Offset(2));
        assert_eq!(changes_of_orders(&disk), syncs_of_both(1..2));

        stop(&disk, logs);
        disk.power_loss(seed);
        assert_eq!(open_logs(&disk)?.log("orders", 1)?.high_watermark(), Offset(2));
    }
    Ok(())
}

#[test]
fn a_power_loss_does_not_put_truncated_batches_behind_a_new_one() -> Outcome {
    for seed in 0..40 {
        let disk = CrashStorage::new(0);
        let logs = open_logs(&disk)?;
        // With the recovery point at offset 1, the open below has no record to sync.
        append(&*logs.log("orders", 0)?, "old")?;
        logs.close()?;

        // This is the state after a kill between a truncation from offset 3 to offset 1 and its sync.
        disk.remove_file(&Path::new(DIR).join(".kafka_cleanshutdown"))?;
        let segment = disk.open_writable(&in_orders(0, FIRST_SEGMENT))?;
        let mut batch = plain_batch("old")?;
        let batch_bytes = batch.len() as u64;
        for offset in 1..3_u64 {
            batch[..8].copy_from_slice(&offset.to_be_bytes());
            segment.write_at(offset * batch_bytes, &batch)?;
        }
        segment.sync_data()?;
        segment.set_len(batch_bytes)?;
        drop(segment);

        let logs = open_logs(&disk)?;
        append(&*logs.log("orders", 0)?, "new")?;
        stop(&disk, logs);
        disk.power_loss(seed);

        let end = open_logs(&disk)?.log("orders", 0)?.log_end_offset();
        assert!(end <= Offset(2), "with seed {seed}, the log ends at {end}");
    }
    Ok(())
}

/// Returns options for `disk` whose hook records each call which lists `orders-1` or opens a file in it.
fn recording_opens(disk: &CrashStorage) -> (StoreOptions, Arc<Mutex<Vec<String>>>) {
    let opens = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&opens);
    let hook = move |call: &'static str, path: &Path| {
        if let Ok(name) = path.strip_prefix(in_orders(1, ""))
            && ["list", "open", "open_writable"].contains(&call)
        {
            let kind = name.extension().unwrap_or(name.as_os_str()).display();
            recorded.lock().expect("no panic").push(format!("{call} {kind}").trim_end().to_owned());
        }
        Ok(())
    };
    (hooked(disk, hook), opens)
}

#[test]
fn a_clean_restart_lists_a_partition_twice_and_leaves_its_indexes_closed() -> Outcome {
    let disk = CrashStorage::new(0);
    reopened_store(|| quiet(&disk), TopicConfig::partitions(PARTITIONS))?.0.close()?;

    let (options, opens) = recording_opens(&disk);
    options.open(DIR)?.close()?;
    let opens = opens.lock().expect("no panic");
    let count = |wanted: &str| opens.iter().filter(|open| *open == wanted).count();

    // The examination and the recovery each read these once.
    assert_eq!([count("list"), count("open leader-epoch-checkpoint")], [2, 2], "{opens:#?}");
    assert_eq!([count("open timeindex"), count("open txnindex")], [1, 0], "{opens:#?}");
    assert_eq!([count("open_writable index"), count("open_writable timeindex")], [0, 0], "{opens:#?}");
    Ok(())
}

#[test]
fn the_indexes_that_a_clean_restart_has_left_closed_get_their_later_entries() -> Outcome {
    let disk = CrashStorage::new(0);
    let config = || TopicConfig::partitions(1).set("index.interval.bytes", 1);
    let (store, orders) = reopened_store(|| quiet(&disk), config())?;
    let index = in_orders(0, FIRST_SEGMENT).with_extension("index");
    let before = disk.content(&index).ok_or("no index")?;

    for _ in 0..3 {
        orders.append(0, "key", "later")?;
    }
    store.close()?;

    // As in Kafka, the first append after an open gets no entry.
    let after = disk.content(&index).ok_or("no index")?;
    assert_eq!((&after[..before.len()], after.len()), (&before[..], before.len() + 2 * 8));
    assert_verifies(&disk, DIR)?;
    Ok(())
}
