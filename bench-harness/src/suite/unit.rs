//! Units and the formatting of values.

use redrive_tools::html;
use serde::{Deserialize, Serialize};

/// The unit of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Unit {
    /// A duration.
    Seconds,
    /// Operations per second.
    PerSecond,
    /// A size.
    Bytes,
    /// Throughput.
    BytesPerSecond,
    /// A plain number.
    Count,
}

impl Unit {
    /// Whether larger values are better.
    pub fn is_rate(self) -> bool {
        matches!(self, Self::PerSecond | Self::BytesPerSecond)
    }

    pub(crate) fn in_charts(self) -> html::Unit {
        match self {
            Self::Seconds => html::Unit::Seconds,
            Self::Bytes | Self::BytesPerSecond => html::Unit::Bytes,
            Self::PerSecond | Self::Count => html::Unit::Count,
        }
    }
}

/// Formats a number with at least three significant digits, without trailing zeros.
pub(crate) fn figure(value: f64) -> String {
    // For example, 1.23 has two decimals, 12.3 has one, and 123 has none.
    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 6.0) as usize;
    let text = format!("{value:.decimals$}");
    if decimals == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

/// Returns the divisor and suffix that suit a value.
pub(crate) fn scale(value: f64, unit: Unit) -> (f64, &'static str) {
    // The first suffix stands for 1,000 to the power of `smallest`. Each further suffix is 1,000 times larger.
    let (smallest, suffixes) = match unit {
        Unit::Seconds => (-3, [" ns", " µs", " ms", " s"]),
        Unit::PerSecond => (0, ["/s", " k/s", " M/s", " G/s"]),
        Unit::Bytes => (0, [" B", " kB", " MB", " GB"]),
        Unit::BytesPerSecond => (0, [" B/s", " kB/s", " MB/s", " GB/s"]),
        Unit::Count => (0, ["", " k", " M", " G"]),
    };
    let divisor = |step: usize| 1e3_f64.powi(smallest + step as i32);
    // A value that would be rounded up to 1000 takes the next larger suffix.
    let step = (0..suffixes.len()).rfind(|&step| value >= 0.9995 * divisor(step)).unwrap_or(0);
    (divisor(step), suffixes[step])
}

pub(crate) fn quantity(value: f64, unit: Unit) -> String {
    let (divisor, suffix) = scale(value, unit);
    figure(value / divisor) + suffix
}

pub(crate) fn count(value: f64) -> String {
    quantity(value, Unit::Count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_three_digits_and_a_fitting_unit() {
        let times =
            [0.0, 2.5e-10, 0.001, 0.012_34, 0.999_9, 1200.0].map(|value| quantity(value, Unit::Seconds));
        assert_eq!(times, ["0 ns", "0.25 ns", "1 ms", "12.3 ms", "1 s", "1200 s"]);
        assert_eq!([100.0, 1e5, 1e8].map(count), ["100", "100 k", "100 M"]);
    }
}
