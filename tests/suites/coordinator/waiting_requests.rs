//! Requests that wait for their partition to load.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::{io, thread};

use redrive::Error;
use redrive::coordinator::{CoordinatorError, HeldRequest, ProducerIdAndEpoch, Shard, StateManagerConfig};
use redrive::io::Fault;
use redrive::transaction_log::TransactionState::{Empty, Ongoing};
use redrive_tests::logs::Rng;

use crate::harness::topic::{World, init, value};
use crate::harness::{NOW, SEGMENT};

type HoldAnswer = Result<Arc<Shard>, CoordinatorError>;

pub(crate) fn hold(world: &World, partition: i32) -> HeldRequest {
    world.manager.hold(Some(world.id(partition).as_bytes()), NOW)
}

/// What was answered, if it was; without the shard.
pub(crate) fn told(held: &HeldRequest, now_ms: i64) -> Option<Option<CoordinatorError>> {
    held.answer(now_ms).map(HoldAnswer::err)
}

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
    let is_it = |answer: HoldAnswer| assert!(Arc::ptr_eq(&answer.expect("it is served"), &shard));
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
