//! Requests that wait for their partition to load.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::{io, thread};

use redrive::Error;
use redrive::coordinator::{CoordinatorError, HeldRequest, ProducerIdAndEpoch, Shard, StateManagerConfig};
use redrive::testing::Fault;
use redrive::transaction_log::TransactionState::{Empty, Ongoing};
use redrive_tests::logs::Rng;

use crate::harness::topic::{ManagerFixture, init, value};
use crate::harness::{NOW, SEGMENT};

type HoldAnswer = Result<Arc<Shard>, CoordinatorError>;

pub(crate) fn hold(fixture: &ManagerFixture, partition: i32) -> HeldRequest {
    fixture.manager.hold(Some(fixture.id(partition).as_bytes()), NOW)
}

/// Returns `None` while the request waits, then its error, if any.
pub(crate) fn outcome(request: &HeldRequest, now_ms: i64) -> Option<Option<CoordinatorError>> {
    request.answer(now_ms).map(HoldAnswer::err)
}

#[test]
fn a_finished_load_answers_polling_callback_future_and_blocking_waiters() {
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let fixture = ManagerFixture::new();
    let load = fixture.start_load(0, 0);
    let polled = hold(&fixture, 0);
    assert_eq!(outcome(&polled, NOW), None);
    let (sender, called) = mpsc::channel();
    let mut calls = hold(&fixture, 0);
    calls.on_answer(move |answer| drop(sender.send(answer)));
    let (woken, mut awaited) = (Arc::new(Woken(AtomicBool::new(false))), pin!(hold(&fixture, 0)));
    let waker = Waker::from(Arc::clone(&woken));
    assert!(awaited.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    let waits = hold(&fixture, 0);
    assert_eq!(fixture.manager.held(), 4);
    let (shard, waited) = thread::scope(|scope| {
        let waits = scope.spawn(|| waits.wait());
        let shard = load.run().expect("a load").expect("a served partition");
        (shard, waits.join().expect("no panic"))
    });
    let assert_same_shard =
        |answer: HoldAnswer| assert!(Arc::ptr_eq(&answer.expect("a served partition"), &shard));
    assert_same_shard(waited);
    assert_same_shard(polled.answer(NOW).expect("an answer"));
    assert_same_shard(called.try_recv().expect("a call"));
    assert!(woken.0.load(Ordering::Relaxed));
    match awaited.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(answer) => assert_same_shard(answer),
        Poll::Pending => panic!("the future is still pending"),
    }
    // Requests for a served partition are not held.
    assert_same_shard(hold(&fixture, 0).wait());
    hold(&fixture, 0).on_answer(move |answer| assert!(answer.is_ok()));
    let windows = fixture.manager.windows();
    assert_eq!((fixture.manager.held(), windows.held.count(), windows.asked.count()), (0, 4, 1));
    assert!(windows.held.max() <= windows.asked.max() && windows.asked.max() <= windows.elected.max());
}

#[test]
fn a_dropped_request_does_not_run_its_callback() {
    let fixture = ManagerFixture::new();
    let load = fixture.start_load(0, 0);
    let mut request = hold(&fixture, 0);
    request.on_answer(|_| panic!("the request was dropped"));
    drop(request);
    assert_eq!(fixture.manager.held(), 0);
    load.run().expect("a load");
    assert_eq!(fixture.manager.windows().held.count(), 0);
}

#[test]
fn waiting_requests_fail_when_the_partition_moves_or_its_load_fails() {
    let fixture = ManagerFixture::new();
    let load = fixture.start_load(0, 0);
    let request = hold(&fixture, 0);
    fixture.manager.resign(0, Some(1));
    assert_eq!(outcome(&request, NOW), Some(Some(CoordinatorError::NotCoordinator)));
    assert!(load.run().expect("no error").is_none());
    let load = fixture.start_load(0, 2);
    let request = hold(&fixture, 0);
    fixture.write(0, Ongoing, &[1]);
    fixture.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
    assert!(matches!(load.run(), Err(Error::Io { .. })));
    assert_eq!(outcome(&request, NOW), Some(Some(CoordinatorError::CoordinatorNotAvailable)));
    // Requests for another broker's partition, or without an id, fail at once.
    assert_eq!(outcome(&hold(&fixture, 1), NOW), Some(Some(CoordinatorError::NotCoordinator)));
    assert_eq!(outcome(&fixture.manager.hold(None, NOW), NOW), Some(Some(CoordinatorError::InvalidRequest)));
}

#[test]
fn waiting_is_bounded_in_time_and_in_number_of_requests() {
    let timed_out = Some(Some(CoordinatorError::CoordinatorLoadInProgress));
    let fixture =
        ManagerFixture::with(2, StateManagerConfig { hold_ms_max: 20, held_max: 3, ..Default::default() });
    let load = fixture.start_load(0, 0);
    let (sender, called) = mpsc::channel();
    let mut request = hold(&fixture, 0);
    request.on_answer(move |answer| sender.send(answer.err()).expect("a receiver"));
    let polled = hold(&fixture, 0);
    fixture.manager.answer_overdue(NOW + 19);
    assert_eq!((outcome(&polled, NOW + 19), called.try_recv().is_err()), (None, true));
    // A request that is polled needs no other thread.
    assert_eq!((outcome(&polled, NOW + 20), fixture.manager.held()), (timed_out, 1));
    fixture.manager.answer_overdue(NOW + 20);
    assert_eq!((called.try_recv().ok(), fixture.manager.held()), (timed_out, 0));
    assert_eq!(hold(&fixture, 0).wait().err(), Some(CoordinatorError::CoordinatorLoadInProgress));
    let some = [(); 3].map(|()| hold(&fixture, 0));
    assert_eq!(outcome(&hold(&fixture, 0), NOW), timed_out);
    drop(some);
    let request = hold(&fixture, 0);
    assert_eq!(outcome(&request, NOW), None);
    load.run().expect("a load");
    // An answer does not turn into a timeout.
    assert_eq!(outcome(&request, NOW + 20), Some(None));
}

