//! The chart of a scenario's ratios. A ratio compares a measured *case* with another case, its *baseline*.
//!
//! Its axis is logarithmic around 1, so that "4× slower" is as far to the left as "4× faster" is to the right.
//! Each row has a mark at the median, on a band from the lower to the upper bound.

use redrive_tools::html::{self, Axis, Bars, Color};

use super::comparison::{Comparison, ratios};
use crate::statistics::{Bounds, MedianRatio, UNCLEAR};
use crate::suite::{Ratio, Results};

const INTERVAL: &str = "95% interval";
const RANGE: &str = "range of fewer than 6 samples";

/// The axis reaches at least this factor on each side of 1, so that a small difference looks small.
const REACH_MIN: f64 = 1.5;
/// The width of a median's mark, as a share of the axis.
const MARK_SHARE: f64 = 0.012;

/// Parts of case names that mean little outside their scenario's code, and what a row says instead.
const WORDS: &[(&str, &str)] = &[
    ("first read", "only reading the files"),
    ("checked read", "only checking each CRC"),
    ("first load", "new JVM"),
    ("HashMap loader", "a plain HashMap loader"),
    ("HashMap", "read_committed into a HashMap"),
    ("portable", "the portable CPU path"),
    ("avx2", "the AVX2 path"),
    ("pread", "reading with pread"),
    ("mmap", "reading with mmap"),
    ("by hash", "comparing ids by hash"),
    ("again", "the same work again"),
    ("cold", "cold page cache"),
    ("warm", "warm page cache"),
    ("held", "a segment that a reader holds"),
    ("copy", "copying the files"),
    ("ideal", "the ideal"),
    ("pages", "reading in pages"),
    ("one record", "reading one record"),
    ("plain read", "only reading the files"),
    ("direct read into huge pages", "direct I/O into huge pages"),
    ("faster peer", "the faster of fjall and redb"),
    ("new", "the new executable"),
    ("old", "the old executable"),
    ("A", "workload A"),
    ("B", "workload B"),
    ("C", "workload C"),
    ("F", "workload F"),
];

/// Returns the chart, or `None` if the scenario has no measured ratio.
pub(super) fn ratio_chart(results: &Results) -> Option<Bars> {
    let measured = |ratio: &Ratio| Some((label(ratio), Comparison::measured(results, ratio)?));
    let rows = Vec::from_iter(ratios(results).iter().filter_map(measured));

    let (_, first) = rows.first()?;
    let title = if first.is_estimate {
        "too low on the left of 1×, too high on the right"
    } else {
        "worse on the left of 1×, better on the right"
    };
    let mut bars = Bars::new(Axis::new(html::Unit::Ratio).log().title(title));

    let positions = || rows.iter().map(|(_, comparison)| position(comparison));
    let left = positions().map(|ratio| ratio.low).filter(|low| *low > 0.0).fold(REACH_MIN.recip(), f64::min);
    let right = positions().map(|ratio| ratio.high).filter(|high| high.is_finite()).fold(REACH_MIN, f64::max);
    // The axis is logarithmic, so half of a mark's width is a factor.
    let half_mark = (right / left).powf(MARK_SHARE / 2.0);

    for (label, comparison) in &rows {
        let MedianRatio { median, low, high, bounds } = position(comparison);
        let (band, band_color) = match bounds {
            Bounds::Interval => (INTERVAL, Color::PaleBlue),
            Bounds::Range { .. } => (RANGE, Color::Gray),
        };
        let (mark, mark_color) = mark(comparison);
        bars.series(mark, mark_color).series(band, band_color);

        // The first two spans have no length and are not drawn. They make the axis reach from `left` to `right`.
        let spans = [
            ("", left, left),
            ("", right, right),
            (band, low, high),
            (mark, median / half_mark, median * half_mark),
        ];
        bars.spans(label, spans, &comparison.median());
    }
    bars.reference(1.0);
    Some(bars)
}

/// Returns a ratio's place on the axis: above 1 for a better case, and for an estimate that is too high.
fn position(comparison: &Comparison) -> MedianRatio {
    // For an estimate, `is_better` means too low, which belongs on the left.
    let is_right = if comparison.is_estimate { !comparison.is_better } else { comparison.is_better };
    if is_right { comparison.factor } else { comparison.factor.inverse() }
}

/// Returns the legend's name and the colour of a median's mark.
fn mark(comparison: &Comparison) -> (&'static str, Color) {
    if comparison.is_unclear() {
        (UNCLEAR, Color::Purple)
    } else if comparison.is_better && !comparison.is_estimate {
        (comparison.direction, Color::Blue)
    } else {
        (comparison.direction, Color::Orange)
    }
}

/// Words a ratio as "A against B (what both have in common)". A case's name is a list of parts, such as
/// `redrive, 1 thread, pread`.
fn label(ratio: &Ratio) -> String {
    let case = Vec::from_iter(ratio.case.split(", "));
    let baseline = Vec::from_iter(ratio.baseline.split(", "));
    let own = in_words(case.iter().filter(|part| !baseline.contains(part)));
    let other = in_words(baseline.iter().filter(|part| !case.contains(part)));
    let common = in_words(case.iter().filter(|part| baseline.contains(part)));

    // A name may have no parts of its own. For example, "1 record" against "redb, 1 record" leaves nothing for the
    // case. Such a case is called "redrive", and such a baseline "the default".
    let own = own.as_deref().unwrap_or("redrive");
    let other = other.as_deref().unwrap_or("the default");
    match common {
        Some(common) => format!("{own} against {other} ({common})"),
        None => format!("{own} against {other}"),
    }
}

/// Joins parts of a name, and replaces those that are in `WORDS`. Returns `None` if there are no parts.
fn in_words<'a>(parts: impl Iterator<Item = &'a &'a str>) -> Option<String> {
    let worded =
        |part: &&'a str| WORDS.iter().find(|(name, _)| name == part).map_or(*part, |(_, words)| words);
    let parts = Vec::from_iter(parts.map(worded));
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;
    use std::path::Path;

    use super::*;
    use crate::suite::{Bench, Unit};

    #[test]
    fn a_slower_case_is_left_of_one_and_a_faster_one_is_right() {
        for (names, seconds, expected) in [
            (["a", "b"], [1.0, 4.0], 4.0),
            (["a", "b"], [4.0, 1.0], 0.25),
            (["a, estimate", "a, Kafka"], [4.0, 1.0], 4.0),
            (["a, estimate", "a, Kafka"], [1.0, 4.0], 0.25),
        ] {
            for is_cost in [false, true] {
                let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
                bench.pair(names, Unit::Seconds, seconds).is_cost = is_cost;
                let results = bench.finish();
                let comparison = Comparison::measured(&results, &results.ratios[0]).expect("a round");
                assert_eq!(position(&comparison).median, expected, "{names:?} {seconds:?} {is_cost}");
            }
        }
    }

    #[test]
    fn a_label_names_what_differs_and_then_what_is_common() {
        for (case, baseline, expected) in [
            (
                "redrive, 1 thread",
                "first read, 1 thread",
                "redrive against only reading the files (1 thread)",
            ),
            ("redrive, portable", "redrive", "the portable CPU path against the default (redrive)"),
            ("1 record", "redb, 1 record", "redrive against redb (1 record)"),
            ("64 at once", "one pwrite each", "64 at once against one pwrite each"),
        ] {
            assert_eq!(label(&Ratio::new(case.to_owned(), baseline.to_owned())), expected);
        }
    }
}
