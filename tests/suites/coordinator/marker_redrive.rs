//! Marker re-drive: after a load, the coordinator completes the transactions that the log shows as prepared.
//!
//! `marker_redrive_corpus` does the same on logs from real brokers, and `standby` after a promotion.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread;

use redrive::coordinator::{Ownership, PartitionLeader, ProducerIdAndEpoch};
use redrive::internals::{Shard, StateManagerSteps};
use redrive::io::Storage;
use redrive::producer_state::Isolation;
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};

use crate::harness::broker::{Broker, init_and_poll, producer, serving, with_blocking_observer};
use crate::harness::topic::{ManagerFixture, append_and_acknowledge, value};
use crate::harness::{ABORT, COMMIT, LONG_MS, NOW, SEGMENT, V2};

#[test]
fn a_loaded_prepared_transaction_gets_its_markers_once_and_in_the_new_epoch() {
    for (state, committed) in [(PrepareCommit, COMMIT), (PrepareAbort, ABORT)] {
        let fixture = ManagerFixture::new();
        fixture.write(0, state, &[0, 1]);
        let shard = fixture.load(0, 7);
        assert_eq!(shard.leadership().epoch, 7);
        assert!(shard.has_decided());

        let [decided] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
        assert_eq!(decided.marker.end.committed, committed);
        assert_eq!(decided.marker.end.coordinator_epoch, 7);
        assert_eq!(decided.partitions.iter().map(|(_, number)| number).collect::<Vec<_>>(), [0, 1]);
        assert!(!shard.has_decided());
        assert_eq!(shard.take_decided(usize::MAX), []);
    }
}

#[test]
fn loaded_transactions_that_are_not_prepared_get_no_markers() {
    for state in [Empty, Ongoing, CompleteCommit, CompleteAbort] {
        let fixture = ManagerFixture::new();
        fixture.write(0, state, if state == Ongoing { &[1] } else { &[] });
        assert_eq!(fixture.load(0, 0).take_decided(usize::MAX), [], "{state}");
    }
}

#[test]
fn a_loaded_prepare_without_partitions_completes_at_once() {
    let fixture = ManagerFixture::new();
    fixture.write(0, PrepareCommit, &[]);
    let shard = fixture.load(0, 0);
    append_and_acknowledge(&fixture, &shard, 0);

    assert_eq!(fixture.state(&shard, 0), Some(CompleteCommit));
    assert_eq!(fixture.logs[0].log_end_offset().0, 2);
}

#[test]
fn a_redriven_final_record_is_not_older_than_its_prepare_record() {
    // The previous leader's clock was behind this one's, or ahead of it.
    for (prepared_ms, completed_ms) in [(NOW - 5000, NOW), (NOW + 5000, NOW + 5000)] {
        for (prepare, complete) in [(PrepareCommit, CompleteCommit), (PrepareAbort, CompleteAbort)] {
            let fixture = ManagerFixture::new();
            let prepared =
                TransactionMetadata { last_update_timestamp_ms: prepared_ms, ..value(prepare, &[]) };
            fixture.write_value(0, "a", &prepared, 0);
            let shard = fixture.load(0, 0);
            append_and_acknowledge(&fixture, &shard, 0);

            let found = shard.describe(b"a").expect("the leader").expect("a known id");
            assert_eq!(found.state(), complete);
            assert_eq!(found.last_update_timestamp_ms(), completed_ms);
            let mut records = fixture.logs[0].records(Offset(1), Isolation::ReadUncommitted);
            assert_eq!(records.next().expect("a read").expect("the final record").timestamp, completed_ms);
        }
    }
}

#[test]
fn a_load_with_mixed_states_redrives_only_the_prepared_transactions() {
    let fixture = ManagerFixture::new();
    let states: [(_, _, &[i32]); 5] = [
        ("a", Ongoing, &[0]),
        ("b", PrepareCommit, &[0, 1]),
        ("c", PrepareAbort, &[3]),
        ("d", PrepareCommit, &[]),
        ("e", CompleteAbort, &[]),
    ];
    for (id, state, partitions) in states {
        fixture.write_value(0, id, &value(state, partitions), 0);
    }

    let shard = fixture.load(0, 9);
    let mut decided = shard.take_decided(usize::MAX);
    decided.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
    let [commit, abort] = &decided[..] else { panic!("two transactions") };
    for (decided, id, committed, partitions) in [(commit, "b", COMMIT, 2), (abort, "c", ABORT, 1)] {
        assert_eq!(&decided.transactional_id[..], id.as_bytes());
        assert_eq!(decided.marker.end.committed, committed, "{id}");
        assert_eq!(decided.marker.end.coordinator_epoch, 9, "{id}");
        assert_eq!(decided.partitions.iter().count(), partitions, "{id}");
    }

    // The id `d` needs no markers. Its completion is the only record after the five that were loaded.
    append_and_acknowledge(&fixture, &shard, 0);
    let found = |id: &str| shard.describe(id.as_bytes()).expect("the leader").expect("a known id");
    assert_eq!([found("d").state(), found("a").state()], [CompleteCommit, Ongoing]);
    assert_eq!(found("a").start_timestamp_ms(), NOW);
    assert_eq!(fixture.logs[0].log_end_offset(), Offset(6));
}

