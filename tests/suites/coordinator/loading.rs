//! Order, reuse and failure of partition loads.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{io, thread};

use redrive::Error;
use redrive::coordinator::{
    CoordinatorError, Election, Shard, StateManagerConfig, TransactionFilter, TransactionVersion,
};
use redrive::io::{Entry, Fault, MemoryStorage, Storage, StorageFile};
use redrive::replay::Replay;
use redrive::transaction_log::TransactionState::{CompleteCommit, Ongoing, PrepareCommit};
use redrive::types::Offset;

use crate::harness::broker::{Broker, set_max_message_bytes, stopping};
use crate::harness::topic::World;
use crate::harness::{DAY_MS, LONG_MS, NOW, SEGMENT};
use crate::waiting_requests::{hold, told};

#[test]
fn the_partition_that_most_wait_for_is_first() {
    let world = World::with(5, StateManagerConfig::default());
    for partition in 0..5 {
        let priority = i32::from(partition == 3);
        let election = Election { priority, ..world.election(partition, 0) };
        world.manager.become_leader(election).expect("a partition of the topic");
    }
    let _held = hold(&world, 4);
    assert_eq!([(); 2].map(|()| world.error(2)), [Some(CoordinatorError::CoordinatorLoadInProgress); 2]);
    // Who takes a load up and does nothing leaves it to others.
    assert_eq!(world.manager.next_load(NOW).map(|load| load.partition()), Some(2));
    let loads: Vec<_> = std::iter::from_fn(|| world.manager.next_load(NOW)).collect();
    assert_eq!(loads.iter().map(|load| load.partition()).collect::<Vec<_>>(), [2, 4, 3, 0, 1]);
}

#[test]
fn what_may_pass_is_tried_again() {
    let config = StateManagerConfig { retry_ms_min: 100, retry_ms_max: 300, ..Default::default() };
    let world = World::with(2, config);
    world.write(0, Ongoing, &[1]);
    world.memory.inject(SEGMENT, Fault::Open(ErrorKind::PermissionDenied));
    assert!(world.elect(0, 0));
    let mut now_ms = NOW;
    for wait_ms in [100, 200, 300, 300] {
        assert!(matches!(world.manager.next_load(now_ms).expect("a load").run(), Err(Error::Io { .. })));
        assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
        assert!(world.manager.next_load(now_ms + wait_ms - 1).is_none());
        now_ms += wait_ms;
    }
    // However many ask for it, one that was not tried yet comes first.
    assert!(world.elect(1, 0));
    let next = [(); 2].map(|()| world.manager.next_load(now_ms).expect("a load"));
    assert_eq!(next.each_ref().map(|load| load.partition()), [1, 0]);
    world.memory.inject(SEGMENT, Fault::ShortReads(100));
    let [_, load] = next;
    assert_eq!(world.state(&load.run().expect("a load").expect("it is served"), 0), Some(Ongoing));
}

/// A storage in which reading a segment is a defect of the program.
#[derive(Debug)]
struct Panics(MemoryStorage);

