//! Requests during leader changes and replication failures, and the coordinator on its own threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use redrive::coordinator::{CoordinatorError, InitProducerIdRequest, ProducerIdAndEpoch, Shard, Truncated};
use redrive::transaction_log::TransactionState::{CompleteCommit, Empty, Ongoing, PrepareCommit};

use crate::harness::broker::{Broker, orders};
use crate::harness::{Answer, CONCURRENT, V2};

const NOT_AVAILABLE: Answer = Err(CoordinatorError::CoordinatorNotAvailable);
const NOT_COORDINATOR: Answer = Err(CoordinatorError::NotCoordinator);
/// `request.timeout.ms`
const TIMEOUT_MS: i64 = 30_000;

// ---- another coordinator ----

#[test]
fn c02_t056_each_transaction_of_a_request_by_itself() {
    let broker = Broker::new(2);
    let (known, unknown) = (broker.id(0), broker.id(1));
    let producer = broker.begin(&known, &[1], V2);
    let answers = [&known, &unknown].map(|id| broker.add(id, producer, &[2], V2));
    broker.poll();
    let [known, unknown] = answers.map(|answer| answer.try_recv().expect("an answer"));
    assert_eq!(known, Ok(ProducerIdAndEpoch::NONE));
    assert_eq!(unknown, Err(CoordinatorError::InvalidProducerIdMapping));
}

#[test]
fn c02_t065_verify_where_there_is_nothing_to_verify() {
    let broker = Broker::idle(3, |services| services);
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
fn c02_t083_the_coordinator_changes_before_the_decision_is_acknowledged() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let answer = broker.end("a", producer, true, V2);
    broker.poll();
    assert!(answer.try_recv().is_err());
    broker.elect(0, 1);
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    broker.poll();
    assert!(broker.cluster.requests().is_empty(), "the decision may yet be lost");
    // It stands once it is replicated, and the next coordinator carries it out.
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    broker.poll();
    assert_eq!(broker.cluster.request().transactions[0].marker.end.coordinator_epoch, 1);
}

#[test]
fn c02_t186_the_coordinator_changes_before_the_append() {
    // Another broker; this one, under a newer epoch.
    for is_elected in [false, true] {
        let broker = Broker::new(1);
        let (shard, answer) = (broker.shard("a"), broker.init("a"));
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

/// A partition is added; before that is acknowledged there is a new election.
fn elected_meanwhile() -> (Broker, Receiver<Answer>) {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let answer = broker.add("a", producer, &[2], V2);
    broker.poll();
    assert!(broker.coordinator.become_leader(broker.election(0, 1)).expect("a partition"));
    (broker, answer)
}

#[test]
fn c02_t187_the_partition_is_loaded_again_before_the_acknowledgement() {
    let (broker, answer) = elected_meanwhile();
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    let next = broker.coordinator.shard("", Some(b"a"));
    assert_eq!(next.err(), Some(CoordinatorError::CoordinatorLoadInProgress));
}

#[test]
fn c02_t188_a_newer_coordinator_at_the_acknowledgement() {
    let (broker, answer) = elected_meanwhile();
    assert_eq!(broker.coordinator.load_next(), Some(0));
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(NOT_COORDINATOR));
    // What was in the log it has loaded.
    assert_eq!(*broker.transaction("a").expect("it is known").partitions(), orders(&[1, 2]));
}

// ---- records that are not replicated ----

/// Whatever is asked of the id now has to be asked again.
fn check_pending(broker: &Broker, producer: ProducerIdAndEpoch) {
    let answers = [
        broker.init("a"),
        broker.add("a", producer, &[9], V2),
        broker.end("a", producer, true, V2),
        broker.end("a", producer, false, V2),
    ];
    let end = broker.logs[0].log_end_offset();
    broker.poll();
    assert_eq!(answers.map(|answer| answer.try_recv()), [Ok(CONCURRENT); 4]);
    assert_eq!(broker.logs[0].log_end_offset(), end);
}

/// Asks while followers are behind. The client waits for `request.timeout.ms`, and the id for longer.
fn ask_in_vain(
    broker: &Broker,
    producer: ProducerIdAndEpoch,
    ask: impl FnOnce() -> Receiver<Answer>,
) -> Receiver<Answer> {
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let answer = ask();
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
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    answer
}

#[test]
fn c02_h02_a_record_that_is_replicated_late_counts() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let answer = ask_in_vain(&broker, producer, || broker.add("a", producer, &[2], V2));
    assert_eq!(*broker.transaction("a").expect("it is known").partitions(), orders(&[1]));
    broker.poll();
    assert_eq!(*broker.transaction("a").expect("it is known").partitions(), orders(&[1, 2]));

    let answer_to_end = ask_in_vain(&broker, producer, || broker.end("a", producer, true, V2));
    broker.poll();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    broker.cluster.request().written();
    broker.poll();
    // Only a client that retries learns the new epoch.
    let again = broker.end("a", producer, true, V2);
    assert_eq!(again.try_recv(), Ok(Ok(ProducerIdAndEpoch { producer_epoch: 1, ..producer })));
    assert!(answer.try_recv().is_err() && answer_to_end.try_recv().is_err(), "one answer each");
}

#[test]
fn a_clock_that_is_set_back_keeps_nobody_waiting() {
    let broker = Broker::new(1);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let answer = broker.init("a");
    broker.poll();
    broker.poll_after(-TIMEOUT_MS);
    assert_eq!(answer.try_recv(), Ok(NOT_AVAILABLE));
}

