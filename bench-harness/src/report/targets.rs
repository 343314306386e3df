//! The output of `--targets`, which checks measured ratios against the project's performance targets. A ratio may have
//! a *required* target, which it must meet, and a more ambitious *goal*.

use super::comparison::Comparison;
use super::tables::aligned;
use crate::statistics::MedianRatio;
use crate::suite::{Results, Status};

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
            // `None` is a ratio without a valid sample. `Some(None)` has missed its goal, and has no required target.
            let status = match measured.map(|measured| ratio.status(measured.median)) {
                _ if !results.is_meaningful() => "not checked",
                None | Some(Some(Status::Missed)) => "MISSED",
                Some(Some(Status::Met)) => "met",
                Some(Some(Status::Goal)) => "goal met",
                Some(None) => "",
            };
            if results.is_meaningful() && ratio.required.is_some() {
                required += 1;
                met += usize::from(status != "MISSED");
            }

            // Word the two targets like the measured ratio, by treating each as the result of a single round.
            let factors =
                [measured, MedianRatio::of_rounds(ratio.required), MedianRatio::of_rounds(ratio.goal)].map(
                    |value| {
                        let comparison = value.and_then(|value| Comparison::of(results, ratio, value));
                        comparison.map(|comparison| comparison.median()).unwrap_or_default()
                    },
                );
            let names = [&results.scenario, &ratio.case, &ratio.baseline].map(String::clone);
            table.push([&names[..], &factors, &[status.to_owned()]].concat());
        }
    }

    let caveat = if has_default_size { " Targets are set for the sizes of --full." } else { "" };
    format!("== targets\n{}\n{met} of {required} required targets are met.{caveat}\n", aligned(&table))
}
