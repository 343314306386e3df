//! Disk use follows the live data, unless properties say otherwise.
//!
//! A record is *dead* once a later one has its key. A few small compacted topics may keep 16 MiB of dead data
//! together, and each has a *share* of that.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use redrive::store::{Store, StoreOptions, Topic};
use redrive::testing::CrashStorage;
use redrive_tests::scale::scratch_dir;

use super::hooked::hooked;
use super::layout::MARKER_BYTES;
use super::support::{DIR, Outcome, START_MS, STATE, assert_verifies, clock, commit, eventually, on, values};
use super::upkeep::{compacted, defaults, log_bytes, sizes};

const MB: u64 = 1_000_000;

/// Commits values of `len` bytes, or tombstones.
fn write(store: &Store, topic: &Topic, keys: Range<u32>, len: Option<usize>) -> Outcome {
    let mut txn = store.producer("p")?.begin()?;
    for key in keys.map(u32::to_be_bytes) {
        match len {
            Some(len) => txn.send(topic, 0, key, vec![b'v'; len])?,
            None => txn.delete(topic, 0, key)?,
        }
    }
    Ok(txn.commit()?)
}

/// Writes 18 MB, of which 1 MB is live.
fn update_often(store: &Store, topic: &Topic) -> Outcome {
    (0..18).try_for_each(|_| write(store, topic, 0..10, Some(100_000)))
}

fn wait_for_cleaner(store: &Store) {
    eventually(|| store.metrics().cleaner_backlog_bytes == 0);
}

#[test]
fn updates_are_compacted_and_freed_by_default_while_a_reader_keeps_its_snapshot() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = defaults(&disk).open(DIR)?;
    let topic = store.topic("t", compacted())?;
    write(&store, &topic, 0..10, Some(3))?;
    let snapshot = topic.read_committed(0, ..)?;

    update_often(&store, &topic)?;
    eventually(|| log_bytes(&disk, "t") < 2 * MB);

    assert_eq!(values(&topic, 0), vec!["v".repeat(100_000); 10]);
    assert_eq!(snapshot.flatten().filter(|record| record.value() == Some(b"vvv")).count(), 10);
    store.close()?;
    assert_verifies(&disk, DIR)
}

/// The megabytes that four topics get in turn. Each amount is below the share of its topic at that time.
const SHRINKING_SHARES: [(&str, u32); 4] = [("a", 15), ("b", 7), ("c", 5), ("d", 3)];

/// Leaves one live byte.
fn write_dead_data(store: &Store, name: &str, megabytes: u32) -> Outcome {
    let topic = store.topic(name, compacted())?;
    for _ in 0..2 * megabytes {
        write(store, &topic, 0..1, Some(500_000))?;
    }
    write(store, &topic, 0..1, Some(1))
}

#[test]
fn short_runs_that_each_write_one_of_four_topics_leave_at_most_16_mib() -> Outcome {
    let in_turns = SHRINKING_SHARES.map(|(name, _)| (name, 3)).repeat(2);
    for runs in [&in_turns[..], &SHRINKING_SHARES] {
        let disk = CrashStorage::new(0);
        for (name, megabytes) in runs {
            let store = defaults(&disk).open(DIR)?;
            write_dead_data(&store, name, *megabytes)?;
            store.close()?;
        }

        let sizes = SHRINKING_SHARES.map(|(name, _)| log_bytes(&disk, name));
        assert!(sizes.iter().sum::<u64>() <= 16 << 20, "{sizes:?}");
    }
    Ok(())
}

#[test]
fn an_idle_topic_is_compacted_once_other_topics_have_reduced_its_share() -> Outcome {
    let disk = CrashStorage::new(0);
    write_dead_data(&on(&disk).open(DIR)?, "a", 10)?;

    let store = on(&disk).open(DIR)?;
    wait_for_cleaner(&store);
    assert!(log_bytes(&disk, "a") > 10 * MB);

    write_dead_data(&store, "b", 2)?;
    eventually(|| log_bytes(&disk, "a") < MB);
    Ok(())
}

