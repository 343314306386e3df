//! What a producer can rely on: fencing, visibility, offsets, and that a commit accepts what was sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use redrive::batch::{BatchBuilder, BatchFrame, NewRecord};
use redrive::internals::SteppedCoordinator;
use redrive::transaction_log::TransactionState;
use redrive::{Clock, CoordinatorError, Durability, Offset, ReadUpTo, StoreError, TopicConfig, block_on};

use super::replication::{acknowledge, acknowledge_all, lead, replicating};
use super::support::{
    DAY_MS, DIR, Outcome, START_MS, clock, commit, eventually, in_memory, init, values, with_clock_jumps,
    with_orders,
};

/// Bytes that no codec can compress.
fn noise(len: usize, mut state: u64) -> Vec<u8> {
    let byte = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    (0..len).map(byte).collect()
}

#[test]
fn a_replaced_producer_stays_fenced_after_its_id_expires() -> Outcome {
    let clock = clock();
    let (store, orders) = with_orders(with_clock_jumps(in_memory(), &clock))?;
    let old = store.producer("p")?;
    let new = store.producer("p")?;
    let before_client = store.producer("q")?;
    init(&store.broker(), b"q")?;

    eventually(|| {
        clock.advance(8 * DAY_MS);
        SteppedCoordinator::of(&store.broker()).run_maintenance();
        [b"p", b"q"].iter().all(|id| block_on(store.broker().describe_transaction(*id)).is_err())
    });

    for replaced in [&old, &before_client] {
        assert!(commit(replaced, &orders, "old").is_err_and(|error| error.is_fenced()));
    }
    commit(&new, &orders, "new")?;
    assert_eq!(values(&orders, 0), ["new"]);
    Ok(())
}

/// Jumps by two hours, forwards or backwards, at every seventh reading.
struct Jumping(AtomicI64);

impl Clock for Jumping {
    fn now_ms(&self) -> i64 {
        START_MS + self.0.fetch_add(1, Ordering::Relaxed) / 7 % 2 * 7_200_000
    }
}

#[test]
fn steps_of_the_clock_fail_no_commit() -> Outcome {
    let (store, orders) = with_orders(in_memory().clock(Arc::new(Jumping(AtomicI64::new(0)))))?;
    for round in 0..40 {
        let value = "x".repeat(if round % 10 == 0 { 200_000 } else { 1 });
        commit(&store.producer("p")?, &orders, &value)?;
    }
    assert_eq!(values(&orders, 1).len(), 40);
    Ok(())
}

#[test]
fn a_replicated_commit_that_times_out_is_aborted_and_its_producer_continues() -> Outcome {
    let clock = clock();
    let (store, orders) =
        with_orders(in_memory().replicated().durability(Durability::PageCache).clock(clock.clone()))?;
    let partitions = lead(&store, 1)?;
    let [_, orders_1, state] = &partitions[..] else { panic!("{partitions:?}") };

    std::thread::scope(|scope| {
        let committing = scope.spawn(|| {
            let producer = store.producer("p")?;
            let timed_out = commit(&producer, &orders, "aborted");
            assert!(
                matches!(timed_out, Err(StoreError::Coordinator(CoordinatorError::TransactionAbortable))),
                "{timed_out:?}"
            );
            commit(&producer, &orders, "kept")
        });

        // `orders` is not replicated until the ABORT marker has followed the first commit's record.
        eventually(|| {
            let broker = store.broker();
            let end = orders_1.offsets().log_end_offset;
            let has_only_record = end == Offset(1);
            let has_marker = end > Offset(1);

            if has_only_record {
                if broker.coordinator().describe("", b"p").is_ok_and(|id| id.pending_state().is_none()) {
                    // This exceeds the transaction's timeout.
                    clock.advance(61_000);
                }
                SteppedCoordinator::of(&broker).run_maintenance();
            }

            let replicated = if has_marker { &partitions[..] } else { std::slice::from_ref(state) };
            replicated.iter().for_each(acknowledge);
            committing.is_finished()
        });
        committing.join().expect("no panic")
    })?;

    assert_eq!(values(&orders, 0), ["kept"]);
    Ok(())
}

