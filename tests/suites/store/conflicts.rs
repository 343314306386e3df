//! `Transaction::get` and `expect_no_records_from`: what conflicts, and what does not.
//!
//! Most tests read `x` of a [`Shop`], make a [`Change`], and then try each of the [`COMMITS`].

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::testing::CrashStorage;
use redrive::{Offset, Result, StoreError, TableOptions, TopicConfig, Transaction, block_on};

use super::hooked::hooked;
use super::replication::{lead, replicating};
use super::shop::{JournalSyncs, Shop, assert_conflict};
use super::support::{
    ABORT, COMMIT, DAY_MS, DIR, LARGE_COMMIT_BYTES, Outcome, START_MS, STATE, clock, eventually, in_memory,
    init, poll_once, text, values, with_clock_jumps,
};

/// Something that happens between a transaction's read and its commit.
type Change = fn(&Shop) -> Outcome;
type Commit = fn(&Shop, Transaction) -> Result<()>;

/// The ways to commit a transaction that has read. All but the last write `result`.
const COMMITS: [(&str, Commit); 5] = [
    ("small", |shop, mut txn| write_result(shop, &mut txn, 1).and_then(|()| txn.commit())),
    ("async", |shop, mut txn| write_result(shop, &mut txn, 1).and_then(|()| block_on(txn.commit_async()))),
    ("large", |shop, mut txn| write_result(shop, &mut txn, LARGE_COMMIT_BYTES).and_then(|()| txn.commit())),
    ("large and async", |shop, mut txn| {
        write_result(shop, &mut txn, LARGE_COMMIT_BYTES).and_then(|()| block_on(txn.commit_async()))
    }),
    ("without writes", |_, txn| txn.commit()),
];

/// The ways to give the partition of `x` a record for that key.
const WRITES: [(&str, Change); 9] = [
    ("a small commit", |shop| Ok(shop.set(&[("x", "11")])?)),
    ("the same value", |shop| Ok(shop.set(&[("x", "10")])?)),
    ("a large commit", |shop| Ok(shop.set(&[("x", &"1".repeat(LARGE_COMMIT_BYTES))])?)),
    ("an async commit", |shop| {
        let mut txn = shop.begin()?;
        shop.put(&mut txn, "x", "11")?;
        Ok(block_on(txn.commit_async())?)
    }),
    ("an append", |shop| Ok(shop.stock.append(0, "x", "11").map(drop)?)),
    ("an async append", |shop| Ok(block_on(shop.stock.append_async(0, "x", "11")).map(drop)?)),
    ("a client's commit", |shop| Ok(shop.end_as_client(shop.open_as_client("x", "11")?, COMMIT)?)),
    ("a client's open transaction", |shop| Ok(shop.open_as_client("x", "11").map(drop)?)),
    ("a client's batch that is not acknowledged yet", |shop| {
        let record = NewRecord { timestamp: 1, key: Some(b"x"), value: Some(b"11"), headers: &[] };
        let mut batch = BatchBuilder::new(Offset(0)).push(&record)?.build()?;
        Ok(shop.stock.partition(0)?.append(&mut batch, None).map(drop)?)
    }),
];

fn results(shop: &Shop) -> Result<redrive::Topic> {
    shop.store.topic("results", TopicConfig::partitions(1))
}

fn write_result(shop: &Shop, txn: &mut Transaction, bytes: usize) -> Result<()> {
    txn.send(&results(shop)?, 0, "result", "1".repeat(bytes))
}

fn delete(shop: &Shop, partition: i32, key: &str) -> Outcome {
    let mut txn = shop.begin()?;
    txn.delete(&shop.stock, partition, key)?;
    Ok(txn.commit()?)
}

fn delete_all_records(shop: &Shop) -> Outcome {
    Ok(shop.stock.delete_records(0, shop.stock.offsets(0)?.end).map(drop)?)
}

