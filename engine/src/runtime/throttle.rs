//! Limits the rate of background work, and cancels it.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use crate::format::error::Error;
use crate::sys::machine::sync::Mutex;

/// A callback that background work calls with the bytes processed since its last call. It may sleep, or return `Break`
/// to cancel the work.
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
    scheduled_end: Mutex<Option<Instant>>,
}

/// Up to this much idle time is credited, which allows a short burst.
const IDLE_CREDIT_MAX: Duration = Duration::from_millis(300);
/// Maximum delay that one call adds.
const WAIT_SECONDS_MAX: f64 = 3600.0;
/// A shorter wait is left to a later call.
pub(crate) const SLEEP_MIN: Duration = Duration::from_millis(1);
/// The longest time for which a cancellation goes unnoticed.
pub(crate) const SLEEP_MAX: Duration = Duration::from_millis(10);

impl Throttle {
    pub(crate) fn new(bytes_per_second: f64) -> Self {
        Self { bytes_per_second, scheduled_end: Mutex::new(None) }
    }

    /// Accounts for `bytes` and returns how long to sleep.
    pub(crate) fn wait_after(&self, bytes: u64, now: Instant) -> Duration {
        let duration = Duration::from_secs_f64((bytes as f64 / self.bytes_per_second).min(WAIT_SECONDS_MAX));
        let mut scheduled_end = self.scheduled_end.lock();

        // The new I/O is scheduled to start when the earlier I/O ends. After an idle time that is in the past, and the
        // caller need not sleep. The start is at most `IDLE_CREDIT_MAX` ago, which limits the burst.
        let earliest_start = now.checked_sub(IDLE_CREDIT_MAX).unwrap_or(now);
        let start = scheduled_end.map_or(earliest_start, |previous_end| previous_end.max(earliest_start));
        let end = start + duration;
        *scheduled_end = Some(end);
        end.saturating_duration_since(now)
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
