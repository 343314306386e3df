//! Requests during leader changes and replication failures, and the coordinator on its own threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use redrive::coordinator::{CoordinatorError, InitProducerIdRequest, ProducerIdAndEpoch};
use redrive::internals::{Shard, Truncated};
use redrive::transaction_log::TransactionState::{CompleteCommit, Empty, Ongoing, PrepareCommit};

use crate::harness::broker::{Broker, orders};
use crate::harness::{ABORT, Answer, COMMIT, CONCURRENT, TRANSACTION_TIMEOUT_MS, V2};

const NOT_AVAILABLE: Answer = Err(CoordinatorError::CoordinatorNotAvailable);
const NOT_COORDINATOR: Answer = Err(CoordinatorError::NotCoordinator);
/// `request.timeout.ms`
const TIMEOUT_MS: i64 = 30_000;

// ---- routing and leader changes ----

#[test]
fn each_transaction_in_a_batched_request_gets_its_own_result() {
    let broker = Broker::new(2);
    let known = broker.id(0);
    let unknown = broker.id(1);
    let producer = broker.begin(&known, &[1], V2);
    let answers = [&known, &unknown].map(|id| broker.add(id, producer, &[2], V2));
    broker.poll();
    let [known, unknown] = answers.map(|answer| answer.try_recv().expect("an answer"));
    assert_eq!(known, Ok(ProducerIdAndEpoch::NONE));
    assert_eq!(unknown, Err(CoordinatorError::InvalidProducerIdMapping));
}

#[test]
fn verification_fails_for_an_id_that_is_empty_unknown_loading_or_led_elsewhere() {
    let broker = Broker::unelected(3);
    broker.elect(0, 0);
    assert!(broker.coordinator.become_leader(broker.election(1, 0)).expect("a partition"));
    let verify = |id: &str| {
        let shard = broker.coordinator.shard("", Some(id.as_bytes()))?;
        shard.verify_partitions(id.as_bytes(), ProducerIdAndEpoch::NONE, &orders(&[1]))
    };

    assert_eq!(verify(""), Err(CoordinatorError::InvalidRequest));
    assert_eq!(verify(&broker.id(0)), Err(CoordinatorError::InvalidProducerIdMapping));
    assert_eq!(verify(&broker.id(1)), Err(CoordinatorError::CoordinatorLoadInProgress));
    assert_eq!(verify(&broker.id(2)), Err(CoordinatorError::NotCoordinator));
}

#[test]
fn a_failover_before_a_commit_is_acknowledged_leaves_it_to_the_next_coordinator() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.stall_replication();
    let answer = broker.end("a", producer, COMMIT, V2);
    broker.poll();
    assert!(answer.try_recv().is_err());

    broker.elect(0, 1);
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    broker.poll();
    assert!(broker.cluster.requests().is_empty(), "the prepare record is not replicated");

    // Once it is replicated, the next coordinator sends the markers.
    broker.cluster.resume_replication();
    broker.poll();
    broker.poll();
    assert_eq!(broker.cluster.request().transactions[0].marker.end.coordinator_epoch, 1);
}

#[test]
fn a_failover_before_the_append_fails_the_request_and_writes_nothing() {
    // The partition moves to another broker, or stays here in a newer epoch.
    for is_elected in [false, true] {
        let broker = Broker::new(1);
        let shard = broker.shard("a");
        let answer = broker.init("a");
        match is_elected {
            true => broker.elect(0, 1),
            false => broker.coordinator.resign(0, None),
        }
        assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));

        shard.append_waiting(0);
        broker.poll();
        assert_eq!(broker.records("a"), []);
    }
}

/// Adds a partition, and starts an election before the record is acknowledged.
fn election_before_acknowledgement() -> (Broker, Receiver<Answer>) {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.stall_replication();
    let answer = broker.add("a", producer, &[2], V2);
    broker.poll();
    assert!(broker.coordinator.become_leader(broker.election(0, 1)).expect("a partition"));
    (broker, answer)
}

#[test]
fn a_record_replicated_during_a_reload_gets_not_coordinator() {
    let (broker, answer) = election_before_acknowledgement();
    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    let next = broker.coordinator.shard("", Some(b"a"));
    assert_eq!(next.err(), Some(CoordinatorError::CoordinatorLoadInProgress));
}