/// Reads before a change and commits after it, in every way. Returns the error of each commit.
fn errors_after(
    read: fn(&Shop, &mut Transaction) -> Result<()>,
    change: Change,
) -> Outcome<Vec<Option<StoreError>>> {
    let shop = Shop::new()?;
    let producer = shop.producer()?;
    let mut transactions = Vec::new();
    for _ in COMMITS {
        let mut txn = producer.begin()?;
        read(&shop, &mut txn)?;
        transactions.push(txn);
    }

    change(&shop)?;
    let errors =
        Vec::from_iter(COMMITS.iter().zip(transactions).map(|((_, commit), txn)| commit(&shop, txn).err()));

    // The producer is still usable, and nothing of a failed commit is visible.
    let (_without_writes, with_writes) = errors.split_last().ok_or("no commit")?;
    let written = with_writes.iter().filter(|error| error.is_none()).count();
    let mut txn = producer.begin()?;
    write_result(&shop, &mut txn, 1)?;
    txn.commit()?;
    assert_eq!(values(&results(&shop)?, 0).len(), written + 1);
    Ok(errors)
}

fn read_x(shop: &Shop, txn: &mut Transaction) -> Result<()> {
    shop.get(txn, "x").map(drop)
}

fn expect_end(shop: &Shop, txn: &mut Transaction) -> Result<()> {
    // The record of `x` is at 0, and its marker at 1.
    txn.expect_no_records_from(&shop.stock, 0, 1)
}

#[test]
fn every_kind_of_change_to_a_key_fails_every_kind_of_commit() -> Outcome {
    let others: [(&str, Change); 7] = [
        ("a tombstone", |shop| delete(shop, 0, "x")),
        ("delete_records", delete_all_records),
        ("a deleted topic", |shop| Ok(shop.store.delete_topic("stock")?)),
        ("a topic that is created again", |shop| {
            shop.store.delete_topic("stock")?;
            Ok(shop.store.topic("stock", TopicConfig::partitions(2))?.append(0, "x", "10").map(drop)?)
        }),
        ("an older record in another partition", |shop| {
            let record = NewRecord { timestamp: 1, key: Some(b"x"), value: Some(b"9"), headers: &[] };
            Ok(shop.stock.append_record(1, &record).map(drop)?)
        }),
        ("a tombstone in an added partition", |shop| {
            shop.store.topic("stock", TopicConfig::partitions(3))?;
            delete(shop, 2, "x")
        }),
        ("a commit that an open transaction hides", |shop| {
            shop.open_as_client("b", "1")?;
            Ok(shop.set(&[("x", "11")])?)
        }),
    ];

    for (name, change) in WRITES.into_iter().chain(others) {
        for ((commit, _), error) in COMMITS.iter().zip(errors_after(read_x, change)?) {
            let message = error.filter(StoreError::is_conflict).map(|error| error.to_string());
            let expected =
                "key \"x\" of topic \"stock\" has changed since it was read; run the transaction again";
            assert_eq!(message.as_deref(), Some(expected), "{name}, {commit}");
        }
    }
    Ok(())
}

#[test]
fn other_keys_aborts_compaction_and_a_new_index_cause_no_conflict() -> Outcome {
    fn read(shop: &Shop, txn: &mut Transaction) -> Result<()> {
        ["x", "absent"].into_iter().try_for_each(|key| shop.get(txn, key).map(drop))
    }
    let changes: [(&str, Change); 7] = [
        ("other keys", |shop| Ok(shop.set(&[("b", "1"), ("y", "21"), ("xx", "1")])?)),
        ("the same key in another topic", |shop| {
            Ok(shop.store.topic("other", TopicConfig::partitions(1))?.append(0, "x", "1").map(drop)?)
        }),
        ("an aborted transaction", |shop| Ok(shop.end_as_client(shop.open_as_client("x", "11")?, ABORT)?)),
        ("an open transaction with another key", |shop| Ok(shop.open_as_client("b", "1").map(drop)?)),
        ("added partitions", |shop| Ok(shop.store.topic("stock", TopicConfig::partitions(5)).map(drop)?)),
        ("the deletion of other records", |shop| {
            Ok(shop.stock.delete_records(1, shop.stock.offsets(1)?.end).map(drop)?)
        }),
        ("compaction and a new index", |shop| {
            for _ in 0..20 {
                shop.set(&[("b", "1")])?;
            }
            let scanned = shop.table.stats()?.scanned_bytes;
            shop.stock.compact()?;
            assert_eq!(values(&shop.stock, 0), ["10", "1"]);
            eventually(|| shop.table.stats().is_ok_and(|stats| stats.scanned_bytes > scanned));
            Ok(())
        }),
    ];

    for (name, change) in changes {
        let errors = errors_after(read, change)?;
        assert!(errors.iter().all(Option::is_none), "{name}: {errors:?}");
    }
    Ok(())
}

