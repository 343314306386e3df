//! Marker re-drive: after a load, the coordinator completes the transactions that the log shows as prepared.
//!
//! `marker_redrive_corpus` does the same on logs from real brokers, and `standby` after a promotion.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;

use redrive::coordinator::{Ownership, ProducerIdAndEpoch, Shard};
use redrive::io::Storage;
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};

use crate::harness::broker::{Broker, init_and_poll, producer, serving, stopping};
use crate::harness::topic::{World, append_and_acknowledge, value};
use crate::harness::{LONG_MS, NOW, SEGMENT, V2};

fn check_markers(state: TransactionState, committed: bool) {
    let world = World::new();
    world.write(0, state, &[0, 1]);
    let shard = world.load(0, 7);
    let [decided] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    assert_eq!((decided.marker.end.committed, decided.marker.end.coordinator_epoch), (committed, 7));
    assert_eq!(decided.partitions.iter().map(|(_, number)| number).collect::<Vec<_>>(), [0, 1]);
    assert_eq!(shard.take_decided(usize::MAX), []);
}

#[test]
fn c02_t213_a_loaded_decision_to_commit() {
    check_markers(PrepareCommit, true);
}

#[test]
fn c02_t214_a_loaded_decision_to_abort() {
    check_markers(PrepareAbort, false);
}

#[test]
fn c02_t215_other_states_get_no_markers() {
    for state in [Empty, Ongoing, CompleteCommit, CompleteAbort] {
        let world = World::new();
        world.write(0, state, if state == Ongoing { &[1] } else { &[] });
        assert_eq!(world.load(0, 0).take_decided(usize::MAX), [], "{state}");
    }
}

#[test]
fn c02_t216_a_loaded_decision_without_partitions() {
    let world = World::new();
    world.write(0, PrepareCommit, &[]);
    let shard = world.load(0, 0);
    shard.append_waiting(NOW);
    world.replicate(0);
    shard.acknowledge(NOW);
    assert_eq!((world.state(&shard, 0), world.logs[0].log_end_offset().0), (Some(CompleteCommit), 2));
}

#[test]
fn fc_16_decisions_at_the_end_of_a_replay() {
    let world = World::new();
    let states: [(_, _, &[i32]); 5] = [
        ("a", Ongoing, &[0]),
        ("b", PrepareCommit, &[0, 1]),
        ("c", PrepareAbort, &[3]),
        ("d", PrepareCommit, &[]),
        ("e", CompleteAbort, &[]),
    ];
    for (id, state, partitions) in states {
        world.write_value(0, id, &value(state, partitions), 0);
    }
    let shard = world.load(0, 9);
    let mut decided = shard.take_decided(usize::MAX);
    decided.sort_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
    let shown = decided.iter().map(|decided| {
        let end = decided.marker.end;
        (
            &decided.transactional_id[..],
            end.committed,
            end.coordinator_epoch,
            decided.partitions.iter().count(),
        )
    });
    assert_eq!(shown.collect::<Vec<_>>(), [(&b"b"[..], true, 9, 2), (b"c", false, 9, 1)]);
    append_and_acknowledge(&world, &shard, 0);
    let found = |id: &str| shard.describe(id.as_bytes()).expect("the leader").expect("it is known");
    assert_eq!([found("d").state(), found("a").state()], [CompleteCommit, Ongoing]);
    assert_eq!((found("a").start_timestamp_ms(), world.logs[0].log_end_offset()), (NOW, Offset(6)));
}

#[test]
fn c02_t212_elected_again() {
    let world = World::new();
    world.write(0, PrepareCommit, &[3]);
    let epoch = |shard: &Shard| shard.take_decided(usize::MAX)[0].marker.end.coordinator_epoch;
    let first = world.load(0, 0);
    assert_eq!(epoch(&first), 0);
    assert_eq!(epoch(&world.load(0, 1)), 1);
    // Nothing to do for an epoch that is known.
    assert!(!world.elect(0, 1) && !world.elect(0, 0) && world.manager.next_load(NOW).is_none());
    assert_eq!(world.error(0), None);
}

