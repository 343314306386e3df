//! The broker API, and metrics.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Waker};
use std::time::Duration;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::PartitionSet;
use redrive::coordinator::TransactionVersion::{V0, V2};
use redrive::durability::Durability;
use redrive::log::ReadUpTo;
use redrive::producer_state::Isolation::ReadCommitted;
use redrive::store::{Partition, Store, StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::types::Offset;
use redrive_tests::thread_probe::ThreadProbe;

use super::support::{
    DAY_MS, DIR, Outcome, batch, clock, commit, eager, eventually, in_memory, init, on, values, with_orders,
};

const CORRUPT_MESSAGE: i16 = 2;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const NOT_COORDINATOR: i16 = 16;
const INVALID_CONFIG: i16 = 40;
const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
const TRANSACTION_ABORTABLE: i16 = 120;

fn code<T>(result: Result<T, StoreError>) -> i16 {
    result.err().map_or(0, |error| error.error_code())
}

fn lead(store: &Store, epoch: i32) -> Outcome<Vec<Partition>> {
    let partitions = store.broker().partitions();
    partitions.iter().try_for_each(|partition| partition.become_leader(epoch))?;
    Ok(partitions)
}

fn acknowledge(partition: &Partition) {
    partition.set_high_watermark(Offset(i64::MAX)).expect("a replicated store");
}

/// Acknowledges everything while `work` runs.
fn replicating<T: Send>(store: &Store, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(work);
        eventually(|| {
            store.broker().partitions().iter().for_each(acknowledge);
            thread.is_finished()
        });
        thread.join().expect("no panic")
    })
}

#[test]
fn appends_are_verified_in_both_protocols() -> Outcome {
    for version in [V0, V2] {
        let (store, orders) = with_orders(in_memory())?;
        let (broker, partition) = (store.broker(), orders.partition(0)?);
        let producer = init(&broker, b"p")?;
        let append = |id| {
            block_on(async { broker.append(&partition, &mut batch(producer, "k", "v"), id).await?.await })
        };
        let add = |number| {
            block_on(broker.add_partitions(
                b"p",
                producer,
                &PartitionSet::from_iter([("orders", number)]),
                version,
            ))
        };
        let id = Some((&b"p"[..], version));
        assert_eq!(
            (code(append(None)), code(add(9)), code(partition.append(&mut [0; 5], None))),
            (INVALID_TXN_STATE, UNKNOWN_TOPIC_OR_PARTITION, CORRUPT_MESSAGE)
        );
        if version == V0 {
            assert_eq!(code(append(id)), TRANSACTION_ABORTABLE);
            add(0)?;
        }
        assert_eq!((append(id)?.is_duplicate, append(id)?.is_duplicate), (false, true));
        // An application's commit does not wait for this open transaction.
        commit(&store.producer("other")?, &orders, "second")?;
        assert!(values(&orders, 0).is_empty());
        block_on(broker.end_transaction(b"p", producer, true, version))?;
        block_on(partition.wait_for(Offset(1), ReadCommitted))?;
        assert_eq!(values(&orders, 0), ["v", "second"]);
        assert_eq!(
            code(append(id)),
            if version == V0 { TRANSACTION_ABORTABLE } else { INVALID_PRODUCER_EPOCH },
            "a late batch"
        );
        assert!(matches!(partition.become_follower(), Err(StoreError::InvalidConfig(_))));
    }
    Ok(())
}

#[test]
fn each_step_of_a_commit_waits_for_the_previous_one() -> Outcome {
    let announced = Arc::new(Mutex::new(BTreeSet::new()));
    let sink = announced.clone();
    let (store, orders) = with_orders(
        in_memory().replicated().on_append(move |name| _ = sink.lock().expect("a lock").insert(name.clone())),
    )?;
    let partitions = lead(&store, 3)?;
    let producer = replicating(&store, || store.producer("p"))?;
    announced.lock().expect("a lock").clear();
    let committing = std::thread::spawn(move || commit(&producer, &orders, "v"));
    let ends = || Vec::from_iter(partitions.iter().map(|partition| partition.offsets().log_end_offset.0));
    // The end offsets of orders-0, orders-1 and the state log, and the partition that is acknowledged next.
    for (expected, next) in
        [([0, 0, 2], 2), ([1, 1, 2], 0), ([1, 1, 2], 1), ([1, 1, 3], 2), ([2, 2, 3], 0), ([2, 2, 3], 1)]
    {
        eventually(|| ends() == expected);
        eventually(|| announced.lock().expect("a lock").remove(partitions[next].topic_partition()));
        // No event shows that a step was not taken. The pause only gives a premature one time to appear.
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!((ends(), committing.is_finished()), (expected.to_vec(), false));
        acknowledge(&partitions[next]);
    }
    committing.join().expect("no panic")?;
    eventually(|| ends() == [2, 2, 4]);
    Ok(())
}