#[test]
fn retention_conflicts_and_the_removal_of_a_tombstone_does_not() -> Outcome {
    let clock = clock();
    let shop = Shop::with(with_clock_jumps(in_memory(), &clock))?;
    delete(&shop, 0, "x")?;
    let mut of_deleted = shop.begin()?;
    let mut of_expired = shop.begin()?;
    assert_eq!([shop.get(&mut of_deleted, "x")?, shop.get(&mut of_expired, "y")?], ["", "20"]);

    // Two passes remove the tombstone of `x`.
    for _ in 0..2 {
        shop.set(&[("b", "1")])?;
        shop.stock.compact()?;
        clock.advance(2 * DAY_MS);
    }
    assert_eq!(values(&shop.stock, 0), ["1"]);
    of_deleted.commit()?;

    let expiring = TopicConfig::partitions(2).set("cleanup.policy", "delete").set("retention.ms", DAY_MS);
    shop.store.topic("stock", expiring)?;
    eventually(|| {
        clock.advance(DAY_MS);
        shop.values()[1].is_empty()
    });
    assert_conflict(of_expired.commit(), "y");
    Ok(())
}

#[test]
fn a_key_that_has_changed_between_two_reads_conflicts_even_if_it_changes_back() -> Outcome {
    let shop = Shop::new()?;
    let mut txn = shop.begin()?;
    assert_eq!(shop.get(&mut txn, "new")?, "");

    shop.set(&[("new", "1")])?;
    assert_eq!(shop.get(&mut txn, "new")?, "1");

    delete_all_records(&shop)?;
    assert_conflict(txn.commit(), "new");
    Ok(())
}

#[test]
fn a_tombstone_for_a_key_without_a_value_conflicts_because_it_could_hide_the_new_value() -> Outcome {
    let clock = clock();
    let shop = Shop::with(in_memory().clock(clock.clone()))?;
    let mut txn = shop.begin()?;
    assert_eq!(shop.add(&mut txn, "new", 1)?, 1);

    clock.advance(1);
    delete(&shop, 1, "new")?;
    assert_conflict(txn.commit(), "new");
    Ok(())
}

#[test]
fn an_earlier_commit_of_the_same_batch_conflicts_and_a_later_one_does_not() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let compressed = TopicConfig::partitions(2).set("compression.type", "zstd");
    shop.store.topic("stock", compressed)?;

    // The third transaction reads what the second writes, and the fifth what the fourth writes. The fourth succeeds,
    // because the third never writes `c`.
    let mut transactions = Vec::new();
    for (read, written) in
        [(Some("y"), "a"), (None, "y"), (Some("y"), "c"), (Some("c"), "x"), (Some("x"), "e")]
    {
        let mut txn = shop.begin()?;
        if let Some(key) = read {
            shop.get(&mut txn, key)?;
        }
        shop.put(&mut txn, written, "1")?;
        transactions.push(txn);
    }

    // The sixth expects no new record in the partition of `a` and `y`.
    let mut at_end = shop.begin()?;
    at_end.expect_no_records_from(&shop.stock, 1, 1)?;
    transactions.push(at_end);
    let mut blocker = shop.begin()?;
    shop.put(&mut blocker, "b", "1")?;

    // While one commit waits for its sync, the six gather in one batch.
    let gate = syncs.gate.lock().expect("a gate");
    let blocker = syncs.after_next(|| blocker.commit_async());
    let commits = Vec::from_iter(transactions.into_iter().map(Transaction::commit_async));
    drop(gate);
    block_on(blocker)?;
    let conflicts =
        commits.into_iter().map(|commit| block_on(commit).is_err_and(|error| error.is_conflict()));
    assert_eq!(Vec::from_iter(conflicts), [false, false, true, false, true, true]);

    let offsets = shop.stock.read_committed(1, ..)?.map(|record| Ok(record?.offset()));
    assert_eq!(
        offsets.collect::<Result<Vec<_>>>()?,
        [0, 2, 3],
        "no marker is between the records of one batch"
    );
    Ok(())
}

