//! Pauses a background job in proportion to its running time, so that a job that is always due does not take a whole
//! core.

use std::time::{Duration, Instant};

use crate::runtime::scheduler::Due;
use crate::sys::machine::sync::Mutex;

/// A job starts at most once in this multiple of its running time, and so takes at most this fraction of a core.
const COOLDOWN_FACTOR: u32 = 8;

/// The end of the current pause, if one was started.
#[derive(Default)]
pub(super) struct Cooldown(Mutex<Option<Instant>>);

impl Cooldown {
    /// Runs `work`, and starts a pause in proportion to its time.
    pub(super) fn run_and_pause<T>(&self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        *self.0.lock() = Some(started + started.elapsed() * COOLDOWN_FACTOR);
        result
    }

    pub(super) fn start(&self, pause: Duration) {
        *self.0.lock() = Some(Instant::now() + pause);
    }

    /// When the pause ends. It is [`Due::Now`] if the pause is over.
    pub(super) fn end(&self) -> Due {
        match *self.0.lock() {
            Some(end) if Instant::now() < end => Due::At(end),
            _ => Due::Now,
        }
    }
}
