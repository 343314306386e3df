//! `Producer::transact`: retries, their bound, shared syncs and priority.

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use redrive::batch::{EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::testing::CrashStorage;
use redrive::{
    Clock, EndedTransaction, Result, StoreError, SystemClock, TopicConfig, TopicPartition, Transaction,
    block_on,
};

use super::hooked::hooked;
use super::shop::{JournalSyncs, Shop, assert_conflict};
use super::support::{Outcome, eventually};

/// Runs a future's closure and starts its commit.
fn start<F: Future>(future: F) -> std::pin::Pin<Box<F>> {
    let mut future = Box::pin(future);
    assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    future
}

#[test]
fn a_conflict_runs_the_closure_again_and_only_its_last_run_is_committed() -> Outcome {
    let shop = Shop::new()?;
    let mut runs = 0;
    let sum = shop.producer()?.transact(|txn| {
        runs += 1;
        shop.put(txn, &format!("run-{runs}"), "1")?;
        let sum = shop.add(txn, "x", 1)?;
        if runs == 1 {
            shop.set(&[("x", "50")])?;
        }
        Ok::<_, StoreError>(sum)
    })?;
    assert_eq!((sum, runs, shop.table.len()?), (51, 2, 3));
    Ok(())
}

#[test]
fn an_error_of_the_closure_writes_nothing_and_is_returned_only_if_its_reads_hold() -> Outcome {
    let shop = Shop::new()?;
    let mut runs = 0;
    let result: Outcome = shop.producer()?.transact(|txn| {
        runs += 1;
        let left = shop.add(txn, "x", -100)?;
        if runs == 1 {
            shop.set(&[("x", "30")])?;
        }
        Err(format!("{left} left").into())
    });
    assert_eq!(result.map_err(|error| error.to_string()), Err("-70 left".to_owned()));
    assert_eq!(shop.values(), ["30", "20"]);
    Ok(())
}

#[test]
fn a_closure_that_commits_against_itself_ends_with_the_conflict_and_blocks_no_commit_for_good() -> Outcome {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    let mut runs = 0;
    let result = producer.transact(|txn| {
        runs += 1;
        shop.add(txn, "x", 1)?;
        if runs == 4 {
            // It has priority now, so this waits for the lease.
            producer.transact(|inner| shop.add(inner, "x", 100)).map(drop)
        } else {
            block_on(shop.stock.append_async(0, "x", "0")).map(drop)
        }
    });
    assert_conflict(result, "x");
    assert_eq!(runs, 9);
    assert_eq!(producer.transact(|txn| shop.add(txn, "x", 1))?, 1);
    Ok(())
}

#[test]
fn updates_of_one_key_share_a_batch() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let producers = (0..9).map(|_| shop.producer()).collect::<Result<Vec<_>>>()?;
    let increment = |index: usize| start(producers[index].transact_async(|txn| shop.add(txn, "x", 1)));
    let gate = syncs.gate.lock().expect("a gate");
    let first = syncs.after_next(|| increment(0));
    let others = Vec::from_iter((1..9).map(increment));
    // Only `transact` sees them.
    assert_eq!(shop.get(&mut producers[0].begin()?, "x")?, "10");
    drop(gate);
    let sums = [first].into_iter().chain(others).map(block_on).collect::<Result<Vec<_>>>()?;
    assert_eq!(sums, [11, 12, 13, 14, 15, 16, 17, 18, 19]);
    // The records of one batch of commits precede all its markers.
    let offsets = shop.stock.read_committed(0, ..)?.map(|record| Ok(record?.offset()));
    assert_eq!(offsets.collect::<Result<Vec<_>>>()?, [0, 2, 4, 5, 6, 7, 8, 9, 10, 11]);
    Ok(())
}