#[test]
fn fc_17_a_producer_id_that_a_decision_rotates() {
    let world = World::new();
    let prepared = TransactionMetadata {
        producer_id: ProducerId(1000),
        producer_epoch: 7,
        next_producer_id: ProducerId(2000),
        ..value(PrepareCommit, &[0])
    };
    world.write_value(0, "a", &prepared, 0);
    let shard = world.load(0, 0);
    let [decided] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    assert_eq!((decided.marker.producer_id, decided.marker.producer_epoch), (ProducerId(1000), 7));
    shard.markers_written(decided, &decided.partitions, NOW);
    append_and_acknowledge(&world, &shard, 0);
    let check = |shard: &Shard| {
        let found = shard.describe(b"a").expect("the leader").expect("it is known");
        let next = ProducerIdAndEpoch { producer_id: ProducerId(2000), producer_epoch: 0 };
        assert_eq!((found.state(), found.producer()), (CompleteCommit, next));
    };
    check(&shard);
    check(&world.load(0, 1));
    let loaded = world.election(0, 1).replay.run().expect("a load");
    let record = loaded.get("a").expect("a look-up").expect("it is there").metadata().expect("a value");
    assert_eq!((record.previous_producer_id, record.next_producer_id), (ProducerId(1000), ProducerId::NONE));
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
        let broker = serving(&[("a", value)], V2);
        broker.poll();
        let request = broker.cluster.request();
        let marker = request.transactions[0].marker;
        assert_eq!((marker.producer_id, marker.producer_epoch), (ProducerId(42), i16::MAX));
        request.written();
        broker.poll();
        let left = broker.transaction("a").expect("it is known").producer();
        let answer = init_and_poll(&broker, "a").expect("a producer");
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
fn c02_h04_no_decision_is_carried_out_that_may_be_lost() {
    let broker = Broker::new(1);
    let producer = broker.begin("open", &[1], V2);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    drop(broker.end("open", producer, true, V2));
    broker.poll();
    broker.elect(0, 1);
    for _ in 0..10 {
        broker.poll_after(LONG_MS);
    }
    assert_eq!(broker.state("open"), Some(PrepareCommit));
    assert!(broker.cluster.requests().is_empty());
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!(broker.cluster.request().partitions(), [[1]]);
}

/// After a restart a broker believes for a while that it leads what it led before.
#[test]
fn c02_h16_a_broker_that_lives_in_the_past_sends_nothing_and_reads_once() {
    let broker = Broker::idle(1, |services| services);
    for state in [Ongoing, Ongoing, PrepareCommit] {
        broker.write(0, state, &[1]);
    }
    broker.cluster.own(Ownership::Unconfirmed);
    broker.elect(0, 3);
    for _ in 0..10 {
        broker.poll_after(LONG_MS);
    }
    assert!(broker.cluster.requests().is_empty());
    // Damage that only a whole reading of the log would notice: in a record that is not the newest.
    let mut bytes = broker.memory.content(SEGMENT).expect("a segment");
    bytes[70] ^= 1;
    broker.memory.write(SEGMENT, bytes);
    broker.elect(0, 5);
    broker.cluster.own(Ownership::Confirmed);
    broker.poll_after(LONG_MS);
    let request = broker.cluster.request();
    assert_eq!(request.transactions[0].marker.end.coordinator_epoch, 5);
    request.written();
    broker.poll();
    assert_eq!(broker.state(&broker.id(0)), Some(CompleteCommit));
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
fn what_others_left_is_found_when_the_partition_that_was_waited_for_goes() {
    let world = World::new();
    world.write(0, PrepareCommit, &[1]);
    let load = world.take_up(0, 0);
    // Clients are waiting for this partition, so the other's remaining work is deferred.
    assert!(world.elect(1, 0));
    let shard = load.run().expect("a load").expect("it is served");
    world.manager.resign(1, Some(1));
    assert!(world.manager.next_load(NOW).is_none());
    assert_eq!(shard.take_decided(usize::MAX).len(), 1);
}
