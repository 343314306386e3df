//! For how long partitions could not be asked.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::replay::Progress;

/// Longest time that is told from longer ones: an hour, in µs.
const LONGEST_US: u64 = 3_600_000_000;

/// Times in which partitions of `__transaction_state` were not served, since the manager was made (Kafka's
/// `partition-load-time-max` and `-avg`, without what they leave out).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Windows {
    /// From an election until a thread took up the load.
    pub queued: Durations,
    /// From an election until the partition was served: the wait for a thread is in it.
    pub elected: Durations,
    /// The same as clients saw it: from the first request that was held or refused until one could be answered.
    pub asked: Durations,
    /// For how long each held request waited, but for those that were withdrawn.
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
    /// How far its load is; `None` as long as it waits for a thread, or was refused.
    pub progress: Option<Progress>,
}

/// How long something took, each time: to 1 %, and to a microsecond. Takes 26 KiB, however many there are.
#[derive(Clone)]
pub struct Durations(Histogram<u64>);

impl Default for Durations {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, LONGEST_US, 2).expect("bounds that a histogram can have"))
    }
}

impl fmt::Debug for Durations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, max) = (self.count(), self.max());
        f.debug_struct("Durations").field("count", &count).field("max", &max).finish_non_exhaustive()
    }
}

impl Durations {
    /// More than an hour counts as an hour.
    pub(super) fn record(&mut self, duration: Duration) {
        self.0.saturating_record(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// How many there are.
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// `None` as long as there are none.
    pub fn mean(&self) -> Option<Duration> {
        (!self.0.is_empty()).then(|| Duration::from_secs_f64(self.0.mean() / 1e6))
    }

    /// The longest; `None` as long as there are none.
    pub fn max(&self) -> Option<Duration> {
        self.quantile(1.0)
    }

    /// What this share of them did not exceed, from 0 to 1; `None` as long as there are none.
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        (!self.0.is_empty()).then(|| Duration::from_micros(self.0.value_at_quantile(share)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_recorded_is_there_again() {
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
