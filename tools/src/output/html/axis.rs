//! The axes of charts: how they fit their range to the data, choose their ticks, and format values in a unit.

use std::ops::Range;

use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};
use plotters::coord::types::RangedCoordf64;

use crate::output::text::{sanitize, utc};

/// The possible distances between the ticks of a clock axis. Longer distances are whole days.
const CLOCK_STEPS_MS: [u64; 21] = [
    10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000, 15_000, 30_000, 60_000, 120_000, 300_000, 600_000,
    1_800_000, 3_600_000, 10_800_000, 21_600_000, DAY_MS,
];
const DAY_MS: u64 = 86_400_000;

/// The unit of a chart's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unit {
    /// `250 ms`
    Seconds,
    /// `1.5 GB`
    Bytes,
    /// `10 M`
    Count,
    /// `2.5×`
    Ratio,
}

impl Unit {
    /// Formats a value with three significant digits.
    pub fn format(self, value: f64) -> String {
        if value == 0.0 {
            return "0".to_owned();
        }
        let steps: &[(f64, &str)] = match self {
            Self::Seconds => &[(1e-9, " ns"), (1e-6, " µs"), (1e-3, " ms"), (1.0, " s")],
            Self::Bytes => &[(1.0, " B"), (1e3, " kB"), (1e6, " MB"), (1e9, " GB"), (1e12, " TB")],
            Self::Count => &[(1.0, ""), (1e3, " k"), (1e6, " M"), (1e9, " G")],
            Self::Ratio => &[(1.0, "×")],
        };

        // Take the largest unit in which the value rounds to at least 1. With three digits, that starts at 0.9995.
        let (step, suffix) = steps.iter().rfind(|(step, _)| value >= step * 0.9995).unwrap_or(&steps[0]);
        let scaled = value / step;
        let decimals = (2.0 - scaled.abs().log10().floor()).clamp(0.0, 6.0) as usize;
        let text = format!("{scaled:.decimals$}");
        let digits = if decimals > 0 { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
        format!("{digits}{suffix}")
    }
}

/// An axis for non-negative values. Its range follows the data.
#[derive(Clone, Debug)]
pub struct Axis {
    pub(super) unit: Unit,
    pub(super) title: String,
    is_log: bool,
    /// For a clock axis, the Unix time in ms of the value 0.
    origin_ms: Option<u64>,
}

impl Axis {
    /// A linear axis that starts at zero.
    pub fn new(unit: Unit) -> Self {
        Self { unit, title: String::new(), is_log: false, origin_ms: None }
    }

    /// A linear axis for seconds since `origin_ms`, a Unix time. Its ticks are clock times in UTC.
    pub(crate) fn clock(origin_ms: u64) -> Self {
        Self { origin_ms: Some(origin_ms), ..Self::new(Unit::Seconds) }
    }

    /// The pixels that each tick's label needs.
    pub(super) fn tick_width(&self) -> i32 {
        if self.origin_ms.is_some() { 90 } else { 56 }
    }

    /// Makes the axis logarithmic.
    #[must_use]
    pub fn log(self) -> Self {
        Self { is_log: true, ..self }
    }

    /// Sets the caption.
    #[must_use]
    pub fn title(self, title: &str) -> Self {
        Self { title: sanitize(title), ..self }
    }

    /// The pixels that the ticks and the caption need below a chart.
    pub(super) fn height(&self) -> i32 {
        if self.title.is_empty() { 24 } else { 44 }
    }

    /// Chooses a range that covers the values.
    pub(super) fn fit(&self, values: impl Iterator<Item = f64>) -> Scale {
        let usable: Vec<f64> = values.filter(|value| (1e-12..1e30).contains(value)).collect();
        let min = usable.iter().copied().reduce(f64::min).unwrap_or(1.0);
        let max = usable.iter().copied().reduce(f64::max).unwrap_or(1.0);

        // Leave a margin around the values.
        let range = if self.is_log { min / 1.6..max * 1.6 } else { 0.0..max * 1.02 };
        Scale { axis: self.clone(), range }
    }
}

/// An axis with its range. Values outside the range are drawn at its nearer end.
pub(super) struct Scale {
    axis: Axis,
    range: Range<f64>,
}

impl Scale {
    /// Ticks at round clock times, in seconds since `origin_ms`. `ticks_max` is not 0.
    fn clock_ticks(&self, origin_ms: u64, ticks_max: usize) -> Vec<f64> {
        let length_ms = (self.range.end * 1000.0) as u64;
        let step_min = length_ms.div_ceil(ticks_max as u64);
        let step = CLOCK_STEPS_MS
            .into_iter()
            .find(|step| *step >= step_min)
            .unwrap_or(step_min.next_multiple_of(DAY_MS));
        let first_ms = origin_ms.next_multiple_of(step) - origin_ms;
        (first_ms..=length_ms).step_by(step as usize).map(|ms| ms as f64 / 1000.0).collect()
    }

