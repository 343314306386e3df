//! What errors tell their callers: Kafka's codes, kinds of `io::Error`, and the cause of a stall.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::error::error_code_for;
use redrive::log::{LeaderRequest, LogConfig};
use redrive::{
    CoordinatorError, Offset, PartitionSet, Store, StoreError, TopicConfig, TransactionVersion, block_on,
};
use redrive_tests::harness::log::places;
use redrive_tests::scale::scratch_dir;

use super::support::{Outcome, START_MS, STATE, eventually, in_memory, init, with_orders};

/// The rules that a single healthy Kafka broker cannot show. The server's tests compare the others with Kafka.
#[test]
fn a_code_that_a_client_does_not_expect_is_replaced() {
    const PRODUCE: i16 = 0;
    const FETCH: i16 = 1;
    const OFFSET_COMMIT: i16 = 8;
    const TXN_OFFSET_COMMIT: i16 = 28;
    for (case, api_key, code, versions, expected) in [
        ("Produce during a load", PRODUCE, 14, [3, 12], [19, 19]),
        ("Produce without a coordinator", PRODUCE, 15, [3, 12], [19, 19]),
        ("Produce on a deposed coordinator", PRODUCE, 16, [3, 12], [6, 6]),
        ("Produce while the id is busy", PRODUCE, 51, [11, 12], [19, 51]),
        ("Produce on a failed disk", PRODUCE, 56, [3, 4], [6, 56]),
        ("Fetch on a failed disk", FETCH, 56, [5, 6], [6, 56]),
        ("OffsetCommit on a failed disk", OFFSET_COMMIT, 56, [2, 9], [16, 16]),
        ("TxnOffsetCommit during a load", TXN_OFFSET_COMMIT, 14, [1, 2], [15, 14]),
        ("TxnOffsetCommit while the id is busy", TXN_OFFSET_COMMIT, 51, [0, 5], [15, 15]),
        ("TxnOffsetCommit for an unknown group", TXN_OFFSET_COMMIT, 69, [5, 6], [22, 69]),
    ] {
        assert_eq!(versions.map(|version| error_code_for(code, api_key, version)), expected, "{case}");
    }
    let abortable = CoordinatorError::TransactionAbortable;
    assert_eq!([9, 11].map(|version| abortable.error_code_for(PRODUCE, version)), [48, 120]);
    assert_eq!(
        [9, 11].map(|version| StoreError::from(abortable).error_code_for(PRODUCE, version)),
        [48, 120]
    );
}

#[test]
fn errors_become_io_errors_of_a_fitting_kind_that_keep_the_original() -> Outcome {
    fn kind<T>(result: Result<T, impl Into<io::Error>>) -> Option<ErrorKind> {
        result.err().map(|error| error.into().kind())
    }
    let dir = scratch_dir()?;
    let store = Store::open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;
    assert_eq!(kind(Store::open(&dir)), Some(ErrorKind::ResourceBusy));
    assert_eq!(kind(store.create_topic("orders", orders.config())), Some(ErrorKind::AlreadyExists));
    assert_eq!(kind(store.topic("a/b", orders.config())), Some(ErrorKind::InvalidInput));
    assert_eq!(kind(orders.delete_records(0, 5)), Some(ErrorKind::InvalidInput));
    assert_eq!(kind(block_on(store.broker().describe_transaction(b"unknown"))), Some(ErrorKind::NotFound));
    assert_eq!(kind(redrive::replay(dir.path().join("missing"))), Some(ErrorKind::NotFound));

    let mut batch = BatchBuilder::new(Offset(0)).push(&NewRecord::default())?.build()?;
    *batch.last_mut().ok_or("no batch")? ^= 1;
    for place in places() {
        let appended =
            place.open(&LogConfig::default()).append_as_leader(&mut batch, &LeaderRequest::new(0, START_MS));
        assert_eq!(kind(appended), Some(ErrorKind::InvalidInput));
    }

    let converted = io::Error::from(orders.partition(1).expect_err("an unknown partition"));
    assert_eq!(converted.kind(), ErrorKind::NotFound);
    assert!(converted.to_string().contains("no partition 1"), "{converted}");
    assert!(matches!(converted.downcast(), Ok(StoreError::UnknownPartition(_))));
    Ok(())
}

fn lead(store: &Store) -> Outcome {
    Ok(store.broker().partitions().iter().try_for_each(|partition| partition.become_leader(0))?)
}

#[test]
fn a_producer_of_a_store_whose_high_watermarks_stand_still_learns_that() -> Outcome {
    let (store, _) = with_orders(in_memory().replicated().set("request.timeout.ms", 100))?;
    lead(&store)?;
    let error = store.producer("billing").expect_err("nothing is replicated");
    assert_eq!(
        error.to_string(),
        "the transactional id waits for the high watermark of __transaction_state-0, which stays at 0 while the log ends \
         at 1; replicate the records and call Partition::set_high_watermark"
    );
    assert_eq!(error.error_code(), 51);
    Ok(())
}

#[test]
fn a_request_that_waits_for_an_unreplicated_marker_names_the_markers_partition() -> Outcome {
    let (store, _) = with_orders(in_memory().replicated().set("redrive.hold.max.ms", 20))?;
    lead(&store)?;
    let broker = store.broker();
    let state = broker.partition(STATE, 0)?;
    let is_done = AtomicBool::new(false);
    let requests = || {
        let version = TransactionVersion::V0;
        let mut producer = None;
        eventually(|| {
            producer = init(&broker, b"billing").ok();
            producer.is_some()
        });
        let producer = producer.expect("a producer");
        block_on(broker.add_partitions(
            b"billing",
            producer,
            &PartitionSet::from_iter([("orders", 1)]),
            version,
        ))?;
        block_on(broker.end_transaction(b"billing", producer, true, version))?;
        let marked = broker.partition("orders", 1)?;
        eventually(|| marked.offsets().log_end_offset == Offset(1));
        init(&broker, b"billing")
    };

    // Only the coordinator's partition is replicated.
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually(|| {
                state.set_high_watermark(Offset(i64::MAX)).is_err() || is_done.load(Ordering::Relaxed)
            })
        });
        let result = requests();
        is_done.store(true, Ordering::Relaxed);
        result
    });
    let Err(StoreError::NotReplicated { partition, high_watermark: 0, end: 1 }) = result else {
        panic!("{result:?}")
    };
    assert_eq!(partition.to_string(), "orders-1");
    Ok(())
}