#[test]
fn each_new_epoch_redrives_markers_and_a_known_epoch_does_not() {
    let fixture = ManagerFixture::new();
    fixture.write(0, PrepareCommit, &[3]);
    let epoch = |shard: &Shard| shard.take_decided(usize::MAX)[0].marker.end.coordinator_epoch;
    let first = fixture.load(0, 0);
    assert_eq!(epoch(&first), 0);
    assert_eq!(epoch(&fixture.load(0, 1)), 1);

    // The same epoch and an older one are ignored, and the partition stays served.
    assert!(!fixture.elect(0, 1));
    assert!(!fixture.elect(0, 0));
    assert!(fixture.manager.next_load(NOW).is_none());
    assert_eq!(fixture.error(0), None);
}

#[test]
fn a_loaded_rotation_sends_markers_with_the_old_producer_id_and_stores_the_new_one() {
    let fixture = ManagerFixture::new();
    let prepared = TransactionMetadata {
        producer_id: ProducerId(1000),
        producer_epoch: 7,
        next_producer_id: ProducerId(2000),
        ..value(PrepareCommit, &[0])
    };
    fixture.write_value(0, "a", &prepared, 0);
    let shard = fixture.load(0, 0);
    let [decided] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    assert_eq!(decided.marker.producer_id, ProducerId(1000));
    assert_eq!(decided.marker.producer_epoch, 7);

    // The completed transaction has the new producer id, in memory and after another election.
    shard.markers_written(decided, &decided.partitions, NOW);
    append_and_acknowledge(&fixture, &shard, 0);
    let check = |shard: &Shard| {
        let found = shard.describe(b"a").expect("the leader").expect("a known id");
        let next = ProducerIdAndEpoch { producer_id: ProducerId(2000), producer_epoch: 0 };
        assert_eq!(found.state(), CompleteCommit);
        assert_eq!(found.producer(), next);
    };
    check(&shard);
    check(&fixture.load(0, 1));

    // Its record names the old producer id as the previous one.
    let loaded = fixture.election(0, 1).replay.run().expect("a load");
    let record = loaded.get("a").expect("a lookup").expect("an entry").metadata().expect("a value");
    assert_eq!(record.previous_producer_id, ProducerId(1000));
    assert_eq!(record.next_producer_id, ProducerId::NONE);
}

#[test]
fn a_loaded_abort_at_the_maximum_epoch_completes_and_gets_a_new_producer_id() {
    for next in [None, Some(ProducerId(77))] {
        let value = TransactionMetadata {
            producer_id: ProducerId(42),
            producer_epoch: i16::MAX,
            next_producer_id: next.unwrap_or(ProducerId::NONE),
            ..value(PrepareAbort, &[0])
        };

        let broker = serving(&[("a", value)], V2);
        broker.poll();
        let marker = broker.write_markers().marker;
        assert_eq!(marker.producer_id, ProducerId(42));
        assert_eq!(marker.producer_epoch, i16::MAX);

        // If the prepare record names the next producer id, the completion switches to it. Otherwise InitProducerId allocates one.
        let completed = broker.known("a").producer();
        let answer = init_and_poll(&broker, "a").expect("a producer");
        match next {
            Some(_) => assert_eq!([completed, answer], [producer(77, 0), producer(77, 1)]),
            None => {
                assert_eq!(completed, producer(42, i16::MAX));
                assert!(answer.producer_id != ProducerId(42) && answer.producer_epoch == 0, "{answer:?}");
            }
        }
    }
}