#[test]
fn a_record_replicated_after_a_reload_gets_not_coordinator_but_takes_effect() {
    let (broker, answer) = election_before_acknowledgement();
    assert_eq!(broker.coordinator.load_next(), Some(0));
    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    assert_eq!(*broker.known("a").partitions(), orders(&[1, 2]));
}

// ---- stalled replication ----

/// Checks that every request for the id gets CONCURRENT_TRANSACTIONS and appends nothing.
fn check_pending(broker: &Broker, producer: ProducerIdAndEpoch) {
    let answers = [
        broker.init("a"),
        broker.add("a", producer, &[9], V2),
        broker.end("a", producer, COMMIT, V2),
        broker.end("a", producer, ABORT, V2),
    ];
    let end = broker.logs[0].log_end_offset();
    broker.poll();
    assert_eq!(answers.map(|answer| answer.try_recv()), [Ok(CONCURRENT); 4]);
    assert_eq!(broker.logs[0].log_end_offset(), end);
}

/// Sends a request while replication is stalled. It times out after `request.timeout.ms`, but the id stays pending.
fn request_until_timeout(
    broker: &Broker,
    producer: ProducerIdAndEpoch,
    send: impl FnOnce() -> Receiver<Answer>,
) -> Receiver<Answer> {
    broker.cluster.stall_replication();
    let answer = send();
    broker.poll();
    broker.poll_after(TIMEOUT_MS - 1);
    assert!(answer.try_recv().is_err());
    check_pending(broker, producer);

    broker.poll_after(1);
    assert_eq!(answer.try_recv(), Ok(NOT_AVAILABLE));

    for _ in 0..100 {
        broker.poll_after(TIMEOUT_MS);
        check_pending(broker, producer);
    }
    broker.cluster.resume_replication();
    answer
}

#[test]
fn a_record_replicated_after_its_request_timed_out_takes_effect() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let answer = request_until_timeout(&broker, producer, || broker.add("a", producer, &[2], V2));
    assert_eq!(*broker.known("a").partitions(), orders(&[1]));
    broker.poll();
    assert_eq!(*broker.known("a").partitions(), orders(&[1, 2]));

    let answer_to_end = request_until_timeout(&broker, producer, || broker.end("a", producer, COMMIT, V2));
    broker.poll();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    broker.write_markers();

    // Only a client that retries learns the new epoch.
    let again = broker.end("a", producer, COMMIT, V2);
    assert_eq!(again.try_recv(), Ok(Ok(ProducerIdAndEpoch { producer_epoch: 1, ..producer })));
    assert!(answer.try_recv().is_err(), "one answer each");
    assert!(answer_to_end.try_recv().is_err(), "one answer each");
}

#[test]
fn a_clock_set_back_times_out_pending_requests() {
    let broker = Broker::new(1);
    broker.cluster.stall_replication();
    let answer = broker.init("a");
    broker.poll();
    broker.poll_after(-TIMEOUT_MS);
    assert_eq!(answer.try_recv(), Ok(NOT_AVAILABLE));
}

#[test]
fn a_truncated_record_leaves_no_trace() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let end = broker.logs[0].log_end_offset();
    let truncated = || {
        let truncated = broker.shard("a").truncate_to(end, 0).expect("a log");
        assert_eq!(truncated, Truncated::Goes);
        assert_eq!(broker.known("a").pending_state(), None);
    };

    drop(request_until_timeout(&broker, producer, || broker.end("a", producer, COMMIT, V2)));
    truncated();
    assert_eq!(broker.state("a"), Some(Ongoing));

    drop(request_until_timeout(&broker, producer, || broker.add("a", producer, &[2], V2)));
    truncated();
    assert_eq!(*broker.known("a").partitions(), orders(&[1]));

    // The other outcome is still possible, and uses the epoch that no client has seen.
    let answer = broker.end("a", producer, ABORT, V2);
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(Ok(ProducerIdAndEpoch { producer_epoch: 1, ..producer })));
    assert!(!broker.cluster.request().transactions[0].marker.end.committed);
}

#[test]
fn only_the_request_whose_record_is_truncated_must_retry() {
    let broker = Broker::new(1);
    let answers = ["a", "b"].map(|id| {
        broker.cluster.stall_replication();
        let answer = broker.init(id);
        broker.poll();
        answer
    });

    let end = broker.logs[0].high_watermark().next();
    assert_eq!(broker.shard("a").truncate_to(end, 0).expect("a log"), Truncated::Goes);
    broker.cluster.resume_replication();
    broker.poll();
    let [kept, truncated] = answers.map(|answer| answer.try_recv().expect("an answer"));
    assert!(kept.is_ok());
    assert_eq!(truncated, NOT_AVAILABLE);
}

