//! Requests that wait for their partition, and the order in which partitions are loaded.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use crate::world::{NOW, World, init, value};
use redrive::Error;
use redrive::coordinator::{CoordinatorError, HeldRequest, ProducerIdAndEpoch, Shard, StateManagerConfig};
use redrive::io::{Entry, Fault, MemoryStorage, Storage, StorageFile};
use redrive::replay::Replay;
use redrive::transaction_log::TransactionState::{CompleteCommit, Empty, Ongoing, PrepareCommit};
use redrive::types::Offset;
use redrive_tests::logs::Rng;

type Answer = Result<Arc<Shard>, CoordinatorError>;

fn hold(world: &World, partition: i32) -> HeldRequest {
    world.manager.hold(Some(world.id(partition).as_bytes()), NOW)
}

/// What was answered, if it was; without the shard.
fn told(held: &HeldRequest, now_ms: i64) -> Option<Option<CoordinatorError>> {
    held.answer(now_ms).map(Answer::err)
}

const SEGMENT: &str = "/logs/__transaction_state-0/00000000000000000000.log";

#[test]
fn all_learn_that_their_partition_is_served() {
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let world = World::new();
    let load = world.take_up(0, 0);
    let polled = hold(&world, 0);
    assert_eq!(told(&polled, NOW), None);
    let (tell, called) = mpsc::channel();
    let mut calls = hold(&world, 0);
    calls.on_answer(move |answer| drop(tell.send(answer)));
    let (woken, mut awaited) = (Arc::new(Woken(AtomicBool::new(false))), pin!(hold(&world, 0)));
    let waker = Waker::from(Arc::clone(&woken));
    assert!(awaited.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    let waits = hold(&world, 0);
    assert_eq!(world.manager.held(), 4);
    let (shard, waited) = thread::scope(|scope| {
        let waits = scope.spawn(|| waits.wait());
        let shard = load.run().expect("a load").expect("it is served");
        (shard, waits.join().expect("no panic"))
    });
    let is_it = |answer: Answer| assert!(Arc::ptr_eq(&answer.expect("it is served"), &shard));
    is_it(waited);
    is_it(polled.answer(NOW).expect("an answer"));
    is_it(called.try_recv().expect("a call"));
    assert!(woken.0.load(Ordering::Relaxed));
    match awaited.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(answer) => is_it(answer),
        Poll::Pending => panic!("it is served"),
    }
    // Requests for a served partition are not held.
    is_it(hold(&world, 0).wait());
    hold(&world, 0).on_answer(move |answer| assert!(answer.is_ok()));
    let windows = world.manager.windows();
    assert_eq!((world.manager.held(), windows.held.count(), windows.asked.count()), (0, 4, 1));
    assert!(windows.held.max() <= windows.asked.max() && windows.asked.max() <= windows.elected.max());
}

#[test]
fn nobody_is_called_who_has_gone() {
    let world = World::new();
    let load = world.take_up(0, 0);
    let mut held = hold(&world, 0);
    held.on_answer(|_| panic!("it was withdrawn"));
    drop(held);
    assert_eq!(world.manager.held(), 0);
    load.run().expect("a load");
    assert_eq!(world.manager.windows().held.count(), 0);
}

#[test]
fn a_partition_that_moves_or_fails_is_told() {
    let world = World::new();
    let load = world.take_up(0, 0);
    let held = hold(&world, 0);
    world.manager.resign(0, Some(1));
    assert_eq!(told(&held, NOW), Some(Some(CoordinatorError::NotCoordinator)));
    assert!(load.run().expect("no fault").is_none());
    let load = world.take_up(0, 2);
    let held = hold(&world, 0);
    world.write(0, Ongoing, &[1]);
    world.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
    assert!(matches!(load.run(), Err(Error::Io { .. })));
    assert_eq!(told(&held, NOW), Some(Some(CoordinatorError::CoordinatorNotAvailable)));
    // What is not led here, and what has no id, is answered at once.
    assert_eq!(told(&hold(&world, 1), NOW), Some(Some(CoordinatorError::NotCoordinator)));
    assert_eq!(told(&world.manager.hold(None, NOW), NOW), Some(Some(CoordinatorError::InvalidRequest)));
}

#[test]
fn nobody_waits_too_long() {
    let later = Some(Some(CoordinatorError::CoordinatorLoadInProgress));
    let world = World::with(2, StateManagerConfig { hold_ms_max: 20, held_max: 3, ..Default::default() });
    let load = world.take_up(0, 0);
    let (tell, called) = mpsc::channel();
    let mut held = hold(&world, 0);
    held.on_answer(move |answer| tell.send(answer.err()).expect("somebody listens"));
    let polled = hold(&world, 0);
    world.manager.answer_overdue(NOW + 19);
    assert_eq!((told(&polled, NOW + 19), called.try_recv().is_err()), (None, true));
    // A request that is polled needs no other thread.
    assert_eq!((told(&polled, NOW + 20), world.manager.held()), (later, 1));
    world.manager.answer_overdue(NOW + 20);
    assert_eq!((called.try_recv().ok(), world.manager.held()), (later, 0));
    assert_eq!(hold(&world, 0).wait().err(), Some(CoordinatorError::CoordinatorLoadInProgress));
    let some = [(); 3].map(|()| hold(&world, 0));
    assert_eq!(told(&hold(&world, 0), NOW), later);
    drop(some);
    let held = hold(&world, 0);
    assert_eq!(told(&held, NOW), None);
    load.run().expect("a load");
    // It stays answered, however late it is.
    assert_eq!(told(&held, NOW + 20), Some(None));
}