#[test]
fn a_loaded_prepare_record_sends_no_markers_until_it_is_replicated() {
    let broker = Broker::new(1);
    let producer = broker.begin("open", &[1], V2);
    broker.cluster.stall_replication();
    drop(broker.end("open", producer, COMMIT, V2));
    broker.poll();

    broker.elect(0, 1);
    for _ in 0..10 {
        broker.poll_after(LONG_MS);
    }
    assert_eq!(broker.state("open"), Some(PrepareCommit));
    assert!(broker.cluster.requests().is_empty());

    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(broker.cluster.request().partitions(), [[1]]);
}

/// A restarted broker briefly believes that it still leads its old partitions.
#[test]
fn an_unconfirmed_election_sends_no_markers_and_the_next_one_reuses_its_load() {
    let broker = Broker::unelected(1);
    for state in [Ongoing, Ongoing, PrepareCommit] {
        broker.write(0, state, &[1]);
    }

    broker.cluster.set_ownership(Ownership::Unconfirmed);
    broker.elect(0, 3);
    for _ in 0..10 {
        broker.poll_after(LONG_MS);
    }
    assert!(broker.cluster.requests().is_empty());

    broker.damage_first_record();

    broker.elect(0, 5);
    broker.cluster.set_ownership(Ownership::Confirmed);
    broker.poll_after(LONG_MS);
    assert_eq!(broker.write_markers().marker.end.coordinator_epoch, 5);
    assert_eq!(broker.state(&broker.id(0)), Some(CompleteCommit));
}

#[test]
fn a_partition_is_served_before_its_prepared_transactions_are_scanned() {
    let (broker, events, release) = with_blocking_observer(1);
    broker.write(0, PrepareCommit, &[1]);
    assert!(broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition of the topic"));
    let decided = || broker.shard("any").take_decided(usize::MAX).len();

    // The observer blocks the loading thread after the partition is served, and before the scan.
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.load_next());
        assert_eq!(events.recv().expect("a load"), "0 served");
        assert_eq!(decided(), 0);
        drop(release);
    });
    assert_eq!(decided(), 1);
}

#[test]
fn a_partition_is_refused_if_its_prepared_transactions_cannot_be_read() {
    let (broker, events, release) = with_blocking_observer(1);
    broker.write(0, PrepareCommit, &[1]);
    assert!(broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition of the topic"));

    // The observer blocks the loading thread after the partition is served, and before the scan.
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.load_next());
        assert_eq!(events.recv().expect("a load"), "0 served");
        let segment = broker.memory.open_writable(Path::new(SEGMENT)).expect("a segment");
        segment.set_len(0).expect("a truncation");
        drop(release);
    });
    assert_eq!(events.try_recv().as_deref(), Ok("0 refused"));
    assert_eq!(broker.coordinator.states().refused().len(), 1);
}

#[test]
fn markers_wait_until_the_last_take_over_has_ended() {
    let (broker, events, release) = with_blocking_observer(2);
    for partition in [0, 1] {
        broker.write(partition, PrepareCommit, &[1]);
        assert!(broker.coordinator.become_leader(broker.election(partition, 0)).expect("a partition"));
    }

    // The take-over of partition 1 fails, so that the observer blocks the thread after that of partition 0.
    thread::scope(|scope| {
        let release = release;
        scope.spawn(|| [(); 2].map(|()| broker.coordinator.load_next()));
        assert_eq!(events.recv().expect("a load"), "0 served");
        release.send(()).expect("an observer");
        assert_eq!(events.recv().expect("a load"), "1 served");
        let segment = broker.memory.open_writable(Path::new(&SEGMENT.replace("state-0", "state-1")));
        segment.expect("a segment").set_len(0).expect("a truncation");
        release.send(()).expect("an observer");
        assert_eq!(events.recv().expect("a take-over"), "1 refused");

        broker.poll();
        assert!(broker.shard(&broker.id(0)).has_decided() && broker.cluster.requests().is_empty());
    });
    broker.poll();
    assert_eq!(broker.cluster.request().partitions(), [[1]]);
}

