//! No name or record that a user chooses can damage the store's own files and topics.

use std::path::Path;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::io::Storage;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, OffsetKey};
use redrive::store::{FetchedOffset, Store, StoreError, Topic, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::types::{Offset, ProducerId, TopicPartition};

use super::image::lose_power;
use super::support::{DIR, Outcome, STATE, commit, in_memory, on, values, with_orders};

fn commit_position(store: &Store, orders: &Topic, next: i64) -> Result<(), StoreError> {
    let mut txn = store.producer("p")?.begin()?;
    txn.set_position("reader", orders, 0, next)?;
    txn.commit()
}

fn position_key() -> Outcome<Vec<u8>> {
    let mut key = Vec::new();
    OffsetKey { group: b"reader", topic: b"orders", partition: 0 }.encode(&mut key)?;
    Ok(key)
}

#[test]
fn a_topic_cannot_take_the_names_of_the_journal() -> Outcome {
    let disk = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&disk))?;
    let refused = store.topic("redrive-journal", TopicConfig::partitions(4));
    assert!(matches!(refused, Err(StoreError::InvalidName { .. })), "{refused:?}");

    // The partitions of these topics get a suffix, so they collide with no file of the store.
    for name in
        ["redrive-journal-0", "redrive-reserve", "redrive-store.conf", "redrive-topic-change", ".lock"]
    {
        store.topic(name, TopicConfig::partitions(1))?;
    }

    commit(&store.producer("p")?, &orders, "kept")?;
    lose_power(&disk, &store, 1);
    let (_store, reopened) = with_orders(on(&disk))?;
    assert_eq!(values(&reopened, 0), ["kept"]);
    Ok(())
}

/// A replicated store has no journal, and neither had the first release of `Store`.
#[test]
fn a_directory_that_has_a_topic_with_the_name_of_the_journal_opens() -> Outcome {
    let disk = CrashStorage::new(0);
    on(&disk).open(DIR)?.close()?;
    let store = on(&disk).replicated().open(DIR)?;
    store.topic("redrive-journal", TopicConfig::partitions(3))?;
    store.close()?;

    for count in 1..=3 {
        let store = on(&disk).adopt().open(DIR)?;
        let topic = store.topic("redrive-journal", TopicConfig::partitions(3))?;
        commit(&store.producer("p")?, &topic, "x")?;
        store.sync()?;
        assert_eq!(values(&topic, 2).len(), count);
        lose_power(&disk, &store, 1);
    }
    Ok(())
}

#[test]
fn a_file_with_the_name_of_a_new_partition_fails_only_the_creation() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = on(&disk).open(DIR)?;
    let file = Path::new(DIR).join("notes-1");
    disk.create_file(&file)?.write_at(0, b"kept")?;

    assert!(store.topic("notes", TopicConfig::partitions(2)).is_err());
    drop(store.close());

    assert!(on(&disk).open(DIR)?.get_topic("notes").is_none());
    assert_eq!(disk.content(file), Some(b"kept".to_vec()));
    Ok(())
}

#[test]
fn a_record_that_is_sent_to_the_topic_of_positions_leaves_them_readable() -> Outcome {
    let disk = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&disk))?;
    commit_position(&store, &orders, 1)?;
    let offsets = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;

    let mut txn = store.producer("other")?.begin()?;
    // These are none of Kafka's keys.
    for key in [&b"k"[..], b"", b"order-1"] {
        txn.send(&offsets, 0, key, "value")?;
    }
    txn.commit()?;

    assert_eq!(store.position("reader", &orders, 0)?, Some(1));
    commit_position(&store, &orders, 2)?;
    store.close()?;

    for options in [on(&disk).read_only(), on(&disk)] {
        let store = options.open(DIR)?;
        assert_eq!(store.position("reader", &store.get_topic("orders").ok_or("no topic")?, 0)?, Some(2));
    }
    Ok(())
}

