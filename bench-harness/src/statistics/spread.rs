//! The minimum, median and maximum of samples.

use serde::Serialize;

/// The minimum, median and maximum of samples.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// The smallest.
    pub min: f64,
    /// The median; of an even number, the mean of the two in the middle.
    pub median: f64,
    /// The largest.
    pub max: f64,
}

impl Spread {
    /// `None` for no numbers.
    pub fn of(numbers: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = numbers.into_iter().collect();
        sorted.sort_by(f64::total_cmp);

        let min = *sorted.first()?;
        let max = *sorted.last()?;
        let lower_middle = sorted[(sorted.len() - 1) / 2];
        let upper_middle = sorted[sorted.len() / 2];
        Some(Self { min, median: (lower_middle + upper_middle) / 2.0, max })
    }
}

/// Returns the median, or NaN for no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    Spread::of(values).map_or(f64::NAN, |spread| spread.median)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spread_has_the_min_median_and_max_of_its_samples() {
        let spread = Spread::of([3.0, 1.0, 2.0, 10.0]).expect("numbers");
        assert_eq!((spread.min, spread.median, spread.max), (1.0, 2.5, 10.0));
        assert_eq!(Spread::of([4.0]).expect("a number").median, 4.0);
        assert_eq!(Spread::of([]), None);
    }
}
