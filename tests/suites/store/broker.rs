//! The broker API, and metrics.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::TransactionVersion::{V0, V2};
use redrive::coordinator::{Clock, PartitionSet};
use redrive::durability::Durability;
use redrive::internals::SteppedCoordinator;
use redrive::log::ReadUpTo;
use redrive::producer_state::Isolation::ReadCommitted;
use redrive::store::{Partition, StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::types::Offset;
use redrive_tests::thread_probe::ThreadProbe;

use super::protocol::{
    CORRUPT_MESSAGE, INVALID_CONFIG, INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE, NO_ERROR, NOT_COORDINATOR,
    NOT_LEADER_OR_FOLLOWER, TRANSACTION_ABORTABLE, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::replication::{acknowledge, lead, replicating};
use super::support::{
    COMMIT, DAY_MS, DIR, Outcome, append_as_client, batch, clock, commit, eager, eventually, in_memory, init,
    on, poll_once, values, with_orders,
};

// Indexes into the partitions of a store with `orders`, as `lead` returns them.
const ORDERS_0: usize = 0;
const ORDERS_1: usize = 1;
const STATE_0: usize = 2;

fn code<T>(result: Result<T, StoreError>) -> i16 {
    result.err().map_or(NO_ERROR, |error| error.error_code())
}

#[test]
fn appends_are_verified_in_both_protocols() -> Outcome {
    for version in [V0, V2] {
        let (store, orders) = with_orders(in_memory())?;
        let broker = store.broker();
        let partition = orders.partition(0)?;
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

        // A batch without its transactional id, an unknown partition, and bytes that are no batch.
        assert_eq!(code(append(None)), INVALID_TXN_STATE);
        assert_eq!(code(add(9)), UNKNOWN_TOPIC_OR_PARTITION);
        assert_eq!(code(partition.append(&mut [0; 5], None)), CORRUPT_MESSAGE);

        // Only transaction version 2 adds the partition with its first batch.
        if version == V0 {
            assert_eq!(code(append(id)), TRANSACTION_ABORTABLE);
            add(0)?;
        }
        assert!(!append(id)?.is_duplicate);
        assert!(append(id)?.is_duplicate);

        // An application's commit does not wait for this open transaction.
        commit(&store.producer("other")?, &orders, "second")?;
        assert!(values(&orders, 0).is_empty());

        block_on(broker.end_transaction(b"p", producer, COMMIT, version))?;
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
    let steps = [
        // Ongoing.
        ([0, 0, 2], STATE_0),
        // The records.
        ([1, 1, 2], ORDERS_0),
        ([1, 1, 2], ORDERS_1),
        // PrepareCommit.
        ([1, 1, 3], STATE_0),
        // The markers.
        ([2, 2, 3], ORDERS_0),
        ([2, 2, 3], ORDERS_1),
    ];
    for (expected, next) in steps {
        eventually(|| ends() == expected);
        eventually(|| announced.lock().expect("a lock").remove(partitions[next].topic_partition()));
        // No event shows that a step was not taken. The pause only gives a premature one time to appear.
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(ends(), expected);
        assert!(!committing.is_finished());
        acknowledge(&partitions[next]);
    }

    // The commit does not wait for the replication of CompleteCommit.
    committing.join().expect("no panic")?;
    eventually(|| ends() == [2, 2, 4]);
    Ok(())
}

#[test]
fn a_producer_whose_renewal_times_out_is_fenced_only_by_a_rival() -> Outcome {
    for has_rival in [false, true] {
        let clock = clock();
        let (store, orders) = with_orders(in_memory().replicated().clock(clock.clone()))?;
        let state = lead(&store, 1)?.remove(STATE_0);
        let producer = replicating(&store, || store.producer("p"))?;
        let broker = store.broker();

        // The id expires, so the next commit has to renew it.
        clock.advance(8 * DAY_MS);
        replicating(&store, || {
            eventually(|| {
                SteppedCoordinator::of(&broker).run_maintenance();
                block_on(broker.describe_transaction(b"p")).is_err()
            })
        });

        let end = state.offsets().log_end_offset;
        let committing = std::thread::spawn(move || commit(&producer, &orders, "v"));
        eventually(|| state.offsets().log_end_offset > end);
        // The renewal's record waits for the replicas for longer than `request.timeout.ms`.
        clock.advance(31_000);
        SteppedCoordinator::of(&broker).poll();

        let mut rival = Box::pin(store.producer_async("p"));
        if has_rival {
            assert!(poll_once(rival.as_mut()).is_pending());
        }

        let committed = replicating(&store, || committing.join().expect("no panic"));
        if has_rival {
            assert!(committed.is_err_and(|error| error.is_fenced()));
        } else {
            committed?;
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
    let (old, orders) = open()?;
    let (new, copy) = open()?;
    let broker = old.broker();
    let partitions = lead(&old, 1)?;
    let append = |number, producer| {
        block_on(broker.append(&orders.partition(number)?, &mut batch(producer, "k", "v"), Some((b"p", V2))))
    };

    let producer = replicating(&old, || init(&broker, b"p"))?;
    replicating(&old, || append(0, producer).and_then(block_on))?;
    let pending = replicating(&old, || append(1, producer))?;
    assert!(matches!(partitions[ORDERS_1].truncate_to(Offset(0)), Err(StoreError::NotFollower(_))));

    // The old store stops leading `orders`. It can still decide the commit, but cannot write the markers.
    partitions[..=ORDERS_1].iter().try_for_each(Partition::become_follower)?;
    partitions[ORDERS_1].truncate_to(Offset(0))?;
    assert_eq!(code(block_on(pending)), NOT_LEADER_OR_FOLLOWER);
    assert_eq!(code(append(0, producer)), NOT_LEADER_OR_FOLLOWER);
    assert_eq!(code(partitions[ORDERS_0].become_leader(0)), INVALID_CONFIG);
    replicating(&old, || block_on(broker.end_transaction(b"p", producer, COMMIT, V2)))?;

    // The new store copies the logs, and loads the id while it is a follower.
    for (from, to) in partitions.iter().zip(new.broker().partitions()) {
        to.reset(Offset(0))?;
        to.append_as_follower(&from.log().read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true)?.bytes)?;
        acknowledge(&to);
    }
    eventually(|| new.metrics().standby_lag == 0);
    assert_eq!(new.metrics().ids, 1);
    assert_eq!(code(init(&new.broker(), b"p")), NOT_COORDINATOR);
    assert_eq!(values(&copy, 0).len(), 0);

    lead(&new, 2)?;
    assert!(replicating(&new, || copy.wait(0, 0, Duration::from_secs(60)))?);
    assert_eq!(values(&copy, 0), ["v"]);
    Ok(())
}

#[test]
fn metrics_describe_an_open_transaction_until_recovery_aborts_it() -> Outcome {
    let storage = CrashStorage::new(0);
    let clock = clock();
    let options = || {
        on(&storage)
            .clock(clock.clone())
            .set("transaction.abort.timed.out.transaction.cleanup.interval.ms", 9 * DAY_MS)
    };
    let (store, orders) = with_orders(options())?;

    let broker = store.broker();
    let partition = orders.partition(0)?;
    let mut open = batch(init(&broker, b"secret")?, "k", "open");
    append_as_client(&broker, &partition, &mut open, b"secret", V2)?;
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
        assert!(text.contains(&format!("\ntxnlog_{line}\n")), "{line}\n{text}");
        assert!(!text.contains("secret"), "{line}\n{text}");
    }

    store.close()?;

    // Without `keep_open_transactions`, the open aborts the transaction.
    let (store, orders) = with_orders(options())?;
    assert_eq!(store.metrics().ongoing, 0);
    assert_eq!(values(&orders, 0), ["committed"]);
    Ok(())
}

#[test]
fn a_restart_loads_from_the_checkpoint_unless_it_is_disabled() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = on(&storage).set("redrive.checkpoint.min.bytes", 1).open(DIR)?;
    for id in 0..20 {
        store.producer(&id.to_string())?;
    }
    store.close()?;

    for (options, replayed) in [(on(&storage), 0), (on(&storage).set("redrive.checkpoint.enable", false), 20)]
    {
        let metrics = options.open(DIR)?.metrics();
        assert_eq!(metrics.ids, 20);
        assert_eq!(metrics.load_records, replayed);
        assert_eq!(metrics.load_bytes > 0, replayed > 0);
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
            acknowledge(&partitions[STATE_0]);
            partitions[..=ORDERS_1].iter().all(|partition| partition.log().log_end_offset() == Offset(end))
        })
    };

    let (sender, probe) = mpsc::channel();
    let committing = std::thread::spawn(move || {
        sender.send(ThreadProbe::current()).expect("a receiver");
        commit(&producer, &orders, "v")
    });
    data_reaches(1);

    // The records are written but not replicated when a new producer aborts the transaction.
    let other = store.clone();
    let fencing = std::thread::spawn(move || other.producer("p"));
    data_reaches(2);

    // Now the records are replicated, but the markers are not.
    for partition in &partitions[..=ORDERS_1] {
        partition.set_high_watermark(Offset(1))?;
    }
    probe.recv()?.wait_until_blocked();
    assert!(!committing.is_finished());

    replicating(&store, || fencing.join().expect("no panic"))?;
    assert!(committing.join().expect("no panic").is_err_and(|error| error.is_fenced()));
    Ok(())
}

