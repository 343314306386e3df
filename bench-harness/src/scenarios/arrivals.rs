//! Requests that arrive on a fixed schedule, and their latencies.

use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::suite::{Outcome, latency_histogram};

/// A run is divided into this many intervals, each of which becomes one point of a chart over time.
const INTERVALS: u32 = 40;

/// The measured part of a run.
#[derive(Clone, Copy)]
pub(super) struct Window {
    pub(super) start: Instant,
    pub(super) length: Duration,
}

impl Window {
    /// Returns an iterator that yields once per `period` until the window ends. If the caller falls behind, it yields
    /// without a pause until the caller has caught up. Each item is the end of the current interval, in seconds.
    pub(super) fn ticks(self, period: Duration) -> impl Iterator<Item = f64> {
        let interval = self.length / INTERVALS;
        // The time of the next tick. Like `now`, it counts from the start of the window.
        let mut scheduled = Duration::ZERO;
        std::iter::from_fn(move || {
            thread::sleep(scheduled.min(self.length).saturating_sub(self.start.elapsed()));
            // The first tick always counts as on time, so that even a thread that starts late measures something.
            let now = if scheduled.is_zero() { Duration::ZERO } else { self.start.elapsed() };
            scheduled += period;
            let intervals_begun = now.div_duration_f64(interval) as u32 + 1;
            (now < self.length).then(|| (interval * intervals_begun).as_secs_f64())
        })
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Latencies {
    /// The histogram of the whole window: nanoseconds, and the number of requests that took them.
    buckets: Vec<(u64, u64)>,
    /// For each interval in which a request began: the interval's end and its 99th percentile, both in seconds.
    pub(super) p99: Vec<(f64, f64)>,
    /// Like `p99`, with each interval's highest latency.
    pub(super) longest: Vec<(f64, f64)>,
}

impl Latencies {
    /// Makes a request at each of the [ticks](Window::ticks). `request` returns the time that it spent in the engine.
    ///
    /// A latency includes the request's wait for earlier requests, so a stall counts against every request that arrives
    /// during it. That wait is computed from the earlier latencies, not read from the clock. The clock would add the
    /// timer's own delay, which is longer than a whole `get`.
    pub(super) fn measure(
        ticks: impl Iterator<Item = f64>,
        period: Duration,
        mut request: impl FnMut() -> Outcome<Duration>,
    ) -> Outcome<Self> {
        let mut latencies = Self::default();
        let mut whole = latency_histogram();
        let mut interval = latency_histogram();
        let mut wait = Duration::ZERO;
        let mut ticks = ticks.peekable();
        while let Some(end) = ticks.next() {
            let latency = wait + request()?;
            wait = latency.saturating_sub(period);
            interval.saturating_record(latency.as_nanos() as u64);
            whole.saturating_record(latency.as_nanos() as u64);
            let is_last_of_interval = ticks.peek() != Some(&end);
            if is_last_of_interval {
                latencies.p99.push((end, interval.value_at_percentile(99.0) as f64 / 1e9));
                latencies.longest.push((end, interval.max() as f64 / 1e9));
                interval.reset();
            }
        }
        let buckets =
            whole.iter_recorded().map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()));
        latencies.buckets.extend(buckets);
        Ok(latencies)
    }

    pub(super) fn histogram(&self) -> Histogram<u64> {
        let mut histogram = latency_histogram();
        for &(nanos, count) in &self.buckets {
            histogram.saturating_record_n(nanos, count);
        }
        histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_against_every_request_that_arrives_during_it() {
        let mut times = [1, 35, 1, 1, 1, 1].map(Duration::from_nanos).into_iter();
        let ticks = [1.0, 1.0, 3.0, 3.0, 3.0, 4.0].into_iter();
        let request = || Ok(times.next().expect("a time for each tick"));
        let latencies =
            Latencies::measure(ticks, Duration::from_nanos(10), request).expect("no request fails");
        assert_eq!(latencies.buckets, [(1, 2), (8, 1), (17, 1), (26, 1), (35, 1)]);
        assert_eq!(latencies.longest, [(1.0, 35e-9), (3.0, 26e-9), (4.0, 1e-9)]);
        assert_eq!(latencies.histogram().len(), 6);
    }
}
