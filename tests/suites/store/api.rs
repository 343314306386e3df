//! The application API: `Store`, `Topic`, `Producer` and `Transaction`.

use std::time::Duration;

use redrive::batch::NewRecord;
use redrive::durability::{Durability, GroupCommit};
use redrive::internals::SteppedCoordinator;
use redrive::store::{Broker, Partition, Producer, Record, Store, StoreError, Topic, TopicConfig, block_on};
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::scale::scratch_dir;

use super::support::{
    DAY_MS, DIR, Outcome, START_MS, STATE, clock, commit, eventually, in_memory, on, open_files, values,
    with_clock_jumps, with_orders,
};

// This compiles only if threads can share the handles.
const _: fn() = || {
    fn shareable<T: Clone + Send + Sync + 'static>() {}
    shareable::<(Store, Topic, Producer, Record, Broker, Partition, StoreError)>();
};

#[test]
fn concurrent_commits_are_visible_when_they_return() -> Outcome {
    for durability in
        [Durability::Group(GroupCommit::default()), Durability::EachAppend, Durability::PageCache]
    {
        let (store, orders) = &with_orders(in_memory().durability(durability))?;
        let producers = [store.producer("a")?, store.producer("b")?, store.producer("c")?];
        let mut dropped = producers[0].begin()?;
        dropped.send(orders, 0, "key", "dropped")?;

        // Five threads share the three producers, and commit ten values each.
        std::thread::scope(|scope| {
            for (thread, producer) in producers.iter().cycle().take(5).enumerate() {
                scope.spawn(move || {
                    for value in (0..10).map(|number| format!("{thread} {number}")) {
                        commit(producer, orders, &value).expect("a commit");
                        assert!(values(orders, 0).contains(&value));
                        assert!(values(orders, 1).contains(&value));
                    }
                });
            }
        });

        // Neither the dropped transaction nor an empty one adds a record.
        drop(dropped);
        producers[0].begin()?.commit()?;
        assert_eq!(values(orders, 0).len(), 50);
    }
    Ok(())
}

#[test]
fn records_round_trip_across_batches_and_codecs() -> Outcome {
    let store = in_memory().clock(clock()).open(DIR)?;
    for codec in ["producer", "lz4"] {
        let config = TopicConfig::partitions(1).set("compression.type", codec).set("max.message.bytes", 300);
        let topic = store.topic(codec, config)?;
        let mut txn = store.producer("p")?.begin()?;

        let headers: [(&[u8], Option<&[u8]>); 2] = [(b"trace", Some(b"7")), (b"", None)];
        txn.send_record(
            &topic,
            0,
            &NewRecord { timestamp: 5, key: None, value: Some(b""), headers: &headers },
        )?;
        txn.delete(&topic, 0, "gone")?;
        for number in 2..40 {
            txn.send(&topic, 0, "key", [number; 30])?;
        }
        txn.commit()?;

        let all = topic.read_committed(0, ..)?.collect::<Result<Vec<_>, _>>()?;
        assert_eq!(all.len(), 40);
        assert_eq!(all[0].timestamp(), 5);
        assert_eq!(all[0].key(), None);
        assert_eq!(all[0].value(), Some(&b""[..]));
        assert!(all[0].headers().eq(headers));

        assert_eq!(all[1].timestamp(), START_MS);
        assert_eq!(all[1].key(), Some(&b"gone"[..]));
        assert_eq!(all[1].value(), None);
        assert!(all[2..].iter().all(|record| record.value() == Some(&[record.offset() as u8; 30])));

        assert!(topic.read_committed(0, 7..=20)?.flatten().map(|record| record.offset()).eq(7..=20));
        assert_eq!(topic.read_committed(0, i64::MIN..2)?.count(), 2);
        assert!(matches!(topic.read_committed(0, i64::MAX..), Err(StoreError::OffsetBeyondEnd { .. })));
    }
    Ok(())
}

