//! Predicts how fast a coordinator will load its remaining partitions from those that it has finished.
//!
//! The first loads of a JVM are several times slower than the later ones, because its code is not compiled yet and the
//! rest of the broker is starting too. So the newest loads count most, and the range narrows only as loads finish.
//!
//! A *pace* is the time per unit of size. The constants are fitted to restarts of Kafka 4.4 on two busy cores, with 50
//! partitions of either coordinator.

use serde::Serialize;

/// The range after a single load, as multiples of the expected pace.
const WIDEST: TimeRange = TimeRange { seconds: 1.0, low_seconds: 1.0 / 4.0, high_seconds: 4.0 };
/// The range with full evidence. What remains is mostly the change in the machine's other work, and
/// the garbage collector, which takes longer as the heap fills.
const NARROWEST: TimeRange = TimeRange { seconds: 1.0, low_seconds: 1.0 / 1.65, high_seconds: 1.65 };
/// The evidence is full once `ENOUGH_LOADS` loads of similar size have finished, and they are at least `ENOUGH_SHARE`
/// of the work.
const ENOUGH_LOADS: f64 = 4.0;
const ENOUGH_SHARE: f64 = 0.07;
/// The measured pace is that of the newest loads that make up this share of the finished work.
const RECENT_SHARE: f64 = 0.5;

/// An estimated time with its range.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimeRange {
    pub(crate) seconds: f64,
    pub(crate) low_seconds: f64,
    pub(crate) high_seconds: f64,
}

impl TimeRange {
    /// The range from `seconds` divided by `factor` to `seconds` multiplied by it.
    pub(crate) fn around(seconds: f64, factor: f64) -> Self {
        Self { seconds, low_seconds: seconds / factor, high_seconds: seconds * factor }
    }

    /// Applies a function to the estimate and to both ends.
    pub(crate) fn map(self, change: impl Fn(f64) -> f64) -> Self {
        self.zip(self, |seconds, _| change(seconds))
    }

    /// Combines the estimates, the low ends and the high ends of two ranges.
    pub(crate) fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            seconds: combine(self.seconds, other.seconds),
            low_seconds: combine(self.low_seconds, other.low_seconds),
            high_seconds: combine(self.high_seconds, other.high_seconds),
        }
    }

    /// Keeps the estimate, and widens the range to include another.
    pub(crate) fn including(self, other: Self) -> Self {
        Self {
            seconds: self.seconds,
            low_seconds: self.low_seconds.min(other.low_seconds),
            high_seconds: self.high_seconds.max(other.high_seconds),
        }
    }
}

/// A finished load. Its size is above 0, in any unit to which the time is proportional.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) size: f64,
    pub(crate) seconds: f64,
}

/// The time per unit of size for the loads that are left, whose total size is `size_left`.
///
/// `loads` is the number of loads that have finished. `samples` has the most recent of them, oldest first. `assumed` is
/// the pace before any load has finished. The result is `None` if there is neither a sample nor an assumed pace.
pub(crate) fn pace(
    samples: &[Sample],
    loads: usize,
    size_left: f64,
    assumed: Option<TimeRange>,
) -> Option<TimeRange> {
    let Some(measured) = recent_pace(samples) else { return assumed };
    // The JVM keeps warming up. After one load, the remaining ones are expected to take half of the measured time per
    // unit of size. After two loads they take two thirds, and so on.
    let expected = measured * loads as f64 / (loads as f64 + 1.0);

    let narrowest = NARROWEST.map(|factor| factor * expected);
    let mut widest = WIDEST.map(|factor| factor * expected);
    if let Some(assumed) = assumed {
        widest = widest.including(assumed);
        // With little evidence, the estimate is the geometric mean of the expected and the assumed pace.
        widest.seconds = (expected * assumed.seconds).sqrt();
    }

    // The errors are factors, so the two ranges are mixed on a logarithmic scale.
    let weight = evidence(samples, size_left);
    Some(widest.zip(narrowest, |wide, narrow| wide.powf(1.0 - weight) * narrow.powf(weight)))
}

/// The pace of the newest loads, or `None` if they took no measurable time.
fn recent_pace(samples: &[Sample]) -> Option<f64> {
    let finished: f64 = samples.iter().map(|sample| sample.size).sum();
    let mut size = 0.0;
    let mut seconds = 0.0;
    for sample in samples.iter().rev() {
        size += sample.size;
        seconds += sample.seconds;
        if size >= RECENT_SHARE * finished {
            break;
        }
    }
    (seconds > 0.0).then(|| seconds / size)
}

/// How much the samples say about the remaining loads: 0 for a single one, and 1 if more would not narrow the range.
fn evidence(samples: &[Sample], size_left: f64) -> f64 {
    let finished: f64 = samples.iter().map(|sample| sample.size).sum();
    let squares: f64 = samples.iter().map(|sample| sample.size * sample.size).sum();
    // This is Kish's effective sample size: one large load among empty partitions counts as one.
    let loads = finished * finished / squares;

    let by_count = (loads - 1.0) / (ENOUGH_LOADS - 1.0);
    let by_share = finished / (finished + size_left) / ENOUGH_SHARE;
    by_count.min(by_share).clamp(0.0, 1.0)
}
