//! The iterator over committed records, offsets beyond the end of a log, and appends that are awaited.

use std::pin::pin;
use std::time::Duration;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::store::{Record, StoreError, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::{Isolation, Offset};
use redrive_tests::logs::reseal;

use super::image::lose_power;
use super::protocol::OFFSET_OUT_OF_RANGE;
use super::support::{
    DIR, Outcome, STATE, commit, eventually, in_memory, on, poll_once, spawn_until_blocked, text, values,
    with_orders,
};

#[test]
fn every_range_of_a_long_batch_yields_its_records_with_all_fields() -> Outcome {
    for codec in ["producer", "lz4"] {
        let store = in_memory().open(DIR)?;
        let orders = store.topic("orders", TopicConfig::partitions(1).set("compression.type", codec))?;

        // Keys, values and headers are null, empty or the record's number.
        let mut txn = store.producer("p")?.begin()?;
        for number in 0..300 {
            let digits = number.to_string();
            let field = [None, Some(&b""[..]), Some(digits.as_bytes())];
            let headers = [(&b"a"[..], field[number % 3]), (b"", None)];
            let record = NewRecord {
                timestamp: 1000 + number as i64,
                key: field[number % 3],
                value: field[number / 3 % 3],
                headers: &headers[..number % 5 % 3],
            };
            txn.send_record(&orders, 0, &record)?;
        }
        txn.commit()?;

        for range in [0..300, 0..128, 1..129, 127..257, 299..300, 5..5] {
            let mut records = orders.read_committed(0, range.clone())?;
            for offset in range.clone() {
                assert_eq!(records.next_offset(), offset);
                let record = records.next().ok_or("no record")??;
                let number = offset as usize;
                let digits = number.to_string();
                let field = [None, Some(&b""[..]), Some(digits.as_bytes())];
                let headers = [(&b"a"[..], field[number % 3]), (b"", None)];

                assert_eq!(record.offset(), offset);
                assert_eq!(record.timestamp(), 1000 + offset);
                assert_eq!(record.key(), field[number % 3]);
                assert_eq!(record.value(), field[number / 3 % 3]);
                assert_eq!(Vec::from_iter(record.headers()), headers[..number % 5 % 3]);
            }
            assert!(records.next().is_none());
            assert_eq!(records.next_offset(), range.end);
        }
    }
    Ok(())
}

#[test]
fn a_malformed_record_ends_the_iterator_after_the_records_before_it() -> Outcome {
    let (_store, orders) = with_orders(in_memory().replicated())?;
    let mut batch = BatchBuilder::new(Offset(0));
    for value in [b"a", b"b", b"c"] {
        batch.push(&NewRecord { timestamp: 1, value: Some(value), ..NewRecord::default() })?;
    }
    let mut batch = batch.leader_epoch(0).build()?;

    // The last record claims one header, under a valid CRC.
    *batch.last_mut().ok_or("no byte")? = 2;
    reseal(&mut batch);

    let partition = orders.partition(0)?;
    partition.append_as_follower(&batch)?;
    partition.log().sync()?;
    partition.set_high_watermark(Offset(3))?;

    let offset = |record: Result<Record, StoreError>| record.map(|record| record.offset()).ok();
    let mut records = orders.read_committed(0, ..)?;
    assert_eq!(Vec::from_iter(records.by_ref().map(offset)), [Some(0), Some(1), None]);
    assert_eq!(records.next_offset(), 2);
    assert_eq!(Vec::from_iter(orders.read_committed(0, ..1)?.map(offset)), [Some(0)]);
    Ok(())
}

#[test]
fn every_read_and_wait_beyond_the_end_fails() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    commit(&store.producer("p")?, &orders, "new")?;

    let long = Duration::from_secs(60);
    // The first position is ready, and must not hide the second.
    let positions = [(&orders, 1, 0), (&orders, 0, 3)];
    for result in [
        orders.read_committed(0, 3..).map(drop),
        orders.wait(0, 3, long).map(drop),
        block_on(orders.wait_async(0, 3)),
        store.wait_any(&positions, long).map(drop),
        block_on(store.wait_any_async(&positions)).map(drop),
        block_on(orders.partition(0)?.wait_for(Offset(3), Isolation::ReadUncommitted)),
    ] {
        assert!(matches!(result, Err(StoreError::OffsetBeyondEnd { offset: 3, end: 2, .. })), "{result:?}");
        assert_eq!(result.map_err(|error| error.error_code()), Err(OFFSET_OUT_OF_RANGE));
    }

    let log = orders.partition(0)?.log().clone();
    let has_record =
        |offset| log.records(Offset(offset), Isolation::ReadCommitted).next().map(|record| record.is_some());
    assert!(matches!(has_record(3), Err(redrive::Error::OffsetOutOfRange { .. })));

    assert!(!has_record(2)?);
    assert_eq!(orders.read_committed(0, 2..)?.count(), 0);
    assert!(!orders.wait(0, 2, Duration::from_millis(1))?, "the end itself is valid");
    Ok(())
}