#[test]
fn new_keys_cause_no_pass_and_a_few_tombstones_for_large_values_do() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = on(&disk).open(DIR)?;
    let topic = store.topic("t", compacted())?;

    write(&store, &topic, 0..36, Some(500_000))?;
    write(&store, &topic, 100..20_100, Some(10))?;
    wait_for_cleaner(&store);
    assert_eq!(sizes(&disk, "t", ".log").len(), 1);

    write(&store, &topic, 0..36, None)?;
    eventually(|| log_bytes(&disk, "t") < MB);
    assert_eq!(values(&topic, 0).len(), 20_036);
    Ok(())
}

#[test]
fn a_log_is_compacted_only_once_more_of_it_is_dead_than_live() -> Outcome {
    let dir = scratch_dir()?;
    let store = Store::options().set("log.cleaner.backoff.ms", 2).open(&dir)?;
    let topic = store.topic("t", compacted())?;
    let log = Arc::clone(topic.partition(0)?.log());

    write(&store, &topic, 0..24_000, Some(1000))?;
    write(&store, &topic, 0..17_000, Some(1000))?;
    wait_for_cleaner(&store);
    assert!(log.size() > 41 * MB);

    write(&store, &topic, 0..16_000, Some(1000))?;
    eventually(|| log.size() < 25 * MB);
    Ok(())
}

#[test]
fn a_stored_property_for_rolling_compacting_or_retention_keeps_kafkas_schedule() -> Outcome {
    for (property, value) in [
        ("segment.bytes", "1073741824"),
        ("segment.ms", "604800000"),
        ("min.cleanable.dirty.ratio", "0.5"),
        ("min.compaction.lag.ms", "1"),
        ("retention.ms", "86400000"),
    ] {
        let disk = CrashStorage::new(0);
        let config = compacted()
            .set("cleanup.policy", "compact,delete")
            .set("index.interval.bytes", 1 << 20)
            .set(property, value);
        on(&disk).open(DIR)?.topic("t", config)?;

        let store = on(&disk).open(DIR)?;
        update_often(&store, &store.get_topic("t").ok_or("no topic")?)?;
        wait_for_cleaner(&store);
        assert_eq!(sizes(&disk, "t", ".log").len(), 1, "{property}");
    }
    Ok(())
}

#[test]
fn the_backlog_grows_without_a_cleaner_and_ends_with_a_pass() -> Outcome {
    let store = on(&CrashStorage::new(0)).set("log.cleaner.threads", 0).open(DIR)?;
    let topic = store.topic("t", compacted())?;
    for megabytes in [2, 4] {
        write(&store, &topic, 0..20, Some(100_000))?;
        assert_eq!(store.metrics().cleaner_backlog_bytes / MB, megabytes);
    }

    topic.compact()?;
    assert!(store.metrics().to_string().contains("\ntxnlog_cleaner_backlog_bytes 0\n"));
    Ok(())
}

#[test]
fn the_internal_topics_are_compacted_long_before_their_segments_are_full() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = defaults(&disk).set("log.cleaner.backoff.ms", 2).open(DIR)?;
    let topic = store.topic("t", compacted())?;

    // Long names make the records of both internal topics large.
    let producer = store.producer(&"p".repeat(30_000))?;
    for _ in 0..200 {
        commit(&producer, &topic, "v")?;
    }
    eventually(|| log_bytes(&disk, STATE) < 2 * MB);

    let producer = store.producer("p")?;
    let readers = ["a", "b", "c", "d", "e"].map(|letter| letter.repeat(30_000));
    for next in 1..=60 {
        let mut txn = producer.begin()?;
        for reader in &readers {
            txn.set_position(reader, &topic, 0, next)?;
        }
        txn.commit()?;
    }
    eventually(|| log_bytes(&disk, "__consumer_offsets") < 2 * MB);
    assert_eq!(store.position(&readers[0], &topic, 0)?, Some(60));
    Ok(())
}

