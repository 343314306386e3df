//! `Producer::transact`: guarded scans, retries, their bound, and priority.
//!
//! A *guard* is a key or an offset that a transaction checks before a scan, and that every writer of the scanned data
//! changes. After three conflicts a transaction gets *priority*: other commits wait for it, for a limited time.

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use redrive::testing::CrashStorage;
use redrive::{Result, StoreError, Topic, TopicConfig, Transaction, block_on};
use redrive_tests::thread_probe::ThreadProbe;

use super::hooked::hooked;
use super::shop::{JournalSyncs, Shop, assert_conflict};
use super::support::{ABORT, LARGE_COMMIT_BYTES, Outcome, eventually, in_memory, poll_once, text, values};

/// Runs a future's closure and starts its commit.
fn start<F: Future>(future: F) -> std::pin::Pin<Box<F>> {
    let mut future = Box::pin(future);
    assert!(poll_once(future.as_mut()).is_pending());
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

    assert_eq!(sum, 51);
    assert_eq!(runs, 2);
    assert_eq!(shop.table.len()?, 3);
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
            // The outer transaction has priority now, so this commit waits until that expires.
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
fn every_read_after_a_guard_has_the_commit_that_wrote_the_guard() -> Outcome {
    #[derive(Debug, PartialEq)]
    struct Seen {
        new_guard: i64,
        stored_guard: String,
        table_len: usize,
        snapshot_len: usize,
        log_records: usize,
    }

    let (shop, syncs) = JournalSyncs::shop()?;
    let first = shop.producer()?;
    let second = shop.producer()?;
    let insert = |txn: &mut Transaction| {
        let guard = shop.add(txn, "x", 1)?;
        shop.put(txn, &format!("item-{guard}"), "")?;
        let record = shop.table.record("x")?.expect("the guard");
        Ok::<_, StoreError>(Seen {
            new_guard: guard,
            stored_guard: text(record.value()),
            table_len: shop.table.len()?,
            snapshot_len: shop.table.snapshot_all()?.len()?,
            log_records: values(&shop.stock, 1).len(),
        })
    };

    // The second transaction starts while the first waits for its sync.
    let gate = syncs.gate.lock().expect("a gate");
    let first = syncs.after_next(|| start(first.transact_async(insert)));
    let second = start(second.transact_async(insert));
    drop(gate);

    assert_eq!(
        block_on(first)?,
        Seen { new_guard: 11, stored_guard: "10".into(), table_len: 2, snapshot_len: 2, log_records: 1 }
    );
    assert_eq!(
        block_on(second)?,
        Seen { new_guard: 12, stored_guard: "11".into(), table_len: 3, snapshot_len: 3, log_records: 2 }
    );
    Ok(())
}

#[test]
fn a_guard_is_not_returned_while_its_commit_shows_in_only_one_of_its_topics() -> Outcome {
    type Guard = fn(&Shop, &mut Transaction) -> Result<()>;
    let guards: [Guard; 2] = [
        |shop, txn| shop.get(txn, "x").map(|x| assert_eq!(x, "11")),
        |shop, txn| txn.expect_no_records_from(&shop.stock, 0, 4),
    ];

    for guard in guards {
        let (announce_reader, announced_reader) = mpsc::channel();
        let pause = Arc::new(Mutex::new(None::<mpsc::Receiver<ThreadProbe>>));
        let armed = Arc::clone(&pause);
        let shop = Shop::with(in_memory().on_append(move |partition| {
            let announced = armed.lock().expect("a lock").take_if(|_| partition.topic == "items");
            if let Some(announced) = announced {
                // A correct reader waits for this commit.
                announced.recv_timeout(Duration::from_secs(60)).expect("a reader").wait_until_blocked();
            }
        }))?;

        let items = shop.store.topic("items", TopicConfig::partitions(1))?;
        let mut writer = shop.begin()?;
        let mut reader = shop.begin()?;
        shop.add(&mut writer, "x", 1)?;
        writer.send(&items, 0, "item", "new")?;

        // The commit pauses when it shows in `stock`, but not yet in `items`.
        *pause.lock().expect("a lock") = Some(announced_reader);
        let commit = writer.commit_async();
        eventually(|| shop.values()[0] == "11");

        announce_reader.send(ThreadProbe::current())?;
        guard(&shop, &mut reader)?;
        assert_eq!(values(&items, 0), ["new"]);

        block_on(commit)?;
        reader.commit()?;
    }
    Ok(())
}

#[test]
fn a_value_whose_sync_fails_is_never_seen() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let writer = shop.producer()?;
    let reader = shop.producer()?;

    let mut gate = syncs.gate.lock().expect("a gate");
    let writing = syncs.after_next(|| start(writer.transact_async(|txn| shop.add(txn, "x", 1))));
    let mut seen = Vec::new();
    let reading = start(reader.transact_async(|txn| shop.get(txn, "x").map(|x| seen.push(x))));

    *gate = Some(ErrorKind::Other);
    drop(gate);
    assert!(block_on(writing).is_err_and(|error| !error.is_conflict()));
    assert!(block_on(reading).is_err_and(|error| !error.is_conflict()));
    assert_eq!(seen, ["10"]);
    Ok(())
}