#[test]
fn an_append_that_arrives_while_a_large_commit_writes_its_records_conflicts() -> Outcome {
    // Once it has the topic, the callback changes `x` at the next append to `results`.
    let stock = Arc::new(Mutex::new(None::<redrive::Topic>));
    let armed = Arc::clone(&stock);
    let shop = Shop::with(in_memory().on_append(move |partition| {
        let stock = armed.lock().expect("a lock").take_if(|_| partition.topic == "results");
        if let Some(stock) = stock {
            block_on(stock.append_async(0, "x", "11")).expect("an append");
        }
    }))?;

    let mut txn = shop.begin()?;
    read_x(&shop, &mut txn)?;
    write_result(&shop, &mut txn, LARGE_COMMIT_BYTES)?;

    *stock.lock().expect("a lock") = Some(shop.stock.clone());
    assert_conflict(txn.commit(), "x");
    assert_eq!(values(&results(&shop)?, 0), [""; 0]);
    Ok(())
}

#[test]
fn a_transaction_sees_its_own_records_and_tombstones_and_does_not_conflict_on_them() -> Outcome {
    let shop = Shop::new()?;
    let mut txn = shop.begin()?;
    // Before the first read, and in several batches.
    for round in 0..5 {
        shop.pad(&mut txn)?;
        shop.put(&mut txn, "x", &round.to_string())?;
    }
    txn.delete(&shop.stock, 1, "y")?;
    assert_eq!([shop.get(&mut txn, "x")?, shop.get(&mut txn, "y")?], ["4", ""]);

    for number in 0..200 {
        assert_eq!(shop.add(&mut txn, &format!("key-{}", number % 50), 1)?, number / 50 + 1);
    }

    txn.delete(&shop.stock, 0, "x")?;
    shop.put(&mut txn, "y", "")?;
    assert!(txn.get(&shop.table, "x")?.is_none());
    assert_eq!(txn.get(&shop.table, "y")?.as_deref(), Some(&b""[..]));

    // The transaction has read only its own `x`, so another writer of that key is no conflict.
    txn.expect_no_records_from(&shop.stock, 1, 2)?;
    shop.stock.append(0, "x", "11")?;
    txn.commit()?;
    assert_eq!(shop.table.len()?, 52, "the 50 keys, the padding and y");
    Ok(())
}

#[test]
fn put_and_remove_choose_the_partition_of_their_key_also_after_the_topic_has_grown() -> Outcome {
    let shop = Shop::with(in_memory().clock(clock()))?;
    let producer = shop.producer()?;
    let keys = Vec::from_iter((0..20).map(|number| number.to_string()));

    for (partitions, value) in [(2, "old"), (5, "new")] {
        shop.store.topic("stock", TopicConfig::partitions(partitions))?;
        producer.transact(|txn| keys.iter().try_for_each(|key| txn.put(&shop.table, key, value)))?;
        for key in &keys {
            assert_eq!(text(shop.table.snapshot(shop.stock.partition_for(key))?.get(key)?.as_deref()), value);
        }
    }

    let mut txn = producer.begin()?;
    for key in &keys {
        txn.remove(&shop.table, key)?;
    }
    assert!(txn.get(&shop.table, "7")?.is_none());
    let foreign = txn.put(&Shop::new()?.table, "x", "1");
    assert!(foreign.is_err_and(|error| error.to_string().contains("different stores")));

    txn.commit()?;
    assert_eq!(shop.table.len()?, 2);
    Ok(())
}