#[test]
fn a_clock_that_is_set_back_keeps_no_load_and_no_client() {
    const HOUR_MS: i64 = 3_600_000;
    let world = World::new();
    world.write(0, Ongoing, &[1]);
    world.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
    assert!(matches!(world.take_up(0, 0).run(), Err(Error::Io { .. })));
    assert!(world.manager.next_load(NOW).is_none());
    let load = world.manager.next_load(NOW - HOUR_MS).expect("it is tried again");
    let held = hold(&world, 0);
    world.manager.answer_overdue(NOW - HOUR_MS);
    assert_eq!(world.manager.held(), 0);
    assert_eq!(told(&held, NOW - HOUR_MS), Some(Some(CoordinatorError::CoordinatorLoadInProgress)));
    drop(load);
}

#[test]
fn a_callback_may_panic_and_may_use_the_manager() {
    let world = Arc::new(World::new());
    let load = world.take_up(0, 0);
    let mut held = [(); 3].map(|()| hold(&world, 0));
    let (tell, called) = mpsc::channel();
    for (number, held) in held.iter_mut().enumerate() {
        let (world, tell) = (Arc::clone(&world), tell.clone());
        held.on_answer(move |_| {
            assert_ne!(number, 1, "one of them panics");
            tell.send((number, world.error(0), world.manager.held())).expect("somebody listens");
        });
    }
    assert!(load.run().expect("a load").is_some());
    assert_eq!(called.try_iter().collect::<Vec<_>>(), [(0, None, 0), (2, None, 0)]);
}

#[test]
fn the_partition_that_most_wait_for_is_first() {
    let world = World::with(5, StateManagerConfig::default());
    for partition in 0..5 {
        let priority = i32::from(partition == 3);
        let election = redrive::coordinator::Election { priority, ..world.election(partition, 0) };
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
    world.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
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

/// Everybody at once: who holds, and may go; who is elected, and resigns; who loads; and whose ids come and expire. Each request that
/// stayed is answered once.
#[test]
fn c02_t225_elections_and_requests_at_random() {
    const EACH_MIN: usize = 300;
    let world = World::with(5, StateManagerConfig::default());
    for partition in 0..4 {
        world.write_value(partition, &world.id(partition), &value(Ongoing, &[1]), 0);
    }
    let shard = world.load(4, 0);
    let (is_over, waited, served, refused) =
        (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
    thread::scope(|scope| {
        let clients: Vec<_> = (0..2)
            .map(|client| {
                let (world, counts) = (&world, [&waited, &served, &refused]);
                scope.spawn(move || {
                    let mut rng = Rng::new(client);
                    let [waited, served, refused] = counts;
                    while counts.iter().any(|count| count.load(Ordering::Relaxed) < EACH_MIN) {
                        let partition = rng.below(4) as i32;
                        let calls = Arc::new(AtomicUsize::new(0));
                        let (tell, told) = mpsc::channel();
                        let mut held = hold(world, partition);
                        waited.fetch_add(usize::from(held.answer(NOW).is_none()), Ordering::Relaxed);
                        let called = Arc::clone(&calls);
                        held.on_answer(move |answer| {
                            called.fetch_add(1, Ordering::Relaxed);
                            let _ = tell.send(answer);
                        });
                        if rng.below(3) == 0 {
                            drop(held);
                            assert!(calls.load(Ordering::Relaxed) <= 1);
                            continue;
                        }
                        match told.recv().expect("who stays is answered") {
                            Ok(shard) => {
                                served.fetch_add(1, Ordering::Relaxed);
                                // It may have resigned since.
                                let found = shard.describe(world.id(partition).as_bytes());
                                let state = found.map(|found| found.expect("it is known").state());
                                assert!(matches!(state, Ok(Ongoing) | Err(CoordinatorError::NotCoordinator)));
                            }
                            Err(error) => {
                                refused.fetch_add(1, Ordering::Relaxed);
                                assert_eq!(error, CoordinatorError::NotCoordinator);
                            }
                        }
                        assert_eq!(calls.load(Ordering::Relaxed), 1);
                    }
                })
            })
            .collect();
        scope.spawn(|| {
            let mut rng = Rng::new(9);
            for epoch in 0.. {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                let partition = rng.below(4) as i32;
                if rng.below(2) == 0 {
                    world.elect(partition, epoch);
                } else {
                    world.manager.resign(partition, Some(epoch));
                }
                thread::yield_now();
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    match world.manager.next_load(NOW) {
                        Some(load) => drop(load.run().expect("a load")),
                        None => thread::yield_now(),
                    }
                }
            });
        }
        let expiring = scope.spawn(|| {
            let id = world.id(4);
            let append = || {
                shard.append_waiting(NOW);
                world.replicate(4);
                shard.acknowledge(NOW);
            };
            let mut expired = 0;
            while !is_over.load(Ordering::Relaxed) {
                let told = init(&shard, &id, ProducerIdAndEpoch::NONE);
                append();
                assert!(told.recv().expect("an answer").is_ok());
                assert_eq!(world.state(&shard, 4), Some(Empty));
                assert_eq!(shard.remove_expired(NOW + 604_800_000).expect("an append"), 1);
                append();
                assert_eq!(world.state(&shard, 4), None);
                expired += 1;
            }
            expired
        });
        let ended: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(expiring.join().expect("no panic") > 0);
        assert!(ended.iter().all(Result::is_ok));
    });
    assert_eq!(world.manager.held(), 0);
}
