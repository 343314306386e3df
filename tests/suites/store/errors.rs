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
use super::support::{COMMIT, LOG_END, Outcome, START_MS, STATE, eventually, in_memory, init, with_orders};

/// The error code that one version of a request gets.
struct Answer {
    version: i16,
    gets: i16,
}

/// The rules that a single healthy Kafka broker cannot show. The server's tests compare the others with Kafka.
#[test]
fn a_code_that_a_client_does_not_expect_is_replaced() {
    // Each case has the code that the store gives, and then the code that each of two request versions gets.
    let check = |case: &str, api_key, code, answers: [Answer; 2]| {
        for Answer { version, gets } in answers {
            assert_eq!(error_code_for(code, api_key, version), gets, "{case}, version {version}");
        }
    };

    check(
        "Produce during a load",
        PRODUCE,
        COORDINATOR_LOAD_IN_PROGRESS,
        [Answer { version: 3, gets: NOT_ENOUGH_REPLICAS }, Answer { version: 12, gets: NOT_ENOUGH_REPLICAS }],
    );
    check(
        "Produce without a coordinator",
        PRODUCE,
        COORDINATOR_NOT_AVAILABLE,
        [Answer { version: 3, gets: NOT_ENOUGH_REPLICAS }, Answer { version: 12, gets: NOT_ENOUGH_REPLICAS }],
    );
    check(
        "Produce on a deposed coordinator",
        PRODUCE,
        NOT_COORDINATOR,
        [
            Answer { version: 3, gets: NOT_LEADER_OR_FOLLOWER },
            Answer { version: 12, gets: NOT_LEADER_OR_FOLLOWER },
        ],
    );
    check(
        "Produce while the id is busy",
        PRODUCE,
        CONCURRENT_TRANSACTIONS,
        [
            Answer { version: 11, gets: NOT_ENOUGH_REPLICAS },
            Answer { version: 12, gets: CONCURRENT_TRANSACTIONS },
        ],
    );

    check(
        "Produce on a failed disk",
        PRODUCE,
        KAFKA_STORAGE_ERROR,
        [
            Answer { version: 3, gets: NOT_LEADER_OR_FOLLOWER },
            Answer { version: 4, gets: KAFKA_STORAGE_ERROR },
        ],
    );
    check(
        "Fetch on a failed disk",
        FETCH,
        KAFKA_STORAGE_ERROR,
        [
            Answer { version: 5, gets: NOT_LEADER_OR_FOLLOWER },
            Answer { version: 6, gets: KAFKA_STORAGE_ERROR },
        ],
    );
    check(
        "OffsetCommit on a failed disk",
        OFFSET_COMMIT,
        KAFKA_STORAGE_ERROR,
        [Answer { version: 2, gets: NOT_COORDINATOR }, Answer { version: 9, gets: NOT_COORDINATOR }],
    );

    check(
        "TxnOffsetCommit during a load",
        TXN_OFFSET_COMMIT,
        COORDINATOR_LOAD_IN_PROGRESS,
        [
            Answer { version: 1, gets: COORDINATOR_NOT_AVAILABLE },
            Answer { version: 2, gets: COORDINATOR_LOAD_IN_PROGRESS },
        ],
    );
    check(
        "TxnOffsetCommit while the id is busy",
        TXN_OFFSET_COMMIT,
        CONCURRENT_TRANSACTIONS,
        [
            Answer { version: 0, gets: COORDINATOR_NOT_AVAILABLE },
            Answer { version: 5, gets: COORDINATOR_NOT_AVAILABLE },
        ],
    );
    check(
        "TxnOffsetCommit for an unknown group",
        TXN_OFFSET_COMMIT,
        GROUP_ID_NOT_FOUND,
        [Answer { version: 5, gets: ILLEGAL_GENERATION }, Answer { version: 6, gets: GROUP_ID_NOT_FOUND }],
    );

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
    assert_eq!(error.error_code(), CONCURRENT_TRANSACTIONS);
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