#[test]
fn an_explicit_delete_delay_keeps_replaced_segments_that_long() -> Outcome {
    let disk = CrashStorage::new(0);
    let clock = clock();
    let store = defaults(&disk).clock(clock.clone()).open(DIR)?;

    for (name, config) in [("a", compacted().set("file.delete.delay.ms", 60_000)), ("b", compacted())] {
        let topic = store.topic(name, config)?;
        topic.append(0, "key", "old")?;
        topic.append(0, "key", "new")?;
        topic.compact()?;
    }

    eventually(|| sizes(&disk, "b", ".log.deleted").is_empty());
    assert_eq!(sizes(&disk, "a", ".log.deleted").len(), 1);

    clock.advance(60_000);
    eventually(|| sizes(&disk, "a", ".log.deleted").is_empty());
    Ok(())
}

#[test]
fn markers_go_with_their_records_unless_a_property_or_a_replica_needs_them() -> Outcome {
    const RECORD_BATCH_BYTES: u64 = 72;
    let explicit = compacted().set("delete.retention.ms", 86_400_000);
    let embedded: fn(StoreOptions) -> StoreOptions = |options| options;
    for (config, reopen, markers) in [
        (compacted(), embedded, 1),
        (explicit, embedded, 50),
        (compacted(), StoreOptions::replicated, 50),
        (compacted(), StoreOptions::keep_open_transactions, 50),
    ] {
        let disk = CrashStorage::new(0);
        let store = on(&disk).set("log.cleaner.threads", 0).open(DIR)?;
        let topic = store.topic("t", config)?;
        let producer = store.producer("p")?;
        for _ in 0..50 {
            commit(&producer, &topic, "v")?;
        }
        store.close()?;

        let store = reopen(on(&disk)).open(DIR)?;
        let topic = store.get_topic("t").ok_or("no topic")?;
        topic.compact()?;
        assert_eq!(topic.partition(0)?.log().size(), RECORD_BATCH_BYTES + MARKER_BYTES as u64 * markers);
        assert_eq!(values(&topic, 0), ["v"]);
        store.close()?;
        assert_verifies(&disk, DIR)?;
    }
    Ok(())
}

#[test]
fn appends_finish_while_replaced_and_expired_segments_are_renamed_and_removed() -> Outcome {
    let disk = CrashStorage::new(0);
    let target = Arc::new(Mutex::new(None::<Topic>));
    let appends = Arc::new(AtomicUsize::new(0));
    let hook_target = Arc::clone(&target);
    let hook_appends = Arc::clone(&appends);

    // Each rename or removal of the first segment waits for an append by another thread.
    let options = hooked(&disk, move |call, path| {
        let is_first_segment = path.to_string_lossy().contains("t-0/00000000000000000000.log");
        let topic = hook_target.lock().expect("no panic").clone();
        if let Some(topic) = topic.filter(|_| is_first_segment && ["rename", "remove_file"].contains(&call)) {
            let (done, result) = mpsc::channel();
            std::thread::spawn(move || done.send(topic.append(0, "other", "v")));
            result
                .recv_timeout(Duration::from_secs(20))
                .expect("an append that is not blocked")
                .expect("an offset");
            hook_appends.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });

    let store = options.set("log.cleaner.threads", 0).open(DIR)?;
    let topic = store.topic("t", compacted().set("file.delete.delay.ms", 600_000))?;
    topic.append(0, "key", "old")?;
    topic.append(0, "key", "new")?;

    *target.lock().expect("no panic") = Some(topic.clone());
    topic.compact()?;
    store.remove_deleted()?;
    topic.delete_records(0, 2)?;
    topic.partition(0)?.log().delete_old_segments(START_MS)?;
    *target.lock().expect("no panic") = None;

    assert_eq!(appends.load(Ordering::Relaxed), 6);
    assert_eq!(values(&topic, 0), ["v"; 6]);
    Ok(())
}

#[test]
fn the_checkpoint_of_a_transaction_log_that_became_small_is_removed() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = on(&disk).set("redrive.checkpoint.min.bytes", 2000).open(DIR)?;
    for _ in 0..50 {
        store.producer("p")?;
    }
    store.close()?;
    assert_eq!(sizes(&disk, STATE, "redrive-checkpoint").len(), 1);

    let store = on(&disk).open(DIR)?;
    store.get_topic(STATE).ok_or("no topic")?.compact()?;
    store.close()?;
    assert!(sizes(&disk, STATE, "redrive-checkpoint").is_empty());
    Ok(())
}