#[test]
fn c02_h13_a_record_that_is_cut_off_never_was() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let end = broker.logs[0].log_end_offset();
    let cut = || {
        let cut = broker.shard("a").truncate_to(end, 0).expect("a log");
        assert_eq!(cut, Truncated::Goes);
        assert_eq!(broker.transaction("a").expect("it is known").pending_state(), None);
    };
    drop(ask_in_vain(&broker, producer, || broker.end("a", producer, true, V2)));
    cut();
    assert_eq!(broker.state("a"), Some(Ongoing));
    drop(ask_in_vain(&broker, producer, || broker.add("a", producer, &[2], V2)));
    cut();
    assert_eq!(*broker.transaction("a").expect("it is known").partitions(), orders(&[1]));
    // The other outcome is still possible, and uses the epoch that no client has seen.
    let answer = broker.end("a", producer, false, V2);
    broker.poll();
    assert_eq!(answer.try_recv(), Ok(Ok(ProducerIdAndEpoch { producer_epoch: 1, ..producer })));
    assert!(!broker.cluster.request().transactions[0].marker.end.committed);
}

#[test]
fn who_waits_for_a_record_that_is_cut_off_tries_again() {
    let broker = Broker::new(1);
    let answers = ["a", "b"].map(|id| {
        broker.cluster.is_behind.store(true, Ordering::Relaxed);
        let answer = broker.init(id);
        broker.poll();
        answer
    });
    let end = broker.logs[0].high_watermark().next();
    assert_eq!(broker.shard("a").truncate_to(end, 0).expect("a log"), Truncated::Goes);
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    let [kept, cut] = answers.map(|answer| answer.try_recv().expect("an answer"));
    assert!(kept.is_ok());
    assert_eq!(cut, NOT_AVAILABLE);
}

#[test]
fn a_log_that_lost_what_clients_were_told_is_loaded_again() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    let end = broker.logs[0].log_end_offset();
    let _ = broker.add("a", producer, &[2], V2);
    broker.poll();
    let waiting = broker.init("b");
    assert_eq!(broker.shard("a").truncate_to(end, 0).expect("a log"), Truncated::MustLoad);
    assert_eq!(waiting.try_recv(), Ok(NOT_COORDINATOR));
    broker.elect(0, 0);
    assert_eq!(*broker.transaction("a").expect("it is known").partitions(), orders(&[1]));
    assert!(!broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition"), "once");
}

#[test]
fn c02_h04_an_answer_from_a_record_that_may_be_lost_waits_no_longer_than_others() {
    let broker = Broker::new(1);
    let producer = broker.begin("a", &[1], V2);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    drop(broker.add("a", producer, &[2], V2));
    broker.poll();
    broker.elect(0, 1);
    // That partition is there; but is it?
    let ask = || broker.add("a", producer, &[2], V2);
    let first = ask();
    broker.poll_after(TIMEOUT_MS - 1);
    let second = ask();
    assert!(first.try_recv().is_err());
    broker.poll_after(1);
    assert_eq!(first.try_recv(), Ok(NOT_AVAILABLE));
    assert!(second.try_recv().is_err());
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!(second.try_recv(), Ok(Ok(ProducerIdAndEpoch::NONE)));
}

// ---- threads ----

/// Retries until the response is final. Fails if responses stop.
fn insist(mut ask: impl FnMut() -> Receiver<Answer>) -> ProducerIdAndEpoch {
    loop {
        match ask().recv_timeout(Duration::from_secs(100)).expect("somebody answers") {
            Ok(answer) => return answer,
            Err(CoordinatorError::ConcurrentTransactions) => thread::yield_now(),
            Err(error) => panic!("{error}"),
        }
    }
}

fn ask_and_panic(shard: &Shard) {
    let request = InitProducerIdRequest {
        transaction_timeout_ms: 60_000,
        producer: ProducerIdAndEpoch::NONE,
        enable_two_phase_commit: false,
        keep_prepared_transaction: false,
    };
    shard.init_producer_id(b"panics", &request, 0, Box::new(|_| panic!("as planned")));
}

#[test]
fn transactions_go_on_under_threads_whatever_answers_do() {
    let broker = Broker::idle(4, |services| services);
    broker.cluster.is_quick.store(true, Ordering::Relaxed);
    let coordinator = &broker.coordinator;
    thread::scope(|scope| {
        scope.spawn(|| coordinator.serve());
        scope.spawn(|| coordinator.work());
        scope.spawn(|| coordinator.work());
        for partition in 0..4 {
            coordinator.become_leader(broker.election(partition, 0)).expect("a partition");
        }
        let clients = (0..4).map(|partition| {
            let broker = &broker;
            scope.spawn(move || {
                let id = broker.id(partition);
                let shard = broker.coordinator.hold("", Some(id.as_bytes())).wait().expect("it is served");
                let mut producer = insist(|| broker.init(&id));
                for _ in 0..50 {
                    // It panics here only if the answer is there at once.
                    let _ = catch_unwind(AssertUnwindSafe(|| ask_and_panic(&shard)));
                    insist(|| broker.add(&id, producer, &[1, 2], V2));
                    producer = insist(|| broker.end(&id, producer, true, V2));
                }
                // Not before the last transaction is complete.
                assert_eq!(insist(|| broker.init(&id)).producer_epoch, 51);
            })
        });
        let clients: Vec<_> = clients.collect();
        let outcomes: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        coordinator.shut_down();
        assert!(outcomes.iter().all(Result::is_ok));
    });
    for partition in 0..4 {
        let records = broker.records(&broker.id(partition));
        let count = |wanted| records.iter().filter(|(_, state)| *state == Some(wanted)).count();
        assert_eq!([PrepareCommit, CompleteCommit, Empty].map(count), [50, 50, 2]);
    }
}
