//! Requests that wait for their partition to load.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::{io, thread};

use redrive::Error;
use redrive::coordinator::CoordinatorError;
use redrive::internals::{HeldRequest, Shard, StateManagerConfig, StateManagerSteps};
use redrive::testing::Fault;
use redrive::transaction_log::TransactionState::{Empty, Ongoing};
use redrive_tests::logs::Rng;

use crate::harness::topic::{ManagerFixture, append_and_acknowledge, init, value};
use crate::harness::{EXPIRATION_MS, NOW, SEGMENT};

type HoldAnswer = Result<Arc<Shard>, CoordinatorError>;

pub(crate) fn hold(fixture: &ManagerFixture, partition: i32) -> HeldRequest {
    fixture.manager.hold(Some(fixture.id(partition).as_bytes()), NOW)
}

/// Returns the answer without its shard, or `None` while the request waits.
pub(crate) fn outcome(request: &HeldRequest, now_ms: i64) -> Option<Result<(), CoordinatorError>> {
    request.answer(now_ms).map(|answer| answer.map(drop))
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

    // One request waits in each of the four ways.
    let polled = hold(&fixture, 0);
    assert_eq!(outcome(&polled, NOW), None);
    let (sender, called) = mpsc::channel();
    let mut calls = hold(&fixture, 0);
    calls.on_answer(move |answer| drop(sender.send(answer)));
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let mut awaited = pin!(hold(&fixture, 0));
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
    assert_eq!(fixture.manager.held(), 0);
    assert_eq!(windows.held.count(), 4);
    assert_eq!(windows.asked.count(), 1);
    assert!(windows.held.max() <= windows.asked.max());
    assert!(windows.asked.max() <= windows.elected.max());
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
    assert_eq!(outcome(&request, NOW), Some(Err(CoordinatorError::NotCoordinator)));
    assert!(load.run().expect("no error").is_none());

    let load = fixture.start_load(0, 2);
    let request = hold(&fixture, 0);
    fixture.write(0, Ongoing, &[1]);
    fixture.memory.inject(SEGMENT, Fault::Open(io::ErrorKind::PermissionDenied));
    assert!(matches!(load.run(), Err(Error::Io { .. })));
    assert_eq!(outcome(&request, NOW), Some(Err(CoordinatorError::CoordinatorNotAvailable)));

    // Requests for another broker's partition, or without an id, fail at once.
    assert_eq!(outcome(&hold(&fixture, 1), NOW), Some(Err(CoordinatorError::NotCoordinator)));
    assert_eq!(outcome(&fixture.manager.hold(None, NOW), NOW), Some(Err(CoordinatorError::InvalidRequest)));
}

#[test]
fn waiting_is_bounded_in_time_and_in_number_of_requests() {
    let timed_out = Some(Err(CoordinatorError::CoordinatorLoadInProgress));
    let fixture =
        ManagerFixture::with(2, StateManagerConfig { hold_ms_max: 20, held_max: 3, ..Default::default() });
    let load = fixture.start_load(0, 0);
    let (sender, called) = mpsc::channel();
    let mut request = hold(&fixture, 0);
    request.on_answer(move |answer| sender.send(answer.map(drop)).expect("a receiver"));
    let polled = hold(&fixture, 0);

    fixture.manager.answer_overdue(NOW + 19);
    assert_eq!(outcome(&polled, NOW + 19), None);
    assert!(called.try_recv().is_err());

    // A request that is polled needs no other thread.
    assert_eq!(outcome(&polled, NOW + 20), timed_out);
    assert_eq!(fixture.manager.held(), 1);
    fixture.manager.answer_overdue(NOW + 20);
    assert_eq!(called.try_recv().ok(), timed_out);
    assert_eq!(fixture.manager.held(), 0);
    assert_eq!(hold(&fixture, 0).wait().err(), Some(CoordinatorError::CoordinatorLoadInProgress));

    // A fourth request exceeds `held_max`.
    let some = [(); 3].map(|()| hold(&fixture, 0));
    assert_eq!(outcome(&hold(&fixture, 0), NOW), timed_out);

    drop(some);
    let request = hold(&fixture, 0);
    assert_eq!(outcome(&request, NOW), None);
    load.run().expect("a load");

    // An answer does not turn into a timeout.
    assert_eq!(outcome(&request, NOW + 20), Some(Ok(())));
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
    assert_eq!(outcome(&request, NOW - HOUR_MS), Some(Err(CoordinatorError::CoordinatorLoadInProgress)));
    drop(load);
}

