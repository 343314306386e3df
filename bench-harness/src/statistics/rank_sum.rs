//! The Mann–Whitney rank-sum test, which compares two independent groups of samples and assumes no distribution.
//!
//! Its statistic, U, is the number of pairs in which the sample of the second group is the greater one.

/// The most pairs for which the distribution of U is counted. The cost of counting grows with the square of the pairs.
const EXACT_PAIRS_MAX: usize = 900;

/// The distribution of U if both groups come from the same distribution.
pub(crate) enum RankSum {
    /// The number of orderings of all samples that give each U.
    Exact(Vec<f64>),
    /// The normal approximation, which overstates small probabilities and so errs towards "no difference".
    Normal { mean: f64, deviation: f64 },
}

impl RankSum {
    /// Returns the distribution for groups of `first` and `second` samples.
    pub(crate) fn new(first: usize, second: usize) -> Self {
        let pairs = first * second;
        if pairs <= EXACT_PAIRS_MAX {
            return Self::Exact(count_orderings(first, second));
        }
        let variance = pairs as f64 * (first + second + 1) as f64 / 12.0;
        Self::Normal { mean: pairs as f64 / 2.0, deviation: variance.sqrt() }
    }

    /// Returns the probability that U is at least `u`.
    pub(crate) fn at_least(&self, u: usize) -> f64 {
        match self {
            Self::Exact(orderings) => orderings.iter().skip(u).sum::<f64>() / orderings.iter().sum::<f64>(),
            // U is a whole number, so its tail starts half a step below `u`.
            Self::Normal { mean, deviation } => normal_tail((u as f64 - 0.5 - mean) / deviation),
        }
    }

    /// Returns the one-sided p-value for "the samples of `after` are greater than those of `before`".
    pub(crate) fn p_greater(before: &[f64], after: &[f64]) -> f64 {
        // A tie counts as half a pair. Rounding the sum down errs towards "no difference".
        let mut halves: usize = 0;
        for earlier in before {
            for later in after {
                if later > earlier {
                    halves += 2;
                } else if later == earlier {
                    halves += 1;
                }
            }
        }
        Self::new(before.len(), after.len()).at_least(halves / 2)
    }
}

/// Counts the orderings of `first` and `second` samples by their U, from 0 to `first * second`.
fn count_orderings(first: usize, second: usize) -> Vec<f64> {
    // The counts are built up one sample at a time. `current[n][u]` is the number of orderings whose U is `u`, for `n`
    // samples in the first group and `of_second` in the second. `previous` is the same table for `of_second - 1`. If
    // either group is empty, there is one ordering, and its U is 0.
    let mut previous = vec![vec![1.0]; first + 1];
    for of_second in 1..=second {
        let mut current: Vec<Vec<f64>> = vec![vec![1.0]];
        for of_first in 1..=first {
            let mut counts = vec![0.0; of_first * of_second + 1];

            // If the greatest sample is in the first group, it adds nothing to U.
            for (u, count) in current[of_first - 1].iter().enumerate() {
                counts[u] += count;
            }

            // If it is in the second group, it is greater than every sample of the first.
            for (u, count) in previous[of_first].iter().enumerate() {
                counts[u + of_first] += count;
            }
            current.push(counts);
        }
        previous = current;
    }
    previous.swap_remove(first)
}

/// Returns the probability that a standard normal value exceeds `z`, within 10⁻⁷. This is formula 26.2.17 of
/// Abramowitz and Stegun.
fn normal_tail(z: f64) -> f64 {
    const SCALE: f64 = 0.231_641_9;
    const COEFFICIENTS: [f64; 5] =
        [0.319_381_530, -0.356_563_782, 1.781_477_937, -1.821_255_978, 1.330_274_429];

    let t = 1.0 / (1.0 + SCALE * z.abs());
    let polynomial = COEFFICIENTS.iter().rfold(0.0, |sum, coefficient| (sum + coefficient) * t);
    let density = (-z * z / 2.0).exp() / std::f64::consts::TAU.sqrt();
    let tail = density * polynomial;
    if z >= 0.0 { tail } else { 1.0 - tail }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The counts also sum to the binomial coefficient.
    #[test]
    fn u_statistic_counts_match_the_mann_whitney_table() {
        assert_eq!(count_orderings(3, 4), [1.0, 1.0, 2.0, 3.0, 4.0, 4.0, 5.0, 4.0, 4.0, 3.0, 2.0, 1.0, 1.0]);
        assert_eq!(count_orderings(5, 5).iter().sum::<f64>(), 252.0);
        assert_eq!(count_orderings(10, 10).iter().sum::<f64>(), 184_756.0);
        assert_eq!(RankSum::p_greater(&[1.0, 2.0, 3.0], &[4.0, 5.0, 6.0]), 0.05);
        assert_eq!(RankSum::p_greater(&[4.0, 5.0, 6.0], &[1.0, 2.0, 3.0]), 1.0);
        assert_eq!(RankSum::p_greater(&[1.0], &[1.0]), 1.0);
    }

    #[test]
    fn the_approximation_for_many_samples_is_close_to_the_exact_distribution() {
        let approximate = RankSum::new(31, 30);
        assert!(matches!(approximate, RankSum::Normal { .. }));
        let exact = RankSum::Exact(count_orderings(31, 30));
        for u in (0..=930).step_by(5) {
            assert!((approximate.at_least(u) - exact.at_least(u)).abs() < 0.002, "{u}");
        }
    }
}
