//! Summarises the ratio of two measured cases: its median, with a 95% confidence interval that assumes no distribution.
//! Every output uses this method.
//!
//! The interval narrows as rounds are added, whereas the range of the samples only widens. So the range is reported
//! only if there are too few samples for an interval, and then with their number.

use super::rank_sum::RankSum;
use super::spread::Spread;

/// The text for a ratio that [may be noise](MedianRatio::is_unclear).
pub(crate) const UNCLEAR: &str = "no clear difference";

/// The probability that the true median is below the interval, and also that it is above.
const TAIL: f64 = 0.025;

/// The fewest samples that give a 95% interval. With five, even the whole range misses the true median in 1 of 16 runs,
/// which is more than 5%.
pub(crate) const INTERVAL_SAMPLES_MIN: usize = 6;

/// Factors below this are printed as 1.
const ROUNDS_TO_ONE: f64 = 1.005;

/// The factor by which a whole range must differ from 1, with one or two samples on a side and with more. A few rounds
/// often fall on one side of 1 by chance, but recorded noise exceeds these factors in fewer than 5% of runs.
const CLEAR_FACTOR_OF_TWO_SAMPLES: f64 = 2.0;
const CLEAR_FACTOR_OF_MORE_SAMPLES: f64 = 1.5;

/// A measured ratio and its uncertainty.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MedianRatio {
    pub(crate) median: f64,
    pub(crate) low: f64,
    pub(crate) high: f64,
    pub(crate) bounds: Bounds,
}

/// The meaning of [`MedianRatio::low`] and [`MedianRatio::high`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bounds {
    /// The 95% confidence interval of the median.
    Interval,
    /// The lowest and the highest ratio, with the numbers of samples of the case and of its baseline.
    Range { samples: [usize; 2] },
}

impl MedianRatio {
    /// A ratio without uncertainty, such as a target.
    pub(crate) fn exact(ratio: f64) -> Self {
        Self { median: ratio, low: ratio, high: ratio, bounds: Bounds::Interval }
    }

    /// Summarises one ratio from each round. Returns `None` for no rounds.
    pub(crate) fn of_rounds(ratios: impl IntoIterator<Item = f64>) -> Option<Self> {
        let ratios = sorted(ratios);
        let rounds = ratios.len();
        let range = Self::of_range(Spread::of(ratios.iter().copied())?, [rounds; 2]);
        if rounds < INTERVAL_SAMPLES_MIN {
            return Some(range);
        }
        Some(range.narrowed(&ratios, outside_sign_interval(rounds)))
    }

    /// Summarises `numerators` over `denominators`, for samples that were not taken in the same rounds. The median is
    /// that of the ratios of all pairs (Hodges–Lehmann). Returns `None` if no pair has a finite ratio.
    pub(crate) fn of_groups(numerators: &[f64], denominators: &[f64]) -> Option<Self> {
        let pairs = numerators.iter().flat_map(|above| denominators.iter().map(move |below| above / below));
        let ratios = sorted(pairs.filter(|ratio| ratio.is_finite()));
        let samples = [numerators.len(), denominators.len()];
        let range = Self::of_range(Spread::of(ratios.iter().copied())?, samples);

        let has_every_pair = ratios.len() == numerators.len() * denominators.len();
        if !has_every_pair || samples.iter().any(|count| *count < INTERVAL_SAMPLES_MIN) {
            return Some(range);
        }
        Some(range.narrowed(&ratios, outside_rank_sum_interval(samples)))
    }

    /// Describes a ratio by its range. `samples` has the numbers of samples of the case and of its baseline.
    pub(crate) fn of_range(Spread { min, median, max }: Spread, samples: [usize; 2]) -> Self {
        Self { median, low: min, high: max, bounds: Bounds::Range { samples } }
    }

    /// Replaces the range by the interval that leaves `outside` of the sorted ratios beyond each end.
    fn narrowed(self, sorted: &[f64], outside: usize) -> Self {
        let low = sorted[outside];
        let high = sorted[sorted.len() - 1 - outside];
        Self { median: self.median, low, high, bounds: Bounds::Interval }
    }

    /// Returns the ratio with its two sides swapped.
    pub(crate) fn inverse(self) -> Self {
        Self { median: self.median.recip(), low: self.high.recip(), high: self.low.recip(), ..self }
    }

    /// Whether the median's direction may be noise: an interval, as printed, includes 1, or a range comes close to 1.
    pub(crate) fn is_unclear(&self) -> bool {
        // Samples that all agree, as counts of bytes do, have no noise. A single sample cannot show that.
        let is_single = self.bounds == Bounds::Range { samples: [1, 1] };
        if self.low >= self.high && !is_single {
            return false;
        }

        let clear_factor = match self.bounds {
            Bounds::Interval => ROUNDS_TO_ONE,
            Bounds::Range { samples: [case, baseline] } if case.min(baseline) <= 2 => {
                CLEAR_FACTOR_OF_TWO_SAMPLES
            }
            Bounds::Range { .. } => CLEAR_FACTOR_OF_MORE_SAMPLES,
        };
        self.comes_within(clear_factor)
    }