#[test]
fn a_newer_producer_fences_and_an_idle_one_survives_expiration() -> Outcome {
    let clock = clock();
    let (store, orders) = with_orders(with_clock_jumps(in_memory(), &clock))?;
    let expire = || {
        eventually(|| {
            clock.advance(8 * DAY_MS);
            SteppedCoordinator::of(&store.broker()).run_maintenance();
            block_on(store.broker().describe_transaction(b"p")).is_err()
        });
    };

    let old = store.producer("p")?;
    let new = store.producer("p")?;
    assert!(commit(&old, &orders, "old").is_err_and(|error| error.is_fenced()));
    assert!(old.begin().is_err_and(|error| error.is_fenced()));

    // The current producer takes its id again after an expiration.
    expire();
    commit(&new, &orders, "new")?;

    // It cannot do so once a newer producer has the id.
    expire();
    commit(&store.producer("p")?, &orders, "newest")?;
    assert!(commit(&new, &orders, "stale").is_err_and(|error| error.is_fenced()));
    assert_eq!(values(&orders, 1), ["new", "newest"]);
    Ok(())
}

#[test]
fn bad_input_gives_typed_errors_and_loses_nothing() -> Outcome {
    let (store, orders) = with_orders(in_memory().set("buffer.memory", 1000))?;

    for name in ["", ".", "..", "a/b", "../x", "é", "a\n[b]", &"x".repeat(250)] {
        assert!(
            matches!(store.topic(name, TopicConfig::partitions(1)), Err(StoreError::InvalidName { .. })),
            "{name}"
        );
    }
    for id in ["", &"x".repeat(32_768)] {
        assert!(matches!(store.producer(id), Err(StoreError::InvalidName { .. })));
    }

    assert!(matches!(store.create_topic("orders", orders.config()), Err(StoreError::TopicExists(_))));
    assert_eq!(store.topics().len(), 2);

    // This is the longest valid id. No refused record spoils its transaction.
    let producer = store.producer(&"x".repeat(32_767))?;
    let mut txn = producer.begin()?;
    txn.send(&orders, 0, "key", "kept")?;

    assert!(matches!(txn.send(&orders, 2, "", ""), Err(StoreError::UnknownPartition(_))));
    assert!(matches!(
        txn.send(&orders, 0, "", vec![0; 2 << 20]),
        Err(StoreError::TooLarge { limit: 1_048_588, .. })
    ));
    assert!(matches!(txn.send(&orders, 0, "", [0; 950]), Err(StoreError::TooLarge { limit: 1000, .. })));
    let (_other_store, of_other_store) = with_orders(in_memory())?;
    for foreign in [store.get_topic(STATE).ok_or("no topic")?, of_other_store] {
        assert!(matches!(txn.send(&foreign, 0, "", ""), Err(StoreError::InvalidName { .. })));
    }

    txn.commit()?;

    // A compacted topic needs a key, and the second timestamp is too far ahead.
    store.topic("orders", TopicConfig::partitions(2).compacted())?;
    let mut txn = producer.begin()?;
    for record in
        [NewRecord::default(), NewRecord { key: Some(b"key"), timestamp: i64::MAX, ..NewRecord::default() }]
    {
        assert!(matches!(txn.send_record(&orders, 0, &record), Err(StoreError::Rejected(_))));
    }

    txn.commit()?;
    commit(&producer, &orders, "later")?;
    assert_eq!(values(&orders, 0), ["kept", "later"]);
    Ok(())
}

