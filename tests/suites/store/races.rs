//! Rival producers, panics in the user's code, and handles that outlive their store or topic.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::thread;

use redrive::transaction_log::TransactionState;
use redrive::{Store, StoreError, Topic, TopicConfig, TopicPartition, block_on};

use super::support::{
    LARGE_COMMIT_BYTES, Outcome, commit, eventually, in_memory, spawn_until_blocked, values, with_orders,
};

const OFFSETS: &str = "__consumer_offsets";

/// Commits a position, and enough to partition 0 that the calling thread appends the records itself.
fn commit_large(store: &Store, topic: &Topic) -> Result<(), StoreError> {
    let mut txn = store.producer("large")?.begin()?;
    txn.send(topic, 0, "key", vec![b'x'; LARGE_COMMIT_BYTES])?;
    txn.set_position("large", topic, 0, 0)?;
    txn.commit()
}

#[test]
fn a_new_producer_sees_the_last_commit_of_its_id_after_a_rival_or_cancelled_request() -> Outcome {
    for is_cancelled in [false, true] {
        let gate = Arc::new(Mutex::new(()));
        let held = Arc::clone(&gate);
        let is_stalled = Arc::new(AtomicBool::new(false));
        let has_stalled = Arc::clone(&is_stalled);
        let stall_once = move |partition: &TopicPartition| {
            if &*partition.topic == OFFSETS && !has_stalled.swap(true, Ordering::SeqCst) {
                drop(held.lock());
            }
        };

        let (store, orders) = with_orders(in_memory().on_append(stall_once))?;
        let bulk = store.topic("bulk", TopicConfig::partitions(1))?;
        let offsets = store.topic(OFFSETS, TopicConfig::consumer_offsets(1))?;
        let state = || store.broker().coordinator().describe("", b"p").map(|id| id.state());

        thread::scope(|scope| -> Outcome {
            // The open large transaction hides the position of the small one. They can share no other topic.
            let closed = gate.lock();
            scope.spawn(|| commit_large(&store, &bulk).expect("a commit"));
            eventually(|| is_stalled.load(Ordering::SeqCst));
            let mut small = store.producer("p")?.begin()?;
            small.set_position("small", &orders, 0, 0)?;
            let small = small.commit_async();
            eventually(|| state() == Ok(TransactionState::CompleteCommit));

            let mut rival = Box::pin(store.producer_async("p"));
            let mut context = Context::from_waker(Waker::noop());
            eventually(|| {
                assert!(rival.as_mut().poll(&mut context).is_pending());
                state() == Ok(TransactionState::Empty)
            });

            // The coordinator answers in order, so the rival has its answer once a later request has one.
            store.producer("later")?;
            assert!(rival.as_mut().poll(&mut context).is_pending());
            if is_cancelled {
                drop(rival);
            }

            let newest =
                spawn_until_blocked(scope, || store.producer("p").map(|_| values(&offsets, 0).len()));
            drop(closed);
            assert_eq!(newest.join().expect("no panic")?, 2);
            Ok(block_on(small)?)
        })?;
    }
    Ok(())
}

#[test]
fn a_panic_in_a_large_commit_stops_the_store_instead_of_hiding_later_commits() -> Outcome {
    let has_panicked = AtomicBool::new(false);
    let panic_once = move |partition: &TopicPartition| {
        assert!(&*partition.topic != "orders" || has_panicked.swap(true, Ordering::SeqCst), "planted");
    };
    let (store, orders) = with_orders(in_memory().on_append(panic_once))?;
    let producer = store.producer("p")?;

    assert!(catch_unwind(AssertUnwindSafe(|| commit_large(&store, &orders))).is_err());
    let later = commit(&producer, &orders, "later");
    assert!(matches!(later, Err(StoreError::Background { task: "commit", .. })), "{later:?}");
    Ok(())
}

/// Calls `work` in a destructor, while an unrelated panic unwinds.
fn while_unwinding<T>(work: impl Fn() -> T) -> T {
    struct OnDrop<F: FnMut()>(F);
    impl<F: FnMut()> Drop for OnDrop<F> {
        fn drop(&mut self) {
            self.0();
        }
    }

    let mut result = None;
    let unwound = catch_unwind(AssertUnwindSafe(|| {
        let _guard = OnDrop(|| result = Some(work()));
        panic!("unrelated");
    }));
    assert!(unwound.is_err());
    result.expect("the destructor has run")
}

#[test]
fn a_commit_during_an_unrelated_panic_leaves_the_store_running() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let producer = store.producer("p")?;
    while_unwinding(|| commit(&producer, &orders, "during"))?;
    commit(&producer, &orders, "after")?;
    assert_eq!(values(&orders, 0), ["during", "after"]);
    Ok(())
}

#[test]
fn a_table_loads_during_an_unrelated_panic() -> Outcome {
    let (store, _) = with_orders(in_memory())?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    stock.append(0, "apples", "12")?;

    let apples = while_unwinding(|| stock.table()?.get("apples"))?;
    assert_eq!(apples.as_deref(), Some(&b"12"[..]));
    Ok(())
}

#[test]
fn reads_answer_closed_after_a_failed_store_is_closed() -> Outcome {
    let fail_on_orders = |partition: &TopicPartition| assert!(&*partition.topic != "orders", "planted");
    let (store, orders) = with_orders(in_memory().on_append(fail_on_orders))?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    stock.append(0, "apples", "12")?;
    let table = stock.table()?;
    let producer = store.producer("p")?;

    assert!(catch_unwind(AssertUnwindSafe(|| commit(&producer, &orders, "value"))).is_err());
    assert!(store.close().is_err());

    let apples = table.get("apples");
    assert!(matches!(apples, Err(StoreError::Closed)), "{apples:?}");
    assert!(matches!(stock.read_committed(0, ..), Err(StoreError::Closed)));
    assert!(matches!(stock.offset_for_time(0, i64::MAX), Err(StoreError::Closed)));
    assert!(matches!(store.position("reader", &stock, 0), Err(StoreError::Closed)));
    Ok(())
}

#[test]
fn compacting_a_deleted_topic_fails() -> Outcome {
    let (store, _) = with_orders(in_memory())?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    store.delete_topic("stock")?;
    assert!(matches!(stock.compact(), Err(StoreError::UnknownPartition(_))));
    Ok(())
}
