//! Numbered fault cases about what a coordinator does by itself.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;

use crate::broker::Broker;
use crate::world::{Answer, NOW, value};
use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::coordinator::{
    CoordinatorError, CoordinatorObserver, Ownership, PartitionLeader, ProducerIdAndEpoch, Services,
    TransactionVersion,
};
use redrive::io::Storage;
use redrive::log::LogConfig;
use redrive::producer_state::ProducerStateManager;
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};

const V0: TransactionVersion = TransactionVersion::V0;
const V2: TransactionVersion = TransactionVersion::V2;
const DAY_MS: i64 = 86_400_000;
const CONCURRENT: Answer = Err(CoordinatorError::ConcurrentTransactions);

fn producer(id: i64, producer_epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { producer_id: ProducerId(id), producer_epoch }
}

/// One partition with these values in its log, on a cluster at this level.
fn served(values: &[(&str, TransactionMetadata)], level: TransactionVersion) -> Broker {
    let broker = Broker::idle(1, |services| services);
    for (id, value) in values {
        broker.write_value(0, id, value, 0);
    }
    let mut election = broker.election(0, 0);
    election.leadership.transaction_version = level;
    broker.elect_for(election);
    broker
}

/// InitProducerId, answered.
fn init(broker: &Broker, id: &str) -> Answer {
    let answer = broker.init(id);
    broker.poll();
    answer.try_recv().expect("an answer")
}

/// Sets the size of the largest batch: nothing fits in 16 bytes.
fn limit(broker: &Broker, partition: usize, max_message_bytes: u32) {
    let log = &broker.logs[partition];
    log.set_config(LogConfig { max_message_bytes, ..log.config() }).expect("a sane setting");
}

#[test]
fn fc_18_a_clock_that_runs_backwards() {
    let at = |state, partitions: &[i32], start_timestamp_ms, last_update_timestamp_ms| TransactionMetadata {
        start_timestamp_ms,
        last_update_timestamp_ms,
        ..value(state, partitions)
    };
    let values = [
        ("a", at(Empty, &[], -1, 1000)),
        ("a", at(Ongoing, &[1], 950, 950)),
        ("a", at(PrepareCommit, &[1], 950, 900)),
    ];
    let broker = served(&values, V2);
    assert_eq!(broker.transaction("a").expect("it is known").last_update_timestamp_ms(), 900);

    let producer = broker.begin("b", &[1], V2);
    broker.clock.advance(-1000);
    let answer = broker.add("b", producer, &[2], V2);
    broker.poll();
    assert!(answer.try_recv().expect("an answer").is_ok());
    assert_eq!(broker.transaction("b").expect("it is known").last_update_timestamp_ms(), NOW - 1000);
    broker.clock.advance(1000 + 60_001);
    broker.coordinator.tend();
    broker.poll();
    assert_eq!(broker.state("b"), Some(PrepareAbort));
}

#[test]
fn fc_19_a_tombstone_that_cannot_be_written() {
    let broker = served(&["a", "b"].map(|id| (id, value(CompleteCommit, &[]))), V2);
    broker.clock.advance(7 * DAY_MS);
    limit(&broker, 0, 16);
    assert!(broker.shard("a").remove_expired(NOW + 7 * DAY_MS).is_err());
    limit(&broker, 0, 1 << 20);
    assert_eq!(init(&broker, "a"), Ok(producer(4, 2)));
    assert_eq!(broker.shard("a").remove_expired(NOW + 7 * DAY_MS).expect("a log"), 1);
    broker.poll();
    assert_eq!([broker.state("a"), broker.state("b")], [Some(Empty), None]);

    // The same with the abort of a transaction.
    let answer = broker.add("a", producer(4, 2), &[1], V2);
    broker.poll();
    assert!(answer.try_recv().expect("an answer").is_ok());
    limit(&broker, 0, 16);
    assert_eq!(init(&broker, "a"), Err(CoordinatorError::RecordTooLarge));
    limit(&broker, 0, 1 << 20);
    assert_eq!(init(&broker, "a"), CONCURRENT);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(init(&broker, "a"), Ok(producer(4, 4)));
}