#[test]
fn a_clock_set_back_delays_neither_load_retries_nor_waiting_requests() {
    const HOUR_MS: i64 = 3_600_000;
    let fixture = ManagerFixture::new();
    fixture.write(0, Ongoing, &[1]);
    fixture.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
    assert!(matches!(fixture.start_load(0, 0).run(), Err(Error::Io { .. })));
    assert!(fixture.manager.next_load(NOW).is_none());
    let load = fixture.manager.next_load(NOW - HOUR_MS).expect("a retry");
    let request = hold(&fixture, 0);
    fixture.manager.answer_overdue(NOW - HOUR_MS);
    assert_eq!(fixture.manager.held(), 0);
    assert_eq!(outcome(&request, NOW - HOUR_MS), Some(Some(CoordinatorError::CoordinatorLoadInProgress)));
    drop(load);
}

#[test]
fn a_callback_may_panic_and_may_use_the_manager() {
    let fixture = Arc::new(ManagerFixture::new());
    let load = fixture.start_load(0, 0);
    let mut request = [(); 3].map(|()| hold(&fixture, 0));
    let (sender, called) = mpsc::channel();
    for (number, request) in request.iter_mut().enumerate() {
        let (fixture, sender) = (Arc::clone(&fixture), sender.clone());
        request.on_answer(move |_| {
            assert_ne!(number, 1, "one of them panics");
            sender.send((number, fixture.error(0), fixture.manager.held())).expect("a receiver");
        });
    }
    assert!(load.run().expect("a load").is_some());
    assert_eq!(called.try_iter().collect::<Vec<_>>(), [(0, None, 0), (2, None, 0)]);
}

#[test]
fn under_random_elections_loads_and_expiry_each_waiting_request_is_answered_once() {
    const EACH_MIN: usize = 300;
    let fixture = ManagerFixture::with(5, StateManagerConfig::default());
    for partition in 0..4 {
        fixture.write_value(partition, &fixture.id(partition), &value(Ongoing, &[1]), 0);
    }
    let shard = fixture.load(4, 0);
    let (is_over, waited, served, refused) =
        (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
    thread::scope(|scope| {
        let clients: Vec<_> = (0..2)
            .map(|client| {
                let (fixture, counts) = (&fixture, [&waited, &served, &refused]);
                scope.spawn(move || {
                    let mut rng = Rng::new(client);
                    let [waited, served, refused] = counts;
                    while counts.iter().any(|count| count.load(Ordering::Relaxed) < EACH_MIN) {
                        let partition = rng.below(4) as i32;
                        let (sender, outcome) = mpsc::channel();
                        let mut request = hold(fixture, partition);
                        waited.fetch_add(usize::from(request.answer(NOW).is_none()), Ordering::Relaxed);
                        request.on_answer(move |answer| {
                            let _ = sender.send(answer);
                        });
                        if rng.below(3) == 0 {
                            drop(request);
                            continue;
                        }
                        match outcome.recv().expect("an answer") {
                            Ok(shard) => {
                                served.fetch_add(1, Ordering::Relaxed);
                                // It may have resigned since.
                                let found = shard.describe(fixture.id(partition).as_bytes());
                                let state = found.map(|found| found.expect("a known id").state());
                                assert!(matches!(state, Ok(Ongoing) | Err(CoordinatorError::NotCoordinator)));
                            }
                            Err(error) => {
                                refused.fetch_add(1, Ordering::Relaxed);
                                assert_eq!(error, CoordinatorError::NotCoordinator);
                            }
                        }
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
                    fixture.elect(partition, epoch);
                } else {
                    fixture.manager.resign(partition, Some(epoch));
                }
                thread::yield_now();
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    match fixture.manager.next_load(NOW) {
                        Some(load) => drop(load.run().expect("a load")),
                        None => thread::yield_now(),
                    }
                }
            });
        }
        let expiring = scope.spawn(|| {
            let id = fixture.id(4);
            let append = || {
                shard.append_waiting(NOW);
                fixture.replicate(4);
                shard.acknowledge(NOW);
            };
            let mut expired = 0;
            while !is_over.load(Ordering::Relaxed) {
                let outcome = init(&shard, &id, ProducerIdAndEpoch::NONE);
                append();
                assert!(outcome.recv().expect("an answer").is_ok());
                assert_eq!(fixture.state(&shard, 4), Some(Empty));
                assert_eq!(shard.remove_expired(NOW + 604_800_000).expect("an append"), 1);
                append();
                assert_eq!(fixture.state(&shard, 4), None);
                expired += 1;
            }
            expired
        });
        let ended: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(expiring.join().expect("no panic") > 0);
        assert!(ended.iter().all(Result::is_ok));
    });
    assert_eq!(fixture.manager.held(), 0);
}
