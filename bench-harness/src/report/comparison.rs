//! Puts a measured ratio into words, such as `2.5× slower`. Every output uses this style: a factor of at least 1,
//! and a direction. A ratio compares a *case* with its *baseline*, and its *bounds* are its confidence interval or
//! its range.

use std::fmt;

use crate::statistics::{MedianRatio, UNCLEAR};
use crate::suite::{Ratio, Results, Unit, figure};

/// The suffix of a case that is a prediction of its baseline.
const ESTIMATE: &str = ", estimate";

/// The words for a factor that is printed as 1.
const SAME: &str = "the same";

/// A ratio such as `2.5× slower (95% CI 2.1–3)`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison {
    /// The ratio, inverted if necessary so that its median is at least 1.
    pub(super) factor: MedianRatio,
    /// The word that follows the factor, such as `faster`.
    pub(super) direction: &'static str,
    /// The opposite word, for a lower bound below 1.
    opposite: &'static str,
    /// Whether the case is faster or smaller than its baseline. For an estimate, that means too low.
    pub(super) is_better: bool,
    /// Whether the case is a prediction of its baseline.
    pub(super) is_estimate: bool,
}

impl Comparison {
    /// Returns `None` if the ratio has no valid round.
    pub(super) fn measured(results: &Results, ratio: &Ratio) -> Option<Self> {
        Self::of(results, ratio, results.median_ratio(ratio)?)
    }

    /// Puts `value` into words. `ratio` says whether it is a cost (the case over the baseline) or a speedup.
    pub(super) fn of(results: &Results, ratio: &Ratio, value: MedianRatio) -> Option<Self> {
        let is_estimate = ratio.case.ends_with(ESTIMATE);
        let unit = results.case(&ratio.case)?.unit;
        let [better, worse] = if is_estimate {
            ["too low", "too high"]
        } else {
            match unit {
                Unit::Seconds | Unit::PerSecond | Unit::BytesPerSecond => ["faster", "slower"],
                Unit::Bytes | Unit::Count => ["smaller", "larger"],
            }
        };

        // A value above 1 is worse for a cost in time or size. It is better for a speedup, and for any ratio of rates.
        let is_higher_worse = ratio.is_cost && !unit.is_rate();
        let is_high = value.median >= 1.0;
        let is_better = if is_higher_worse { !is_high } else { is_high };
        let factor = if is_high { value } else { value.inverse() };
        let (direction, opposite) = if is_better { (better, worse) } else { (worse, better) };
        Some(Self { factor, direction, opposite, is_better, is_estimate })
    }

    /// Whether the median's direction may be noise.
    pub(super) fn is_unclear(&self) -> bool {
        // "No clear difference" would claim that an estimate is accurate, and few samples are no evidence for that.
        if self.is_estimate { self.factor.includes_one() } else { self.factor.is_unclear() }
    }

    /// Whether the bounds differ, and are both on the median's side of 1.
    fn is_one_sided(&self) -> bool {
        self.factor.low < self.factor.high && !self.factor.includes_one()
    }

    /// Words the median as `factor`. An unclear ratio has no factor, but it says if all its samples have one direction.
    fn with_factor(&self, factor: f64) -> String {
        if !self.is_unclear() {
            worded(factor, self.direction)
        } else if self.is_one_sided() {
            format!("{} in every sample", self.direction)
        } else {
            UNCLEAR.to_owned()
        }
    }

    /// Formats the median alone.
    pub(super) fn median(&self) -> String {
        self.with_factor(self.factor.median)
    }

    /// Like [`Self::median`], with a [`rounded`] factor.
    pub(super) fn brief(&self) -> String {
        self.with_factor(rounded(self.factor.median))
    }

    /// Whether a reader who divides the two medians, and gets this `speedup`, would doubt the ratio: the quotient is
    /// outside its bounds, or a tenth off its printed factor.
    pub(super) fn disagrees_with(&self, speedup: f64) -> bool {
        let MedianRatio { median, low, high, .. } = self.factor;
        let quotient = if self.is_better { speedup } else { speedup.recip() };

        // A difference that three digits do not show is none.
        let nearest_inside = quotient.max(low).min(high);
        let is_outside = figure(quotient) != figure(nearest_inside);
        let is_far = (quotient / median).max(median / quotient) >= 1.1;
        is_outside || (is_far && !self.is_unclear())
    }
}

/// Rounds a factor to a whole number from 10 on, and to one decimal below.
pub(super) fn rounded(factor: f64) -> f64 {
    if factor >= 10.0 { factor.round() } else { (factor * 10.0).round() / 10.0 }
}

fn worded(factor: f64, direction: &str) -> String {
    match &*figure(factor) {
        "1" => SAME.to_owned(),
        factor => format!("{factor}× {direction}"),
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MedianRatio { low, high, bounds, .. } = self.factor;
        // The bounds of a ratio without a direction each need their own, as in "2× faster to 8× slower". Other bounds
        // share the median's direction, as in "1.5–8". Bounds that add nothing are left out.
        let ends = if self.is_unclear() && !self.is_one_sided() {
            let from =
                if low < 1.0 { worded(low.recip(), self.opposite) } else { worded(low, self.direction) };
            let to = worded(high, self.direction);
            if from == to { (to != SAME).then_some(to) } else { Some(format!("{from} to {to}")) }
        } else {
            let from = figure(low);
            let to = figure(high);
            (from != to).then(|| format!("{from}–{to}"))
        };
        write!(f, "{}{}", self.median(), bounds.in_parentheses(ends))
    }
}

