//! Errors, timeouts and backoff in marker delivery.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;

use redrive::coordinator::{CoordinatorError, InitProducerIdRequest, Ownership, PartitionLeader};
use redrive::internals::MarkerStats;
use redrive::transaction_log::TransactionState::{CompleteCommit, PrepareCommit};

use crate::harness::broker::{Broker, Request, orders, serving};
use crate::harness::error_codes::{
    CORRUPT_MESSAGE, INVALID_PRODUCER_EPOCH, INVALID_REQUIRED_ACKS, KAFKA_STORAGE_ERROR, MESSAGE_TOO_LARGE,
    NO_ERROR, NOT_ENOUGH_REPLICAS, NOT_ENOUGH_REPLICAS_AFTER_APPEND, NOT_LEADER_OR_FOLLOWER,
    POSITION_OUT_OF_RANGE, RECORD_LIST_TOO_LARGE, REQUEST_TIMED_OUT, TRANSACTION_COORDINATOR_FENCED,
    UNKNOWN_SERVER_ERROR, UNKNOWN_TOPIC_OR_PARTITION, UNSUPPORTED_FOR_MESSAGE_FORMAT, UNSUPPORTED_VERSION,
};
use crate::harness::topic::value;
use crate::harness::{COMMIT, DAY_MS, LONG_MS, MAX_BACKOFF_MS, TRANSACTION_TIMEOUT_MS, V0, V2};
use crate::marker_delivery::{completions, decided};

/// `request.timeout.ms`
const REQUEST_TIMEOUT_MS: i64 = 30_000;

#[test]
fn markers_for_an_unreachable_broker_are_retried_at_the_current_leaders() {
    let (broker, id) = decided(&[1, 2]);
    drop(broker.cluster.request());
    broker.poll();
    assert!(broker.cluster.requests().is_empty(), "the retry is delayed");

    broker.cluster.set_leader(2, PartitionLeader::Broker(2));
    broker.poll_after(MAX_BACKOFF_MS);
    let requests = broker.cluster.requests();
    let sent: Vec<_> = requests.iter().map(|request| (request.broker, request.partitions())).collect();
    assert_eq!(sent, [(1, vec![vec![1]]), (2, vec![vec![2]])]);

    requests.into_iter().for_each(Request::written);
    broker.poll();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn partitions_missing_from_a_response_are_counted_and_retried() {
    let (broker, id) = decided(&[1, 2]);
    for codes in [vec![], vec![vec![]], vec![vec![NO_ERROR]]] {
        broker.cluster.request().response.answer(codes);
        broker.poll();
        assert_eq!(broker.state(&id), Some(PrepareCommit));
        broker.poll_after(MAX_BACKOFF_MS);
    }

    // The responses missed two, two and one partitions. The last one covered partition 1.
    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[2]]);
    assert_eq!(broker.coordinator.markers().stats().unexpected, 5);

    request.written();
    broker.poll();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn retriable_errors_resend_only_the_failed_partition_to_its_new_leader() {
    for code in [
        UNKNOWN_TOPIC_OR_PARTITION,
        NOT_LEADER_OR_FOLLOWER,
        REQUEST_TIMED_OUT,
        NOT_ENOUGH_REPLICAS,
        NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        KAFKA_STORAGE_ERROR,
    ] {
        let (broker, id) = decided(&[1, 2]);
        broker.cluster.request().answer(|partition| if partition == 1 { code } else { NO_ERROR });
        broker.cluster.set_leader(1, PartitionLeader::Broker(4));
        broker.poll();
        assert_eq!(*broker.known(&id).partitions(), orders(&[1]), "{code}");

        broker.poll_after(100);
        let request = broker.cluster.request();
        assert_eq!(request.broker, 4, "{code}");
        assert_eq!(request.partitions(), [[1]], "{code}");
        assert_eq!(broker.coordinator.markers().stats().retried, 1);

        request.written();
        broker.poll();
        assert_eq!(completions(&broker, &id), [0], "{code}");
    }
}

/// Checks that this error leaves the transaction prepared and retries the marker only after the maximum backoff.
fn check_slow_retry(code: i16) -> MarkerStats {
    let (broker, id) = decided(&[1]);
    broker.cluster.request().answer(|_| code);
    broker.poll_after(1_000);
    assert!(broker.cluster.requests().is_empty(), "{code}");
    assert_eq!(broker.state(&id), Some(PrepareCommit), "{code}");
    assert!(completions(&broker, &id).is_empty(), "{code}");

    broker.poll_after(MAX_BACKOFF_MS);
    let stats = broker.coordinator.markers().stats();
    broker.write_markers();
    assert_eq!(completions(&broker, &id), [0], "{code}");
    stats
}