#[test]
fn a_truncation_ends_a_wait_that_it_leaves_beyond_the_end() -> Outcome {
    let (_store, orders) = with_orders(in_memory().replicated())?;
    let partition = orders.partition(0)?;
    partition.reset(Offset(5))?;

    std::thread::scope(|scope| {
        let wait = spawn_until_blocked(scope, || orders.wait(0, 5, Duration::MAX));
        partition.reset(Offset(2))?;
        let result = wait.join().expect("no panic");
        assert!(matches!(result, Err(StoreError::OffsetBeyondEnd { offset: 5, end: 2, .. })), "{result:?}");
        Ok(())
    })
}

#[test]
fn awaited_appends_keep_their_call_order_and_survive_a_power_loss() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    let appends = Vec::from_iter((0..200).map(|number| orders.append_async(0, "key", format!("{number}"))));

    // The futures are awaited in reverse.
    for (number, append) in (0..200).zip(appends).collect::<Vec<_>>().into_iter().rev() {
        assert_eq!(block_on(append)?, number);
        let record = orders.read_committed(0, number..)?.next().ok_or("no visible record")??;
        assert_eq!(text(record.value()), format!("{number}"));
    }

    lose_power(&storage, &store, 1);
    let (_store, reopened) = with_orders(on(&storage))?;
    assert_eq!(values(&reopened, 0).len(), 200);
    Ok(())
}

#[test]
fn an_append_whose_future_is_dropped_is_finished_by_a_close() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(on(&storage))?;
    (0..50).for_each(|_| drop(orders.append_async(0, "key", "value")));

    store.close()?;
    assert!(matches!(block_on(orders.append_async(0, "key", "late")), Err(StoreError::Closed)));
    let (_store, reopened) = with_orders(on(&storage))?;
    assert_eq!(values(&reopened, 0), ["value"; 50]);
    Ok(())
}

#[test]
fn an_awaited_append_is_pending_until_it_is_replicated() -> Outcome {
    let (_store, orders) = with_orders(in_memory().replicated())?;
    assert!(matches!(block_on(orders.append_async(0, "key", "value")), Err(StoreError::NotLeader(_))));

    let partition = orders.partition(0)?;
    partition.become_leader(1)?;
    let mut append = pin!(orders.append_async(0, "key", "value"));
    eventually(|| partition.offsets().log_end_offset == Offset(1));
    assert!(poll_once(append.as_mut()).is_pending());

    partition.set_high_watermark(Offset(1))?;
    assert_eq!(block_on(append)?, 0);
    Ok(())
}

#[test]
fn an_awaited_append_that_is_refused_writes_nothing() -> Outcome {
    let store = in_memory().open(DIR)?;
    let users = store.topic("users", TopicConfig::partitions(1).compacted())?;
    let state = store.get_topic(STATE).ok_or("no topic")?;

    let keyless = users.append_record_async(0, &NewRecord::default());
    assert!(matches!(block_on(keyless), Err(StoreError::Rejected(_))));
    assert!(matches!(block_on(users.append_async(1, "k", "v")), Err(StoreError::UnknownPartition(_))));
    assert!(matches!(
        block_on(users.append_async(0, "k", vec![0; 2 << 20])),
        Err(StoreError::TooLarge { .. })
    ));
    assert!(matches!(block_on(state.append_async(0, "k", "v")), Err(StoreError::InvalidName { .. })));

    assert_eq!(users.offsets(0)?, 0..0);
    Ok(store.close()?)
}
