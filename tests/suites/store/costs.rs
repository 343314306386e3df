//! Costs that must not grow with the square of the data.

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake};

use redrive::batch::BatchBuilder;
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::store::{FetchParams, FetchPartition, TopicConfig};
use redrive::testing::{CrashStorage, Operation};
use redrive::{
    Logs, LogsOptions, NewRecord, Offset, PartitionSet, ProducerId, Store, TransactionFilter,
    TransactionVersion, block_on,
};
use redrive_tests::harness;

use super::hooked::counting;
use super::image::{Ending, capture};
use super::support::{
    ABORT, DIR, Outcome, START_MS, assert_verifies, commit, eventually, in_memory, init, on, poll_once,
    quiet, values_of,
};

#[test]
fn a_read_only_store_loads_its_positions_once() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = on(&disk).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    let mut txn = store.producer("p")?.begin()?;
    for reader in 0..20 {
        txn.set_position(&reader.to_string(), &orders, 0, reader)?;
    }
    txn.commit()?;
    store.close()?;

    let (options, calls) = counting(&disk, |_, path| path.to_string_lossy().contains("__consumer_offsets"));
    let store = options.read_only().open(DIR)?;
    let orders = store.get_topic("orders").ok_or("no topic")?;
    assert_eq!(store.position("0", &orders, 0)?, Some(0));

    let after_first = calls.load(Ordering::SeqCst);
    for reader in 1..20 {
        assert_eq!(store.position(&reader.to_string(), &orders, 0)?, Some(reader));
    }
    assert_eq!(calls.load(Ordering::SeqCst), after_first);
    Ok(())
}

/// A waker that does nothing.
struct Task;

#[expect(clippy::manual_noop_waker, reason = "a test counts its references")]
impl Wake for Task {
    fn wake(self: Arc<Self>) {}
}

/// A wait that is polled keeps a reference to its waker, so the references to a new waker count the polls.
#[test]
fn a_wait_on_many_partitions_polls_only_the_one_that_changed() -> Outcome {
    let store = in_memory().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(50))?;
    let positions = Vec::from_iter((0..50).map(|partition| (&orders, partition, 0)));
    let mut wait = pin!(store.wait_any_async(&positions));
    let mut poll = |task: &Arc<Task>| wait.as_mut().poll(&mut Context::from_waker(&Arc::clone(task).into()));
    assert!(poll(&Arc::new(Task)).is_pending());

    // A marker wakes the wait for its partition, but is no record.
    let broker = store.broker();
    let client = init(&broker, b"client")?;
    let partitions = PartitionSet::from_iter([("orders", 7)]);
    block_on(broker.add_partitions(b"client", client, &partitions, TransactionVersion::V2))?;
    block_on(broker.end_transaction(b"client", client, ABORT, TransactionVersion::V2))?;
    eventually(|| orders.offsets(7).is_ok_and(|offsets| offsets.end == 1));
    let task = Arc::new(Task);
    assert!(poll(&task).is_pending());
    assert!(Arc::strong_count(&task) <= 2, "{} references", Arc::strong_count(&task));

    orders.append(7, "key", "at the position")?;
    assert!(matches!(poll(&task), Poll::Ready(Ok(ready)) if ready == [7]));
    Ok(())
}

/// Returns a store that has just compacted all the partitions of `orders`.
fn compacted(disk: &CrashStorage, partitions: i32) -> Outcome<Store> {
    let store = quiet(disk).set("log.cleaner.threads", 0).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(partitions).compacted())?;
    let producer = store.producer("p")?;
    commit(&producer, &orders, "old")?;
    commit(&producer, &orders, "new")?;
    orders.compact()?;
    Ok(store)
}

#[test]
fn compacting_each_partition_writes_a_bounded_part_of_the_cleaner_checkpoint() -> Outcome {
    const PARTITIONS: i32 = 150;
    let disk = CrashStorage::new(0);
    let _store = compacted(&disk, PARTITIONS)?;

    let checkpoint_bytes = |operation: &Operation| match operation {
        Operation::Write { path, len, .. } if path.ends_with("cleaner-offset-checkpoint.tmp") => *len,
        _ => 0,
    };
    let bytes = disk.trace().iter().map(checkpoint_bytes).sum::<u64>();
    let entry_bytes = "orders 100 4\n".len() as u64;
    let entries_per_partition = bytes / entry_bytes / PARTITIONS as u64;
    assert!((1..=17).contains(&entries_per_partition), "{entries_per_partition} entries");
    Ok(())
}

#[test]
fn a_pass_does_not_search_every_partition_for_an_addition() -> Outcome {
    const PARTITIONS: i32 = 20;
    let searches = Arc::new(AtomicUsize::new(0));
    let counting_disk = || {
        let counted = Arc::clone(&searches);
        harness::hooked::hooked(Arc::new(CrashStorage::new(0)), move |_, path| {
            counted.fetch_add(path.ends_with("redrive-partitions-added").into(), Ordering::SeqCst);
            Ok(())
        })
    };

    let store = Store::options().set("log.cleaner.threads", 0).storage(counting_disk()).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(PARTITIONS).compacted())?;
    commit(&store.producer("p")?, &orders, "value")?;
    searches.store(0, Ordering::SeqCst);
    orders.compact()?;
    assert_eq!(searches.load(Ordering::SeqCst), 0);

    let config = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
    let logs = Logs::open("/logs", LogsOptions::new(config).manual().storage(counting_disk()))?;
    for number in 0..PARTITIONS {
        let log = logs.log("orders", number)?;
        let record = NewRecord { key: Some(b"key"), value: Some(b"value"), ..NewRecord::default() };
        log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, START_MS)?;
        log.sync_and_publish()?;
    }
    for log in logs.all() {
        logs.compact(&log)?;
    }
    // Partition 0 is never added.
    assert_eq!(searches.load(Ordering::SeqCst), PARTITIONS as usize - 1);
    Ok(())
}