#[test]
fn fc_20_thousands_of_ids_at_once() {
    let ids: Vec<String> = (0..12_000).map(|number| format!("{number:0200}")).collect();
    let values: Vec<_> = ids.iter().map(|id| (&**id, value(CompleteAbort, &[]))).collect();
    let broker = served(&values, V2);
    limit(&broker, 0, 1 << 20);
    assert_eq!(broker.shard("a").remove_expired(NOW + 7 * DAY_MS).expect("a log"), ids.len());
    broker.poll();
    let batches = broker.batches(0);
    let batches: Vec<_> = batches.iter().filter(|batch| batch.records[0].value.is_none()).collect();
    assert!(batches.len() > 1 && batches.iter().all(|batch| batch.bytes.len() <= 1 << 20));
    assert_eq!(batches.iter().map(|batch| batch.records.len()).sum::<usize>(), ids.len());
    assert!(ids.iter().all(|id| broker.state(id).is_none()));
}

#[test]
fn fc_21_an_id_that_never_got_an_epoch() {
    let broker = served(&[("b", value(Empty, &[]))], V2);
    limit(&broker, 0, 16);
    assert_eq!(init(&broker, "a"), Err(CoordinatorError::RecordTooLarge));
    assert_eq!(broker.transaction("a").expect("it is known").producer().producer_epoch, -1);
    limit(&broker, 0, 1 << 20);
    assert_eq!(broker.shard("a").remove_expired(NOW + 8 * DAY_MS).expect("a log"), 2);
    broker.poll();
    assert_eq!([broker.state("a"), broker.state("b")], [None, None]);
}

#[test]
fn fc_22_a_new_use_while_the_tombstone_is_on_its_way() {
    let broker = served(&[("a", value(CompleteCommit, &[]))], V2);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    assert_eq!(broker.shard("a").remove_expired(NOW + 7 * DAY_MS).expect("a log"), 1);
    let answer = broker.add("a", producer(4, 1), &[1], V2);
    assert_eq!(answer.try_recv(), Ok(CONCURRENT));
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!(broker.state("a"), None);
    broker.elect(0, 1);
    assert_eq!(broker.state("a"), None);
    assert_eq!(init(&broker, "a").expect("a producer").producer_epoch, 0);
    assert_eq!(broker.records("a"), [(0, Some(CompleteCommit)), (0, None), (1, Some(Empty))]);
}

#[test]
fn fc_23_only_what_is_finished_goes() {
    let (now_ms, states) =
        (NOW + 100 * DAY_MS, [Empty, CompleteCommit, CompleteAbort, Ongoing, PrepareCommit, PrepareAbort]);
    let open = |state| !matches!(state, Empty | CompleteCommit | CompleteAbort);
    let names = states.map(|state| state.to_string());
    let mut values: Vec<_> = names
        .iter()
        .zip(states)
        .map(|(id, state)| (&**id, value(state, if open(state) { &[1] } else { &[] })))
        .collect();
    for (id, age_ms) in [("just", 7 * DAY_MS), ("younger", 7 * DAY_MS - 1)] {
        let last_update_timestamp_ms = now_ms - age_ms;
        values.push((id, TransactionMetadata { last_update_timestamp_ms, ..value(Empty, &[]) }));
    }
    let broker = served(&values, V2);
    assert_eq!(broker.shard("a").remove_expired(now_ms).expect("a log"), 4);
    broker.poll();
    let left: Vec<_> = values.iter().map(|(id, _)| *id).filter(|id| broker.state(id).is_some()).collect();
    assert_eq!(left, ["Ongoing", "PrepareCommit", "PrepareAbort", "younger"]);
}