#[test]
fn an_update_that_moves_its_key_is_not_lost_while_the_clock_stands_still() -> Outcome {
    let shop = Shop::with(in_memory().clock(clock()))?;
    let producer = shop.producer()?;
    for (count, partition) in (11..).zip([1, 0, 0, 1, 1, 0]) {
        let mut txn = producer.begin()?;
        assert_eq!(shop.get(&mut txn, "x")?, (count - 1).to_string());
        txn.delete(&shop.stock, 1 - partition, "x")?;
        txn.send(&shop.stock, partition, "x", count.to_string())?;
        assert_eq!(shop.get(&mut txn, "x")?, count.to_string());
        txn.commit()?;
    }

    assert_eq!(shop.values()[0], "16");
    producer.transact(|txn| shop.add(txn, "y", 1))?;
    assert_eq!(shop.table.record("y")?.map(|record| record.timestamp()), Some(START_MS));
    Ok(())
}

#[test]
fn any_record_at_the_expected_end_fails_every_kind_of_commit() -> Outcome {
    let others: [(&str, Change); 2] = [
        ("a record that was deleted again", |shop| {
            shop.stock.append(0, "b", "1")?;
            delete_all_records(shop)
        }),
        ("a deleted topic", |shop| Ok(shop.store.delete_topic("stock")?)),
    ];

    for (name, change) in WRITES.into_iter().chain(others) {
        for ((commit, _), error) in COMMITS.iter().zip(errors_after(expect_end, change)?) {
            let message = error.filter(StoreError::is_conflict).map(|error| error.to_string());
            let expected =
                "stock-0 has changed at or after offset 1; read it from there and run the transaction again";
            assert_eq!(message.as_deref(), Some(expected), "{name}, {commit}");
        }
    }
    Ok(())
}

#[test]
fn markers_aborted_records_and_other_partitions_leave_the_expected_end_alone() -> Outcome {
    let changes: [(&str, Change); 4] = [
        ("only the marker", |_| Ok(())),
        ("an aborted transaction", |shop| Ok(shop.end_as_client(shop.open_as_client("x", "11")?, ABORT)?)),
        ("another partition", |shop| Ok(shop.set(&[("y", "21")])?)),
        ("the deletion of earlier records", |shop| Ok(shop.stock.delete_records(0, 1).map(drop)?)),
    ];

    for (name, change) in changes {
        let errors = errors_after(expect_end, change)?;
        assert!(errors.iter().all(Option::is_none), "{name}: {errors:?}");
    }
    Ok(())
}

#[test]
fn an_expected_offset_beyond_the_end_is_refused() -> Outcome {
    let shop = Shop::new()?;
    let mut txn = shop.begin()?;

    let result = txn.expect_no_records_from(&results(&shop)?, 0, 20);
    assert!(matches!(result, Err(StoreError::OffsetBeyondEnd { offset: 20, end: 0, .. })), "{result:?}");
    let result = txn.expect_no_records_from(&shop.stock, 0, 3);
    assert!(matches!(result, Err(StoreError::OffsetBeyondEnd { offset: 3, end: 2, .. })), "{result:?}");

    txn.expect_no_records_from(&shop.stock, 0, 2)?;
    Ok(txn.commit()?)
}

#[test]
fn an_expected_offset_conflicts_once_compaction_has_removed_the_later_records() -> Outcome {
    let clock = clock();
    let shop = Shop::with(with_clock_jumps(in_memory(), &clock))?;
    shop.set(&[("b", "1")])?;
    delete(&shop, 0, "b")?;

    for _ in 0..2 {
        // A pass needs something new in the log.
        shop.end_as_client(shop.open_as_client("d", "1")?, ABORT)?;
        shop.stock.compact()?;
        clock.advance(2 * DAY_MS);
    }

    let mut history = shop.stock.read_committed(0, ..)?;
    assert_eq!(history.by_ref().count(), 1);
    for (name, commit) in COMMITS {
        let mut outdated = shop.begin()?;
        outdated.expect_no_records_from(&shop.stock, 0, 2)?;
        assert!(commit(&shop, outdated).is_err_and(|error| error.is_conflict()), "{name}");

        let mut current = shop.begin()?;
        current.expect_no_records_from(&shop.stock, 0, history.next_offset())?;
        commit(&shop, current)?;
    }
    Ok(())
}