/// Returns the ratios of a scenario, with each estimate as the case. In the stored results, an estimate that was too
/// low is the baseline of its ratio, so this swaps the two sides of such a ratio.
pub(super) fn ratios(results: &Results) -> Vec<Ratio> {
    let mut ratios = results.ratios.clone();
    for ratio in ratios.iter_mut().filter(|ratio| ratio.baseline.ends_with(ESTIMATE)) {
        std::mem::swap(&mut ratio.case, &mut ratio.baseline);
    }
    ratios
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;
    use std::path::Path;

    use super::*;
    use crate::suite::Bench;

    #[test]
    fn a_ratio_is_a_factor_of_at_least_one_with_its_direction() {
        for (names, unit, values, expected) in [
            (["a", "b"], Unit::Seconds, [1.0, 4.0], "4× faster"),
            (["a", "b"], Unit::Seconds, [4.0, 1.0], "4× slower"),
            (["a", "b"], Unit::Seconds, [1.001, 1.0], "no clear difference"),
            (["a", "b"], Unit::PerSecond, [4.0, 1.0], "4× faster"),
            (["a", "b"], Unit::BytesPerSecond, [1.0, 4.0], "4× slower"),
            (["a", "b"], Unit::Bytes, [1.0, 4.0], "4× smaller"),
            (["a", "b"], Unit::Bytes, [4.0, 1.0], "4× larger"),
            (["a, estimate", "a, Kafka"], Unit::Seconds, [4.0, 1.0], "4× too high"),
            (["a, Kafka", "a, estimate"], Unit::Seconds, [4.0, 1.0], "4× too low"),
        ] {
            for is_cost in [false, true] {
                let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
                bench.pair(names, unit, values).is_cost = is_cost;
                let results = bench.finish();
                let comparison = Comparison::measured(&results, &ratios(&results)[0]).expect("a round");
                assert_eq!(comparison.median(), expected, "{names:?} {unit:?} {values:?} {is_cost}");
            }
        }
    }

    #[test]
    fn a_ratio_of_few_rounds_has_a_factor_only_if_all_show_a_large_difference() {
        for (rounds, expected) in [
            ([1.5, 2.0, 8.0], "2× slower (3 samples, range 1.5–8)"),
            ([1.25, 2.0, 8.0], "slower in every sample (3 samples, range 1.25–8)"),
            ([0.25, 0.5, 0.8], "faster in every sample (3 samples, range 1.25–4)"),
            ([0.5, 2.0, 8.0], "no clear difference (3 samples, range 2× faster to 8× slower)"),
            ([0.25, 0.5, 1.25], "no clear difference (3 samples, range 1.25× slower to 4× faster)"),
            ([1.0, 2.0, 8.0], "no clear difference (3 samples, range the same to 8× slower)"),
            ([1.001, 2.0, 8.0], "no clear difference (3 samples, range the same to 8× slower)"),
            ([0.999, 1.0, 1.001], "no clear difference (3 samples)"),
            ([1.0, 1.0, 1.0], "the same (3 samples)"),
        ] {
            let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
            for seconds in rounds {
                bench.pair(["a", "b"], Unit::Seconds, [seconds, 1.0]);
            }
            let results = bench.finish();
            let comparison = Comparison::measured(&results, &results.ratios[0]).expect("rounds");
            assert_eq!(comparison.to_string(), expected);
        }
    }

    #[test]
    fn an_outlier_on_each_side_does_not_hide_a_difference_in_nine_rounds() {
        let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
        for seconds in [0.5, 1.25, 1.5, 2.0, 2.0, 2.0, 2.0, 2.5, 8.0] {
            bench.pair(["a", "b"], Unit::Seconds, [seconds, 1.0]);
        }
        let results = bench.finish();
        let comparison = Comparison::measured(&results, &results.ratios[0]).expect("rounds");
        assert_eq!(comparison.to_string(), "2× slower (95% CI 1.25–2.5)");
    }

    #[test]
    fn the_range_covers_a_baseline_with_fewer_rounds() {
        for is_cost in [false, true] {
            let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
            for (case, samples) in [("a", &[1.0, 2.0, 2.0, 4.0][..]), ("b", &[8.0, 16.0, 64.0])] {
                for seconds in samples {
                    bench.record(case, Unit::Seconds, *seconds);
                }
            }
            bench.speedup("a", "b").is_cost = is_cost;
            let results = bench.finish();
            let comparison = Comparison::measured(&results, &results.ratios[0]).expect("rounds");
            assert_eq!(comparison.to_string(), "8× faster (4 and 3 samples, range 2–64)");
        }
    }
}