#[test]
fn fc_24_a_fence_that_is_written_at_last() {
    for (level, cached) in [(V0, 6), (V2, 5)] {
        let open = TransactionMetadata { producer_epoch: 5, ..value(Ongoing, &[1]) };
        let broker = served(&[("a", open)], level);
        limit(&broker, 0, 16);
        for _ in 0..5 {
            assert_eq!(init(&broker, "a"), Err(CoordinatorError::RecordTooLarge));
            assert_eq!(
                broker.transaction("a").expect("it is known").producer(),
                producer(4, cached),
                "{level:?}"
            );
        }
        limit(&broker, 0, 1 << 20);
        assert_eq!(init(&broker, "a"), CONCURRENT);
        let request = broker.cluster.request();
        assert_eq!(request.transactions[0].marker.producer_epoch, 6, "{level:?}");
        // So says the log.
        broker.elect(0, 1);
        assert_eq!(broker.transaction("a").expect("it is known").producer(), producer(4, 6), "{level:?}");
    }
}

#[test]
fn fc_25_epochs_are_used_up() {
    for (epoch, next) in [(32_766, None), (32_765, Some(producer(1000, 32_766)))] {
        let (producer_id, producer_epoch) = (ProducerId(1000), epoch);
        let broker = served(
            &[("a", TransactionMetadata { producer_id, producer_epoch, ..value(CompleteCommit, &[]) })],
            V2,
        );
        let answer = init(&broker, "a").expect("a producer");
        match next {
            Some(next) => assert_eq!(answer, next),
            None => assert!(answer.producer_id != producer_id && answer.producer_epoch == 0, "{answer:?}"),
        }
    }
}

#[test]
fn fc_26_the_largest_epoch_and_the_next_producer() {
    for next in [None, Some(ProducerId(77))] {
        let value = TransactionMetadata {
            producer_id: ProducerId(42),
            producer_epoch: i16::MAX,
            next_producer_id: next.unwrap_or(ProducerId::NONE),
            ..value(PrepareAbort, &[0])
        };
        let broker = served(&[("a", value)], V2);
        broker.poll();
        let request = broker.cluster.request();
        let marker = request.transactions[0].marker;
        assert_eq!((marker.producer_id, marker.producer_epoch), (ProducerId(42), i16::MAX));
        request.written();
        broker.poll();
        let left = broker.transaction("a").expect("it is known").producer();
        let answer = init(&broker, "a").expect("a producer");
        match next {
            Some(_) => assert_eq!([left, answer], [producer(77, 0), producer(77, 1)]),
            None => {
                assert_eq!(left, producer(42, i16::MAX));
                assert!(answer.producer_id != ProducerId(42) && answer.producer_epoch == 0, "{answer:?}");
            }
        }
    }
}

#[test]
fn fc_27_a_new_instance_while_a_transaction_is_open() {
    let open = TransactionMetadata { producer_epoch: 5, ..value(Ongoing, &[1]) };
    let broker = served(&[("a", open)], V2);
    assert_eq!(init(&broker, "a"), CONCURRENT);
    let epoch = || broker.transaction("a").expect("it is known").producer().producer_epoch;
    assert_eq!((broker.state("a"), epoch()), (Some(PrepareAbort), 6));
    broker.cluster.request().written();
    broker.poll();
    assert_eq!((broker.state("a"), epoch()), (Some(CompleteAbort), 6));
    assert_eq!(init(&broker, "a"), Ok(producer(4, 7)));
}

#[test]
fn fc_28_the_end_of_an_older_attempt() {
    let open = TransactionMetadata { producer_epoch: 2, ..value(Ongoing, &[1]) };
    let broker = served(&[("a", open)], V2);
    let shard = broker.shard("a");
    let commit = |epoch| {
        let answer = broker.end("a", producer(4, epoch), true, V2);
        shard.append_waiting(NOW);
        broker.logs[0].update_high_watermark(broker.logs[0].log_end_offset()).expect("an offset");
        shard.acknowledge(NOW);
        assert_eq!(answer.try_recv(), Ok(Ok(producer(4, epoch + 1))));
    };
    commit(2);
    let [third] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    shard.markers_written(third, &third.partitions, NOW);
    broker.poll();
    let answer = broker.add("a", producer(4, 3), &[1], V2);
    broker.poll();
    assert!(answer.try_recv().expect("an answer").is_ok());
    commit(3);
    shard.markers_written(third, &third.partitions, NOW);
    broker.poll();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    let request = broker.cluster.request();
    assert_eq!(request.transactions[0].marker.producer_epoch, 4);
    request.written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}

