//! Reading, changing and maintaining topics.

use std::sync::Arc;
use std::time::Duration;

use redrive::batch::NewRecord;
use redrive::store::{Store, StoreError, Topic, TopicConfig};
use redrive::testing::CrashStorage;

use super::client::Client;
use super::image::lose_power;
use super::protocol::OFFSET_OUT_OF_RANGE;
use super::support::{
    ABORT, DAY_MS, DIR, Outcome, STATE, clock, commit, eventually, in_memory, on, values, with_clock_jumps,
    with_orders,
};

fn segments(topic: &Topic) -> usize {
    topic.partition(0).expect("a partition").log().segments_count()
}

/// Writes a record with timestamp 1 to partition 0 of `orders`, and aborts it.
fn abort(store: &Store) -> Outcome {
    let mut client = Client::new(store, "aborts")?;
    client.send("orders", &["key"], "aborted")?;
    client.end(ABORT)
}

#[test]
fn a_copied_configuration_keeps_its_id_for_a_replica_and_needs_a_new_one_for_another_topic() -> Outcome {
    let store = in_memory().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(3).compacted())?;
    let replica = in_memory().replicated().open(DIR)?;
    assert_eq!(replica.topic("orders", orders.config())?.id(), orders.id());

    let copy = store.create_topic("copy", orders.config().without_id())?;
    let id = orders.id().ok_or("no id")?;
    assert_eq!(copy.config().without_id(), orders.config().without_id());
    assert_eq!(copy.partition_count(), 3);
    assert!(copy.id().is_some_and(|other| other != id));

    let refused = store.topic("other", orders.config());
    assert!(matches!(refused, Err(StoreError::InvalidConfig(text)) if text.contains("topic orders")));
    assert!(store.get_topic("other").is_none());
    assert_eq!(store.topic("orders", orders.config())?.id(), Some(id));
    Ok(())
}

#[test]
fn changes_to_topics_with_similar_names_are_all_stored() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).open(DIR)?;
    let config = |ms| TopicConfig::partitions(1).set("retention.ms", ms);
    for (name, ms) in [("b", 1), ("ab", 2), ("a", 3), ("abc", 4), ("ab", 55_555), ("abc", 6)] {
        store.topic(name, config(ms))?;
    }

    store.delete_topic("a")?;
    store.topic("b", config(7))?;
    store.close()?;

    let topics = on(&storage).open(DIR)?.topics();
    // The first topic is `__transaction_state`.
    let stored = Vec::from_iter(topics[1..].iter().map(|topic| (topic.name(), topic.config().without_id())));
    assert_eq!(stored, [("ab", config(55_555)), ("abc", config(6)), ("b", config(7))]);
    Ok(())
}

#[test]
fn a_recreated_topic_inherits_no_checkpoint_after_a_power_loss() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, old) = with_orders(on(&storage))?;
    commit(&store.producer("p")?, &old, "old")?;
    old.delete_records(0, 2)?;

    store.delete_topic("orders")?;
    store.topic("orders", TopicConfig::partitions(2))?;
    lose_power(&storage, &store, 1);

    let (_store, new) = with_orders(on(&storage))?;
    assert_eq!(new.offsets(0)?.start, 0);
    assert_eq!(values(&new, 0).len(), 0);
    Ok(())
}

#[test]
fn keys_go_to_the_partitions_that_kafka_picks() -> Outcome {
    let topic = in_memory().open(DIR)?.topic("orders", TopicConfig::partitions(10))?;
    assert_eq!(["21", "abc", "foobar"].map(|key| topic.partition_for(key)), [0, 7, 6]);
    Ok(())
}

#[test]
fn a_search_by_time_finds_only_committed_records_in_the_log() -> Outcome {
    let store = in_memory().clock(clock()).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 200))?;
    abort(&store)?;
    let producer = store.producer("p")?;
    // Each marker has the clock's time, which is later than all of these.
    for timestamp in [100, 300, 200, 400] {
        let mut txn = producer.begin()?;
        txn.send_record(&orders, 0, &NewRecord { timestamp, ..NewRecord::default() })?;
        txn.commit()?;
    }

    let search = || [0, 100, 101, 301, 401].map(|time| orders.offset_for_time(0, time).expect("a search"));
    assert_eq!(orders.offsets(0)?, 0..10);
    assert_eq!(search(), [Some(2), Some(2), Some(4), Some(8), None]);

    orders.delete_records(0, 5)?;
    assert_eq!(orders.offsets(0)?, 5..10);
    assert_eq!(search(), [Some(6), Some(6), Some(6), Some(8), None]);
    Ok(())
}

#[test]
fn aborted_records_stay_hidden_between_segments_without_aborts() -> Outcome {
    let store = in_memory().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 120))?;
    let producer = store.producer("p")?;
    for value in ["a", "b", "c"] {
        commit(&producer, &orders, value)?;
        abort(&store)?;
        assert_eq!(values(&orders, 0).last().map(String::as_str), Some(value));
    }
    assert_eq!(values(&orders, 0).concat(), "abc");
    assert_eq!(segments(&orders), 12);
    Ok(())
}

