//! The pauses of background work.

use std::time::Instant;

use crate::machine::sync::Mutex;
use crate::store::context::Context;

/// The time after which failed work is usually repeated.
const RETRY_MS: u64 = 10_000;
/// Work that is always due takes one part in this many of a core.
const REST_FACTOR: u32 = 8;

/// When some work last failed, and how long it then waits, in ms.
#[derive(Default)]
pub(super) struct Backoff(Mutex<Option<(i64, u64)>>);

impl Backoff {
    pub(super) fn start(&self, context: &Context) {
        self.start_for(context, RETRY_MS);
    }

    pub(super) fn start_for(&self, context: &Context, pause_ms: u64) {
        *self.0.lock() = Some((context.now_ms(), pause_ms));
    }

    /// `None` if the work has never failed.
    pub(super) fn has_passed(&self, context: &Context) -> Option<bool> {
        let failure = *self.0.lock();
        failure.map(|(failed_ms, pause_ms)| context.now_ms().abs_diff(failed_ms) >= pause_ms)
    }
}

/// A pause in proportion to the time that some work has taken.
#[derive(Default)]
pub(super) struct Rest(Mutex<Option<Instant>>);

impl Rest {
    pub(super) fn after<T>(&self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        *self.0.lock() = Some(started + started.elapsed() * REST_FACTOR);
        result
    }

    pub(super) fn is_over(&self) -> bool {
        self.0.lock().is_none_or(|end| Instant::now() >= end)
    }
}
