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

use super::protocol::{
    CONCURRENT_TRANSACTIONS, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, FETCH,
    GROUP_ID_NOT_FOUND, ILLEGAL_GENERATION, INVALID_TXN_STATE, KAFKA_STORAGE_ERROR, NOT_COORDINATOR,
    NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, OFFSET_COMMIT, PRODUCE, PRODUCE_V9, PRODUCE_V11,
    TRANSACTION_ABORTABLE, TXN_OFFSET_COMMIT,
};
use super::replication::lead;
use super::support::{
    COMMIT, LOG_END, Outcome, START_MS, STATE, eventually, eventually_some, in_memory, init, with_orders,
};

/// The rules that a single healthy Kafka broker cannot show. The server's tests compare the others with Kafka.
#[test]
fn a_code_that_a_client_does_not_expect_is_replaced() {
    let check = |case: &str, api_key, code, versions: &[i16], expected| {
        for &version in versions {
            assert_eq!(error_code_for(code, api_key, version), expected, "{case}, version {version}");
        }
    };

    // Each case has the code that the store gives, some versions of the request, and the code that those get.
    for (case, code, versions, expected) in [
        ("during a load", COORDINATOR_LOAD_IN_PROGRESS, &[3, 12][..], NOT_ENOUGH_REPLICAS),
        ("without a coordinator", COORDINATOR_NOT_AVAILABLE, &[3, 12], NOT_ENOUGH_REPLICAS),
        ("on a deposed coordinator", NOT_COORDINATOR, &[3, 12], NOT_LEADER_OR_FOLLOWER),
        ("while the id is busy", CONCURRENT_TRANSACTIONS, &[11], NOT_ENOUGH_REPLICAS),
        ("while the id is busy", CONCURRENT_TRANSACTIONS, &[12], CONCURRENT_TRANSACTIONS),
        ("on a failed disk", KAFKA_STORAGE_ERROR, &[3], NOT_LEADER_OR_FOLLOWER),
        ("on a failed disk", KAFKA_STORAGE_ERROR, &[4], KAFKA_STORAGE_ERROR),
    ] {
        check(&format!("Produce {case}"), PRODUCE, code, versions, expected);
    }

    check("Fetch on a failed disk", FETCH, KAFKA_STORAGE_ERROR, &[5], NOT_LEADER_OR_FOLLOWER);
    check("Fetch on a failed disk", FETCH, KAFKA_STORAGE_ERROR, &[6], KAFKA_STORAGE_ERROR);
    check("OffsetCommit on a failed disk", OFFSET_COMMIT, KAFKA_STORAGE_ERROR, &[2, 9], NOT_COORDINATOR);

    for (case, code, versions, expected) in [
        ("during a load", COORDINATOR_LOAD_IN_PROGRESS, &[1][..], COORDINATOR_NOT_AVAILABLE),
        ("during a load", COORDINATOR_LOAD_IN_PROGRESS, &[2], COORDINATOR_LOAD_IN_PROGRESS),
        ("while the id is busy", CONCURRENT_TRANSACTIONS, &[0, 5], COORDINATOR_NOT_AVAILABLE),
        ("for an unknown group", GROUP_ID_NOT_FOUND, &[5], ILLEGAL_GENERATION),
        ("for an unknown group", GROUP_ID_NOT_FOUND, &[6], GROUP_ID_NOT_FOUND),
    ] {
        check(&format!("TxnOffsetCommit {case}"), TXN_OFFSET_COMMIT, code, versions, expected);
    }

    let abortable = CoordinatorError::TransactionAbortable;
    for (version, expected) in [(PRODUCE_V9, INVALID_TXN_STATE), (PRODUCE_V11, TRANSACTION_ABORTABLE)] {
        assert_eq!(abortable.error_code_for(PRODUCE, version), expected);
        assert_eq!(StoreError::from(abortable).error_code_for(PRODUCE, version), expected);
    }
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

#[test]
fn a_producer_of_a_store_whose_high_watermarks_stand_still_learns_that() -> Outcome {
    let (store, _) = with_orders(in_memory().replicated().set("request.timeout.ms", 100))?;
    lead(&store, 0)?;

    let error = store.producer("billing").expect_err("nothing is replicated");
    assert_eq!(
        error.to_string(),
        "the transactional id waits for the high watermark of __transaction_state-0, which stays at 0 while the log ends \
         at 1; replicate the records and call Partition::set_high_watermark"
    );
    assert_eq!(error.error_code(), CONCURRENT_TRANSACTIONS);
    Ok(())
}

#[test]
fn a_request_that_waits_for_an_unreplicated_marker_names_the_markers_partition() -> Outcome {
    let (store, _) = with_orders(in_memory().replicated().set("redrive.hold.max.ms", 20))?;
    lead(&store, 0)?;
    let broker = store.broker();
    let state = broker.partition(STATE, 0)?;
    let is_done = AtomicBool::new(false);

    let requests = || {
        let version = TransactionVersion::V0;
        let producer = eventually_some(|| init(&broker, b"billing").ok());

        let partitions = PartitionSet::from_iter([("orders", 1)]);
        block_on(broker.add_partitions(b"billing", producer, &partitions, version))?;
        block_on(broker.end_transaction(b"billing", producer, COMMIT, version))?;

        // The marker is written but never replicated, so the id stays busy.
        let marked = broker.partition("orders", 1)?;
        eventually(|| marked.offsets().log_end_offset == Offset(1));
        init(&broker, b"billing")
    };

    // Only the coordinator's partition is replicated.
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually(|| state.set_high_watermark(LOG_END).is_err() || is_done.load(Ordering::Relaxed))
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
