//! Requests that wait for a partition, while it comes to be served and while they give up, in every order of the steps.
//!
//! The file under test is the engine's own, compiled with locks that loom watches.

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

/// What the answers are about.
#[derive(Debug)]
#[allow(unreachable_pub, reason = "public in the engine")]
pub struct Shard;

/// The one answer that the file gives by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(unreachable_pub, reason = "public in the engine")]
pub enum CoordinatorError {
    /// Come again.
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

/// A partition as the manager has it: whether it is served, and who waits for that.
struct Gate {
    is_served: Mutex<bool>,
    room: Arc<HoldQueue>,
}

/// How a request comes to wait.
type Hold = fn(&Gate) -> Option<HeldRequest>;

const RIGHT: Hold = |gate| {
    let is_served = gate.is_served.lock();
    (!*is_served).then(|| gate.room.hold(0, 0))
};

/// One request times out or is cancelled while another waits for its response.
fn run(hold: Hold, goes: bool) {
    loom::model(move || {
        let gate = Arc::new(Gate { is_served: Mutex::default(), room: HoldQueue::new(1, 2) });
        let loader = {
            let gate = Arc::clone(&gate);
            thread::spawn(move || {
                let mut is_served = gate.is_served.lock();
                *is_served = true;
                let released = gate.room.release(0);
                drop(is_served);
                released.tell(&Ok(Arc::new(Shard)));
            })
        };
        let (calls, refusals) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let held = hold(&gate).map(|mut held| {
            let (calls, refusals) = (Arc::clone(&calls), Arc::clone(&refusals));
            held.on_answer(move |answer| {
                calls.fetch_add(1, Ordering::Relaxed);
                refusals.fetch_add(usize::from(answer.is_err()), Ordering::Relaxed);
            });
            held
        });
        let is_held = held.is_some();
        if goes {
            drop(held);
            loader.join().expect("no panic");
            assert!(calls.load(Ordering::Relaxed) <= usize::from(is_held));
        } else {
            // Its time is up.
            let seen = held.as_ref().and_then(|held| held.answer(1));
            loader.join().expect("no panic");
            assert_eq!(calls.load(Ordering::Relaxed), usize::from(is_held));
            // What was told once stays.
            let last = held.as_ref().and_then(|held| held.answer(1));
            assert!(seen.is_none_or(|seen| last.as_ref().is_some_and(|last| last.is_ok() == seen.is_ok())));
            assert_eq!(refusals.load(Ordering::Relaxed), usize::from(last.is_some_and(|last| last.is_err())));
        }
        assert_eq!(gate.room.count(), 0);
    });
}

/// One who stays, and never looks by himself.
fn run_patient(hold: Hold) {
    loom::model(move || {
        let gate = Arc::new(Gate { is_served: Mutex::default(), room: HoldQueue::new(1, 2) });
        let client = {
            let gate = Arc::clone(&gate);
            thread::spawn(move || hold(&gate))
        };
        let mut is_served = gate.is_served.lock();
        *is_served = true;
        let released = gate.room.release(0);
        drop(is_served);
        released.tell(&Ok(Arc::new(Shard)));
        let held = client.join().expect("no panic");
        assert!(held.is_none_or(|held| held.answer(0).is_some()), "nobody will tell him");
    });
}

#[test]
fn everybody_is_answered_once() {
    run(RIGHT, false);
    run(RIGHT, true);
    run_patient(RIGHT);
}

#[test]
fn who_comes_too_late_is_found() {
    let after_a_look: Hold = |gate| {
        let is_served = *gate.is_served.lock();
        (!is_served).then(|| gate.room.hold(0, 0))
    };
    assert!(catch_unwind(|| run_patient(after_a_look)).is_err());
}
