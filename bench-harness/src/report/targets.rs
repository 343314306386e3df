//! The output of `--targets`, which checks measured ratios against the project's performance targets. A ratio may have
//! a *required* target, which it must meet, and a more ambitious *goal*.

use super::comparison::Comparison;
use super::tables::aligned;
use crate::statistics::MedianRatio;
use crate::suite::{Ratio, Results, Status};

const MISSED: &str = "MISSED";

/// Formats each ratio that has a target for a terminal, and counts the required targets that are met.
pub fn targets<'a>(all: impl IntoIterator<Item = &'a Results>) -> String {
    let header = ["scenario", "case", "against", "ratio", "required", "goal", "status"];
    let mut table = vec![header.map(String::from).to_vec()];
    let mut required = 0;
    let mut met = 0;
    let mut has_default_size = false;

    for results in all {
        has_default_size |= results.size == "default";
        for ratio in results.ratios.iter().filter(|ratio| ratio.required.or(ratio.goal).is_some()) {
            let measured = results.median_ratio(ratio);
            let status = if results.is_meaningful() { status_text(ratio, measured) } else { "not checked" };
            if results.is_meaningful() && ratio.required.is_some() {
                required += 1;
                if status != MISSED {
                    met += 1;
                }
            }

            // Word the two targets like the measured ratio.
            let values =
                [measured, ratio.required.map(MedianRatio::exact), ratio.goal.map(MedianRatio::exact)];
            let factors = values.map(|value| {
                let comparison = value.and_then(|value| Comparison::of(results, ratio, value));
                comparison.map(|comparison| comparison.median()).unwrap_or_default()
            });
            let names = [&results.scenario, &ratio.case, &ratio.baseline].map(String::clone);
            table.push([&names[..], &factors, &[status.to_owned()]].concat());
        }
    }

    let caveat = if has_default_size { " Targets are set for the sizes of --full." } else { "" };
    format!("== targets\n{}\n{met} of {required} required targets are met.{caveat}\n", aligned(&table))
}

/// Returns a ratio's cell in the status column. A ratio without a valid sample counts as missed.
fn status_text(ratio: &Ratio, measured: Option<MedianRatio>) -> &'static str {
    let Some(measured) = measured else { return MISSED };
    match ratio.status(measured.median) {
        Some(Status::Missed) => MISSED,
        Some(Status::Met) => "met",
        Some(Status::Goal) => "goal met",
        // The ratio has missed its goal, and has no required target.
        None => "",
    }
}