#[test]
fn a_run_that_has_read_from_a_commit_which_then_conflicts_is_repeated() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let (writer, reader) = (shop.producer()?, shop.producer()?);
    let mut blind = shop.begin()?;
    shop.put(&mut blind, "x", "50")?;
    let mut seen = Vec::new();
    let gate = syncs.gate.lock().expect("a gate");
    let blind = syncs.after_next(|| blind.commit_async());
    let doomed = start(writer.transact_async(|txn| shop.add(txn, "x", 1)));
    let reading = start(reader.transact_async(|txn| shop.get(txn, "x").inspect(|x| seen.push(x.clone()))));
    drop(gate);
    block_on(blind)?;
    assert_eq!(block_on(reading)?, "50");
    assert_eq!(seen, ["11", "50"]);
    assert_eq!(block_on(doomed)?, 51);
    Ok(())
}

#[test]
fn a_run_that_has_read_from_a_commit_which_its_log_then_rejects_is_repeated() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let (writer, reader) = (shop.producer()?, shop.producer()?);
    let notes = shop.store.topic("notes", TopicConfig::partitions(1))?;
    let mut blocker = shop.begin()?;
    shop.put(&mut blocker, "b", "1")?;
    // A stray marker with a higher epoch makes that partition reject the writer's records.
    let producer_id = block_on(shop.store.broker().describe_transaction(b"clerk-1"))?.producer().producer_id;
    let end = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
    let stray = EndedTransaction {
        marker: TransactionMarker { producer_id, producer_epoch: 100, end },
        transaction_version: 2,
        partitions: vec![TopicPartition::new("notes", 0)],
    };
    assert_eq!(block_on(shop.store.broker().write_markers(&[stray])), [[0]]);
    let mut seen = Vec::new();

    let gate = syncs.gate.lock().expect("a gate");
    let blocker = syncs.after_next(|| blocker.commit_async());
    let rejected = start(writer.transact_async(|txn| {
        txn.send(&notes, 0, "note", "1")?;
        shop.add(txn, "x", 1)
    }));
    let dependent = start(reader.transact_async(|txn| shop.add(txn, "x", 5).inspect(|sum| seen.push(*sum))));
    drop(gate);
    block_on(blocker)?;
    let result = block_on(rejected);
    assert!(matches!(result, Err(StoreError::Rejected(_))), "{result:?}");
    assert_eq!(block_on(dependent)?, 15);
    assert_eq!(seen, [16, 15]);
    Ok(())
}

#[test]
fn a_value_whose_sync_fails_is_never_returned() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let (writer, reader) = (shop.producer()?, shop.producer()?);
    let mut gate = syncs.gate.lock().expect("a gate");
    let writing = syncs.after_next(|| start(writer.transact_async(|txn| shop.add(txn, "x", 1))));
    let reading = start(reader.transact_async(|txn| shop.get(txn, "x").inspect(|x| assert_eq!(x, "11"))));
    *gate = Some(ErrorKind::Other);
    drop(gate);
    assert!(block_on(writing).is_err_and(|error| !error.is_conflict()));
    assert!(block_on(reading).is_err_and(|error| !error.is_conflict()));
    Ok(())
}

#[test]
fn no_thread_starves_on_a_hot_key() -> Outcome {
    let shop = Shop::new()?;
    let shared = shop.producer()?;
    thread::scope(|scope| {
        for number in 0..12 {
            let (shop, shared) = (&shop, &shared);
            scope.spawn(move || {
                let producer = if number < 4 { shared.clone() } else { shop.producer().expect("a producer") };
                let increment = |txn: &mut Transaction| {
                    let sum = shop.add(txn, "x", 1);
                    thread::yield_now();
                    sum
                };
                for _ in 0..50 {
                    match number % 2 {
                        0 => producer.transact(increment),
                        _ => block_on(producer.transact_async(increment)),
                    }
                    .expect("an increment");
                }
            });
        }
    });
    assert_eq!(shop.values()[0], "610");
    Ok(())
}

