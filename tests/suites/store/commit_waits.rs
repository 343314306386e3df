//! A commit waits neither for the open transaction of a broker client, nor for the replication of other partitions.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;

use redrive::coordinator::InitProducerIdRequest;
use redrive::store::{Store, Topic, Transaction};
use redrive::{PartitionSet, TopicConfig, TopicPartition, TransactionVersion};

use super::replication::{acknowledge, acknowledge_all, lead, replicated, replicating};
use super::support::{
    COMMIT, DIR, LARGE_COMMIT_BYTES, Outcome, append_as_client, batch, clock, eventually, in_memory,
    poll_once, values, with_orders,
};

/// Acknowledges all partitions but the first of `orders`.
fn replicate_others(store: &Store) {
    let stalled = TopicPartition::new("orders", 0);
    store.broker().partitions().iter().filter(|one| *one.topic_partition() != stalled).for_each(acknowledge);
}

/// Commits the value `small` to partition 1 of `orders`, while partition 0 is not replicated.
fn assert_commits_beside_the_stall(store: &Store, orders: &Topic, small: Transaction) {
    let mut small = pin!(small.commit_async());
    eventually(|| {
        replicate_others(store);
        poll_once(small.as_mut()).is_ready()
    });
    assert_eq!(values(orders, 1), ["small"]);
}

#[test]
fn a_commit_at_the_log_start_ends_although_a_transaction_with_deleted_records_is_open() -> Outcome {
    const CLIENT: &[u8] = b"client";
    const VERSION: TransactionVersion = TransactionVersion::V2;
    const LEADER_EPOCH: i32 = 1;
    // The clock stands still, so the client's transaction never times out.
    let options = in_memory().clock(clock()).set("transaction.state.log.num.partitions", 1).replicated();
    let (store, orders) = with_orders(options)?;
    let broker = store.broker();
    lead(&store, LEADER_EPOCH)?;
    let producer = replicated(&store, store.producer_async("own"))?;

    let client =
        replicated(&store, broker.init_producer_id(Some(CLIENT), &InitProducerIdRequest::new(60_000)))?;
    let partitions = PartitionSet::from_iter([("orders", 0)]);
    replicated(&store, broker.add_partitions(CLIENT, client, &partitions, VERSION))?;
    let partition = broker.partition("orders", 0)?;
    let mut records = batch(client, "key", "deleted");
    replicating(&store, || append_as_client(&broker, &partition, &mut records, CLIENT, VERSION))?;
    orders.delete_records(0, 1)?;

    let mut transaction = producer.begin()?;
    transaction.send(&orders, 0, "key", "own")?;
    replicated(&store, transaction.commit_async())?;

    // The client's transaction hides the record until it ends.
    assert!(values(&orders, 0).is_empty());
    replicated(&store, broker.end_transaction(CLIENT, client, COMMIT, VERSION))?;
    eventually(|| {
        acknowledge_all(&store);
        values(&orders, 0) == ["own"]
    });
    Ok(())
}

#[test]
fn a_partition_that_is_not_replicated_holds_up_no_commit_in_the_other_partitions_of_its_topic() -> Outcome {
    let store = in_memory().clock(clock()).replicated().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(2))?;
    lead(&store, 1)?;
    let stalled = orders.partition(0)?;

    // This is more than a store without replicas appends before it waits for an acknowledgement.
    let mut huge = replicated(&store, store.producer_async("huge"))?.begin()?;
    (0..20).try_for_each(|_| huge.send(&orders, 0, "key", vec![b'x'; LARGE_COMMIT_BYTES]))?;
    let mut small = replicated(&store, store.producer_async("small"))?.begin()?;
    small.send(&orders, 1, "key", "small")?;

    let huge = huge.commit_async();
    eventually(|| {
        replicate_others(&store);
        stalled.offsets().log_end_offset.0 > 0
    });
    assert_commits_beside_the_stall(&store, &orders, small);
    Ok(replicated(&store, huge)?)
}

#[test]
fn an_append_that_is_not_replicated_holds_up_no_commit_in_the_other_partitions_of_its_topic() -> Outcome {
    // An append takes a claim only while a commit has one, so a commit is paused in its append to another topic.
    let pause = Arc::new((AtomicBool::new(false), Barrier::new(2)));
    let in_append = Arc::clone(&pause);
    let pause_once = move |partition: &TopicPartition| {
        if &*partition.topic == "other" && !in_append.0.swap(true, Ordering::SeqCst) {
            in_append.1.wait();
        }
    };
    let store = in_memory().clock(clock()).replicated().on_append(pause_once).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(2))?;
    let other = store.topic("other", TopicConfig::partitions(1))?;
    lead(&store, 1)?;
    let stalled = orders.partition(0)?;
    let mut paused = replicated(&store, store.producer_async("paused"))?.begin()?;
    paused.send(&other, 0, "key", "paused")?;
    let mut small = replicated(&store, store.producer_async("small"))?.begin()?;
    small.send(&orders, 1, "key", "small")?;

    let paused = thread::spawn(move || paused.commit());
    eventually(|| {
        replicate_others(&store);
        pause.0.load(Ordering::SeqCst)
    });
    let topic = orders.clone();
    let append = thread::spawn(move || topic.append(0, "key", "stalled"));
    eventually(|| stalled.offsets().log_end_offset.0 > 0);
    pause.1.wait();

    assert_commits_beside_the_stall(&store, &orders, small);

    replicating(&store, || append.join().expect("no panic"))?;
    Ok(replicating(&store, || paused.join().expect("no panic"))?)
}
