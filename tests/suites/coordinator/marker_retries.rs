//! Errors, timeouts and backoff in marker delivery.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;

use redrive::coordinator::{
    CoordinatorError, InitProducerIdRequest, MarkerStats, Ownership, PartitionLeader,
};
use redrive::transaction_log::TransactionState::{CompleteCommit, PrepareCommit};

use crate::harness::broker::{Broker, Request, orders, serving};
use crate::harness::topic::value;
use crate::harness::{DAY_MS, LONG_MS, MAX_BACKOFF_MS, V2};
use crate::marker_delivery::{decided, ends};

#[test]
fn c02_t249_a_broker_that_is_not_reached() {
    let (broker, id) = decided(&[1, 2]);
    drop(broker.cluster.request());
    broker.poll();
    assert!(broker.cluster.requests().is_empty(), "not at once");
    broker.cluster.lead(2, PartitionLeader::Broker(2));
    broker.poll_after(MAX_BACKOFF_MS);
    let requests = broker.cluster.requests();
    let sent: Vec<_> = requests.iter().map(|request| (request.broker, request.partitions())).collect();
    assert_eq!(sent, [(1, vec![vec![1]]), (2, vec![vec![2]])]);
    requests.into_iter().for_each(Request::written);
    broker.poll();
    assert_eq!(ends(&broker, &id), [0]);
}

#[test]
fn c02_t250_an_answer_that_lacks_a_transaction() {
    let (broker, id) = decided(&[1, 2]);
    for codes in [vec![], vec![vec![]], vec![vec![0]]] {
        broker.cluster.request().response.answer(codes);
        broker.poll();
        assert_eq!(broker.state(&id), Some(PrepareCommit));
        broker.poll_after(MAX_BACKOFF_MS);
    }
    // The last answer was about one of them.
    let request = broker.cluster.request();
    assert_eq!((request.partitions(), broker.coordinator.markers().stats().unexpected), (vec![vec![2]], 5));
    request.written();
    broker.poll();
    assert_eq!(ends(&broker, &id), [0]);
}

#[test]
fn c02_t254_refused_for_now() {
    for code in [3, 6, 7, 19, 20, 56] {
        let (broker, id) = decided(&[1, 2]);
        broker.cluster.request().answer(|partition| if partition == 1 { code } else { 0 });
        broker.cluster.lead(1, PartitionLeader::Broker(4));
        broker.poll();
        assert_eq!(*broker.transaction(&id).expect("it is known").partitions(), orders(&[1]), "{code}");
        broker.poll_after(100);
        let request = broker.cluster.request();
        assert_eq!((request.broker, request.partitions()), (4, vec![vec![1]]), "{code}");
        assert_eq!(broker.coordinator.markers().stats().retried, 1);
        request.written();
        broker.poll();
        assert_eq!(ends(&broker, &id), [0], "{code}");
    }
}

/// A leader answers with this code. The transaction stays as it is, and the marker is sent again, but not soon.
fn check_slow(code: i16) -> MarkerStats {
    let (broker, id) = decided(&[1]);
    broker.cluster.request().answer(|_| code);
    broker.poll_after(1_000);
    assert!(broker.cluster.requests().is_empty(), "{code}");
    assert_eq!((broker.state(&id), ends(&broker, &id)), (Some(PrepareCommit), vec![]), "{code}");
    broker.poll_after(MAX_BACKOFF_MS);
    let stats = broker.coordinator.markers().stats();
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(ends(&broker, &id), [0], "{code}");
    stats
}

#[test]
fn c02_t253_a_leader_that_knows_better() {
    let stats = check_slow(47);
    assert_eq!((stats.invalid_producer_epoch, stats.coordinator_fenced, stats.retried), (1, 0, 0));
    let stats = check_slow(52);
    assert_eq!((stats.invalid_producer_epoch, stats.coordinator_fenced, stats.retried), (0, 1, 0));
}

#[test]
fn c02_t255_errors_that_no_leader_should_give() {
    for code in [2, 10, 18, 21, -1, 99] {
        assert_eq!(check_slow(code).unexpected, 1, "{code}");
    }
}

#[test]
fn c02_t256_partitions_that_can_have_no_data_of_the_producer() {
    for code in [35, 43] {
        let (broker, id) = decided(&[1]);
        broker.cluster.request().answer(|_| code);
        broker.poll();
        assert_eq!(ends(&broker, &id), [0], "{code}");
    }
}