/// The same in a data partition: when an epoch of a producer would be forgotten, and it has a newer one with an open transaction.
#[test]
fn fc_28_an_older_epoch_of_a_producer_expires() {
    const EXPIRATION_MS: i64 = 1000;
    let mut state = ProducerStateManager::new(EXPIRATION_MS);
    let data = |base_offset, producer_epoch| BatchSpec {
        base_offset,
        attributes: TRANSACTIONAL,
        producer_id: 1,
        producer_epoch,
        base_sequence: 0,
        records: vec![RecordSpec::default()],
        ..BatchSpec::default()
    };
    for (batch, ms) in [(data(0, 0), 0), (BatchSpec::marker(1, 1, 0, true, 0), 0), (data(2, 1), 500)] {
        let batch = BatchSpec { base_timestamp: NOW + ms, ..batch }.encode();
        state.replay(&BatchFrame::new(&batch).expect("a batch")).expect("in order");
    }
    for now_ms in [NOW + EXPIRATION_MS, NOW + 10 * EXPIRATION_MS] {
        assert_eq!(state.remove_expired(now_ms), 0);
        let entry = state.entry(ProducerId(1)).expect("it is known");
        assert_eq!((entry.producer_epoch(), entry.current_txn_first_offset()), (1, Some(Offset(2))));
    }
}

#[test]
fn fc_29_what_passes_and_what_does_not() {
    let broker = served(&["a", "b", "c"].map(|id| (id, value(PrepareCommit, &[]))), V2);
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
fn fc_30_an_end_that_comes_late_to_the_coordinator() {
    let open = TransactionMetadata { producer_epoch: 3, ..value(Ongoing, &[1]) };
    let broker = served(&[("a", open)], V2);
    let end = |epoch, committed| {
        let answer = broker.end("a", producer(4, epoch), committed, V2);
        broker.poll();
        answer.try_recv().expect("an answer")
    };
    assert_eq!(end(3, true), Ok(producer(4, 4)));
    assert_eq!([end(3, true), end(3, false)], [CONCURRENT; 2]);
    broker.cluster.request().written();
    broker.poll();
    let answer = broker.add("a", producer(4, 4), &[1], V2);
    broker.poll();
    assert!(answer.try_recv().expect("an answer").is_ok());
    assert_eq!(end(3, false), Err(CoordinatorError::ProducerFenced));
    assert_eq!(broker.state("a"), Some(Ongoing));
    assert_eq!(end(4, true), Ok(producer(4, 5)));
}

/// An observer that keeps the thread that tells it something until it may go on.
struct Stop {
    told: Mutex<Sender<String>>,
    go_on: Mutex<Receiver<()>>,
}

impl Stop {
    fn tell(&self, what: String) {
        self.told.lock().expect("no panic").send(what).expect("somebody listens");
        // Always allowed once there is no one left to confirm it.
        let _ = self.go_on.lock().expect("no panic").recv();
    }
}

impl CoordinatorObserver for Stop {
    fn served(&self, partition: i32, _: i32) {
        self.tell(format!("{partition} served"));
    }

    fn refused(&self, partition: i32, _: &Error) {
        self.tell(format!("{partition} refused"));
    }

    fn not_tended(&self, partition: i32, _: &str) {
        self.tell(format!("{partition} not tended"));
    }
}

struct Panics;

impl CoordinatorObserver for Panics {
    fn not_tended(&self, partition: i32, _: &str) {
        panic!("{partition}, as planned");
    }
}

#[test]
fn an_observer_that_panics_keeps_no_id_from_being_removed() {
    let observer = Arc::new(Panics);
    let broker = Broker::idle(2, |services| Services { observer, ..services });
    for partition in [0, 1] {
        broker.write(partition, CompleteCommit, &[]);
        broker.elect(partition, 0);
    }
    // No tombstone fits.
    limit(&broker, 0, 16);
    broker.clock.advance(7 * DAY_MS);
    broker.coordinator.tend();
    broker.poll();
    assert_eq!([0, 1].map(|partition| broker.state(&broker.id(partition)).is_some()), [true, false]);
}

/// A broker that leads nothing yet, with what it tells, and what has it go on.
fn stopping(partition_count: u32) -> (Broker, Receiver<String>, Sender<()>) {
    let ((tell, told), (go, go_on)) = (mpsc::channel(), mpsc::channel());
    let observer = Arc::new(Stop { told: Mutex::new(tell), go_on: Mutex::new(go_on) });
    (Broker::idle(partition_count, |services| Services { observer, ..services }), told, go)
}

#[test]
fn a_partition_is_served_before_anybody_looks_for_what_others_left() {
    let (broker, told, go) = stopping(1);
    broker.write(0, PrepareCommit, &[1]);
    assert!(broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition of the topic"));
    let decided = || broker.shard("any").take_decided(usize::MAX).len();
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.load_next());
        assert_eq!(told.recv().expect("a load"), "0 served");
        assert_eq!(decided(), 0);
        drop(go);
    });
    assert_eq!(decided(), 1);
}