#[test]
fn an_invalid_producer_epoch_is_counted_separately_and_retried_slowly() {
    let stats = check_slow_retry(INVALID_PRODUCER_EPOCH);
    assert_eq!(stats.invalid_producer_epoch, 1);
    assert_eq!(stats.coordinator_fenced, 0);
    assert_eq!(stats.retried, 0);
}

/// The transport may not know that this coordinator is deposed.
#[test]
fn a_fenced_marker_is_sent_again_only_after_the_next_election() {
    for ownership in [Ownership::Confirmed, Ownership::Unconfirmed] {
        let (broker, id) = decided(&[1, 2]);
        let code =
            |partition| if partition == 1 { TRANSACTION_COORDINATOR_FENCED } else { REQUEST_TIMED_OUT };
        broker.cluster.set_ownership(ownership);
        broker.cluster.request().answer(code);
        broker.poll();

        broker.cluster.set_ownership(Ownership::Confirmed);
        broker.poll_after(2 * MAX_BACKOFF_MS);
        assert!(broker.cluster.requests().is_empty(), "{ownership:?}");
        assert_eq!(broker.state(&id), Some(PrepareCommit));
        assert_eq!(broker.coordinator.markers().stats().coordinator_fenced, 1);

        broker.elect(0, 1);
        broker.poll();
        broker.write_markers();
        assert_eq!(broker.state(&id), Some(CompleteCommit));
    }
}

#[test]
fn unexpected_errors_are_counted_and_retried_slowly() {
    for code in [
        CORRUPT_MESSAGE,
        MESSAGE_TOO_LARGE,
        RECORD_LIST_TOO_LARGE,
        INVALID_REQUIRED_ACKS,
        UNKNOWN_SERVER_ERROR,
        POSITION_OUT_OF_RANGE,
    ] {
        assert_eq!(check_slow_retry(code).unexpected, 1, "{code}");
    }
}

#[test]
fn a_partition_that_does_not_support_transactions_needs_no_marker() {
    for code in [UNSUPPORTED_VERSION, UNSUPPORTED_FOR_MESSAGE_FORMAT] {
        let (broker, id) = decided(&[1]);
        broker.cluster.request().answer(|_| code);
        broker.poll();
        assert_eq!(completions(&broker, &id), [0], "{code}");
    }
}

#[test]
fn a_fenced_coordinator_pauses_until_ownership_is_known_and_resigns_if_superseded() {
    let (broker, id) = decided(&[1]);
    broker.cluster.set_ownership(Ownership::Unconfirmed);
    broker.cluster.request().answer(|_| TRANSACTION_COORDINATOR_FENCED);
    broker.poll();
    broker.poll_after(2 * MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty(), "ownership is unconfirmed");

    broker.cluster.stall_replication();
    let answer = broker.init("another");
    broker.cluster.set_ownership(Ownership::Superseded);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.poll_after(MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty());
    assert_eq!(answer.try_recv(), Ok(Err(CoordinatorError::NotCoordinator)));
    assert_eq!(broker.shard(&id).describe(id.as_bytes()), Err(CoordinatorError::NotCoordinator));
    assert_eq!(broker.coordinator.markers().stats().delayed, 0);
}

/// Commits one transaction per id, so that their markers share a request.
fn decide_together(broker: &Broker, ids: &[impl AsRef<str>]) {
    let producers: Vec<_> = ids.iter().map(|id| broker.begin(id.as_ref(), &[1], V2)).collect();
    for (id, producer) in ids.iter().zip(producers) {
        drop(broker.end(id.as_ref(), producer, COMMIT, V2));
    }
    broker.poll();
}

#[test]
fn a_fenced_marker_request_resigns_every_superseded_partition() {
    let broker = Broker::new(2);
    let ids = [0, 1].map(|partition| broker.id(partition));
    decide_together(&broker, &ids);
    let request = broker.cluster.request();

    // The stale coordinator resigns and answers the waiting requests.
    let waiting = broker.init("another");
    broker.cluster.set_ownership(Ownership::Superseded);
    request.answer(|_| TRANSACTION_COORDINATOR_FENCED);
    broker.poll();
    broker.poll_after(LONG_MS);

    assert!(broker.cluster.requests().is_empty());
    for id in &ids {
        assert_eq!(broker.shard(id).describe(id.as_bytes()), Err(CoordinatorError::NotCoordinator));
    }
    assert!(waiting.try_recv().is_ok());
    assert_eq!(broker.coordinator.markers().stats().coordinator_fenced, 2);
}