#[test]
fn cleaner_offsets_that_wait_for_their_file_survive_a_close_and_a_kill() -> Outcome {
    // Beyond 16 entries, every second pass writes the file.
    const PARTITIONS: i32 = 17;
    for ending in [Ending::Closed, Ending::Killed] {
        let disk = CrashStorage::new(0);
        let store = compacted(&disk, PARTITIONS)?;
        let checkpoint = || -> Outcome<String> {
            Ok(String::from_utf8(
                disk.content(Path::new(DIR).join("cleaner-offset-checkpoint")).ok_or("no file")?,
            )?)
        };
        assert!(!checkpoint()?.contains("orders 16 "));
        ending.apply(&disk, &store)?;

        let has_marker =
            capture(&disk).keys().any(|path| path.to_string_lossy().contains("redrive-compacting-"));
        assert_eq!(has_marker, ending == Ending::Killed);
        assert_verifies(&disk, DIR)?;
        let store = quiet(&disk).open(DIR)?;
        assert!(checkpoint()?.contains("orders 16 4\n"), "{ending:?}");
        assert_eq!(values_of(&store, "orders", 16)?, ["new"]);
    }
    Ok(())
}

#[test]
fn applying_a_topics_own_settings_calls_no_storage() -> Outcome {
    let test_thread = std::thread::current().id();
    let (options, calls) =
        counting(&CrashStorage::new(0), move |_, _| std::thread::current().id() == test_thread);
    let store = options.open(DIR)?;
    let config = TopicConfig::partitions(20).compacted();
    store.topic("orders", config.clone())?;

    calls.store(0, Ordering::SeqCst);
    assert_eq!(store.topic("orders", config)?.partition_count(), 20);
    store.topic("orders", TopicConfig::partitions(20))?;
    assert_eq!(calls.load(Ordering::SeqCst), 0);
    Ok(())
}

#[test]
fn a_long_poll_reads_only_the_partition_that_has_grown_until_it_has_enough() -> Outcome {
    const PARTITIONS: i32 = 20;
    let test_thread = std::thread::current().id();
    let (options, reads) = counting(&CrashStorage::new(0), move |call, path| {
        let is_idle = path.starts_with(Path::new(DIR).join("orders-0"));
        call == "region" && is_idle && std::thread::current().id() == test_thread
    });
    let store = options.keep_open_transactions().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(PARTITIONS))?;
    orders.append(0, "key", "value")?;
    let batch_bytes = orders.partition(0)?.log().size() as usize;

    let from_start = |partition| FetchPartition {
        topic: "orders",
        partition,
        current_leader_epoch: -1,
        fetch_offset: 0,
        last_fetched_epoch: -1,
        partition_max_bytes: 1 << 20,
    };
    let partitions = Vec::from_iter((0..PARTITIONS).map(from_start));
    let params = FetchParams { isolation_level: 1, min_bytes: 5 * batch_bytes as i32, max_bytes: 1 << 20 };
    let broker = store.broker();
    let mut fetch = pin!(broker.fetch(&params, &partitions, std::future::pending()));
    let mut poll = || poll_once(fetch.as_mut());
    assert!(poll().is_pending());
    assert!(reads.swap(0, Ordering::SeqCst) > 0);

    for partition in [7, 7, 9] {
        orders.append(partition, "key", "value")?;
        assert!(poll().is_pending());
    }
    assert_eq!(reads.load(Ordering::SeqCst), 0);

    orders.append(7, "key", "value")?;
    let Poll::Ready(results) = poll() else { panic!("the fetch has five batches, but still waits") };
    let batches =
        |partition: usize| results[partition].as_ref().map(|one| one.records.len() / batch_bytes).ok();
    assert_eq!([0, 7, 8, 9].map(batches), [1, 3, 0, 1].map(Some));
    Ok(())
}

#[test]
fn a_listing_finds_its_producer_ids_in_a_long_unsorted_filter() -> Outcome {
    let store = in_memory().open(DIR)?;
    let broker = store.broker();
    let first = init(&broker, b"first")?.producer_id;
    init(&broker, b"second")?;
    let third = init(&broker, b"third")?.producer_id;

    let absent = (1..1000).map(|distance| ProducerId(third.0 + distance));
    let producer_ids = absent.chain([third, first]).collect();
    let listed =
        broker.list_transactions(&TransactionFilter { producer_ids, ..TransactionFilter::default() })?;
    let found = BTreeSet::from_iter(listed.transactions.iter().map(|row| row.producer_id));
    assert_eq!(found, BTreeSet::from([first, third]));
    Ok(())
}