#[test]
fn the_keys_that_were_read_count_against_buffer_memory() -> Outcome {
    let shop = Shop::with(in_memory().set("buffer.memory", 2000))?;
    let mut txn = shop.begin()?;
    let is_too_large = |error| matches!(error, StoreError::TooLarge { property: "buffer.memory", .. });

    for key in ["a", "b", "a", "b"] {
        shop.get(&mut txn, &key.repeat(600))?;
    }

    assert!(shop.get(&mut txn, &"c".repeat(600)).is_err_and(is_too_large));
    assert!(shop.put(&mut txn, "x", &"1".repeat(600)).is_err_and(is_too_large));

    shop.add(&mut txn, "x", 1)?;
    txn.commit()?;
    assert_eq!(shop.values()[0], "11");
    Ok(())
}

#[test]
fn a_read_that_cannot_be_checked_is_refused() -> Outcome {
    let shop = Shop::new()?;
    let other = Shop::new()?;
    let state = shop.store.get_topic(STATE).ok_or("no topic")?;
    let mut txn = shop.begin()?;
    txn.set_position("reader", &shop.stock, 0, 0)?;
    let positions = shop.store.get_topic("__consumer_offsets").ok_or("no topic")?;

    for (result, reason) in [
        (txn.expect_no_records_from(&positions, 0, 0), "do not check positions"),
        (other.get(&mut txn, "x").map(drop), "different stores"),
        (txn.expect_no_records_from(&other.stock, 0, 0), "different stores"),
        (txn.expect_no_records_from(&state, 0, 0), "every commit changes this topic"),
        (txn.expect_no_records_from(&shop.stock, 2, 0), "no partition 2"),
        (txn.expect_no_records_from(&shop.stock, 0, -1), "negative"),
    ] {
        assert!(
            result.as_ref().is_err_and(|error| error.to_string().contains(reason)),
            "{reason}: {result:?}"
        );
    }
    Ok(txn.commit()?)
}

#[test]
fn a_replicated_store_refuses_reads_in_a_transaction_and_snapshots_of_several_partitions() -> Outcome {
    let store = in_memory().replicated().set("transaction.state.log.num.partitions", 1).open(DIR)?;
    let stock = store.topic("stock", TopicConfig::partitions(2))?;
    let single = store.topic("single", TopicConfig::partitions(1))?;

    lead(&store, 1)?;
    let producer = replicating(&store, || store.producer("clerk"))?;

    let table = stock.table()?;
    let mut txn = producer.begin()?;
    for result in [
        txn.get(&table, "x").map(drop),
        txn.expect_no_records_from(&stock, 0, 0),
        table.snapshot_all().map(drop),
    ] {
        assert!(
            matches!(&result, Err(StoreError::InvalidConfig(why)) if why.contains("replicas")),
            "{result:?}"
        );
    }

    assert_eq!(table.len()?, 0);
    assert_eq!(single.table()?.snapshot_all()?.len()?, 0);
    Ok(())
}

#[test]
fn a_commit_fails_without_writing_if_its_table_cannot_be_read() -> Outcome {
    let shop = Shop::new()?;
    let small = shop.stock.table_with(TableOptions::default().memory_bytes_max(20_000))?;
    let producer = shop.producer()?;
    let mut txn = producer.begin()?;
    assert_eq!(text(txn.get(&small, "x")?.as_deref()), "10");
    shop.put(&mut txn, "x", "11")?;

    // The table outgrows its memory limit before the commit checks `x`.
    let mut bulk = shop.begin()?;
    for number in 0..20_000 {
        shop.put(&mut bulk, &format!("b{number}"), "")?;
    }
    bulk.commit()?;

    let result = txn.commit();
    assert!(
        matches!(&result, Err(StoreError::Storage(error)) if matches!(**error, redrive::Error::Memory { .. })),
        "{result:?}"
    );
    assert_eq!(producer.transact(|txn| shop.add(txn, "x", 2))?, 12);
    Ok(())
}