#[test]
fn a_producer_whose_renewal_times_out_is_fenced_only_by_a_rival() -> Outcome {
    for has_rival in [false, true] {
        let clock = clock();
        let (store, orders) = with_orders(in_memory().replicated().clock(clock.clone()))?;
        let state = lead(&store, 1)?.remove(2);
        let producer = replicating(&store, || store.producer("p"))?;
        let broker = store.broker();
        clock.advance(8 * DAY_MS);
        replicating(&store, || {
            eventually(|| {
                broker.coordinator().run_maintenance();
                block_on(broker.describe_transaction(b"p")).is_err()
            })
        });

        let end = state.offsets().log_end_offset;
        let committing = std::thread::spawn(move || commit(&producer, &orders, "v"));
        eventually(|| state.offsets().log_end_offset > end);
        // The renewal's record waits for the replicas for longer than `request.timeout.ms`.
        clock.advance(31_000);
        broker.coordinator().poll();
        let mut rival = Box::pin(store.producer_async("p"));
        if has_rival {
            assert!(rival.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        let committed = replicating(&store, || committing.join().expect("no panic"));
        assert_eq!(committed.map_err(|error| error.is_fenced()), if has_rival { Err(true) } else { Ok(()) });
        if !has_rival {
            let epoch = block_on(broker.describe_transaction(b"p"))?.producer().producer_epoch;
            assert_eq!(
                epoch, 2,
                "the attempt that timed out had epoch 0, the next 1, and the commit adds one"
            );
        }
    }
    Ok(())
}

#[test]
fn a_warm_follower_completes_a_prepared_commit() -> Outcome {
    let open = || with_orders(in_memory().replicated().durability(Durability::PageCache));
    let ((old, orders), (new, copy)) = (open()?, open()?);
    let (broker, partitions) = (old.broker(), lead(&old, 1)?);
    let append = |number, producer| {
        block_on(broker.append(&orders.partition(number)?, &mut batch(producer, "k", "v"), Some((b"p", V2))))
    };
    let producer = replicating(&old, || init(&broker, b"p"))?;
    replicating(&old, || append(0, producer).and_then(block_on))?;
    let pending = replicating(&old, || append(1, producer))?;
    assert!(matches!(partitions[1].truncate_to(Offset(0)), Err(StoreError::NotFollower(_))));
    partitions[..2].iter().try_for_each(Partition::become_follower)?;
    partitions[1].truncate_to(Offset(0))?;
    assert_eq!(
        (code(block_on(pending)), code(append(0, producer)), code(partitions[0].become_leader(0))),
        (NOT_LEADER_OR_FOLLOWER, NOT_LEADER_OR_FOLLOWER, INVALID_CONFIG)
    );
    replicating(&old, || block_on(broker.end_transaction(b"p", producer, true, V2)))?;

    for (from, to) in partitions.iter().zip(new.broker().partitions()) {
        to.reset(Offset(0))?;
        to.append_as_follower(&from.log().read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true)?.bytes)?;
        acknowledge(&to);
    }
    eventually(|| new.metrics().standby_lag == 0);
    assert_eq!(
        (new.metrics().ids, code(init(&new.broker(), b"p")), values(&copy, 0).len()),
        (1, NOT_COORDINATOR, 0)
    );
    lead(&new, 2)?;
    assert!(replicating(&new, || copy.wait(0, 0, Duration::from_secs(60)))?);
    assert_eq!(values(&copy, 0), ["v"]);
    Ok(())
}

#[test]
fn metrics_describe_an_open_transaction_until_recovery_aborts_it() -> Outcome {
    let (storage, clock) = (CrashStorage::new(0), clock());
    let options = || {
        on(&storage)
            .clock(clock.clone())
            .set("transaction.abort.timed.out.transaction.cleanup.interval.ms", 9 * DAY_MS)
    };
    let (store, orders) = with_orders(options())?;
    let (broker, partition) = (store.broker(), orders.partition(0)?);
    let mut open = batch(init(&broker, b"secret")?, "k", "open");
    block_on(block_on(broker.append(&partition, &mut open, Some((b"secret", V2))))?)?;
    commit(&store.producer("p")?, &orders, "committed")?;
    eventually(|| store.metrics().marker_append.count() == 1);
    store.close()?;

    clock.advance(2500);
    let store = options().keep_open_transactions().open(DIR)?;
    eventually(|| store.metrics().partitions_ready == 1);
    let text = store.metrics().to_string();
    for line in [
        "ids 2",
        "load_records_total 6",
        "partition_load_seconds_count 1",
        "partition_load_seconds_bucket{le=\"100\"} 1",
        "open_transactions{state=\"Ongoing\"} 1",
        "oldest_open_transaction_seconds 2.5",
        "last_stable_offset_lag 3",
        "late_transactions 1",
    ] {
        assert!(text.contains(&format!("\ntxnlog_{line}\n")) && !text.contains("secret"), "{line}\n{text}");
    }
    store.close()?;
    let (store, orders) = with_orders(options())?;
    assert_eq!((store.metrics().ongoing, values(&orders, 0)), (0, vec!["committed".to_owned()]));
    Ok(())
}

#[test]
fn a_restart_loads_from_the_checkpoint_unless_it_is_disabled() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).set("redrive.checkpoint.min.bytes", 1).open(DIR)?;
    (0..20).try_for_each(|id| store.producer(&id.to_string()).map(drop))?;
    store.close()?;
    for (options, replayed) in [(on(&storage), 0), (on(&storage).set("redrive.checkpoint.enable", false), 20)]
    {
        let metrics = options.open(DIR)?.metrics();
        assert_eq!((metrics.ids, metrics.load_records, metrics.load_bytes > 0), (20, replayed, replayed > 0));
    }
    Ok(())
}