#[test]
fn a_backlog_that_exceeds_a_request_is_divided_between_partitions() {
    type PartitionsOf = fn(i32) -> Vec<i32>;
    // Each row has the transactions, their partitions, and the markers and distinct partitions of each request.
    let rows: [(i32, PartitionsOf, &[_]); 4] = [
        // The backlog just fits.
        (20, |_| (0..500).collect(), &[(10_000, 500)]),
        // Every transaction is in both requests, and no partition is.
        (30, |_| (0..500).collect(), &[(9990, 333), (5010, 167)]),
        // The transactions are more than one poll collects.
        (10_200, |number| vec![number % 3], &[(6800, 2), (3400, 1)]),
        // One partition alone exceeds a request.
        (10_200, |_| vec![0], &[(10_000, 1), (200, 1)]),
    ];
    for (transactions, partitions_of, expected) in rows {
        let broker = Broker::unelected(1);
        let ids = Vec::from_iter((0..transactions).map(|number| format!("id-{number}")));
        for (id, number) in ids.iter().zip(0..) {
            broker.write_value(0, id, &value(PrepareCommit, &partitions_of(number)), 0);
        }
        broker.elect(0, 0);

        let mut sizes = Vec::new();
        for _ in 0..5 {
            broker.poll();
            for request in broker.cluster.requests() {
                let partitions = request.partitions().concat();
                sizes.push((partitions.len(), BTreeSet::from_iter(partitions).len()));
                request.written();
            }
        }
        assert_eq!(sizes, expected);
        assert!(ids.iter().all(|id| broker.state(id) == Some(CompleteCommit)));
    }
}

#[test]
fn a_new_commit_goes_ahead_of_a_divided_backlog_in_every_second_request() {
    let broker = serving(&[("a", value(PrepareCommit, &Vec::from_iter(0..40_000)))], V2);
    broker.poll();

    let mut sizes = Vec::new();
    for id in ["b", "c", "d", "e"] {
        let request = broker.cluster.request();
        sizes.push(request.partitions().concat().len());
        broker.decide(id, &[50_000]);
        request.written();
        broker.poll();
    }
    assert_eq!(sizes, [10_000, 1, 10_000, 2]);
}

#[test]
fn a_new_commit_waits_for_at_most_one_request_of_a_backlog_that_keeps_failing() {
    const REQUEST_TIMED_OUT: i16 = 7;
    const HEALTHY: i32 = 50_000;
    let broker = serving(&[("a", value(PrepareCommit, &Vec::from_iter(0..40_000)))], V2);
    broker.poll();

    let mut waiting = BTreeSet::new();
    for partition in HEALTHY..HEALTHY + 20 {
        let request = broker.cluster.request();
        request.partitions().concat().iter().for_each(|sent| _ = waiting.remove(sent));
        assert!(waiting.len() <= 1, "{waiting:?} wait");

        drop(broker.begin_and_commit(&format!("id-{partition}"), &[partition]));
        waiting.insert(partition);
        broker.poll();
        request.answer(|sent| if sent < HEALTHY { REQUEST_TIMED_OUT } else { 0 });
        broker.poll_after(200);
    }
}

#[test]
fn a_backlog_that_is_still_being_collected_holds_up_no_marker_of_another_shard_and_broker() {
    let broker = Broker::unelected(2);
    for number in 0..30_000 {
        broker.write_value(0, &format!("id-{number}"), &value(PrepareCommit, &[1]), 0);
    }
    broker.write(1, PrepareCommit, &[2]);
    broker.cluster.set_leader(2, PartitionLeader::Broker(2));
    broker.elect(0, 0);
    broker.elect(1, 0);

    broker.poll();
    assert_eq!(broker.cluster.request().broker, 2);
}

#[test]
fn the_rest_of_a_backlog_follows_its_leader_while_the_first_request_is_unanswered() {
    let partitions = Vec::from_iter(0..10_001);
    let broker = serving(&[("a", value(PrepareCommit, &partitions))], V2);
    broker.poll();
    let _silent = broker.cluster.request();

    broker.cluster.set_leader(10_000, PartitionLeader::Broker(2));
    broker.poll_after(100);
    let request = broker.cluster.request();
    assert_eq!((request.broker, request.partitions()), (2, vec![vec![10_000]]));
}

#[test]
fn a_deferred_redrive_runs_once_the_load_that_delayed_it_is_cancelled() {
    let fixture = ManagerFixture::new();
    fixture.write(0, PrepareCommit, &[1]);
    let load = fixture.start_load(0, 0);

    // Partition 1 is queued for loading, which defers the re-drive of partition 0.
    assert!(fixture.elect(1, 0));
    let shard = load.run().expect("a load").expect("a served partition");

    fixture.manager.resign(1, Some(1));
    assert!(fixture.manager.next_load(NOW).is_none());
    assert_eq!(shard.take_decided(usize::MAX).len(), 1);
}