#[test]
fn a_marker_with_a_stale_producer_epoch_is_counted_and_retried_every_five_seconds() {
    let broker = Broker::new(1);
    broker.decide("a", &[1]);

    for count in 1..=5 {
        broker.cluster.request().answer(|_| INVALID_PRODUCER_EPOCH);
        broker.poll();
        assert_eq!(broker.coordinator.markers().stats().invalid_producer_epoch, count);
        broker.poll_after(MAX_BACKOFF_MS - 1);
        assert!(broker.cluster.requests().is_empty(), "not before 5 s have passed");
        broker.poll_after(1);
    }

    // An operator has fixed the partition.
    broker.write_markers();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}

/// Returns the delay until the next request, and that request.
fn next_retry(broker: &Broker) -> (i64, Request) {
    let mut pause_ms = 0;
    broker.poll();
    loop {
        match broker.cluster.requests().pop() {
            Some(request) => return (pause_ms, request),
            None => pause_ms += 10,
        }
        broker.poll_after(10);
    }
}

#[test]
fn failed_markers_back_off_for_up_to_100_ms_without_delaying_other_brokers() {
    const EXPECTED: [i64; 4] = [50, 100, 100, 100];
    // An unreachable broker, and an error for one partition.
    let failures: [fn(Request); 2] = [drop, |request| {
        request.answer(|partition| if partition == 1 { NOT_LEADER_OR_FOLLOWER } else { NO_ERROR })
    }];
    for fail in failures {
        let broker = Broker::new(1);
        broker.decide("a", &[1, 2]);

        let mut request = broker.cluster.request();
        for expected_ms in EXPECTED {
            fail(request);
            let pause_ms;
            (pause_ms, request) = next_retry(&broker);
            assert_eq!(pause_ms, expected_ms);
        }

        // Another broker gets its markers at once.
        broker.cluster.set_leader(3, PartitionLeader::Broker(3));
        broker.decide("b", &[3]);
        let request = broker.cluster.requests().pop().expect("a request");
        assert_eq!(request.broker, 3);
    }
}

#[test]
fn the_time_that_a_leader_waits_counts_towards_the_backoff() {
    let (broker, _) = decided(&[1]);
    let mut request = broker.cluster.request();
    for expected_ms in [0, 20, 20] {
        broker.poll_after(80);
        request.answer(|_| REQUEST_TIMED_OUT);
        let pause_ms;
        (pause_ms, request) = next_retry(&broker);
        assert_eq!(pause_ms, expected_ms);
    }
}

#[test]
fn a_partition_without_a_leader_is_not_treated_as_deleted() {
    let broker = Broker::new(1);
    broker.cluster.set_leader(1, PartitionLeader::Unknown);
    broker.cluster.set_leader(2, PartitionLeader::Deleted);
    broker.decide("a", &[1, 2, 3]);
    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[3]]);
    request.written();

    for _ in 0..100 {
        broker.poll_after(LONG_MS);
        let transaction = broker.known("a");
        assert_eq!(transaction.state(), PrepareCommit);
        assert_eq!(transaction.partitions(), &orders(&[1]));
    }

    // Now it is deleted.
    broker.cluster.set_leader(1, PartitionLeader::Deleted);
    broker.poll_after(LONG_MS);
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty());
}

