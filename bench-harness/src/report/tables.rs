//! The tables and notes of a scenario, which every output format shares.

use std::collections::BTreeSet;

use crate::spread::Spread;
use crate::suite::{Case, Latency, Ratio, Results, Status, Unit, count, figure, quantity, scale};

/// Rows of cells. The first row is the header.
pub(super) type Table = Vec<Vec<String>>;

fn with_range(spread: Spread, (divisor, suffix): (f64, &str)) -> String {
    let [min, median, max] = [spread.min, spread.median, spread.max].map(|value| figure(value / divisor));
    if min == max { median + suffix } else { format!("{median}{suffix} ({min}–{max})") }
}

fn value(case: &Case) -> String {
    case.spread().map_or("invalid".to_owned(), |spread| with_range(spread, scale(spread.median, case.unit)))
}

/// Returns the cells of a ratio: baseline, value and targets.
fn comparison(results: &Results, ratio: &Ratio) -> [String; 3] {
    let spread = results.spread(ratio);
    let (kind, bound) = if ratio.is_cost { ("× the cost", "≤") } else { ("×", "≥") };
    let [of_required, of_goal] =
        match spread.filter(|_| results.is_meaningful()).and_then(|spread| ratio.status(spread.median)) {
            Some(Status::Missed) => [" MISSED", ""],
            Some(Status::Met) => [" met", ""],
            Some(Status::Goal) => [" met"; 2],
            None => [""; 2],
        };
    let required = ratio.required.map(|target| format!("{bound} {target}{of_required}"));
    let goal = ratio.goal.map(|goal| format!("goal {goal}{of_goal}"));
    let baseline =
        results.case(&ratio.baseline).and_then(|case| Some(quantity(case.spread()?.median, case.unit)));
    let value = spread.map_or("invalid".to_owned(), |spread| with_range(spread, (1.0, kind)));
    [
        format!("{}: {}", ratio.baseline, baseline.as_deref().unwrap_or("invalid")),
        value,
        Vec::from_iter(required.into_iter().chain(goal)).join("; "),
    ]
}

/// Returns the table of cases and the table of latencies, without empty columns.
pub(super) fn tables(results: &Results) -> Vec<Table> {
    let mut cases = vec![["case", "result", "against", "ratio", "target"].map(String::from).to_vec()];
    for case in &results.cases {
        let mut own = [case.name.clone(), value(case)];
        for ratio in results.ratios.iter().filter(|ratio| ratio.case == case.name) {
            cases.push([&std::mem::take(&mut own)[..], &comparison(results, ratio)].concat());
        }
        let operation = case.name.strip_suffix(", p50").or(case.name.strip_suffix(", p99"));
        let is_baseline = results.ratios.iter().any(|ratio| ratio.baseline == case.name);
        if !own[0].is_empty()
            && !is_baseline
            && !results.latencies.iter().any(|latency| Some(&*latency.name) == operation)
        {
            cases.push(own.to_vec());
        }
    }
    let last = cases[1..].iter().filter_map(|row| row.iter().rposition(|cell| !cell.is_empty())).max();
    cases.iter_mut().for_each(|row| row.resize(last.unwrap_or(0) + 1, String::new()));

    let percentiles =
        Latency::PERCENTILES.map(|at| if at < 100.0 { format!("p{at}") } else { "max".to_owned() });
    let mut latencies = vec![[&["latency".to_owned(), "samples".to_owned()][..], &percentiles].concat()];
    for latency in &results.latencies {
        let times = latency.seconds.map(|seconds| quantity(seconds, Unit::Seconds));
        latencies.push([&[latency.name.clone(), count(latency.count as f64)][..], &times].concat());
    }
    [cases, latencies].into_iter().filter(|table| table.len() > 1).collect()
}

/// Returns the sentences that follow the tables.
pub(super) fn notes(results: &Results) -> Vec<String> {
    let mut notes = results.notes.clone();
    for Case { name, invalid, samples, .. } in &results.cases {
        let (bad, all) = (invalid.len(), samples.len());
        notes.extend(
            invalid
                .values()
                .next()
                .map(|why| format!("Excluded {bad} of {all} samples of \"{name}\": {why}.")),
        );
    }
    notes.extend(results.skipped.iter().map(|(peer, reason)| format!("Skipped {peer}: {reason}.")));
    notes.extend(results.error.iter().map(|error| format!("FAILED: {error}")));
    notes
}

/// Formats a scenario for a terminal.
pub fn text(results: &Results) -> String {
    let mut lines = vec![format!("== {} ({:.1} s)", results.scenario, results.seconds)];
    for table in tables(results) {
        let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        for row in &table {
            let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}  ", width(column)));
            lines.push(cells.collect::<String>().trim_end().to_owned());
        }
    }
    lines.extend(notes(results));
    (lines.join("\n") + "\n").replace(|c: char| c.is_control() && c != '\n', " ")
}

/// Returns one line on the targets, then one for each missed target, failed scenario and skipped peer.
pub fn summary<'a>(all: impl IntoIterator<Item = &'a Results>) -> Vec<String> {
    let (mut lines, mut caveats, mut required, mut met) = (Vec::new(), BTreeSet::new(), 0, 0);
    let mut scenarios = [0, 0];
    for results in all {
        scenarios[usize::from(results.error.is_some())] += 1;
        let name = &results.scenario;
        lines.extend(results.error.iter().map(|error| format!("Failed: {name}: {error}")));
        caveats.extend(results.skipped.iter().map(|(peer, reason)| format!("Skipped {peer}: {reason}.")));
        if !results.is_meaningful() {
            caveats.insert("Figures of a smoke run or a debug build are meaningless.".to_owned());
            continue;
        } else if results.size == "default" {
            caveats.insert("Targets are set for the sizes of --full.".to_owned());
        }
        for ratio in results.ratios.iter().filter(|ratio| ratio.required.is_some()) {
            required += 1;
            if results.spread(ratio).is_some_and(|spread| ratio.status(spread.median) != Some(Status::Missed))
            {
                met += 1;
            } else {
                let ([_, value, _], baseline) = (comparison(results, ratio), &ratio.baseline);
                let (case, target) = (&ratio.case, ratio.required.unwrap_or_default());
                lines.push(format!(
                    "Missed in {name}: \"{case}\" against \"{baseline}\" is {value}; the target is {target}×."
                ));
            }
        }
    }
    let targets = if required > 0 {
        format!(", and {met} of {required} required targets are met")
    } else {
        String::new()
    };
    let headline =
        format!("{} of {} scenarios completed{targets}.", scenarios[0], scenarios[0] + scenarios[1]);
    [headline].into_iter().chain(lines).chain(caveats).collect()
}