#[test]
fn no_thread_starves_on_a_hot_key() -> Outcome {
    let shop = Shop::new()?;
    let shared = shop.producer()?;

    // Twelve threads add 50 each. Four of them share a producer, and every other one uses the future.
    thread::scope(|scope| {
        for number in 0..12 {
            let shop = &shop;
            let shared = &shared;
            scope.spawn(move || {
                let producer = if number < 4 { shared.clone() } else { shop.producer().expect("a producer") };
                let increment = |txn: &mut Transaction| {
                    let sum = shop.add(txn, "x", 1);
                    thread::yield_now();
                    sum
                };
                for _ in 0..50 {
                    let result = if number % 2 == 0 {
                        producer.transact(increment)
                    } else {
                        block_on(producer.transact_async(increment))
                    };
                    result.expect("an increment");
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
    let own = producer.clone();
    let updater = shop.producer()?;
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
            for number in 0..500 {
                shop.add(txn, &format!("key-{number}"), 1)?;
            }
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

        // Each round drops the future a little later after its third run.
        let mut poll = || assert!(poll_once(future.as_mut()).is_pending());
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
fn an_outdated_offset_that_the_closure_expects_again_ends_the_call() -> Outcome {
    let shop = Shop::new()?;
    let mut runs = 0;
    let result = shop.producer()?.transact(|txn| {
        runs += 1;
        txn.expect_no_records_from(&shop.stock, 0, 0)?;
        shop.put(txn, "x", "11")
    });

    assert!(matches!(result, Err(StoreError::OffsetConflict { offset: 0, .. })), "{result:?}");
    assert_eq!(runs, 2);
    Ok(())
}

#[test]
fn an_offset_that_only_an_open_transaction_outdates_is_tried_until_that_aborts() -> Outcome {
    let shop = Shop::new()?;
    let client = shop.open_as_client("x", "0")?;

    let mut runs = 0;
    shop.producer()?.transact(|txn| {
        runs += 1;
        if runs == 3 {
            shop.end_as_client(client, ABORT)?;
        }
        txn.expect_no_records_from(&shop.stock, 0, 2)?;
        shop.put(txn, "x", "11")
    })?;

    assert_eq!(runs, 3);
    assert_eq!(shop.values()[0], "11");
    Ok(())
}

#[test]
fn a_transaction_keeps_its_priority_if_each_run_writes_another_topic() -> Outcome {
    for bytes in [1, LARGE_COMMIT_BYTES] {
        let shop = Shop::new()?;
        let rival = shop.producer()?;
        let topic = |number| shop.store.topic(&format!("shard-{number}"), TopicConfig::partitions(1));
        let shards = (0..20).map(topic).collect::<Result<Vec<_>>>()?;
        let unrelated = topic(20)?;

        let mut unused = shards.iter();
        let shard = shop.producer()?.transact(|txn| {
            shop.get(txn, "x")?;

            // A rival changes `x` in every run, so only a run with priority can succeed.
            let mut update = rival.begin()?;
            shop.put(&mut update, "x", "0")?;
            drop(update.commit_async());
            // The store's thread has queued the update by the time that it runs this append.
            block_on(unrelated.append_async(0, "", ""))?;

            let shard = unused.next().expect("a run with priority succeeds");
            txn.send(shard, 0, "order", "1".repeat(bytes)).map(|()| shard)
        })?;
        assert_eq!(values(shard, 0).len(), 1);
    }
    Ok(())
}

/// Appends the number of earlier records, if the log is still unchanged.
fn append_count(txn: &mut Transaction, events: &Topic) -> Result<()> {
    let mut history = events.read_committed(0, ..)?;
    let count = history.by_ref().count();
    txn.expect_no_records_from(events, 0, history.next_offset())?;
    txn.send(events, 0, "count", count.to_string())
}

/// Returns the number of records.
#[track_caller]
fn assert_counts_up(events: &Topic) -> usize {
    let counts = values(events, 0);
    assert_eq!(counts, Vec::from_iter((0..counts.len()).map(|count| count.to_string())));
    counts.len()
}

#[tokio::test]
async fn all_appends_of_a_buffered_stream_succeed_if_its_task_awaits_other_commits() -> Outcome {
    for (ids, is_ordered) in [(1, false), (24, false), (24, true)] {
        let shop = Shop::new()?;
        let events = shop.store.topic("events", TopicConfig::partitions(2))?;
        let producers = (0..ids).map(|_| shop.producer()).collect::<Result<Vec<_>>>()?;

        let appends = stream::iter(0..24)
            .map(|number| producers[number % ids].transact_async(|txn| append_count(txn, &events)));
        let mut results = match is_ordered {
            true => appends.buffered(24).boxed_local(),
            false => appends.buffer_unordered(24).boxed_local(),
        };

        while let Some(result) = results.next().await {
            result?;
            let mut receipt = producers[0].begin()?;
            receipt.send(&events, 1, "receipt", "")?;
            receipt.commit_async().await?;
        }
        assert_eq!(assert_counts_up(&events), 24);
    }
    Ok(())
}

#[tokio::test]
async fn a_future_that_select_leaves_unpolled_during_other_commits_gets_more_attempts() -> Outcome {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    let mut runs = 0;
    let mut update = pin!(producer.transact_async(|txn| {
        runs += 1;
        let sum = shop.add(txn, "x", 1)?;
        if runs <= 10 {
            block_on(shop.stock.append_async(0, "x", runs.to_string()))?;
        }
        Ok::<_, StoreError>(sum)
    }));

    let sum = loop {
        tokio::select! {
            biased;
            sum = &mut update => break sum?,
            // This commit has a later turn than the update, so each offer of priority expires.
            () = async {} => producer.begin()?.commit_async().await?,
        }
    };
    assert_eq!(sum, 11);
    Ok(())
}

#[test]
fn a_future_that_is_always_polled_too_late_ends_with_its_lasting_conflict() -> Outcome {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    shop.open_as_client("x", "0")?;

    let mut update = pin!(producer.transact_async(|txn| shop.add(txn, "x", 1)));
    eventually(|| {
        producer.begin().and_then(Transaction::commit).expect("a commit after the update's turn");
        let Some(result) = update.as_mut().now_or_never() else { return false };
        assert_conflict(result, "x");
        true
    });
    Ok(())
}

#[tokio::test]
async fn appends_that_time_out_at_any_step_leave_the_others_and_their_producer_working() -> Outcome {
    let shop = Shop::new()?;
    let events = shop.store.topic("events", TopicConfig::partitions(1))?;
    let producer = shop.producer()?;
    let append = || producer.transact_async(|txn| append_count(txn, &events));

    let appends = stream::iter(0..48).map(|number| {
        let timeout = if number % 2 == 0 { Duration::MAX } else { Duration::from_micros(300 * number) };
        tokio::time::timeout(timeout, append()).map(|result| result.unwrap_or(Ok(())))
    });
    let results: Vec<_> = appends.buffer_unordered(48).collect().await;
    results.into_iter().collect::<Result<()>>()?;

    append().await?;
    assert!(assert_counts_up(&events) >= 25);
    Ok(shop.store.close()?)
}