#[test]
fn a_long_and_large_transaction_gets_through_beside_small_writers_of_every_kind() -> Outcome {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    let (own, updater) = (producer.clone(), shop.producer()?);
    let blind = shop.producer()?;
    let write = |producer: &redrive::Producer, key| {
        let mut txn = producer.begin()?;
        shop.put(&mut txn, key, "1").map(|()| txn)
    };
    let writers: [&(dyn Fn() -> Result<()> + Sync); 4] = [
        &|| updater.transact(|txn| shop.add(txn, "key-0", 1)).map(drop),
        &|| write(&blind, "key-1")?.commit(),
        &|| block_on(write(&own, "key-2")?.commit_async()),
        &|| shop.stock.append(1, "key-3", "1").map(drop),
    ];
    let is_done = AtomicBool::new(false);
    let (result, runs) = thread::scope(|scope| {
        for writer in writers {
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(SeqCst) {
                    writer().expect("a small write");
                }
            });
        }
        let mut runs = 0;
        let result = producer.transact(|txn| {
            runs += 1;
            (0..500).try_for_each(|number| shop.add(txn, &format!("key-{number}"), 1).map(drop))?;
            // The first three runs are certain to conflict.
            if runs <= 3 {
                shop.stock.append(1, "key-4", "0")?;
            }
            shop.pad(txn)
        });
        is_done.store(true, SeqCst);
        (result, runs)
    });
    result?;
    assert!(runs > 3);
    assert_eq!(shop.table.get("key-499")?.as_deref(), Some(&b"1"[..]));
    Ok(())
}

#[test]
fn a_future_that_is_dropped_while_it_waits_for_priority_leaves_the_producer_usable() -> Outcome {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    let has_conflicted = AtomicBool::new(false);
    for polls_after_conflicts in 0..6 {
        let mut runs = 0;
        has_conflicted.store(false, SeqCst);
        let mut future = pin!(producer.transact_async(|txn| {
            runs += 1;
            shop.get(txn, "y")?;
            has_conflicted.store(runs >= 3, SeqCst);
            block_on(shop.stock.append_async(1, "y", "0"))
        }));
        let mut poll = || assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        eventually(|| {
            poll();
            has_conflicted.load(SeqCst)
        });
        (0..polls_after_conflicts).for_each(|_| poll());
    }
    assert_eq!(producer.transact(|txn| shop.add(txn, "x", 1))?, 11);
    Ok(shop.store.close()?)
}

#[test]
fn an_update_gets_through_beside_appends_to_its_key_that_are_always_in_their_sync() -> Outcome {
    let shop = Shop::with(hooked(&CrashStorage::new(0), |call, path| {
        if call.starts_with("sync") && path.to_string_lossy().contains("redrive-journal") {
            thread::sleep(Duration::from_millis(3));
        }
        Ok(())
    }))?;
    let producer = shop.producer()?;
    let is_done = AtomicBool::new(false);
    let result = thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !is_done.load(SeqCst) {
                    shop.stock.append(0, "x", "0").expect("an append");
                }
            });
        }
        let update = |txn: &mut Transaction| {
            shop.get(txn, "x")?;
            // Long enough for an append in flight to end.
            thread::sleep(Duration::from_millis(5));
            shop.add(txn, "y", 1)
        };
        let result = (0..5).try_for_each(|_| producer.transact(update).map(drop));
        is_done.store(true, SeqCst);
        result
    });
    result?;
    assert_eq!(shop.values()[1], "25");
    Ok(())
}

#[test]
fn a_run_that_moves_a_pending_key_is_not_lost_to_a_later_write_of_the_same_value() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let writer = shop.producer()?;
    let mover = shop.producer()?;
    let mut blind = shop.begin()?;
    let timestamp = SystemClock.now_ms() + 60_000;
    let later = NewRecord { timestamp, key: Some(b"x"), value: Some(b"11"), headers: &[] };
    blind.send_record(&shop.stock, 0, &later)?;

    let gate = syncs.gate.lock().expect("a gate");
    let blind = syncs.after_next(|| blind.commit_async());
    let doomed = start(writer.transact_async(|txn| {
        shop.get(txn, "x")?;
        shop.put(txn, "x", "11")
    }));
    let moving = start(mover.transact_async(|txn| {
        assert_eq!(shop.get(txn, "x")?, "11");
        txn.send(&shop.stock, 1, "x", "moved")
    }));
    drop(gate);
    block_on(blind)?;
    drop(doomed);
    block_on(moving)?;
    assert_eq!(shop.values()[0], "moved");
    Ok(())
}