#[test]
fn who_is_fenced_asks_whether_the_partition_is_still_his() {
    let (broker, id) = decided(&[1]);
    broker.cluster.own(Ownership::Unconfirmed);
    broker.cluster.request().answer(|_| 52);
    broker.poll();
    broker.poll_after(2 * MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty(), "nothing is sent before it is certain");
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let answer = broker.init("another");
    broker.cluster.own(Ownership::Superseded);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.poll_after(MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty());
    assert_eq!(answer.try_recv(), Ok(Err(CoordinatorError::NotCoordinator)));
    assert_eq!(broker.shard(&id).describe(id.as_bytes()), Err(CoordinatorError::NotCoordinator));
    assert_eq!(broker.coordinator.markers().stats().delayed, 0);
}

/// Their markers are in one request.
fn decide_together(broker: &Broker, ids: &[impl AsRef<str>]) {
    let producers: Vec<_> = ids.iter().map(|id| broker.begin(id.as_ref(), &[1], V2)).collect();
    for (id, producer) in ids.iter().zip(producers) {
        drop(broker.end(id.as_ref(), producer, true, V2));
    }
    broker.poll();
}

#[test]
fn c02_h08_who_is_told_to_be_outdated_finds_out() {
    let broker = Broker::new(2);
    let ids = [0, 1].map(|partition| broker.id(partition));
    decide_together(&broker, &ids);
    let request = broker.cluster.request();
    // The stale coordinator resigns and answers the waiting requests.
    let waiting = broker.init("another");
    broker.cluster.own(Ownership::Superseded);
    request.answer(|_| 52);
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
fn c02_h08_a_marker_with_an_epoch_that_is_too_low_is_counted_and_sent_again() {
    let broker = Broker::new(1);
    drop(broker.decide("a", &[1]));
    broker.poll();
    for count in 1..=5 {
        broker.cluster.request().answer(|_| 47);
        broker.poll();
        assert_eq!(broker.coordinator.markers().stats().invalid_producer_epoch, count);
        broker.poll_after(4_999);
        assert!(broker.cluster.requests().is_empty(), "not before 5 s have passed");
        broker.poll_after(1);
    }
    // A person has looked.
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}

/// How long it takes until there is a request again once one has failed.
fn pause(broker: &Broker) -> (i64, Request) {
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
fn c02_h09_what_fails_is_tried_again_later_and_later() {
    const EXPECTED: [i64; 9] = [50, 100, 200, 400, 800, 1600, 3200, 5000, 5000];
    // A broker that cannot be reached; a partition that its leader refuses.
    let failures: [fn(Request); 2] =
        [drop, |request| request.answer(|partition| if partition == 1 { 6 } else { 0 })];
    for fail in failures {
        let broker = Broker::new(1);
        drop(broker.decide("a", &[1, 2]));
        broker.poll();
        let mut request = broker.cluster.request();
        for expected_ms in EXPECTED {
            fail(request);
            let pause_ms;
            (pause_ms, request) = pause(&broker);
            assert_eq!(pause_ms, expected_ms);
        }
        // What goes well waits for nothing of that.
        broker.cluster.lead(3, PartitionLeader::Broker(3));
        drop(broker.decide("b", &[3]));
        broker.poll();
        let request = broker.cluster.requests().pop().expect("a request");
        assert_eq!(request.broker, 3);
    }
}

#[test]
fn c02_h06_a_partition_without_a_leader_is_not_a_deleted_one() {
    let broker = Broker::new(1);
    broker.cluster.lead(1, PartitionLeader::Unknown);
    broker.cluster.lead(2, PartitionLeader::Deleted);
    drop(broker.decide("a", &[1, 2, 3]));
    broker.poll();
    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[3]]);
    request.written();
    for _ in 0..100 {
        broker.poll_after(LONG_MS);
        let transaction = broker.transaction("a").expect("it is known");
        assert_eq!((transaction.state(), transaction.partitions()), (PrepareCommit, &orders(&[1])));
    }
    // It is deleted after all.
    broker.cluster.lead(1, PartitionLeader::Deleted);
    broker.poll_after(LONG_MS);
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty());
}

