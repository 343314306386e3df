//! The tables and notes of a scenario, which every output format shares.
//!
//! A *case* is one measured operation, and a *ratio* compares a case with another case, its *baseline*.

use std::collections::BTreeSet;

use super::comparison::{Comparison, ratios};
use super::timelines;
use crate::scenarios::replay::{SINGLE, SINGLE_AGAIN};
use crate::statistics::Spread;
use crate::suite::{Case, KAFKA_VERSION_NOTE, Latency, Ratio, Results, Unit, count, figure, quantity, scale};

/// The prefix of the cases that come from fitting the model of Kafka's load time. Only the JSON shows them.
const FITTING_CASE: &str = "fitting: ";
/// The prefix of the note with the result of that fit, which reports omit too.
const FITTING_NOTE: &str = "A fit to this run";

/// Rows of cells. The first row is the header.
pub(super) type TextTable = Vec<Vec<String>>;

/// Formats a median and its range in the given scale, such as `12 ms (11–14)`.
fn with_range(spread: Spread, (divisor, suffix): (f64, &str)) -> String {
    let [min, median, max] = [spread.min, spread.median, spread.max].map(|value| figure(value / divisor));
    if min == max { median + suffix } else { format!("{median}{suffix} ({min}–{max})") }
}

/// Returns the word in place of a figure of these cases that has no valid sample.
fn no_figure<'a>(cases: impl IntoIterator<Item = &'a Case>) -> String {
    if cases.into_iter().any(Case::is_skipped) { "skipped" } else { "invalid" }.to_owned()
}

fn value(case: &Case) -> String {
    match case.spread() {
        Some(spread) => with_range(spread, scale(spread.median, case.unit)),
        None => no_figure([case]),
    }
}

/// Returns the cells of a ratio: its baseline and its value.
fn comparison(results: &Results, ratio: &Ratio) -> [String; 2] {
    let baseline = results.case(&ratio.baseline);
    let baseline_median = baseline.and_then(|case| Some(quantity(case.spread()?.median, case.unit)));
    let value = match Comparison::measured(results, ratio) {
        Some(value) => value.to_string(),
        None => no_figure(baseline.into_iter().chain(results.case(&ratio.case))),
    };
    [format!("{}: {}", ratio.baseline, baseline_median.unwrap_or_else(|| no_figure(baseline))), value]
}

/// Returns the table of cases and the table of latencies, unless they have no rows.
pub(super) fn tables(results: &Results) -> Vec<TextTable> {
    [case_table(results), latency_table(results)].into_iter().filter(|table| table.len() > 1).collect()
}

/// Returns a row for each ratio, and for each case that no other row or table shows.
fn case_table(results: &Results) -> TextTable {
    let mut table = vec![["case", "result", "against", "ratio"].map(String::from).to_vec()];
    let ratios = ratios(results);
    for case in results.cases.iter().filter(|case| !case.name.starts_with(FITTING_CASE)) {
        let mut case_cells = [case.name.clone(), value(case)];
        for ratio in ratios.iter().filter(|ratio| ratio.case == case.name) {
            table.push([&case_cells[..], &comparison(results, ratio)].concat());
            // Only the first of a case's rows has its name and result.
            case_cells = [String::new(), String::new()];
        }

        let is_compared = ratios.iter().any(|ratio| ratio.case == case.name || ratio.baseline == case.name);
        if !is_compared && !is_percentile(results, case) {
            table.push(case_cells.to_vec());
        }
    }

    // Drop the trailing columns that are empty in every row, as they are in a scenario without ratios.
    let last_column = table[1..].iter().filter_map(|row| row.iter().rposition(|cell| !cell.is_empty())).max();
    for row in &mut table {
        row.resize(last_column.unwrap_or(0) + 1, String::new());
    }
    table
}

/// Whether a case is a percentile that the table of latencies also has.
fn is_percentile(results: &Results, case: &Case) -> bool {
    let operation =
        [", p50", ", p99", ", p99.9", ", longest"].iter().find_map(|end| case.name.strip_suffix(end));
    results.latencies.iter().any(|latency| Some(&*latency.name) == operation)
}