#[test]
fn a_callback_may_panic_and_may_use_the_manager() {
    let fixture = Arc::new(ManagerFixture::new());
    let load = fixture.start_load(0, 0);
    let mut request = [(); 3].map(|()| hold(&fixture, 0));
    let (sender, called) = mpsc::channel();
    for (number, request) in request.iter_mut().enumerate() {
        let fixture = Arc::clone(&fixture);
        let sender = sender.clone();
        request.on_answer(move |_| {
            assert_ne!(number, 1, "one of them panics");
            sender.send((number, fixture.error(0), fixture.manager.held())).expect("a receiver");
        });
    }

    assert!(load.run().expect("a load").is_some());
    assert_eq!(called.try_iter().collect::<Vec<_>>(), [(0, None, 0), (2, None, 0)]);
}

/// Partitions below this one change their leader at random. This one stays served, and its id expires again and again.
const STABLE_PARTITION: i32 = 4;

fn changing_partition(rng: &mut Rng) -> i32 {
    rng.below(STABLE_PARTITION as u64) as i32
}

#[derive(Default)]
struct RequestCounts {
    waited: AtomicUsize,
    served: AtomicUsize,
    refused: AtomicUsize,
}

/// Sends requests, and drops a third of them, until each count is high enough.
fn run_client(fixture: &ManagerFixture, counts: &RequestCounts, seed: u64) {
    const EACH_MIN: usize = 300;
    let RequestCounts { waited, served, refused } = counts;
    let mut rng = Rng::new(seed);
    while [waited, served, refused].iter().any(|count| count.load(Ordering::Relaxed) < EACH_MIN) {
        let partition = changing_partition(&mut rng);
        let (sender, outcome) = mpsc::channel();
        let mut request = hold(fixture, partition);
        waited.fetch_add(usize::from(request.answer(NOW).is_none()), Ordering::Relaxed);
        request.on_answer(move |answer| {
            let _ = sender.send(answer);
        });
        if rng.once_in(3) {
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
}

fn elect_and_resign(fixture: &ManagerFixture, is_over: &AtomicBool) {
    let mut rng = Rng::new(9);
    for epoch in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let partition = changing_partition(&mut rng);
        if rng.once_in(2) {
            fixture.elect(partition, epoch);
        } else {
            fixture.manager.resign(partition, Some(epoch));
        }
        thread::yield_now();
    }
}

fn run_loads(fixture: &ManagerFixture, is_over: &AtomicBool) {
    while !is_over.load(Ordering::Relaxed) {
        match fixture.manager.next_load(NOW) {
            Some(load) => drop(load.run().expect("a load")),
            None => thread::yield_now(),
        }
    }
}

/// Returns how often the id of the stable partition has expired.
fn create_and_expire(fixture: &ManagerFixture, shard: &Shard, is_over: &AtomicBool) -> usize {
    let id = fixture.id(STABLE_PARTITION);
    let mut expired = 0;
    while !is_over.load(Ordering::Relaxed) {
        let outcome = init(shard, &id);
        append_and_acknowledge(fixture, shard, STABLE_PARTITION);
        assert!(outcome.recv().expect("an answer").is_ok());
        assert_eq!(fixture.state(shard, STABLE_PARTITION), Some(Empty));

        assert_eq!(shard.remove_expired(NOW + EXPIRATION_MS).expect("an append"), 1);
        append_and_acknowledge(fixture, shard, STABLE_PARTITION);
        assert_eq!(fixture.state(shard, STABLE_PARTITION), None);
        expired += 1;
    }
    expired
}

#[test]
fn under_random_elections_loads_and_expiry_each_waiting_request_is_answered_once() {
    let fixture = &ManagerFixture::with(5, StateManagerConfig::default());
    for partition in 0..STABLE_PARTITION {
        fixture.write_value(partition, &fixture.id(partition), &value(Ongoing, &[1]), 0);
    }
    let shard = fixture.load(STABLE_PARTITION, 0);
    let is_over = AtomicBool::new(false);
    let counts = &RequestCounts::default();

    thread::scope(|scope| {
        let clients = [0, 1].map(|seed| scope.spawn(move || run_client(fixture, counts, seed)));
        scope.spawn(|| elect_and_resign(fixture, &is_over));
        for _ in 0..2 {
            scope.spawn(|| run_loads(fixture, &is_over));
        }
        let expiring = scope.spawn(|| create_and_expire(fixture, &shard, &is_over));

        // The other threads must stop even if a client has panicked.
        let ended: Vec<_> = clients.into_iter().map(|client| client.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        assert!(expiring.join().expect("no panic") > 0);
        assert!(ended.iter().all(Result::is_ok));
    });
    assert_eq!(fixture.manager.held(), 0);
}