impl Storage for Panics {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.0.list(directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.0.resolve(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        assert!(path != Path::new(SEGMENT), "a defect");
        self.0.open(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.0.is_locked(path)
    }
}

#[test]
fn a_load_that_panics_leaves_nobody_waiting() {
    let world = World::new();
    world.write(0, Ongoing, &[1]);
    let mut election = world.election(0, 0);
    election.replay = Replay::open(Arc::new(Panics(world.memory.clone())), ["/logs"]).expect("a directory");
    world.manager.become_leader(election).expect("a partition of the topic");
    let (load, held) = (world.manager.next_load(NOW).expect("a load"), hold(&world, 0));
    assert!(catch_unwind(AssertUnwindSafe(|| load.run())).is_err());
    assert_eq!(told(&held, NOW), Some(Some(CoordinatorError::CoordinatorNotAvailable)));
    assert!(world.manager.next_load(NOW).is_none() && world.manager.next_load(NOW + 100).is_some());
}

/// A storage in which one segment cannot be opened until somebody says so.
#[derive(Debug)]
struct Blocks {
    inner: MemoryStorage,
    segment: PathBuf,
    gate: Mutex<mpsc::Receiver<()>>,
}

impl Storage for Blocks {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.inner.list(directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.inner.resolve(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        if path == self.segment {
            // Once the other end is gone it is open for good.
            let _ = self.gate.lock().expect("no panic").recv();
        }
        self.inner.open(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.inner.is_locked(path)
    }
}

#[test]
fn fc_12_a_load_that_is_stuck_says_how_far_it_is_and_keeps_no_other_back() {
    let world = World::new();
    let wide: Vec<i32> = (0..1000).collect();
    for _ in 0..100 {
        world.write(0, Ongoing, &wide);
    }
    let first = world.logs[0].size();
    world.logs[0].roll(NOW).expect("a segment");
    world.write(0, PrepareCommit, &wide);
    let (open_gate, gate) = mpsc::channel();
    // The listing opens each segment once to identify it. The scan is what blocks.
    open_gate.send(()).expect("a receiver");
    let storage = Blocks {
        inner: world.memory.clone(),
        segment: format!("/logs/__transaction_state-0/{:020}.log", 100).into(),
        gate: Mutex::new(gate),
    };
    let mut election = world.election(0, 0);
    let replay = Replay::open(Arc::new(storage), ["/logs"]).expect("a directory");
    election.replay = replay.progress_interval(Duration::from_millis(1));
    world.manager.become_leader(election).expect("a partition of the topic");
    let open = || world.manager.windows().open;
    assert_eq!(open()[&0].progress, None, "it waits for a thread");
    thread::scope(|scope| {
        let stuck = world.manager.next_load(NOW).expect("a load");
        let stuck = scope.spawn(|| stuck.run().expect("a load"));
        let progress = loop {
            assert!(open()[&0].elapsed < Duration::from_secs(60), "the load reports no progress");
            match open()[&0].progress.filter(|progress| progress.bytes > 0) {
                Some(progress) => break progress,
                None => thread::yield_now(),
            }
        };
        assert_eq!((progress.bytes, progress.bytes_total), (first, world.logs[0].size()));
        world.load(1, 0);
        assert_eq!(open().into_keys().collect::<Vec<_>>(), [0]);
        drop(open_gate);
        let shard = stuck.join().expect("no panic").expect("it is served");
        assert_eq!(world.state(&shard, 0), Some(PrepareCommit));
    });
    assert!(open().is_empty());
}

/// Damages a record that is not the newest of its id: only a whole reading of the log notices.
fn damage(world: &World) {
    let mut bytes = world.memory.content(SEGMENT).expect("a segment");
    bytes[70] ^= 1;
    world.memory.write(SEGMENT, bytes);
}

#[test]
fn a_newer_epoch_reads_nothing_again() {
    let world = World::new();
    for state in [Ongoing, Ongoing, PrepareCommit] {
        world.write(0, state, &[1]);
    }
    let epoch = |shard: &Shard| shard.take_decided(usize::MAX)[0].marker.end.coordinator_epoch;
    assert_eq!(epoch(&world.load(0, 0)), 0);
    damage(&world);
    assert_eq!(epoch(&world.load(0, 1)), 1);
    // Nor does one that comes while a thread has the partition, and there is nothing more to take up.
    let load = world.take_up(0, 2);
    assert!(world.elect(0, 3) && world.manager.next_load(NOW).is_none());
    assert_eq!(epoch(&load.run().expect("a load").expect("it is served")), 3);
    // Once the log was cut, what was read says nothing.
    world.logs[0].truncate_to(Offset(2), NOW).expect("a truncation");
    assert!(matches!(world.take_up(0, 4).run(), Err(Error::Corrupt(_))));
}

#[test]
fn a_log_that_was_opened_again_is_loaded_in_the_same_epoch() {
    let mut world = World::new();
    world.write(0, Ongoing, &[1]);
    let old = world.load(0, 0);
    world.logs[0].close().expect("a log that is open");
    // A log that rejects writes cannot be served, and waiting does not help.
    assert!(matches!(world.take_up(0, 1).run(), Err(Error::Closed { .. })));
    assert!(world.manager.next_load(i64::MAX).is_none());
    world.open_again(0);
    let shard = world.load(0, 1);
    assert_eq!(world.state(&shard, 0), Some(Ongoing));
    assert_eq!(old.describe(world.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));
    world.open_again(0);
    world.load(0, 1);
}

#[test]
fn c02_t226_many_loads_at_once() {
    let world = World::with(50, StateManagerConfig::default());
    for state in [Ongoing, PrepareCommit, CompleteCommit] {
        for partition in 0..50 {
            world.write(partition, state, if state == CompleteCommit { &[] } else { &[1] });
        }
    }
    assert!((0..50).all(|partition| world.elect(partition, 0)));
    let seen = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Some(load) = world.manager.next_load(NOW) {
                    load.run().expect("a load");
                }
            });
        }
        for partition in (0..50).rev() {
            let shard = hold(&world, partition).wait().expect("it is served");
            seen.lock().expect("no panic").push(world.state(&shard, partition));
        }
    });
    assert_eq!(seen.into_inner().expect("no panic"), [Some(CompleteCommit); 50]);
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
        set_max_message_bytes(&broker, partition, 16);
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