    /// Whether the bounds differ and, as printed, include 1.
    pub(crate) fn includes_one(&self) -> bool {
        self.low < self.high && self.comes_within(ROUNDS_TO_ONE)
    }

    /// Whether some ratio between the bounds is closer to 1 than this factor.
    fn comes_within(&self, factor: f64) -> bool {
        self.low < factor && self.high.recip() < factor
    }
}

impl Bounds {
    /// Returns the text that follows a median, such as ` (95% CI ENDS)` or ` (3 samples, range ENDS)`. `ends` is the
    /// formatted lower and upper bound, or `None` if it would only repeat the median.
    pub(crate) fn in_parentheses(self, ends: Option<String>) -> String {
        let samples = match self {
            Self::Interval => return ends.map(|ends| format!(" (95% CI {ends})")).unwrap_or_default(),
            Self::Range { samples: [1, 1] } => "1 sample".to_owned(),
            Self::Range { samples: [case, baseline] } if case == baseline => format!("{case} samples"),
            Self::Range { samples: [case, baseline] } => format!("{case} and {baseline} samples"),
        };
        match ends {
            Some(only) if self == (Self::Range { samples: [1, 1] }) => format!(" ({samples}: {only})"),
            Some(ends) => format!(" ({samples}, range {ends})"),
            None => format!(" ({samples})"),
        }
    }
}

fn sorted(values: impl IntoIterator<Item = f64>) -> Vec<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values
}

/// Returns how many of the rounds' ratios are beyond each end of the interval of their median.
///
/// Each ratio is below the true median with a probability of one half, so the number of such ratios is binomial. An
/// interval that omits the `k` lowest ratios is above the median if at most `k` ratios are below the median. The result
/// is the largest `k` for which that has a probability of at most `TAIL`.
fn outside_sign_interval(rounds: usize) -> usize {
    // The first probability is that of no ratio below the median. Each step computes the probability of one more
    // such ratio, and `cumulative` adds them up. Logarithms are used because 2⁻ⁿ underflows above 1,074 rounds.
    let mut log_probability = -(rounds as f64) * std::f64::consts::LN_2;
    let mut cumulative = log_probability.exp();
    let mut outside = 0;
    loop {
        log_probability += ((rounds - outside) as f64 / (outside + 1) as f64).ln();
        cumulative += log_probability.exp();
        if cumulative > TAIL {
            return outside;
        }
        outside += 1;
    }
}

