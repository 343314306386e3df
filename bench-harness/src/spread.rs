//! The minimum, median and maximum of samples.

use serde::Serialize;

/// Said of a ratio whose range includes 1.
pub(crate) const UNCLEAR: &str = "no clear difference";

/// Factors below this are printed as 1.
const ROUNDS_TO_ONE: f64 = 1.005;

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
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let (low, high) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        Some(Self { min, median: (low + high) / 2.0, max })
    }

    /// Whether the range of a ratio, as printed, includes 1, so that the median's direction may be noise.
    pub(crate) fn is_unclear(&self) -> bool {
        self.min < self.max && self.min < ROUNDS_TO_ONE && self.max.recip() < ROUNDS_TO_ONE
    }

    /// Formats a ratio as `median (min … max)`, without the median if the range includes 1.
    pub(crate) fn ratio_text(&self, figure: impl Fn(f64) -> String) -> String {
        let median = if self.is_unclear() { UNCLEAR.to_owned() } else { figure(self.median) };
        format!("{median} ({} … {})", figure(self.min), figure(self.max))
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

    #[test]
    fn a_ratio_whose_printed_range_includes_one_has_no_median() {
        for (ratios, expected) in [
            ([1.1, 1.2, 1.3], "1.20 (1.10 … 1.30)"),
            ([0.7, 0.8, 0.9], "0.80 (0.70 … 0.90)"),
            ([0.9, 1.2, 1.3], "no clear difference (0.90 … 1.30)"),
            ([1.001, 1.2, 1.3], "no clear difference (1.00 … 1.30)"),
            ([0.7, 0.8, 0.999], "no clear difference (0.70 … 1.00)"),
        ] {
            let spread = Spread::of(ratios).expect("numbers");
            assert_eq!(spread.ratio_text(|ratio| format!("{ratio:.2}")), expected);
        }
    }
}
