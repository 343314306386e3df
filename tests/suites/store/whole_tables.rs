//! `Table::snapshot_all`, `iter` and `len` show whole transactions across partitions.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::Poll;
use std::thread;

use redrive::TransactionVersion::V2;
use redrive::{EndedTransaction, ProducerIdAndEpoch, Result, StoreError, TopicPartition, block_on};
use redrive_tests::scale::scaled;

use super::client::marker;
use super::protocol::NO_ERROR;
use super::shop::{JournalSyncs, Shop};
use super::support::{
    COMMIT, Outcome, append_as_client, batch, eventually, in_memory, init, poll_once, text,
};
use super::tables::show;

#[test]
fn no_pass_shows_half_of_a_concurrent_transfer() -> Outcome {
    let shop = Shop::new()?;
    shop.set(&[("a", "0")])?;
    let producer = shop.producer()?;

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..scaled(1000, 50_000) {
                // It also moves an entry between the partitions, so that the count never changes.
                let (old, new) = if round % 2 == 0 { ("a", "b") } else { ("b", "a") };
                let transfer = producer.transact(|txn| {
                    shop.add(txn, "x", -1)?;
                    shop.add(txn, "y", 1)?;
                    txn.delete(&shop.stock, super::shop::partition(old), old)?;
                    shop.put(txn, new, "0")
                });
                transfer.inspect_err(|_| is_done.store(true, SeqCst)).expect("a transfer");
            }
            is_done.store(true, SeqCst);
        });

        let number = |value: Option<&[u8]>| text(value).parse::<i64>().expect("a number");
        while !is_done.load(SeqCst) {
            let snapshot = shop.table.snapshot_all()?;
            assert_eq!(number(snapshot.get("x")?.as_deref()) + number(snapshot.get("y")?.as_deref()), 30);
            let values = shop.table.iter()?.map(|record| Ok(number(record?.value())));
            assert_eq!(values.sum::<Result<i64>>()?, 30);
            assert_eq!(shop.table.len()?, 3);
        }
        Ok(())
    })
}

#[test]
fn a_commit_that_an_open_transaction_hides_in_one_partition_is_shown_whole() -> Outcome {
    let shop = Shop::new()?;
    let client = shop.open_as_client("b", "open")?;
    shop.set(&[("x", "5"), ("y", "25"), ("d", "1")])?;

    // A lookup stops at the open transaction in the partition of `x`, before and after a pass over the whole table.
    assert_eq!(shop.values(), ["10", "25"]);
    assert_eq!(show(shop.table.iter()?)?, ["x=5", "d=1", "y=25"]);
    assert_eq!(shop.table.len()?, 3);
    assert_eq!(shop.values(), ["10", "25"]);

    shop.end_as_client(client, COMMIT)?;
    assert_eq!(show(shop.table.iter()?)?, ["b=open", "x=5", "d=1", "y=25"]);
    Ok(())
}

#[test]
fn a_snapshot_does_not_wait_for_the_sync_of_a_commit() -> Outcome {
    let (shop, syncs) = JournalSyncs::shop()?;
    let mut txn = shop.begin()?;
    shop.add(&mut txn, "x", -1)?;
    shop.add(&mut txn, "y", 1)?;

    let gate = syncs.gate.lock().expect("a gate");
    let commit = syncs.after_next(|| txn.commit_async());
    assert_eq!(show(shop.table.iter()?)?, ["x=10", "y=20"]);

    drop(gate);
    block_on(commit)?;
    assert_eq!(show(shop.table.iter()?)?, ["x=9", "y=21"]);
    Ok(())
}

#[test]
fn a_snapshot_has_a_moved_key_once_and_outlives_its_topic() -> Outcome {
    let shop = Shop::new()?;
    shop.producer()?.transact(|txn| {
        shop.get(txn, "x")?;
        txn.send(&shop.stock, 1, "x", "11")
    })?;
    let snapshot = shop.table.snapshot_all()?;

    shop.set(&[("y", "21")])?;
    shop.stock.compact()?;
    shop.store.delete_topic("stock")?;
    shop.store.close()?;

    assert_eq!(show(snapshot.iter())?, ["y=20", "x=11"]);
    assert_eq!(snapshot.len()?, 2);
    assert!(!snapshot.is_empty()?);
    assert_eq!(text(snapshot.get("x")?.as_deref()), "11");
    assert_eq!(snapshot.record("x")?.map(|record| record.offset()), Some(2));
    assert!(snapshot.get("absent")?.is_none());
    Ok(())
}

#[test]
fn a_commit_that_stops_the_store_between_two_partitions_is_not_shown_in_part() -> Outcome {
    let is_armed = Arc::new(AtomicBool::new(false));
    let armed = Arc::clone(&is_armed);
    // A commit calls this just before it shows a partition.
    let shop = Shop::with(in_memory().on_append(move |partition| {
        let is_second = *partition == TopicPartition::new("stock", 1);
        assert!(!(is_second && armed.swap(false, SeqCst)), "a planned panic");
    }))?;

    let mut txn = shop.begin()?;
    shop.put(&mut txn, "x", "9")?;
    shop.put(&mut txn, "y", "21")?;
    is_armed.store(true, SeqCst);
    assert!(thread::spawn(move || txn.commit()).join().is_err());

    assert_eq!(shop.values(), ["9", "20"]);
    let result = shop.table.iter().and_then(show);
    assert!(matches!(result, Err(StoreError::Background { .. })), "{result:?}");
    Ok(())
}

#[test]
fn markers_whose_request_is_dropped_are_shown_in_all_partitions_at_once() -> Outcome {
    let shop = Shop::new()?;
    let broker = shop.store.broker();
    for round in 1..=scaled(30, 1000) {
        let id = format!("client-{round}").into_bytes();
        let producer = init(&broker, &id)?;
        for number in 0..2 {
            let mut records = batch(producer, &format!("{round}-{number}"), "1");
            append_as_client(&broker, &shop.stock.partition(number)?, &mut records, &id, V2)?;
        }

        let bumped = ProducerIdAndEpoch { producer_epoch: producer.producer_epoch + 1, ..producer };
        let ended = [EndedTransaction { transaction_version: 2, ..marker(bumped, COMMIT, "stock", &[0, 1]) }];

        let before = shop.table.len()?;
        let mut request = Box::pin(broker.write_markers(&ended));
        if let Poll::Ready(codes) = poll_once(request.as_mut()) {
            assert_eq!(codes, [[NO_ERROR; 2]]);
        }
        drop(request);

        eventually(|| {
            let added = shop.table.len().expect("a table") - before;
            assert_ne!(added, 1);
            added == 2
        });
    }
    Ok(())
}