/// Returns how many of the pairs' ratios are beyond each end of the interval of their median.
fn outside_rank_sum_interval([first, second]: [usize; 2]) -> usize {
    let distribution = RankSum::new(first, second);
    let pairs = first * second;

    // U, the Mann–Whitney statistic, counts the pairs in which the second group's sample is greater. The result is
    // the largest `count` for which the probability of `U <= count` is at most `TAIL`. The distribution of U is
    // symmetric, so `U >= pairs - count` has the same probability.
    let is_rare = |count: &usize| distribution.at_least(pairs - count) <= TAIL;
    (1..pairs / 2).take_while(is_rare).last().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a ratio as `1.20 (95% CI 1.10 … 1.30)`. An unclear ratio has only its bounds.
    fn text(ratio: MedianRatio) -> String {
        let median = if ratio.is_unclear() { UNCLEAR.to_owned() } else { format!("{:.2}", ratio.median) };
        let ends = if ratio.low < ratio.high {
            Some(format!("{:.2} … {:.2}", ratio.low, ratio.high))
        } else {
            ratio.is_unclear().then(|| format!("{:.2}", ratio.median))
        };
        median + &ratio.bounds.in_parentheses(ends)
    }

    /// The expected ranks are those in the usual table of confidence limits for a median.
    #[test]
    fn the_interval_of_paired_rounds_has_the_ranks_of_the_sign_test() {
        for (rounds, low, high) in [
            (6, 1, 6),
            (8, 1, 8),
            (9, 2, 8),
            (12, 3, 10),
            (20, 6, 15),
            (30, 10, 21),
            (100, 40, 61),
            (2000, 956, 1045),
        ] {
            let ratio = MedianRatio::of_rounds((1..=rounds).rev().map(f64::from)).expect("rounds");
            assert_eq!((ratio.low, ratio.high, ratio.bounds), (low.into(), high.into(), Bounds::Interval));
        }
    }

    /// The expected counts are the critical values of U in the two-sided table for 5%.
    #[test]
    fn the_interval_of_two_groups_has_the_ranks_of_the_mann_whitney_test() {
        for (samples, outside) in [([6, 6], 5), ([8, 8], 13), ([10, 6], 11), ([10, 10], 23), ([20, 20], 127)]
        {
            assert_eq!(outside_rank_sum_interval(samples), outside, "{samples:?}");
        }
    }

    /// Returns the ratio of each round in 20 recorded runs of the same work against itself, multiplied by `planted`.
    fn recorded_runs(planted: f64) -> Vec<Vec<f64>> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/noise.txt");
        let text = std::fs::read_to_string(path).expect("the fixture");
        let parse = |word: &str| planted * word.parse::<f64>().expect("a ratio");
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let runs = Vec::from_iter(lines.map(|line| line.split(' ').map(parse).collect()));
        assert_eq!(runs.len(), 20);
        runs
    }

    fn recorded_ratios(planted: f64) -> impl Iterator<Item = MedianRatio> {
        recorded_runs(planted).into_iter().map(|run| MedianRatio::of_rounds(run).expect("rounds"))
    }

    #[test]
    fn recorded_noise_shows_a_difference_in_at_most_2_of_20_runs() {
        let differences = recorded_ratios(1.0).filter(|ratio| !ratio.is_unclear()).count();
        assert!(differences <= 2, "{differences}");
    }

    #[test]
    fn fewer_than_six_rounds_of_recorded_noise_show_a_difference_in_at_most_1_of_20_runs() {
        let noise = recorded_runs(1.0).concat();
        for rounds in 1..INTERVAL_SAMPLES_MIN {
            let ratios =
                noise.chunks_exact(rounds).filter_map(|run| MedianRatio::of_rounds(run.iter().copied()));
            let differences = ratios.filter(|ratio| !ratio.is_unclear()).count();
            let runs = noise.len() / rounds;
            assert!(differences * 20 <= runs, "{differences} of {runs} runs of {rounds} rounds");
        }
    }

    #[test]
    fn ten_percent_planted_in_recorded_noise_are_found_in_9_of_10_runs_although_every_range_includes_one() {
        let slower = recorded_ratios(1.1).filter(|ratio| !ratio.is_unclear() && ratio.median > 1.0).count();
        let faster =
            recorded_ratios(1.0 / 1.1).filter(|ratio| !ratio.is_unclear() && ratio.median < 1.0).count();
        assert!(slower >= 18 && faster >= 18, "{slower} and {faster} of 20");

        for run in recorded_runs(1.1) {
            let range = Spread::of(run).expect("rounds");
            assert!(range.min < 1.0 && range.max > 1.0, "{range:?}");
        }
    }

    #[test]
    fn a_ratio_states_its_interval_or_else_its_count_and_range() {
        let rounds = |ratios: &[f64]| MedianRatio::of_rounds(ratios.iter().copied());
        for (ratio, expected) in [
            (rounds(&[2.2]), "2.20 (1 sample)"),
            (rounds(&[1.2]), "no clear difference (1 sample: 1.20)"),
            (rounds(&[1.8, 1.9]), "no clear difference (2 samples, range 1.80 … 1.90)"),
            (rounds(&[0.4, 0.5, 0.6]), "0.50 (3 samples, range 0.40 … 0.60)"),
            (rounds(&[0.7, 0.8, 0.9]), "no clear difference (3 samples, range 0.70 … 0.90)"),
            (rounds(&[1.2, 1.2, 1.2]), "1.20 (3 samples)"),
            (rounds(&[1.1, 1.2, 1.2, 1.2, 1.3]), "no clear difference (5 samples, range 1.10 … 1.30)"),
            (rounds(&[1.1, 1.2, 1.2, 1.2, 1.2, 1.3]), "1.20 (95% CI 1.10 … 1.30)"),
            (rounds(&[0.9, 1.2, 1.3]), "no clear difference (3 samples, range 0.90 … 1.30)"),
            (rounds(&[1.001, 1.2, 1.3]), "no clear difference (3 samples, range 1.00 … 1.30)"),
            (rounds(&[0.7, 0.8, 0.999]), "no clear difference (3 samples, range 0.70 … 1.00)"),
            (rounds(&[0.5, 1.1, 1.2, 1.2, 1.2, 1.2, 1.2, 1.3, 9.0]), "1.20 (95% CI 1.10 … 1.30)"),
            (
                MedianRatio::of_groups(&[2.0; 8], &[0.5, 1.0, 1.25]),
                "2.00 (8 and 3 samples, range 1.60 … 4.00)",
            ),
            (MedianRatio::of_groups(&[3.0; 6], &[1.0, 1.5, 1.5, 1.5, 1.5, 2.0]), "2.00 (95% CI 1.50 … 3.00)"),
        ] {
            assert_eq!(text(ratio.expect("samples")), expected);
        }
        assert_eq!(rounds(&[]), None);
    }
}
