//! Known hazards of Kafka 4.4 that the coordinator avoids or deliberately keeps. `requests` also covers H-02, H-04
//! and H-13.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;

use crate::broker::{Broker, Request, orders};
use crate::world::Answer;
use redrive::Error;
use redrive::coordinator::{
    Clock, CoordinatorError, InitProducerIdRequest, Ownership, PartitionLeader, ProducerIdAndEpoch,
    TransactionFilter, TransactionVersion,
};
use redrive::io::{Fault, Storage as _};
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};

const V2: TransactionVersion = TransactionVersion::V2;
const SEGMENT: &str = "/logs/__transaction_state-0/00000000000000000000.log";
/// Longer than any pause before something is tried again.
const LONG_MS: i64 = 30_000;

const CONCURRENT: Answer = Err(CoordinatorError::ConcurrentTransactions);

/// Whether a partition can be asked, for an id of it.
fn refusal(broker: &Broker, partition: i32) -> Option<CoordinatorError> {
    broker.coordinator.shard("", Some(broker.id(partition).as_bytes())).err()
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
fn c02_h01_the_client_is_answered_at_the_decision_and_its_id_is_free_soon() {
    let broker = Broker::new(1);
    let answer = broker.decide("a", &[1]);
    broker.poll();
    let producer = answer.try_recv().expect("an answer").expect("a decision");
    let request = broker.cluster.request();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    assert_eq!(broker.add("a", producer, &[2], V2).try_recv(), Ok(CONCURRENT));
    // No time has to pass between the last marker and the end.
    request.written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    let answer = broker.add("a", producer, &[2], V2);
    broker.poll();
    assert!(answer.try_recv().expect("an answer").is_ok());
}

/// A decision followed by its completion. A partial load would send the markers again.
fn ended() -> Broker {
    let broker = Broker::idle(1, |services| services);
    for (state, partitions) in [(Ongoing, &[1][..]), (PrepareCommit, &[1]), (CompleteCommit, &[])] {
        broker.write(0, state, partitions);
    }
    broker
}

#[test]
fn c02_h03_a_part_of_a_log_is_not_served() {
    let mut ends = vec![0];
    for batch in ended().batches(0) {
        ends.push(ends[ends.len() - 1] + batch.bytes.len());
    }
    let middle = ends[2] as u64;
    let faults = [
        Fault::ReadAt(middle),
        Fault::Open(ErrorKind::PermissionDenied),
        Fault::ShrinksWhenOpened(middle),
        Fault::ShrinksWhenRead(middle),
    ];
    for fault in faults {
        let broker = ended();
        broker.memory.inject(SEGMENT, fault);
        check_refused(&broker, &format!("{fault:?}"));
        broker.memory.inject(SEGMENT, Fault::ShortReads(usize::MAX));
        assert_eq!(broker.coordinator.load_next(), Some(0));
        check_ended(&broker);
    }
    // What was not there yet when the file was read is read from the log.
    for left in [ends[0], ends[1], ends[2], ends[2] + 30] {
        let broker = ended();
        let whole = broker.memory.content(SEGMENT).expect("a segment");
        broker.memory.write(SEGMENT, &whole[..left]);
        broker.elect(0, 0);
        check_ended(&broker);
    }
}

/// Clients hear that the coordinator is not available, and are not told that there is no such id; no marker is sent.
fn check_refused(broker: &Broker, what: &str) {
    broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition");
    for _ in 0..3 {
        assert_eq!(broker.coordinator.load_next(), Some(0), "{what}");
        assert_eq!(refusal(broker, 0), Some(CoordinatorError::CoordinatorNotAvailable), "{what}");
        assert_eq!(broker.coordinator.load_next(), None, "{what}: not at once");
        broker.poll_after(LONG_MS);
    }
    assert!(broker.cluster.requests().is_empty(), "{what}");
    assert_eq!(broker.cluster.notes.lock().expect("no panic").len(), 3, "{what}");
}

fn check_ended(broker: &Broker) {
    broker.poll();
    assert_eq!(broker.state(&broker.id(0)), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty());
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

#[test]
fn c02_h05_an_election_with_another_number_of_partitions_fails_for_all_to_see() {
    let broker = Broker::idle(1, |services| services);
    let id = broker.id(0);
    let held = {
        broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition");
        broker.coordinator.hold("", Some(id.as_bytes()))
    };
    let mut election = broker.election(0, 1);
    election.partition_count = 2.try_into().expect("not 0");
    assert!(matches!(broker.coordinator.become_leader(election), Err(Error::Config { .. })));
    assert_eq!(held.wait().err(), Some(CoordinatorError::CoordinatorNotAvailable));
    broker.coordinator.states().elections_known();
    // Nothing is left that would say for ever that it is being loaded.
    for _ in 0..3 {
        assert_eq!(broker.coordinator.load_next(), None);
        assert_eq!(refusal(&broker, 0), Some(CoordinatorError::CoordinatorNotAvailable));
        let listing = broker.coordinator.list("", &TransactionFilter::default()).expect("nothing is loading");
        assert_eq!(listing.missing[&0], CoordinatorError::CoordinatorNotAvailable);
        broker.poll_after(LONG_MS);
    }
    assert!(broker.coordinator.states().refused()[&0].contains("2 partitions"));
    broker.elect(0, 2);
    assert_eq!(refusal(&broker, 0), None);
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

/// Fence and abort are atomic: a concurrent request from the old client comes before both or after both.
#[test]
fn c02_h07_nothing_comes_between_a_fence_and_its_abort() {
    for committed in [true, false] {
        let broker = Broker::new(1);
        let old = broker.begin("a", &[1], V2);
        let fence = broker.init("a");
        let pending = broker.transaction("a").expect("it is known").pending_state();
        assert_eq!(pending, Some(PrepareAbort));
        assert_eq!(broker.end("a", old, committed, V2).try_recv(), Ok(CONCURRENT));
        broker.poll();
        assert_eq!(fence.try_recv(), Ok(CONCURRENT), "until the transaction has ended");
        let request = broker.cluster.request();
        let marker = request.transactions[0].marker;
        assert_eq!((marker.end.committed, marker.producer_epoch), (false, old.producer_epoch + 1));
        request.written();
        broker.poll();
        let states: Vec<_> = broker.records("a").into_iter().filter_map(|(_, state)| state).collect();
        assert_eq!(states, [Empty, Ongoing, PrepareAbort, CompleteAbort]);
        let late = broker.end("a", old, true, V2);
        assert_eq!(late.try_recv(), Ok(Err(CoordinatorError::ProducerFenced)));
    }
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

/// Clients end their transactions while these run out of time. Each gets one outcome, and the sweep gets to the last of them.
#[test]
fn c02_h10_a_transaction_that_ends_under_the_sweep() {
    const IDS: usize = 300;
    let broker = Broker::new(1);
    let ids: Vec<_> = broker.ids(0).take(IDS).collect();
    let producers: Vec<_> = ids.iter().map(|id| broker.begin(id, &[1], V2)).collect();
    broker.clock.advance(60_001);
    let (shard, now_ms) = (broker.shard(&ids[0]), broker.clock.now_ms());
    let aborted = thread::scope(|scope| {
        let sweep = scope.spawn(|| shard.abort_timed_out(now_ms));
        // From the end, so that the two meet.
        let ends = ids.iter().zip(&producers).rev();
        let answers: Vec<_> = ends.map(|(id, producer)| broker.end(id, *producer, true, V2)).collect();
        let aborted = sweep.join().expect("no panic");
        broker.poll();
        let answers = answers.into_iter().map(|answer| answer.recv().expect("an answer"));
        let committed = answers.filter(Result::is_ok).count();
        assert_eq!(committed + aborted, IDS);
        aborted
    });
    let decided = |id: &String| {
        let records = broker.records(id).into_iter().filter_map(|(_, state)| state);
        records.filter(|state| state.is_pending_completion()).collect::<Vec<_>>()
    };
    let decisions: Vec<_> = ids.iter().map(decided).collect();
    assert!(decisions.iter().all(|decisions| decisions.len() == 1));
    assert_eq!(decisions.iter().filter(|decisions| decisions[0] == PrepareAbort).count(), aborted);
    assert_eq!(shard.abort_timed_out(now_ms), 0);
}

#[test]
fn c02_h11_tombstones_belong_to_the_epoch_that_wrote_them() {
    const WEEK_MS: i64 = 604_800_000;
    let broker = Broker::new(1);
    broker.write(0, CompleteCommit, &[]);
    broker.elect(0, 1);
    let (id, old) = (broker.id(0), broker.shard(&broker.id(0)));
    let now_ms = broker.clock.now_ms() + WEEK_MS;
    // Another coordinator has the partition before the tombstone is written.
    broker.elect(0, 2);
    let end = broker.logs[0].log_end_offset();
    assert_eq!(old.remove_expired(now_ms).expect("nothing was refused"), 0);
    assert_eq!(broker.logs[0].log_end_offset(), end);
    assert_eq!(broker.state(&id), Some(CompleteCommit));

    // It is written, and the id is gone from the memory of who wrote it when that is acknowledged.
    let old = broker.shard(&id);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    assert_eq!(old.remove_expired(now_ms).expect("an append"), 1);
    broker.elect(0, 3);
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    old.acknowledge(now_ms);
    assert_eq!((broker.state(&id), broker.records(&id).last()), (None, Some(&(2, None))));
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

/// The epoch before the last is in no record, as with Kafka: after a change of the coordinator a client that asks once more for a
/// producer that it did not hear of is fenced.
#[test]
fn c02_h14_a_repeated_request_is_known_by_the_same_coordinator_only() {
    let broker = Broker::new(1);
    let ask = |producer: ProducerIdAndEpoch| {
        let answer = broker.init_again("a", producer);
        broker.poll();
        answer.try_recv().expect("an answer")
    };
    let first = ask(ProducerIdAndEpoch::NONE).expect("a producer");
    let second = ask(first).expect("a producer");
    assert_eq!(second.producer_epoch, first.producer_epoch + 1);
    assert_eq!(ask(first), Ok(second));
    broker.elect(0, 1);
    assert_eq!(ask(first), Err(CoordinatorError::ProducerFenced));
    assert!(ask(second).is_ok());
}

/// Any byte that a checksum covers is damaged, of the newest record of an id or of an older one.
#[test]
fn c02_h15_damage_is_noticed_wherever_it_is() {
    let broker = Broker::idle(1, |services| services);
    for state in [Ongoing, PrepareCommit] {
        broker.write(0, state, &[1]);
    }
    let whole = broker.memory.content(SEGMENT).expect("a segment");
    let file = broker.memory.open_writable(Path::new(SEGMENT)).expect("a segment");
    let write = |at: usize, byte| file.write_at(at as u64, &[byte]).expect("a write");
    let (mut start, mut damaged) = (0, 0);
    for batch in broker.batches(0) {
        let end = start + batch.bytes.len();
        // The CRC is at byte 17 and covers the bytes after it.
        for (at, byte) in whole.iter().enumerate().take(end).skip(start + 17) {
            write(at, byte ^ 1 << (at % 8));
            broker.coordinator.become_leader(broker.election(0, damaged)).expect("a partition");
            assert_eq!(broker.coordinator.load_next(), Some(0));
            assert_eq!(refusal(&broker, 0), Some(CoordinatorError::CoordinatorNotAvailable), "byte {at}");
            write(at, *byte);
            damaged += 1;
        }
        start = end;
    }
    assert!(start == whole.len() && damaged > 200);
    broker.poll();
    assert!(broker.cluster.requests().is_empty());
    broker.elect(0, damaged);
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
fn c02_h17_no_list_before_it_is_known_what_there_is_to_list() {
    let broker = Broker::idle(1, |services| services);
    broker.write(0, Ongoing, &[1]);
    let list = || broker.coordinator.list("", &TransactionFilter::default());
    let loading = Err(CoordinatorError::CoordinatorLoadInProgress);
    assert_eq!(list(), loading);
    broker.elect(0, 0);
    assert_eq!(list(), loading, "there may be more");
    broker.coordinator.states().elections_known();
    assert_eq!(list().expect("a list").transactions.len(), 1);
}