#[test]
fn what_others_left_cannot_be_read() {
    let (broker, told, go) = stopping(1);
    broker.write(0, PrepareCommit, &[1]);
    assert!(broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition of the topic"));
    let path = "/logs/__transaction_state-0/00000000000000000000.log";
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.load_next());
        assert_eq!(told.recv().expect("a load"), "0 served");
        let segment = broker.memory.open_writable(Path::new(path)).expect("a segment");
        segment.set_len(0).expect("cut");
        drop(go);
    });
    assert_eq!(told.try_recv().as_deref(), Ok("0 refused"));
    assert_eq!(broker.coordinator.states().refused().len(), 1);
}

#[test]
fn a_partition_is_loaded_before_the_ids_of_others_are_removed() {
    let (broker, told, go) = stopping(3);
    for partition in [0, 1] {
        broker.write(partition as i32, CompleteCommit, &[]);
        go.send(()).expect("it listens");
        broker.elect(partition as i32, 0);
        assert_eq!(told.recv().expect("a load"), format!("{partition} served"));
        // No tombstone fits.
        limit(&broker, partition, 16);
    }
    broker.clock.advance(7 * DAY_MS);
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.tend());
        assert_eq!(told.recv().expect("a fault"), "0 not tended");
        assert!(broker.coordinator.become_leader(broker.election(2, 0)).expect("a partition of the topic"));
        drop(go);
    });
    assert_eq!(told.try_iter().collect::<Vec<_>>(), ["2 served", "1 not tended"]);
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

#[test]
fn a_last_record_that_is_refused_is_written_later() {
    let broker = Broker::new(1);
    drop(broker.decide("a", &[1]));
    broker.poll();
    let config = broker.logs[0].config();
    limit(&broker, 0, 16);
    broker.cluster.request().written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    limit(&broker, 0, config.max_message_bytes);
    broker.clock.advance(10_000);
    broker.coordinator.tend();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty(), "its marker is written");
}

/// FindCoordinator would send the client back here.
#[test]
fn a_log_that_fails_while_it_is_served() {
    let mut broker = Broker::new(1);
    let id = broker.id(0);
    let producer = broker.begin(&id, &[0], TransactionVersion::V2);
    broker.memory.refuse_from(broker.memory.operations().len(), std::io::ErrorKind::StorageFull);
    let answer = broker.end(&id, producer, true, TransactionVersion::V2);
    broker.poll();
    answer.try_recv().expect("an answer").expect_err("it is not in the log");
    let ask = |broker: &Broker| broker.coordinator.shard("", Some(id.as_bytes())).err();
    assert_eq!(ask(&broker), Some(CoordinatorError::CoordinatorNotAvailable));
    let refused = broker.coordinator.states().refused();
    assert!(refused[&0].contains("__transaction_state-0"), "{refused:?}");

    broker.memory.refuse_from(usize::MAX, std::io::ErrorKind::StorageFull);
    broker.open_again(0);
    broker.elect(0, 0);
    assert_eq!((ask(&broker), broker.coordinator.states().refused().len()), (None, 0));
    assert_eq!(broker.state(&id), Some(Ongoing));
}