/// Appends one batch, as if it were fetched from the leader of `epoch`.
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
    let dir = tempfile::tempdir()?;
    let crashed = tempfile::tempdir()?;
    let clock = clock();
    let options = eager().replicated().durability(Durability::PageCache).clock(clock.clone());
    let store = options.clone().set("log.flush.offset.checkpoint.interval.ms", 10).open(&dir)?;
    clock.advance(DAY_MS);
    let partition = store.topic("orders", TopicConfig::partitions(1))?.partition(0)?;
    let log = partition.log();
    let copy = crashed.path().join("orders-0");
    // The file has its version, the number of epochs, and then each epoch with its start offset.
    let stored =
        || std::fs::read_to_string(log.directory().join("leader-epoch-checkpoint")).unwrap_or_default();

    replicate(&partition, 1, &["a"])?;
    log.flush(Offset(1))?;
    replicate(&partition, 3, &["b"])?;

    // The file waits for a marker re-drive to end. Its thread has meanwhile written the high watermark.
    partition.set_high_watermark(Offset(2))?;
    let elected_ms = clock.now_ms();
    eventually(|| {
        clock.advance(i64::from(clock.now_ms() < elected_ms + 1000));
        let high_watermarks = std::fs::read_to_string(dir.path().join("replication-offset-checkpoint"));
        high_watermarks.is_ok_and(|text| text.contains("orders 0 2"))
    });
    assert_eq!(stored(), "0\n1\n1 0\n");

    // After a crash at this point, recovery finds epoch 3 in the log.
    std::fs::create_dir(&copy)?;
    for name in ["leader-epoch-checkpoint", "00000000000000000000.log"] {
        std::fs::copy(log.directory().join(name), copy.join(name))?;
    }
    assert_eq!(
        options.open(&crashed)?.broker().partition("orders", 0)?.log().leader_epochs(),
        log.leader_epochs()
    );

    // Otherwise, a background task writes the file.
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

#[test]
fn a_client_gets_a_transactional_id_only_from_a_store_that_keeps_open_transactions() -> Outcome {
    let request = redrive::InitProducerIdRequest::new(60_000);
    let plain = in_memory().open(DIR)?.broker();

    let refused = block_on(plain.init_producer_id(Some(b"billing"), &request)).expect_err("a refusal");
    assert!(refused.to_string().contains("StoreOptions::keep_open_transactions"), "{refused}");
    assert!(block_on(plain.describe_transaction(b"billing")).is_err());

    // An idempotent producer has no transaction to lose.
    block_on(plain.init_producer_id(None, &request))?;
    let keeping = in_memory().keep_open_transactions().open(DIR)?.broker();
    block_on(keeping.init_producer_id(Some(b"billing"), &request))?;
    Ok(())
}