#[test]
fn a_reader_learns_which_offsets_retention_removed() -> Outcome {
    let clock = clock();
    let store = with_clock_jumps(in_memory(), &clock).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("retention.ms", DAY_MS))?;
    let producer = store.producer("p")?;
    // The records are at offsets 0 and 2, each followed by its marker.
    for _ in 0..2 {
        commit(&producer, &orders, "old")?;
    }

    assert_eq!(orders.read_committed(0, -5..)?.removed(), None);
    let mut records = orders.read_committed(0, 0..)?;
    for (offset, next_offset) in [(Some(0), 2), (Some(2), 4), (None, 4)] {
        assert_eq!(records.next().transpose()?.map(|record| record.offset()), offset);
        assert_eq!(records.next_offset(), next_offset);
    }
    assert_eq!(orders.read_committed(0, 1..2)?.next_offset(), 2);
    assert_eq!(orders.read_committed(0, 4..)?.next_offset(), 4);

    clock.advance(2 * DAY_MS);
    eventually(|| orders.offsets(0).is_ok_and(|offsets| offsets.start == 4));
    commit(&producer, &orders, "new")?;

    let records = orders.read_committed(0, 1..)?;
    assert_eq!(records.removed(), Some(1..4));
    assert_eq!(records.count(), 1);
    assert_eq!(orders.read_committed(0, 0..=2)?.removed(), Some(0..3));
    assert_eq!(orders.read_committed(0, ..)?.removed(), None);
    assert_eq!(orders.read_committed(0, 4..)?.removed(), None);
    Ok(())
}

#[test]
fn deleted_records_stay_deleted_after_a_power_loss() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    let producer = store.producer("p")?;
    for value in ["a", "b"] {
        commit(&producer, &orders, value)?;
    }

    for offset in [-1, 5] {
        assert_eq!(
            orders.delete_records(0, offset).map_err(|error| error.error_code()),
            Err(OFFSET_OUT_OF_RANGE)
        );
    }
    let state = store.get_topic(STATE).ok_or("no topic")?;
    assert!(matches!(state.delete_records(0, 1), Err(StoreError::InvalidName { .. })));

    assert_eq!([orders.delete_records(0, 1)?, orders.delete_records(0, 0)?], [1, 1]);
    lose_power(&storage, &store, 1);

    let (_store, orders) = with_orders(on(&storage))?;
    assert_eq!([values(&orders, 0).concat(), values(&orders, 1).concat()], ["b", "ab"]);
    Ok(())
}

#[test]
fn a_wait_on_several_partitions_returns_all_that_have_records() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let refunds = store.topic("refunds", TopicConfig::partitions(1))?;
    let producer = store.producer("p")?;
    orders.append(1, "key", "before the position")?;
    // A position is a topic, a partition and an offset. The result lists indexes of positions.
    let positions = [(&orders, 0, 0), (&orders, 1, 1), (&refunds, 0, 0)];
    let long = Duration::from_secs(60);

    for positions in [&positions[..], &[]] {
        assert_eq!(store.wait_any(positions, Duration::from_millis(1))?, [0; 0]);
    }

    std::thread::scope(|scope| {
        scope.spawn(|| commit(&producer, &refunds, "refund"));
        assert_eq!(store.wait_any(&positions, long).expect("a record"), [2]);
    });

    // Partition 1 has only a marker at its position.
    commit(&producer, &orders, "order")?;
    let positions = [(&orders, 0, 0), (&orders, 1, 2), (&refunds, 0, 0)];
    assert_eq!(store.wait_any(&positions, long)?, [0, 2]);

    let unknown = store.wait_any(&[(&orders, 0, 0), (&orders, 2, 0)], long);
    assert!(matches!(unknown, Err(StoreError::UnknownPartition(_))));

    store.close()?;
    assert!(matches!(store.wait_any(&positions[1..2], long), Err(StoreError::Closed)));
    Ok(())
}

#[test]
fn compacting_now_leaves_the_latest_record_of_more_keys_than_the_key_map_holds() -> Outcome {
    for threads in [0, 1] {
        let (store, orders) = with_orders(in_memory().set("log.cleaner.threads", threads))?;
        assert!(matches!(orders.compact(), Err(StoreError::InvalidConfig(_))));

        let users = store.topic("users", TopicConfig::partitions(1).compacted())?;
        let producer = store.producer("p")?;
        for (value, keys) in [("old", 6000), ("new", 6000), ("newest", 1)] {
            let mut txn = producer.begin()?;
            for key in 0..keys {
                txn.send(&users, 0, format!("{key}"), value)?;
            }
            txn.commit()?;
            users.compact()?;
        }

        assert_eq!(values(&users, 0), [vec!["new"; 5999], vec!["newest"]].concat());
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_read_only_store_recovers_in_memory_and_refuses_writes() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    commit(&store.producer("p")?, &orders, "kept")?;
    assert!(matches!(on(&storage).read_only().open(DIR), Err(StoreError::Locked(_))));
    lose_power(&storage, &store, 1);

    let operations = storage.operations();
    let options = Store::options().storage(Arc::new(storage.clone()));
    assert!(matches!(options.clone().read_only().open("/data/absent"), Err(StoreError::Storage(_))));

    let stores = [options.clone().read_only().open(DIR)?, options.read_only().open(DIR)?];
    for store in stores {
        let orders = store.get_topic("orders").ok_or("no topic")?;
        assert_eq!([values(&orders, 0), values(&orders, 1)], [["kept"]; 2]);

        for write in [
            store.producer("p").map(drop),
            store.topic("other", TopicConfig::partitions(1)).map(drop),
            store.delete_topic("orders"),
            store.sync(),
            orders.compact(),
            orders.delete_records(0, 1).map(drop),
        ] {
            assert!(matches!(write, Err(StoreError::ReadOnly)), "{write:?}");
        }

        store.check()?;
        store.close()?;
    }
    assert_eq!(storage.trace()[operations..], []);
    Ok(())
}
