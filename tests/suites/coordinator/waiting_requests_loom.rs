//! Every interleaving of a finishing load with requests that wait, time out or are dropped.
//!
//! The engine's source file is compiled here with loom's locks. The items before [`Gate`] replace those that it imports.

#[allow(dead_code, unreachable_pub, reason = "it is a part of the engine's interface, and used in part")]
#[path = "../../../engine/src/coordinator/loading/held.rs"]
mod held;

use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel as bounded;
use std::time::Duration;

use held::{HeldRequest, HoldQueue};
use loom::thread;

/// loom's mutex with the interface of parking_lot's.
#[derive(Default)]
struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> Mutex<T> {
    fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
        self.0.lock().expect("no panic")
    }
}

fn catch_panic(_: &str, run: impl FnOnce()) {
    run();
}

/// Stands in for the engine's shard.
#[derive(Debug)]
#[allow(unreachable_pub, reason = "public in the engine")]
pub struct Shard;

/// The only error that the queue itself returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(unreachable_pub, reason = "public in the engine")]
pub enum CoordinatorError {
    /// The request timed out.
    CoordinatorLoadInProgress,
}

fn has_passed(since_ms: i64, wait_ms: i64, now_ms: i64) -> bool {
    now_ms - since_ms >= wait_ms
}

#[derive(Clone, Default)]
struct Durations(u32);

impl Durations {
    fn record(&mut self, _: Duration) {
        self.0 += 1;
    }
}

/// The manager's view of a partition: whether it is served, and the requests that wait for it.
struct Gate {
    is_served: Mutex<bool>,
    queue: Arc<HoldQueue>,
}

const PARTITION: i32 = 0;
/// Requests arrive at time 0, so this is also their deadline.
const HOLD_MS_MAX: u32 = 1;
const HELD_MAX: usize = 2;

impl Gate {
    fn loading() -> Arc<Self> {
        Arc::new(Self { is_served: Mutex::default(), queue: HoldQueue::new(HOLD_MS_MAX, HELD_MAX) })
    }

    /// Takes the waiting requests under the lock, and answers them outside it.
    fn finish_load(&self) {
        let mut is_served = self.is_served.lock();
        *is_served = true;
        let released = self.queue.release(PARTITION);
        drop(is_served);
        released.deliver(&Ok(Arc::new(Shard)));
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Request {
    TimesOut,
    IsDropped,
}

/// Queues a request unless the partition is served.
type Hold = fn(&Gate) -> Option<HeldRequest>;

const UNDER_LOCK: Hold = |gate| {
    let is_served = gate.is_served.lock();
    (!*is_served).then(|| gate.queue.hold(PARTITION, 0))
};

/// Races the load with a request that is dropped or times out.
fn run(hold: Hold, request: Request) {
    loom::model(move || {
        let gate = Gate::loading();
        let loader = {
            let gate = Arc::clone(&gate);
            thread::spawn(move || gate.finish_load())
        };

        let calls = Arc::new(AtomicUsize::new(0));
        let refusals = Arc::new(AtomicUsize::new(0));
        let held = hold(&gate).map(|mut held| {
            let calls = Arc::clone(&calls);
            let refusals = Arc::clone(&refusals);
            held.on_answer(move |answer| {
                calls.fetch_add(1, Ordering::Relaxed);
                refusals.fetch_add(usize::from(answer.is_err()), Ordering::Relaxed);
            });
            held
        });

        let is_held = held.is_some();
        if request == Request::IsDropped {
            drop(held);
            loader.join().expect("no panic");
            // The callback has run only if the load answered the request first.
            assert!(calls.load(Ordering::Relaxed) <= usize::from(is_held));
        } else {
            // Poll at the deadline.
            let seen = held.as_ref().and_then(|held| held.answer(HOLD_MS_MAX.into()));
            loader.join().expect("no panic");
            assert_eq!(calls.load(Ordering::Relaxed), usize::from(is_held));

            // An answer never changes.
            let last = held.as_ref().and_then(|held| held.answer(HOLD_MS_MAX.into()));
            if let Some(seen) = seen {
                assert_eq!(last.as_ref().map(Result::is_ok), Some(seen.is_ok()));
            }
            assert_eq!(refusals.load(Ordering::Relaxed), usize::from(last.is_some_and(|last| last.is_err())));
        }
        assert_eq!(gate.queue.count(), 0);
    });
}

/// Races the load with a request that neither polls nor times out.
fn run_without_timeout(hold: Hold) {
    loom::model(move || {
        let gate = Gate::loading();
        let client = {
            let gate = Arc::clone(&gate);
            thread::spawn(move || hold(&gate))
        };
        gate.finish_load();
        let held = client.join().expect("no panic");
        assert!(held.is_none_or(|held| held.answer(0).is_some()), "lost wake-up");
    });
}

#[test]
fn every_waiting_request_is_answered_once() {
    run(UNDER_LOCK, Request::TimesOut);
    run(UNDER_LOCK, Request::IsDropped);
    run_without_timeout(UNDER_LOCK);
}

#[test]
fn queueing_outside_the_lock_is_caught_as_a_lost_wake_up() {
    let outside_lock: Hold = |gate| {
        let is_served = *gate.is_served.lock();
        (!is_served).then(|| gate.queue.hold(PARTITION, 0))
    };
    assert!(catch_unwind(|| run_without_timeout(outside_lock)).is_err());
}