#[test]
fn commits_are_visible_on_return_beside_large_ones_and_retention() -> Outcome {
    let store = in_memory().open(DIR)?;
    let config = TopicConfig::partitions(2).set("segment.bytes", 70_000).set("retention.bytes", 1);
    let orders = &store.topic("orders", config.set("file.delete.delay.ms", 0))?;
    let is_visible = |partition, offset| {
        orders.partition(partition).is_ok_and(|found| found.offsets().last_stable_offset.0 > offset)
    };

    std::thread::scope(|scope| {
        let run = |id: &'static str, records, size, rounds| {
            let producer = store.producer(id).expect("a producer");
            scope.spawn(move || {
                for _ in 0..rounds {
                    let mut txn = producer.begin()?;
                    for number in 0..records {
                        txn.send(orders, number % 2, "key", vec![0; size])?;
                    }
                    let offsets = txn.commit_with_offsets()?;

                    assert!((0..2).all(|partition| {
                        offsets.get(orders, partition).all(|offset| is_visible(partition, offset))
                    }));
                    assert!(is_visible(0, orders.append(0, "key", "plain")?));
                }
                Ok(())
            })
        };

        let threads = [run("large", 12, 66_000, 6), run("larger", 20, 66_000, 4), run("small", 2, 10, 60)];
        threads
            .into_iter()
            .try_for_each(|thread| -> Result<(), StoreError> { thread.join().expect("no panic") })
    })?;
    Ok(())
}

#[test]
fn a_new_producer_sees_the_last_transaction_of_its_id() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let other = store.producer("other")?;
    let mut committed = 0;
    for _ in 0..10 {
        let mut large = other.begin()?;
        let mut small = store.producer("p")?.begin()?;
        for _ in 0..5 {
            large.send(&orders, 0, "key", [b'x'; 70_000])?;
        }
        small.send(&orders, 0, "key", "small")?;

        // The large commit hides the small one for a while. The new producer either fences the small one or sees it.
        let large = large.commit_async();
        let small = small.commit_async();
        store.producer("p")?;
        let seen = values(&orders, 0).iter().filter(|value| *value == "small").count();
        committed += usize::from(block_on(small).is_ok());
        assert_eq!(seen, committed);
        block_on(large)?;
    }
    Ok(())
}

#[test]
fn a_commit_returns_the_offsets_that_readers_see() -> Outcome {
    let store = in_memory().open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(3).set("max.message.bytes", 200))?;
    assert_eq!([orders.append(0, "key", "plain")?, orders.append_record(0, &NewRecord::default())?], [0, 1]);

    let mut txn = store.producer("p")?.begin()?;
    for number in 0..20 {
        txn.send(&orders, number % 2, "key", "value")?;
    }
    let offsets = block_on(txn.commit_with_offsets_async())?;

    for (partition, skipped) in [(0, 2), (1, 0), (2, 0)] {
        let read =
            orders.read_committed(partition, ..)?.flatten().skip(skipped).map(|record| record.offset());
        assert!(offsets.get(&orders, partition).eq(read));
    }
    assert_eq!(offsets.get(&orders, 1).count(), 10);
    Ok(())
}

#[test]
fn the_largest_incompressible_record_that_send_accepts_is_committed_with_any_codec() -> Outcome {
    let clock = clock();
    let store = in_memory().clock(clock.clone()).open(DIR)?;
    for (number, codec) in (0..).zip(["uncompressed", "gzip", "snappy", "lz4", "zstd"]) {
        let config = TopicConfig::partitions(1).set("compression.type", codec).set("max.message.bytes", 5000);
        let topic = store.topic(codec, config)?;
        let mut txn = store.producer("p")?.begin()?;

        let value = noise(5000, number);
        let len =
            (0..5000).rfind(|len| txn.send(&topic, 0, "", &value[..*len]).is_ok()).ok_or("no length")?;
        txn.send(&topic, 0, "", [0; 4000])?;

        // Neither a later setting nor a step of the clock takes the acceptance back.
        store.topic(codec, TopicConfig::partitions(1).set("max.message.bytes", 100))?;
        clock.advance(-DAY_MS);
        txn.commit()?;

        let records = topic.read_committed(0, ..)?.collect::<Result<Vec<_>, _>>()?;
        assert_eq!([records[0].value(), records[1].value()], [Some(&value[..len]), Some(&[0; 4000][..])]);
        let stored = topic.partition(0)?.log().size();
        assert_eq!(stored < 6000, codec != "uncompressed", "{codec}: {stored}");
    }
    Ok(())
}

