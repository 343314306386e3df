//! Keeps work that is always due from taking a whole core.

use std::time::{Duration, Instant};

use crate::machine::sync::Mutex;
use crate::scheduler::Due;

/// Work that is always due takes one part in this many of a core.
const COOLDOWN_FACTOR: u32 = 8;

/// A pause after some work.
#[derive(Default)]
pub(super) struct Cooldown(Mutex<Option<Instant>>);

impl Cooldown {
    /// Runs `work`, and starts a pause in proportion to its time.
    pub(super) fn after<T>(&self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        *self.0.lock() = Some(started + started.elapsed() * COOLDOWN_FACTOR);
        result
    }

    pub(super) fn start(&self, pause: Duration) {
        *self.0.lock() = Some(Instant::now() + pause);
    }

    /// [`Due::Now`] if the pause is over.
    pub(super) fn end(&self) -> Due {
        match *self.0.lock() {
            Some(end) if Instant::now() < end => Due::At(end),
            _ => Due::Now,
        }
    }
}