#[test]
fn closing_finishes_commits_and_unlocks_the_directory() -> Outcome {
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    let producer = store.producer("p")?;
    assert!(matches!(Store::open(&dir), Err(StoreError::Locked(_))));

    // No caller waits for these commits.
    for value in ["1", "2", "3"] {
        let mut txn = producer.begin()?;
        txn.send(&orders, 0, "key", value)?;
        drop(txn.commit_async());
    }
    let late = producer.begin()?;

    store.close()?;
    assert!(matches!(late.commit(), Err(StoreError::Closed)));
    assert!(matches!(store.topic("more", TopicConfig::partitions(1)), Err(StoreError::Closed)));
    assert_eq!(redrive::replay(dir.path())?.run()?.pending_completion().count(), 0);

    let orders = Store::open(&dir)?.get_topic("orders").ok_or("no topic")?;
    assert_eq!(values(&orders, 0), ["1", "2", "3"]);

    // Two reads return the same mapped bytes, which stay valid after the store has closed.
    let first = || orders.read_committed(0, ..).into_iter().flatten().flatten().next().expect("a record");
    let record = first();
    let again = first();
    assert_eq!(record.value().map(<[u8]>::as_ptr), again.value().map(<[u8]>::as_ptr), "the value was copied");

    // The topic is the store's last handle.
    drop(orders);
    assert!(dir.path().join(".kafka_cleanshutdown").exists());
    let store = Store::open(&dir)?;
    commit(&store.producer("p")?, &store.get_topic("orders").ok_or("no topic")?, "4")?;
    assert_eq!(record.value(), Some(&b"1"[..]));
    Ok(())
}

#[test]
fn waits_end_on_a_record_a_timeout_or_a_failure() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    let producer = store.producer("p")?;
    let wait = |offset| {
        let orders = orders.clone();
        std::thread::spawn(move || orders.wait(0, offset, Duration::MAX))
    };

    let first = wait(0);
    commit(&producer, &orders, "kept")?;
    let second = wait(1);
    assert!(first.join().expect("no panic")?);
    assert!(!orders.wait(0, 1, Duration::from_millis(5))?, "a marker is not a record");

    // A full disk fails the commit, and ends the wait that is left.
    storage.set_fault(storage.operations(), CrashFault::DiskFull);
    let results = [
        commit(&producer, &orders, "lost"),
        second.join().expect("no panic").map(drop),
        Err(block_on(store.failed())),
        store.check(),
    ];
    assert!(results.iter().all(|result| matches!(result, Err(StoreError::DiskFull(_)))), "{results:?}");

    assert_eq!(values(&orders, 0), ["kept"]);
    assert!(matches!(store.close(), Err(StoreError::DiskFull(_))));

    storage.clear_fault();
    let (_store, reopened) = with_orders(on(&storage))?;
    assert_eq!(values(&reopened, 0), ["kept"]);
    Ok(())
}

#[test]
fn a_background_failure_is_reported_and_retried() -> Outcome {
    let storage = CrashStorage::new(0);
    let clock = clock();
    let (store, orders) = with_orders(on(&storage).clock(clock.clone()))?;
    let producer = store.producer("p")?;

    storage.set_fault(storage.operations(), CrashFault::ReadOnly);
    eventually(|| {
        clock.advance(60_000);
        matches!(store.check(), Err(StoreError::Background { task: "checkpointing offsets", .. }))
    });

    storage.clear_fault();
    commit(&producer, &orders, "still works")?;
    eventually(|| {
        // The retry waits for a backoff.
        clock.advance(60_000);
        store.check().is_ok()
    });
    Ok(())
}

#[test]
fn many_partitions_stay_within_the_descriptor_limit() -> Outcome {
    let dir = scratch_dir()?;
    let store = Store::options().set("redrive.max.open.files", 8).open(&dir)?;
    let wide = store.topic("wide", TopicConfig::partitions(20))?;
    commit(&store.producer("p")?, &wide, "v")?;
    assert!((0..20).all(|partition| values(&wide, partition) == ["v"]));

    let path = dir.path().canonicalize()?;
    eventually(|| {
        // One more is the lock file.
        (2..=9).contains(&open_files().iter().filter(|file| file.starts_with(&path)).count())
    });
    Ok(())
}
