//! Limits the rate of background work, and cancels it.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::machine::sync::Mutex;

/// A callback that background work calls with the bytes processed since its last call. It may sleep, or return `Break` to
/// cancel the work.
pub(crate) type Pacer<'a> = &'a dyn Fn(u64) -> ControlFlow<()>;

pub(crate) const UNPACED: Pacer<'static> = &|_| ControlFlow::Continue(());

/// Calls a pacer, and fails with [`Error::Cancelled`] if it breaks.
pub(crate) fn pace_or_cancel(pace: Pacer<'_>, bytes: usize) -> Result<(), Error> {
    pace(bytes as u64).continue_value().ok_or(Error::Cancelled)
}

/// Limits the combined throughput of all threads (Kafka's Throttler).
#[derive(Debug)]
pub(crate) struct Throttle {
    bytes_per_second: f64,
    /// When the I/O so far would end if it ran at exactly the allowed rate. Callers sleep until then.
    paid_at: Mutex<Option<Instant>>,
}

/// Up to this much idle time is credited, which allows a short burst.
const WINDOW: Duration = Duration::from_millis(300);
/// Maximum delay that one call adds.
const WAIT_SECONDS_MAX: f64 = 3600.0;
/// A shorter wait is left to a later call.
pub(crate) const SLEEP_MIN: Duration = Duration::from_millis(1);
/// The longest time for which a cancellation goes unnoticed.
pub(crate) const SLEEP_MAX: Duration = Duration::from_millis(10);

impl Throttle {
    pub(crate) fn new(bytes_per_second: f64) -> Self {
        Self { bytes_per_second, paid_at: Mutex::new(None) }
    }

    /// Accounts for `bytes` and returns how long to sleep.
    pub(crate) fn wait_after(&self, bytes: u64, now: Instant) -> Duration {
        let cost = Duration::from_secs_f64((bytes as f64 / self.bytes_per_second).min(WAIT_SECONDS_MAX));
        let mut paid_at = self.paid_at.lock();
        // The new bytes are paid for after the earlier ones. After an idle time, payment starts at most `WINDOW` ago.
        let unused = now.checked_sub(WINDOW).unwrap_or(now);
        let paid = paid_at.map_or(unused, |paid| paid.max(unused)) + cost;
        *paid_at = Some(paid);
        paid.saturating_duration_since(now)
    }

    /// Accounts for `bytes` and sleeps, as a [`Pacer`].
    pub(crate) fn pace(&self, bytes: u64, is_cancelled: &dyn Fn() -> bool) -> ControlFlow<()> {
        let mut wait = self.wait_after(bytes, Instant::now());
        while !is_cancelled() {
            if wait < SLEEP_MIN {
                return ControlFlow::Continue(());
            }
            std::thread::sleep(wait.min(SLEEP_MAX));
            wait = wait.saturating_sub(SLEEP_MAX);
        }
        ControlFlow::Break(())
    }
}