#[test]
fn a_commit_that_is_fenced_midway_ends_after_its_abort_markers() -> Outcome {
    let (store, orders) = with_orders(in_memory().replicated())?;
    let partitions = lead(&store, 1)?;
    let producer = replicating(&store, || store.producer("p"))?;
    let data_reaches = |end| {
        eventually(|| {
            acknowledge(&partitions[2]);
            partitions[..2].iter().all(|partition| partition.log().log_end_offset() == Offset(end))
        })
    };
    let (sender, probe) = mpsc::channel();
    let committing = std::thread::spawn(move || {
        sender.send(ThreadProbe::current()).expect("a receiver");
        commit(&producer, &orders, "v")
    });
    data_reaches(1);
    let other = store.clone();
    let fencing = std::thread::spawn(move || other.producer("p"));
    data_reaches(2);
    partitions[..2].iter().try_for_each(|partition| partition.set_high_watermark(Offset(1)))?;
    probe.recv()?.wait_until_blocked();
    assert!(!committing.is_finished());
    replicating(&store, || fencing.join().expect("no panic"))?;
    assert!(committing.join().expect("no panic").is_err_and(|error| error.is_fenced()));
    Ok(())
}

fn replicate(partition: &Partition, epoch: i32, values: &[&str]) -> Outcome {
    let mut batch = BatchBuilder::new(partition.offsets().log_end_offset);
    for value in values {
        batch.push(&NewRecord { timestamp: 1, value: Some(value.as_bytes()), ..NewRecord::default() })?;
    }
    Ok(partition.append_as_follower(&batch.leader_epoch(epoch).build()?)?)
}

#[test]
fn truncating_inside_a_batch_removes_it_and_its_acknowledgement() -> Outcome {
    let (_store, orders) = with_orders(in_memory().replicated().durability(Durability::PageCache))?;
    let partition = orders.partition(0)?;
    replicate(&partition, 1, &["kept"])?;
    replicate(&partition, 1, &["a", "b", "c"])?;
    acknowledge(&partition);
    partition.truncate_to(Offset(3))?;
    replicate(&partition, 2, &["new"])?;
    assert_eq!(values(&orders, 0), ["kept"]);
    acknowledge(&partition);
    assert_eq!(values(&orders, 0), ["kept", "new"]);
    Ok(())
}

#[test]
fn an_unsynced_replica_writes_leader_epochs_after_the_append() -> Outcome {
    let (dir, crashed, clock) = (tempfile::tempdir()?, tempfile::tempdir()?, clock());
    let options = eager().replicated().durability(Durability::PageCache).clock(clock.clone());
    let store = options.clone().open(&dir)?;
    let partition = store.topic("orders", TopicConfig::partitions(1))?.partition(0)?;
    let (log, copy) = (partition.log(), crashed.path().join("orders-0"));
    let stored =
        || std::fs::read_to_string(log.directory().join("leader-epoch-checkpoint")).unwrap_or_default();
    replicate(&partition, 1, &["a"])?;
    log.flush(Offset(1))?;
    replicate(&partition, 3, &["b"])?;
    assert_eq!(stored(), "0\n1\n1 0\n");

    std::fs::create_dir(&copy)?;
    for name in ["leader-epoch-checkpoint", "00000000000000000000.log"] {
        std::fs::copy(log.directory().join(name), copy.join(name))?;
    }
    assert_eq!(
        options.open(&crashed)?.broker().partition("orders", 0)?.log().leader_epochs(),
        log.leader_epochs()
    );

    eventually(|| {
        clock.advance(1000);
        stored() == "0\n2\n1 0\n3 1\n"
    });
    // Recovery could not rebuild an epoch that decreases.
    replicate(&partition, 2, &["c"])?;
    assert_eq!(stored(), "0\n2\n1 0\n2 2\n");
    replicate(&partition, 4, &["d"])?;
    partition.truncate_to(Offset(3))?;
    store.close()?;
    assert_eq!(stored(), "0\n2\n1 0\n2 2\n");
    Ok(())
}