#[test]
fn an_unanswered_request_times_out_and_is_retried_with_backoff() {
    let (broker, id) = decided(&[1]);
    let late = broker.cluster.request();
    broker.poll_after(REQUEST_TIMEOUT_MS - 1);
    assert_eq!(broker.coordinator.markers().stats().unanswered, 0);
    broker.poll_after(1);
    assert_eq!(broker.coordinator.markers().stats().unanswered, 1);

    let mut pauses = Vec::new();
    for _ in 0..4 {
        let (pause_ms, _unanswered) = next_retry(&broker);
        pauses.push(pause_ms);
    }
    broker.poll();
    assert_eq!(pauses, [50, 100, 100, 100]);

    // A response to the request that timed out is ignored.
    late.written();
    broker.poll();
    assert_eq!(broker.state(&id), Some(PrepareCommit));

    broker.poll_after(MAX_BACKOFF_MS);
    broker.write_markers();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn a_marker_follows_its_leader_without_waiting_for_a_silent_broker() {
    for (version, delivers_version, state_while_silent) in [
        // The former leader would refuse the first request.
        (V2, true, CompleteCommit),
        // It would take the first request for one of version 0, which can end the producer's next transaction.
        (V2, false, PrepareCommit),
        // No transport makes version 0 safe.
        (V0, true, PrepareCommit),
    ] {
        let broker = Broker::new(1);
        broker.cluster.delivers_version.store(delivers_version, Ordering::Relaxed);
        let producer = broker.begin("a", &[1], version);
        drop(broker.end("a", producer, COMMIT, version));
        broker.poll();
        let silent = broker.cluster.request();
        // Only the transport's word at the time of that request counts.
        broker.cluster.delivers_version.store(true, Ordering::Relaxed);

        broker.cluster.set_leader(1, PartitionLeader::Broker(2));
        broker.poll_after(100);
        broker.write_markers();
        assert_eq!(broker.state("a"), Some(state_while_silent));

        drop(silent);
        broker.poll_after(100);
        assert_eq!(broker.state("a"), Some(CompleteCommit));
        broker.poll_after(100);
        assert!(broker.cluster.requests().is_empty());
    }
}

#[test]
fn a_panicking_sender_counts_as_an_unanswered_request() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    let _ = broker.begin_and_commit(&id, &[1]);
    broker.cluster.panics.store(true, Ordering::Relaxed);
    broker.poll();
    broker.poll();
    assert_eq!(broker.coordinator.markers().stats().unanswered, 1);

    broker.cluster.panics.store(false, Ordering::Relaxed);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.write_markers();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn a_bad_marker_response_or_a_panicking_callback_affects_only_its_own_transaction() {
    let broker = Broker::new(1);
    let ids = ["a", "b", "c"];
    decide_together(&broker, &ids);

    let shard = broker.shard("d");
    let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
    shard.init_producer_id(b"d", &request, 0, Box::new(|_| panic!("injected panic")));
    let last = broker.init("e");
    let polled = catch_unwind(AssertUnwindSafe(|| broker.poll()));
    assert!(polled.is_err(), "the panic reaches the polling thread");
    broker.poll();
    assert!(last.try_recv().expect("an answer").is_ok());

    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[1], [1], [1]]);
    request.response.answer(vec![vec![NO_ERROR], vec![UNKNOWN_SERVER_ERROR], vec![NO_ERROR]]);
    broker.poll();
    let states = || ids.map(|id| broker.state(id).expect("a known id"));
    assert_eq!(states(), [CompleteCommit, PrepareCommit, CompleteCommit]);
    assert_eq!(broker.coordinator.markers().stats().unexpected, 1);

    broker.poll_after(LONG_MS);
    broker.write_markers();
    assert_eq!(states(), [CompleteCommit; 3]);
}

#[test]
fn markers_are_retried_on_transient_errors_skipped_for_deleted_partitions_and_dropped_when_fenced() {
    let broker = serving(&["a", "b", "c"].map(|id| (id, value(PrepareCommit, &[]))), V2);
    broker.poll();
    broker.decide("a", &[1]);
    for code in [KAFKA_STORAGE_ERROR, NOT_LEADER_OR_FOLLOWER, UNKNOWN_TOPIC_OR_PARTITION, NO_ERROR] {
        assert_eq!(broker.state("a"), Some(PrepareCommit));
        broker.cluster.request().answer(|_| code);
        broker.poll();
        broker.poll_after(MAX_BACKOFF_MS);
    }
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert_eq!(broker.coordinator.markers().stats().requests, 4);

    broker.cluster.set_leader(2, PartitionLeader::Deleted);
    broker.decide("c", &[1, 2]);
    assert_eq!(broker.write_markers().partitions, [[1]]);
    assert_eq!(broker.state("c"), Some(CompleteCommit));
    assert_eq!(broker.coordinator.markers().stats().requests, 5);

    broker.decide("b", &[1]);
    broker.cluster.set_ownership(Ownership::Superseded);
    broker.cluster.request().answer(|_| TRANSACTION_COORDINATOR_FENCED);
    for _ in 0..10 {
        broker.poll_after(MAX_BACKOFF_MS);
    }
    assert_eq!(broker.coordinator.markers().stats().requests, 6);

    // The next coordinator completes it.
    broker.cluster.set_ownership(Ownership::Confirmed);
    broker.elect(0, 1);
    broker.poll();
    broker.write_markers();
    assert_eq!(broker.records("b").last(), Some(&(1, Some(CompleteCommit))));
}

#[test]
fn a_clock_set_back_does_not_delay_a_marker_retry() {
    let broker = Broker::new(1);
    broker.decide("a", &[1]);
    drop(broker.cluster.request());
    broker.poll();

    broker.clock.advance(-DAY_MS);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.write_markers();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}