#[test]
fn a_conflict_shows_a_long_or_binary_key_as_a_short_line() {
    let key = [b"a\n\x1b\xff\"".as_slice(), &[b'k'; 1000]].concat();
    let message = StoreError::Conflict { topic: "stock".to_owned(), key }.to_string();
    assert!(message.starts_with(r#"key "a\n\x1b\xff\"kkk"#), "{message}");
    assert!(message.contains(r#"kkk"... of topic"#), "{message}");
    assert!(message.len() < 400);
}

/// Calls wait for this lock, and then fail if it has an error.
type Gate = Arc<Mutex<Option<ErrorKind>>>;

/// The gate is for the file that makes a deletion of records durable.
fn shop_with_log_start_gate() -> Outcome<(Shop, Gate)> {
    let gate = Gate::default();
    let shared = Arc::clone(&gate);
    let options = hooked(&CrashStorage::new(0), move |_, path| {
        if !path.to_string_lossy().contains("log-start-offset-checkpoint") {
            return Ok(());
        }
        shared.lock().expect("a gate").map_or(Ok(()), |kind| Err(kind.into()))
    });
    Ok((Shop::with(options.set("log.cleaner.threads", 0))?, gate))
}

#[test]
fn a_commit_that_has_seen_a_deletion_of_records_waits_until_that_is_durable() -> Outcome {
    let (shop, gate) = shop_with_log_start_gate()?;
    let mut refund = shop.begin()?;
    let mut later = shop.begin()?;
    shop.put(&mut later, "a", "1")?;

    std::thread::scope(|scope| {
        let gate = gate.lock().expect("a gate");
        let deletion = scope.spawn(|| shop.stock.delete_records(0, 1));
        eventually(|| shop.values()[0].is_empty());

        assert_eq!(shop.get(&mut refund, "x")?, "");
        shop.put(&mut refund, "y", "refunded")?;
        let mut commit = pin!(refund.commit_async());
        block_on(later.commit_async())?;
        let is_waiting = poll_once(commit.as_mut()).is_pending();
        let seen = shop.values();

        drop(gate);
        assert!(is_waiting);
        assert_eq!(seen, ["", "20"]);
        deletion.join().expect("no panic")?;
        block_on(commit)
    })?;

    assert_eq!(shop.values(), ["", "refunded"]);
    Ok(())
}

#[test]
fn a_producer_that_is_fenced_during_a_commit_that_conflicts_learns_of_the_fencing() -> Outcome {
    let (shop, gate) = shop_with_log_start_gate()?;
    let mut outdated = shop.store.producer("replaced")?.begin()?;
    read_x(&shop, &mut outdated)?;
    shop.put(&mut outdated, "y", "21")?;
    let mut later = shop.begin()?;
    shop.put(&mut later, "a", "1")?;

    let result = std::thread::scope(|scope| -> Result<_> {
        // The deletion changes `x`, and holds back the commit that has read it.
        let gate = gate.lock().expect("a gate");
        let deletion = scope.spawn(|| shop.stock.delete_records(0, 1));
        eventually(|| shop.values()[0].is_empty());
        let commit = outdated.commit_async();
        // Commits start in order, so the first has found its producer unfenced by the end of this one.
        block_on(later.commit_async())?;

        init(&shop.store.broker(), b"replaced")?;
        drop(gate);
        deletion.join().expect("no panic")?;
        Ok(block_on(commit))
    })?;

    assert!(result.as_ref().is_err_and(StoreError::is_fenced), "{result:?}");
    Ok(())
}

#[test]
fn after_a_failed_deletion_of_records_commits_that_read_fail_until_it_is_repeated() -> Outcome {
    let (shop, gate) = shop_with_log_start_gate()?;
    let producer = shop.producer()?;
    let increment = || producer.transact(|txn| shop.add(txn, "x", 1));

    *gate.lock().expect("a gate") = Some(ErrorKind::Other);
    assert!(shop.stock.delete_records(0, 1).is_err());
    *gate.lock().expect("a gate") = None;

    let result = increment();
    assert!(matches!(result, Err(StoreError::Storage(_))), "{result:?}");

    shop.stock.delete_records(0, 1)?;
    assert_eq!(increment()?, 1);
    Ok(())
}
