//! Metrics of *load windows*: the times from an election until its partition is served.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::replay::Progress;

/// The histogram's upper bound: one hour.
const LONGEST_US: u64 = 3_600_000_000;

/// The times for which partitions were unavailable since the manager was created. These extend Kafka's
/// `partition-load-time-max` and `-avg`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Windows {
    /// From the election to the start of the load.
    pub queued: Durations,
    /// From the election until the partition was served, including queue time.
    pub elected: Durations,
    /// The window that clients saw: from the first held or rejected request until the partition was served.
    pub asked: Durations,
    /// The wait of each held request, excluding cancelled ones.
    pub held: Durations,
    /// The partitions that are not served yet.
    pub open: BTreeMap<i32, OpenWindow>,
}

/// A partition that is not served yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenWindow {
    /// Time since its election.
    pub elapsed: Duration,
    /// Load progress, or `None` if the load is queued or has failed.
    pub progress: Option<Progress>,
}

/// A histogram of durations with 1% precision and microsecond resolution. It uses a fixed 26 KiB.
#[derive(Clone)]
pub struct Durations(Histogram<u64>);

impl Default for Durations {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, LONGEST_US, 2).expect("bounds that a histogram can have"))
    }
}

impl fmt::Debug for Durations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.count();
        let max = self.max();
        f.debug_struct("Durations").field("count", &count).field("max", &max).finish_non_exhaustive()
    }
}

impl Durations {
    /// Adds a sample. More than an hour counts as an hour.
    pub(crate) fn record(&mut self, duration: Duration) {
        self.0.saturating_record(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn count_up_to(&self, bound: Duration) -> u64 {
        self.0.count_between(0, u64::try_from(bound.as_micros()).unwrap_or(u64::MAX))
    }

    /// Returns the mean, or `None` without samples.
    pub fn mean(&self) -> Option<Duration> {
        (!self.0.is_empty()).then(|| Duration::from_secs_f64(self.0.mean() / 1e6))
    }

    /// Returns the maximum, or `None` without samples.
    pub fn max(&self) -> Option<Duration> {
        self.quantile(1.0)
    }

    /// Returns the quantile for `share` (0 to 1), or `None` without samples.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        (!self.0.is_empty()).then(|| Duration::from_micros(self.0.value_at_quantile(share)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_durations_are_reported() {
        let mut durations = Durations::default();
        assert_eq!((durations.count(), durations.max(), durations.mean()), (0, None, None));
        for ms in 1..=100 {
            durations.record(Duration::from_millis(ms));
        }
        let is_about = |found: Option<Duration>, ms: f64| {
            (found.expect("some were recorded").as_secs_f64() * 1e3 / ms - 1.0).abs() < 0.01
        };
        assert!(is_about(durations.quantile(0.5), 50.0) && is_about(durations.max(), 100.0), "{durations:?}");
        assert!(is_about(durations.mean(), 50.5), "{durations:?}");
        durations.record(Duration::MAX);
        assert!(is_about(durations.max(), 3_600_000.0), "{durations:?}");
    }
}