#[test]
fn truncating_an_acknowledged_record_forces_a_reload() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let end = broker.logs[0].log_end_offset();
    let _ = broker.add("a", producer, &[2], V2);
    broker.poll();

    let waiting = broker.init("b");
    assert_eq!(broker.shard("a").truncate_to(end, 0).expect("a log"), Truncated::MustLoad);
    assert_eq!(waiting.try_recv(), Ok(NOT_COORDINATOR));

    broker.elect(0, 0);
    assert_eq!(*broker.known("a").partitions(), orders(&[1]));
    assert!(!broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition"), "once");
}

#[test]
fn a_response_that_depends_on_an_unreplicated_loaded_record_waits_until_the_request_timeout() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.stall_replication();
    drop(broker.add("a", producer, &[2], V2));
    broker.poll();
    broker.elect(0, 1);

    // The partition is already in the transaction, but only through an unreplicated record.
    let send = || broker.add("a", producer, &[2], V2);
    let first = send();
    broker.poll_after(TIMEOUT_MS - 1);
    let second = send();
    assert!(first.try_recv().is_err());

    broker.poll_after(1);
    assert_eq!(first.try_recv(), Ok(NOT_AVAILABLE));
    assert!(second.try_recv().is_err());

    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(second.try_recv(), Ok(Ok(ProducerIdAndEpoch::NONE)));
}

// ---- threads ----

/// Retries until the response is final. Fails if responses stop.
fn retry(mut send: impl FnMut() -> Receiver<Answer>) -> ProducerIdAndEpoch {
    loop {
        match send().recv_timeout(Duration::from_secs(100)).expect("a response") {
            Ok(answer) => return answer,
            Err(CoordinatorError::ConcurrentTransactions) => thread::yield_now(),
            Err(error) => panic!("{error}"),
        }
    }
}

fn init_with_panicking_callback(shard: &Shard) {
    let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
    shard.init_producer_id(b"panics", &request, 0, Box::new(|_| panic!("injected panic")));
}

#[test]
fn transactions_complete_on_worker_threads_despite_panicking_callbacks() {
    let broker = Broker::unelected(4);
    broker.cluster.writes_markers_at_once.store(true, Ordering::Relaxed);
    let coordinator = &broker.coordinator;
    let is_over = AtomicBool::new(false);
    let repeat = |step: &dyn Fn()| {
        while !is_over.load(Ordering::Relaxed) {
            // A step passes on the panic of a callback.
            let _ = catch_unwind(AssertUnwindSafe(step));
            thread::yield_now();
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| repeat(&|| _ = coordinator.poll()));
        scope.spawn(|| repeat(&|| _ = coordinator.load_next()));
        scope.spawn(|| repeat(&|| _ = coordinator.load_next()));
        for partition in 0..4 {
            coordinator.become_leader(broker.election(partition, 0)).expect("a partition");
        }

        let clients = (0..4).map(|partition| {
            let broker = &broker;
            scope.spawn(move || {
                let id = broker.id(partition);
                let shard =
                    broker.coordinator.hold("", Some(id.as_bytes())).wait().expect("a served partition");
                let mut producer = retry(|| broker.init(&id));
                for _ in 0..50 {
                    // The panic reaches this thread only if the response is immediate.
                    let _ = catch_unwind(AssertUnwindSafe(|| init_with_panicking_callback(&shard)));
                    retry(|| broker.add(&id, producer, &[1, 2], V2));
                    producer = retry(|| broker.end(&id, producer, COMMIT, V2));
                }

                // Succeeds only after the last transaction completes. Each commit has bumped the epoch, and so does this.
                assert_eq!(retry(|| broker.init(&id)).producer_epoch, 51);
            })
        });

        let clients: Vec<_> = clients.collect();
        let outcomes: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(outcomes.iter().all(Result::is_ok));
    });

    for partition in 0..4 {
        let records = broker.records(&broker.id(partition));
        let count = |wanted| records.iter().filter(|(_, state)| *state == Some(wanted)).count();
        assert_eq!([PrepareCommit, CompleteCommit, Empty].map(count), [50, 50, 2]);
    }
}