/// Whether a partition can be asked, for an id of it.
fn refusal(broker: &Broker, partition: i32) -> Option<CoordinatorError> {
    broker.coordinator.shard("", Some(broker.id(partition).as_bytes())).err()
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
fn c02_t220_a_damaged_log() {
    let world = World::new();
    for state in [Ongoing, PrepareCommit, Ongoing] {
        world.write(0, state, &[1]);
    }
    let path = "/logs/__transaction_state-0/00000000000000000000.log";
    let whole = world.memory.content(path).expect("a segment");
    let mut damaged = whole.clone();
    damaged[whole.len() / 2] ^= 1;
    world.memory.write(path, damaged);
    let refused = world.take_up(0, 0).run();
    assert!(matches!(refused, Err(Error::Corrupt(_))), "{refused:?}");
    assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(world.manager.refused()[&0].contains("CRC"), "{:?}", world.manager.refused());
    // It was read wrongly, say.
    world.memory.write(path, whole);
    assert_eq!(world.state(&world.load(0, 0), 0), Some(Ongoing));
    assert!(world.manager.refused().is_empty());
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

/// FindCoordinator would send the client back here.
#[test]
fn a_log_that_fails_while_it_is_served() {
    let mut broker = Broker::new(1);
    let id = broker.id(0);
    let producer = broker.begin(&id, &[0], TransactionVersion::V2);
    broker.memory.refuse_from(broker.memory.operations().len(), ErrorKind::StorageFull);
    let answer = broker.end(&id, producer, true, TransactionVersion::V2);
    broker.poll();
    answer.try_recv().expect("an answer").expect_err("it is not in the log");
    let ask = |broker: &Broker| broker.coordinator.shard("", Some(id.as_bytes())).err();
    assert_eq!(ask(&broker), Some(CoordinatorError::CoordinatorNotAvailable));
    let refused = broker.coordinator.states().refused();
    assert!(refused[&0].contains("__transaction_state-0"), "{refused:?}");

    broker.memory.refuse_from(usize::MAX, ErrorKind::StorageFull);
    broker.open_again(0);
    broker.elect(0, 0);
    assert_eq!((ask(&broker), broker.coordinator.states().refused().len()), (None, 0));
    assert_eq!(broker.state(&id), Some(Ongoing));
}