#[test]
fn a_broker_that_does_not_answer_is_given_up_and_asked_later_and_later() {
    let (broker, id) = decided(&[1]);
    let late = broker.cluster.request();
    broker.poll_after(29_999);
    assert_eq!(broker.coordinator.markers().stats().unanswered, 0);
    broker.poll_after(1);
    assert_eq!(broker.coordinator.markers().stats().unanswered, 1);
    let mut pauses = Vec::new();
    for _ in 0..10 {
        let mut pause_ms = 0;
        let request = loop {
            pause_ms += 10;
            broker.poll_after(10);
            if let Some(request) = broker.cluster.requests().pop() {
                break request;
            }
        };
        pauses.push(pause_ms);
        drop(request);
        broker.poll();
    }
    assert_eq!(pauses, [50, 100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000]);
    // The answer to the first request is about one that was given up.
    late.written();
    broker.poll();
    assert_eq!(broker.state(&id), Some(PrepareCommit));
    broker.poll_after(MAX_BACKOFF_MS);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(ends(&broker, &id), [0]);
}

#[test]
fn a_sender_that_panics_has_reached_nobody() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    let _ = broker.decide(&id, &[1]);
    broker.cluster.panics.store(true, Ordering::Relaxed);
    broker.poll();
    broker.poll();
    assert_eq!(broker.coordinator.markers().stats().unanswered, 1);
    broker.cluster.panics.store(false, Ordering::Relaxed);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(ends(&broker, &id), [0]);
}

/// An invalid response for one transaction and a panic in another's callback do not affect the rest.
#[test]
fn c02_h12_a_fault_stays_with_its_transaction() {
    let broker = Broker::new(1);
    let ids = ["a", "b", "c"];
    decide_together(&broker, &ids);
    let shard = broker.shard("d");
    let request = InitProducerIdRequest::new(60_000);
    shard.init_producer_id(b"d", &request, 0, Box::new(|_| panic!("as planned")));
    let last = broker.init("e");
    let polled = catch_unwind(AssertUnwindSafe(|| broker.poll()));
    assert!(polled.is_err(), "whoever serves hears of it");
    broker.poll();
    assert!(last.try_recv().expect("an answer").is_ok());

    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[1], [1], [1]]);
    request.response.answer(vec![vec![0], vec![-1], vec![0]]);
    broker.poll();
    let states = || ids.map(|id| broker.state(id).expect("it is known"));
    assert_eq!(states(), [CompleteCommit, PrepareCommit, CompleteCommit]);
    assert_eq!(broker.coordinator.markers().stats().unexpected, 1);
    broker.poll_after(LONG_MS);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(states(), [CompleteCommit; 3]);
}

#[test]
fn fc_29_what_passes_and_what_does_not() {
    let broker = serving(&["a", "b", "c"].map(|id| (id, value(PrepareCommit, &[]))), V2);
    broker.poll();
    let _ = broker.decide("a", &[1]);
    broker.poll();
    for code in [56, 6, 3, 0] {
        assert_eq!(broker.state("a"), Some(PrepareCommit));
        broker.cluster.request().answer(|_| code);
        broker.poll();
        broker.poll_after(5_000);
    }
    assert_eq!((broker.state("a"), broker.coordinator.markers().stats().requests), (Some(CompleteCommit), 4));

    broker.cluster.lead(2, PartitionLeader::Deleted);
    let _ = broker.decide("c", &[1, 2]);
    broker.poll();
    let request = broker.cluster.request();
    assert_eq!(request.partitions(), [[1]]);
    request.written();
    broker.poll();
    assert_eq!((broker.state("c"), broker.coordinator.markers().stats().requests), (Some(CompleteCommit), 5));

    let _ = broker.decide("b", &[1]);
    broker.poll();
    broker.cluster.own(Ownership::Superseded);
    broker.cluster.request().answer(|_| 52);
    for _ in 0..10 {
        broker.poll_after(5_000);
    }
    assert_eq!(broker.coordinator.markers().stats().requests, 6);
    // The next coordinator completes it.
    broker.cluster.own(Ownership::Confirmed);
    broker.elect(0, 1);
    broker.poll();
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(broker.records("b").last(), Some(&(1, Some(CompleteCommit))));
}

#[test]
fn a_clock_that_is_set_back_keeps_no_marker() {
    let broker = Broker::new(1);
    drop(broker.decide("a", &[1]));
    broker.poll();
    drop(broker.cluster.request());
    broker.poll();
    broker.clock.advance(-DAY_MS);
    broker.poll_after(5_000);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}