#[test]
fn batches_have_the_bytes_that_the_builder_gives_them() -> Outcome {
    let (store, orders) = with_orders(in_memory().clock(clock()))?;
    let mut txn = store.producer("p")?.begin()?;

    // The expected batches, each with the number of its first record. The records vary the length of every field.
    let mut expected = Vec::new();
    let mut first = 0;
    let mut batch = BatchBuilder::new(Offset(0));
    for number in 0..200 {
        let bytes = noise(number * number % 300, number as u64);
        let time = (number as i64).pow(5) * 7 % START_MS;
        let headers = [(&bytes[..number % 3 * bytes.len() / 2], (number % 2 == 0).then_some(&bytes[..])); 3];
        let key = (number % 5 > 0).then_some(&bytes[..]);
        let value = (number % 7 > 0).then_some(&bytes[..]);
        let record = NewRecord {
            timestamp: if number == 0 { 1 << 20 } else { 1 + time },
            key,
            value,
            headers: &headers[..number % 4],
        };

        txn.send_record(&orders, 0, &record)?;
        // A transaction starts a new batch after 8 KiB.
        if number > 0 && batch.build()?.len() >= 8 << 10 {
            expected.push((first, batch));
            first = number as i32;
            batch = BatchBuilder::new(Offset(number as i64));
        }
        batch.push(&record)?;
    }
    expected.push((first, batch));
    txn.commit()?;

    assert!(expected.len() > 2);
    for (first, mut batch) in expected {
        let read = orders.partition(0)?.log().read(Offset(first.into()), 1, ReadUpTo::LogEnd, true)?;
        let (frame, _) = BatchFrame::parse(&read.bytes)?;
        batch.producer(frame.producer_id(), 0, first).transactional().leader_epoch(0);
        assert!(read.bytes[..] == batch.build()?, "offset {first}");
    }
    Ok(())
}

#[test]
fn a_commit_that_times_out_and_then_finds_a_newer_producer_is_not_reported_as_uncommitted() -> Outcome {
    /// Stops the thread named `committing` when it reads the time.
    #[derive(Debug, Default)]
    struct Stopping {
        step_ms: AtomicI64,
        stops: AtomicBool,
        has_stopped: AtomicBool,
    }
    impl Clock for Stopping {
        fn now_ms(&self) -> i64 {
            if std::thread::current().name() == Some("committing") && self.stops.load(Ordering::SeqCst) {
                self.has_stopped.store(true, Ordering::SeqCst);
                eventually(|| !self.stops.load(Ordering::SeqCst));
            }
            START_MS + self.step_ms.load(Ordering::SeqCst)
        }
    }

    let clock = Arc::new(Stopping::default());
    let (store, orders) =
        with_orders(in_memory().replicated().durability(Durability::PageCache).clock(clock.clone()))?;
    let partitions = lead(&store, 1)?;
    let describe = || store.broker().coordinator().describe("", b"p").ok();

    let result = std::thread::scope(|scope| -> Outcome<_> {
        let thread = std::thread::Builder::new().name("committing".to_owned());
        let committing = thread.spawn_scoped(scope, || commit(&store.producer("p")?, &orders, "once"))?;

        // Replicate everything before the decision, but not the decision.
        eventually(|| {
            let ends = Vec::from_iter(partitions.iter().map(|partition| partition.offsets().log_end_offset));
            let is_deciding =
                describe().and_then(|id| id.pending_state()) == Some(TransactionState::PrepareCommit);
            if !is_deciding {
                for (partition, end) in partitions.iter().zip(ends) {
                    let _ = partition.set_high_watermark(end);
                }
            }
            is_deciding
        });

        // The decision times out, and the committing thread stops before it can try again.
        clock.stops.store(true, Ordering::SeqCst);
        eventually(|| {
            // The request's deadline may be set only now, so one step would not be sure to pass it.
            clock.step_ms.fetch_add(1000, Ordering::SeqCst);
            SteppedCoordinator::of(&store.broker()).run_maintenance();
            clock.has_stopped.load(Ordering::SeqCst)
        });

        // The newer producer takes the id at once, but returns only after the commit.
        let newer = scope.spawn(|| store.producer("p"));
        eventually(|| {
            acknowledge_all(&store);
            describe().is_some_and(|id| id.state() == TransactionState::Empty)
        });
        clock.stops.store(false, Ordering::SeqCst);
        replicating(&store, || drop(newer.join().expect("no panic")));
        Ok(replicating(&store, || committing.join().expect("no panic")))
    })?;

    assert_eq!(values(&orders, 1), ["once"]);
    assert!(
        matches!(result, Err(StoreError::Coordinator(CoordinatorError::CoordinatorNotAvailable))),
        "{result:?}"
    );
    Ok(())
}
