//! Nothing of a deleted topic reaches a later one with its name, and no call waits for it.

use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, Mutex, Once};
use std::task::{Context, Poll, Waker};
use std::thread;

use redrive::log_dir::files::Uuid;
use redrive::store::{Store, StoreError, Topic, TopicConfig, Transaction, block_on};
use redrive::testing::CrashStorage;

use super::hooked::hooked;
use super::support::{
    DIR, Outcome, commit, eventually, in_memory, on, spawn_until_blocked, values, with_orders,
};

fn with_position(store: &Store, id: &str, topic: &Topic, next: i64) -> Result<Transaction, StoreError> {
    let mut txn = store.producer(id)?.begin()?;
    txn.set_position("reader", topic, 0, next)?;
    Ok(txn)
}

/// Creates `orders` with a position of 1.
fn recreate(store: &Store) -> Result<Topic, StoreError> {
    let orders = store.topic("orders", TopicConfig::partitions(2))?;
    with_position(store, "new", &orders, 1)?.commit()?;
    Ok(orders)
}

fn is_on_thread(prefix: &str) -> bool {
    thread::current().name().is_some_and(|name| name.starts_with(prefix))
}

#[test]
fn a_transaction_from_before_a_deletion_sets_no_position_in_the_later_topic() -> Outcome {
    // The later topic may even have the same id.
    for id in [1, 2] {
        let store = in_memory().open(DIR)?;
        let old = store.topic("orders", TopicConfig::partitions(2).id(Uuid([1; 16])))?;
        let output = store.topic("output", TopicConfig::partitions(1))?;

        let mut late = with_position(&store, "old", &old, 9)?;
        late.set_position("reader", &output, 0, 5)?;
        late.send(&output, 0, "key", "value")?;

        store.delete_topic("orders")?;
        store.topic("orders", TopicConfig::partitions(2).id(Uuid([id; 16])))?;
        let new = recreate(&store)?;

        late.commit()?;
        assert_eq!(store.position("reader", &new, 0)?, Some(1));
        assert_eq!(store.position("reader", &output, 0)?, Some(5));
        assert_eq!(values(&output, 0), ["value"]);
    }
    Ok(())
}

#[test]
fn a_commit_in_flight_during_a_deletion_leaves_no_position() -> Outcome {
    let gate = Arc::new(Mutex::new(()));
    let held = Arc::clone(&gate);
    let is_stalled = Arc::new(AtomicBool::new(false));
    let has_stalled = Arc::clone(&is_stalled);
    let stall_commits = move |_: &_| {
        if is_on_thread("redrive-commit") {
            has_stalled.store(true, Ordering::SeqCst);
            drop(held.lock());
        }
    };

    let (store, old) = with_orders(in_memory().on_append(stall_commits))?;
    let first = with_position(&store, "first", &old, 8)?;
    let second = with_position(&store, "second", &old, 9)?;

    // One commit is stalled and another is queued when the deletion starts.
    thread::scope(|scope| -> Outcome {
        let closed = gate.lock();
        let first = first.commit_async();
        eventually(|| is_stalled.load(Ordering::SeqCst));
        let second = second.commit_async();
        let deletion = spawn_until_blocked(scope, || store.delete_topic("orders"));

        drop(closed);
        block_on(first)?;
        block_on(second)?;
        Ok(deletion.join().expect("no panic")?)
    })?;

    assert_eq!(block_on(store.broker().fetch_offsets("reader", None, true))?, []);
    Ok(())
}

#[test]
fn a_slow_deletion_spares_the_positions_of_the_later_topic() -> Outcome {
    let disk = CrashStorage::new(0);
    recreate(&on(&disk).open(DIR)?)?;

    let gate = Arc::new(Mutex::new(()));
    let held = Arc::clone(&gate);
    let stall_load = move |call, path: &Path| {
        let is_read = ["open", "map", "region", "read_at"].contains(&call);
        if is_read && path.to_string_lossy().contains("__consumer_offsets") && is_on_thread("redrive-") {
            drop(held.lock());
        }
        Ok(())
    };

    let closed = gate.lock();
    let store = hooked(&disk, stall_load).open(DIR)?;

    // The deletion waits for the load of the positions, while the topic is created again.
    let new = thread::scope(|scope| {
        scope.spawn(|| store.delete_topic("orders").expect("deleted"));
        eventually(|| store.get_topic("orders").is_none());
        let creation = spawn_until_blocked(scope, || recreate(&store));
        drop(closed);
        creation.join().expect("no panic")
    })?;

    assert_eq!(store.position("reader", &new, 0)?, Some(1));
    Ok(())
}

#[test]
fn waits_that_start_before_or_during_a_deletion_end_with_it() -> Outcome {
    let barrier = Arc::new(Barrier::new(2));
    let reached = Arc::clone(&barrier);
    let once = Once::new();
    let pause_once = move |call, path: &Path| {
        if call == "rename" && path.ends_with("orders-1") {
            once.call_once(|| {
                // The first wait tells the test that the deletion has begun, and the second lets it continue.
                reached.wait();
                reached.wait();
            });
        }
        Ok(())
    };

    let (store, orders) = with_orders(hooked(&CrashStorage::new(0), pause_once))?;
    let context = &mut Context::from_waker(Waker::noop());
    let partition = orders.partition(0)?;
    let mut before = pin!(orders.wait_async(0, 0));
    let mut during = pin!(orders.wait_async(0, 0));
    assert!(before.as_mut().poll(context).is_pending());

    let early = thread::scope(|scope| {
        scope.spawn(|| store.delete_topic("orders").expect("deleted"));
        barrier.wait();
        let early = during.as_mut().poll(context);
        barrier.wait();
        early
    });

    let during = if early.is_ready() { early } else { during.poll(context) };
    let after =
        pin!(partition.wait_for(redrive::Offset(0), redrive::producer_state::Isolation::ReadCommitted));
    for ended in [during, after.poll(context), before.poll(context)] {
        assert!(matches!(ended, Poll::Ready(Err(StoreError::UnknownPartition(_)))), "{ended:?}");
    }
    Ok(())
}

#[test]
fn records_for_a_deleted_topic_fail_their_commit_and_leave_the_producer_usable() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, old) = with_orders(on(&storage))?;
    let producer = store.producer("p")?;
    commit(&producer, &old, "old")?;
    let mut late = producer.begin()?;
    late.send(&old, 0, "key", "late")?;

    store.delete_topic("orders")?;
    let new = store.create_topic("orders", TopicConfig::partitions(1))?;
    assert_ne!(old.id(), new.id());

    assert!(matches!(late.commit(), Err(StoreError::UnknownPartition(_))));
    assert!(matches!(commit(&producer, &old, "stale"), Err(StoreError::UnknownPartition(_))));
    commit(&producer, &new, "new")?;
    assert_eq!(values(&new, 0), ["new"]);

    store.close()?;
    let (_store, reopened) = with_orders(on(&storage))?;
    assert_eq!(values(&reopened, 0), ["new"]);
    Ok(())
}
