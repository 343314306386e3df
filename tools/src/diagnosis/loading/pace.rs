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
/// The range is narrowest once this many loads of similar size have finished.
const ENOUGH_LOADS: f64 = 4.0;
/// The finished loads replace the assumed pace once they are this share of the work.
const ENOUGH_SHARE: f64 = 0.07;
/// Below this [weight](weight_by_size), the finished loads are too small to give a pace of their own.
const EVIDENCE_WEIGHT_MIN: f64 = 0.5;
/// A finished load says how fast a partition of up to this many times its size will load. A far larger one has other
/// records, and its time does not depend on the fixed costs that dominate a small load.
const SIMILAR_SIZE_FACTOR: f64 = 2.0;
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

    /// Raises the estimate and both ends to those of `least`.
    pub(crate) fn at_least(self, least: Self) -> Self {
        self.zip(least, f64::max)
    }

    /// A time without a range.
    pub(crate) fn exactly(seconds: f64) -> Self {
        Self::around(seconds, 1.0)
    }

    /// Moves towards `other` by a `weight` from 0 to 1. Errors are factors, so the scale is logarithmic.
    fn towards(self, other: Self, weight: f64) -> Self {
        self.zip(other, |from, to| from.powf(1.0 - weight) * to.powf(weight))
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

/// The loads that are left, in the unit of a [`Sample`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remaining {
    pub(crate) total: f64,
    pub(crate) largest: f64,
}

/// The time per unit of size for the loads that are left.
///
/// `loads` is the number of loads that have finished. `samples` has the most recent of them, oldest first. `assumed` is
/// the pace before any load has finished.
pub(crate) fn pace(samples: &[Sample], loads: usize, remaining: Remaining, assumed: TimeRange) -> TimeRange {
    let Some(expected) = expected_pace(samples, loads) else { return assumed };
    let narrowest = NARROWEST.map(|factor| factor * expected);
    let mut widest = WIDEST.map(|factor| factor * expected).including(assumed);
    // After a single load, the estimate is the geometric mean of the expected and the assumed pace.
    widest.seconds = (expected * assumed.seconds).sqrt();

    let observed = widest.towards(narrowest, weight_by_count(samples));
    assumed.towards(observed, weight_by_size(samples, remaining))
}

/// Like [`pace`], but it assumes nothing about the broker. Returns `None` unless the samples resemble the remaining loads.
pub(super) fn seen_pace(samples: &[Sample], loads: usize, remaining: Remaining) -> Option<TimeRange> {
    let expected = expected_pace(samples, loads)?;
    let factors = WIDEST.towards(NARROWEST, weight_by_count(samples));
    (weight_by_size(samples, remaining) >= EVIDENCE_WEIGHT_MIN)
        .then(|| factors.map(|factor| factor * expected))
}

/// The worst pace of the samples that are large enough to say something about a partition of this size, or else 0.
pub(super) fn slowest_pace(samples: &[Sample], size: f64) -> f64 {
    let similar =
        samples.iter().filter(|sample| SIMILAR_SIZE_FACTOR * sample.size >= EVIDENCE_WEIGHT_MIN * size);
    similar.map(|sample| sample.seconds / sample.size).fold(0.0, f64::max)
}

/// The pace that the newest loads predict, or `None` if they took no measurable time.
fn expected_pace(samples: &[Sample], loads: usize) -> Option<f64> {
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
    // The JVM keeps warming up. After one load, the remaining ones are expected to take half of the measured time per
    // unit of size. After two loads they take two thirds, and so on.
    (seconds > 0.0).then(|| seconds / size * loads as f64 / (loads as f64 + 1.0))
}

/// How well the samples' own pace is known: 0 for a single one, and 1 if more would not narrow the range.
fn weight_by_count(samples: &[Sample]) -> f64 {
    let finished: f64 = samples.iter().map(|sample| sample.size).sum();
    let squares: f64 = samples.iter().map(|sample| sample.size * sample.size).sum();
    // This is Kish's effective sample size: one large load among empty partitions counts as one.
    let loads = finished * finished / squares;

    ((loads - 1.0) / (ENOUGH_LOADS - 1.0)).clamp(0.0, 1.0)
}

/// How much the samples say about the remaining loads, from 0 to 1.
fn weight_by_size(samples: &[Sample], remaining: Remaining) -> f64 {
    let finished: f64 = samples.iter().map(|sample| sample.size).sum();
    let largest = samples.iter().map(|sample| sample.size).fold(0.0, f64::max);

    let by_share = finished / (finished + remaining.total) / ENOUGH_SHARE;
    let by_similarity = SIMILAR_SIZE_FACTOR * largest / remaining.largest;
    by_share.min(by_similarity).min(1.0)
}