    /// Evenly spaced ticks. Counts and bytes get only whole numbers, unless the axis ends below 1.
    fn linear_ticks(&self, ticks_max: usize) -> Vec<f64> {
        let mut ticks = RangedCoordf64::from(self.range()).key_points(ticks_max);
        let needs_whole_numbers =
            matches!(self.axis.unit, Unit::Count | Unit::Bytes) && self.range.end >= 1.0;
        if needs_whole_numbers {
            ticks.retain(|tick| (tick - tick.round()).abs() < 1e-6);
        }
        ticks
    }

    /// Ticks at 1, 2 and 5 in each decade if they fit, and otherwise only at powers of ten. `ticks_max` is not 0.
    fn log_ticks(&self, ticks_max: usize) -> Vec<f64> {
        let ticks = |factors: &[f64]| -> Vec<f64> {
            let all =
                (-12..=30).flat_map(|power| factors.iter().map(move |factor| factor * 10f64.powi(power)));
            all.filter(|tick| self.range.contains(tick)).collect()
        };
        let fine = ticks(&[1.0, 2.0, 5.0]);
        let decades = ticks(&[1.0]);
        let step = decades.len().div_ceil(ticks_max).max(1);
        if fine.len() <= ticks_max || decades.len() < 2 {
            fine
        } else {
            decades.into_iter().step_by(step).collect()
        }
    }
}

impl Ranged for Scale {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let Range { start, end } = self.range;
        let value = value.clamp(start, end);
        let share = if self.axis.is_log { (value / start).log(end / start) } else { value / end };
        from + (share * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        let ticks_max = hint.max_num_points();
        if let Some(origin_ms) = self.axis.origin_ms
            && ticks_max > 0
        {
            self.clock_ticks(origin_ms, ticks_max)
        } else if self.axis.is_log && ticks_max > 0 {
            self.log_ticks(ticks_max)
        } else {
            self.linear_ticks(ticks_max)
        }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Scale {
    fn format_ext(&self, value: &f64) -> String {
        let Some(origin_ms) = self.axis.origin_ms else { return self.axis.unit.format(*value) };
        let text = utc((origin_ms + (value * 1000.0).round() as u64).cast_signed());
        // Show the part of `2026-11-30 20:25:01.123` that suits the length of the axis.
        let shown = match self.range.end {
            ..10.0 => 11..23,     // 20:25:01.123
            ..86_400.0 => 11..19, // 20:25:01
            _ => 5..16,           // 11-30 20:25
        };
        text.get(shown).unwrap_or(&text).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_digits() {
        let seconds = [0.0, 0.25, 0.99996, 12.34, 1200.0].map(|value| Unit::Seconds.format(value));
        assert_eq!(seconds, ["0", "250 ms", "1 s", "12.3 s", "1200 s"]);
        assert_eq!([Unit::Count.format(1e7), Unit::Ratio.format(0.05)], ["10 M", "0.05×"]);
    }

    #[test]
    fn a_clock_axis_has_ticks_at_round_times() {
        let labels = |seconds: f64| -> Vec<_> {
            let scale = Axis::clock(1_798_257_598_765).fit([seconds].into_iter());
            scale.key_points(3_usize).iter().map(|tick| scale.format_ext(tick)).collect()
        };
        assert_eq!(labels(1.0), ["03:59:59.000", "03:59:59.500"]);
        assert_eq!(labels(80.0), ["04:00:00", "04:00:30", "04:01:00"]);
        assert_eq!(labels(400_000.0), ["12-27 00:00", "12-29 00:00"]);
    }

    #[test]
    fn a_log_axis_ignores_values_that_it_cannot_show() {
        let scale =
            Axis::new(Unit::Count).log().fit([0.0, f64::NAN, 10.0, 1000.0, f64::INFINITY].into_iter());
        assert_eq!(scale.key_points(5_usize), [10.0, 100.0, 1000.0]);
        assert_eq!([0.0, f64::NAN, 100.0, f64::INFINITY].map(|x| scale.map(&x, (0, 80))), [0, 0, 40, 80]);
    }
}