#[test]
fn a_malformed_offset_or_group_is_rejected_on_every_write_path() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    commit_position(&store, &orders, 1)?;
    let offsets = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;
    let partition = offsets.partition(0)?;

    // An offset, half of one, a classic group, and the metadata of a consumer group.
    for key in [position_key()?, vec![0; 8], b"\0\x02\0\x01g".to_vec(), b"\0\x03\0\x01g".to_vec()] {
        let record = NewRecord { timestamp: 1, key: Some(&key), value: Some(b"v"), headers: &[] };
        let mut batch = BatchBuilder::new(Offset(0));
        batch.push(&record)?;
        let batch = batch.build()?;

        for written in [
            store.producer("other")?.begin()?.send_record(&offsets, 0, &record),
            partition.append(&mut batch.clone(), None).map(drop),
            block_on(store.broker().append(&partition, &mut batch.clone(), None)).map(drop),
        ] {
            assert!(matches!(written, Err(StoreError::InvalidName { .. })), "{key:?}: {written:?}");
        }
    }

    assert_eq!(store.position("reader", &orders, 0)?, Some(1));
    Ok(())
}

/// A position of 2 from a producer that has an id but no transaction.
fn idempotent_position() -> Outcome<Vec<u8>> {
    let mut value = Vec::new();
    OffsetCommit::new(2, 1).encode(&mut value)?;
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(ProducerId(7), 0, 0).leader_epoch(0);
    batch.push(&NewRecord {
        timestamp: 1,
        key: Some(&position_key()?),
        value: Some(&value),
        headers: &[],
    })?;
    Ok(batch.build()?)
}

#[test]
fn an_offset_that_would_be_pending_for_ever_is_rejected() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    commit_position(&store, &orders, 1)?;

    let appended =
        store.broker().partition(CONSUMER_OFFSETS_TOPIC, 0)?.append(&mut idempotent_position()?, None);
    assert!(matches!(appended, Err(StoreError::InvalidName { .. })), "{appended:?}");
    Ok(())
}

#[test]
fn following_and_loading_agree_on_an_offset_with_a_producer_id_but_no_transaction() -> Outcome {
    let (store, orders) = with_orders(in_memory().replicated())?;
    let partition = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1))?.partition(0)?;
    partition.append_as_follower(&idempotent_position()?)?;
    let broker = store.broker();

    // The first load ends before the record, and the second after it.
    for epoch in [1, 2] {
        partition.become_leader(epoch)?;
        block_on(broker.group_partition("reader"))?;
        partition.set_high_watermark(Offset(1))?;
        let fetched =
            block_on(broker.fetch_offsets("reader", Some(&[TopicPartition::new("orders", 0)]), true))?;
        assert_eq!(fetched[0].1, FetchedOffset::Unstable, "epoch {epoch}");
    }

    // No marker will come, so there is nothing to wait for.
    assert_eq!(store.position("reader", &orders, 0)?, None);
    Ok(())
}

#[test]
fn the_topic_of_positions_cannot_grow_under_an_open_transaction() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let mut txn = store.producer("p")?.begin()?;
    txn.set_position("reader", &orders, 0, 7)?;

    let grown = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::partitions(50));
    txn.commit()?;

    assert_eq!(store.position("reader", &orders, 0)?, Some(7));
    assert!(matches!(grown, Err(StoreError::InvalidConfig(_))));
    Ok(())
}

#[test]
fn an_internal_topic_refuses_a_batch_limit_that_its_records_exceed() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    for name in [STATE, CONSUMER_OFFSETS_TOPIC] {
        for property in ["max.message.bytes", "segment.bytes"] {
            let refused = store.topic(name, TopicConfig::partitions(1).set(property, 70));
            assert!(matches!(refused, Err(StoreError::InvalidConfig(_))), "{name}, {property}");
        }
    }
    Ok(commit_position(&store, &orders, 1)?)
}