fn latency_table(results: &Results) -> TextTable {
    let percentiles =
        Latency::PERCENTILES.map(|at| if at < 100.0 { format!("p{at}") } else { "max".to_owned() });
    let mut table = vec![[&["latency".to_owned(), "samples".to_owned()][..], &percentiles].concat()];
    for latency in &results.latencies {
        let times = latency.seconds.map(|seconds| quantity(seconds, Unit::Seconds));
        table.push([&[latency.name.clone(), count(latency.count as f64)][..], &times].concat());
    }
    table
}

/// Returns the sentences that follow the tables.
pub(super) fn notes(results: &Results) -> Vec<String> {
    let mut notes = results.notes.clone();
    notes.retain(|note| !note.starts_with(KAFKA_VERSION_NOTE) && !note.starts_with(FITTING_NOTE));
    for Case { name, invalid, samples, .. } in results.cases.iter().filter(|case| !case.is_skipped()) {
        // A case with invalid samples gets one note, with the first of their reasons.
        if let Some(why) = invalid.values().next() {
            let excluded = invalid.len();
            let all = samples.len();
            notes.push(format!("Excluded {excluded} of {all} samples of \"{name}\": {why}."));
        }
    }
    notes.extend(results.skipped.iter().map(|(peer, reason)| format!("Skipped {peer}: {reason}.")));
    notes.extend(results.error.iter().map(|error| format!("FAILED: {error}")));
    notes
}

/// Returns the versions of Kafka that the scenarios ran.
pub(super) fn kafka_version<'a>(all: impl IntoIterator<Item = &'a Results>) -> Option<String> {
    let notes = all.into_iter().flat_map(|results| &results.notes);
    let versions: BTreeSet<_> =
        notes.filter_map(|note| note.strip_prefix(KAFKA_VERSION_NOTE)?.strip_suffix('.')).collect();
    (!versions.is_empty()).then(|| Vec::from_iter(versions).join(" and "))
}

fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', " ")
}

/// Formats a table for a terminal.
pub(super) fn aligned(table: &TextTable) -> String {
    let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}  ", width(column)));
        cells.collect::<String>().trim_end().to_owned()
    };
    printable(&Vec::from_iter(table.iter().map(line)).join("\n"))
}

/// Formats a scenario for a terminal.
pub fn text(results: &Results) -> String {
    let mut lines = vec![format!("== {} ({:.1} s)", results.scenario, results.seconds)];
    lines.extend(tables(results).iter().map(aligned));
    if !results.timelines.is_empty() {
        lines.push(aligned(&timelines::table(&results.timelines)));
        lines.push(timelines::LEGEND.to_owned());
    }
    lines.extend(notes(results));
    printable(&(lines.join("\n") + "\n"))
}

/// Returns a line that shows the machine's noise, from the first scenario that has compared a load with itself.
pub fn noise<'a>(all: impl IntoIterator<Item = &'a Results>) -> Option<String> {
    let ratio = Ratio { is_cost: true, ..Ratio::new(SINGLE_AGAIN.to_owned(), SINGLE.to_owned()) };
    let comparison = all.into_iter().find_map(|results| Comparison::measured(results, &ratio))?;
    Some(format!("This machine's noise, as one load against itself: {comparison}."))
}

/// Returns one line that counts the scenarios, then one for each failed scenario and each caveat.
pub fn summary<'a>(all: impl IntoIterator<Item = &'a Results>) -> Vec<String> {
    let all = Vec::from_iter(all);
    let mut failures = Vec::new();
    let mut caveats = BTreeSet::new();
    for results in &all {
        failures.extend(results.error.iter().map(|error| format!("Failed: {}: {error}", results.scenario)));
        caveats.extend(results.skipped.iter().map(|(peer, reason)| format!("Skipped {peer}: {reason}.")));
        if !results.limits.is_empty() {
            caveats.insert(format!("Ran under limits, as in a container: {}.", results.limits.join(", ")));
        }
        if !results.is_meaningful() {
            caveats.insert("Figures of a smoke run or a debug build are meaningless.".to_owned());
        }
    }

    // The headline reads like "11 of 12 scenarios completed, against Kafka 4.4.0."
    let against = match kafka_version(all.iter().copied()) {
        Some(version) => format!(", against Kafka {version}"),
        None => String::new(),
    };
    let total = all.len();
    let completed = total - failures.len();
    let headline = format!("{completed} of {total} scenarios completed{against}.");
    [headline].into_iter().chain(failures).chain(caveats).collect()
}
