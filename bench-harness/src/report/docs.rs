//! The parts of the docs that are generated from the committed results. `figures.toml` selects the rows.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use redrive_tools::html::Chart;
use redrive_tools::text::counted;
use serde::Deserialize;

use super::comparison::{Comparison, ratios};
use super::set::ResultSet;
use super::tables::kafka_version;
use crate::error::{BenchError, Outcome};
use crate::suite::{KAFKA_SAMPLES_MIN, Ratio, Results, quantity};

const RESULTS: &str = "bench-harness/results";
/// Followed by a block's name and [`NAME_END`].
const BEGIN: &str = "<!-- bench docs: ";
const NAME_END: &str = " -->\n";
const END: &str = "<!-- end -->";

/// A table of `figures.toml`.
#[derive(Deserialize)]
struct Figures {
    columns: Vec<String>,
    rows: Vec<Vec<String>>,
}

/// Returns each generated file of the repository with the contents that it should have.
pub fn generated_files(repository: &Path) -> Outcome<Vec<(PathBuf, String)>> {
    let set = ResultSet::read(&repository.join(RESULTS))?;
    let tables: BTreeMap<String, Figures> = toml::from_str(include_str!("figures.toml"))?;
    let mut files = vec![(repository.join("docs/images/load-time.svg"), set.load_chart().svg(760)?)];
    for page in ["docs/reference/performance.md", "README.md"] {
        let path = repository.join(page);
        let old = fs::read_to_string(&path).map_err(BenchError::io("read", &path))?;
        let new = replace_blocks(&old, |name| match name {
            "conditions" => Some(conditions(&set)),
            _ => Some(markdown(&set, tables.get(name)?)),
        });
        files.push((path, new.map_err(|reason| format!("{page}: {reason}"))?));
    }
    Ok(files)
}

fn replace_blocks(page: &str, block: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let (text, blocks) = page.split_once(BEGIN).ok_or(format!("no line starts with {BEGIN:?}"))?;
    blocks.split(BEGIN).try_fold(text.to_owned(), |text, part| {
        let (name, rest) = part.split_once(NAME_END).unwrap_or((part, ""));
        let block = block(name).ok_or(format!("figures.toml has no table {name:?}"))?;
        let (_, after) = rest.split_once(END).ok_or(format!("add {END} after the block {name:?}"))?;
        Ok(format!("{text}{BEGIN}{name}{NAME_END}\n{block}\n\n{END}{after}"))
    })
}

fn conditions(set: &ResultSet) -> String {
    let kafka = kafka_version(set.iter()).map(|version| format!(" The broker is Kafka {version}."));
    set.conditions() + &other_cpu_paths(set) + &kafka.unwrap_or_default()
}

/// Names the scenarios that did not run on the most common CPU path, and so ran on another machine.
fn other_cpu_paths(set: &ResultSet) -> String {
    let mut by_path: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for results in set.iter() {
        by_path.entry(&results.cpu_path).or_default().push(format!("`{}`", results.scenario));
    }
    let mut paths = Vec::from_iter(by_path);
    paths.sort_by_key(|(_, scenarios)| scenarios.len());
    paths.pop();
    paths.iter().map(|(path, scenarios)| format!(" Only {} ran with {path}.", scenarios.join(", "))).collect()
}

fn markdown(set: &ResultSet, Figures { columns, rows }: &Figures) -> String {
    let line = |cells: &[String]| format!("| {} |", cells.join(" | "));
    let mut lines = vec![line(columns), "|---".repeat(columns.len()) + "|"];
    for row in rows {
        let values = cells(set, &row[1..]).unwrap_or_else(|| vec!["not measured".to_owned()]);
        let run = row.get(1).and_then(|scenario| set.get(scenario)).map(run_conditions).unwrap_or_default();
        let mut cells = [&[row[0].replace("{run}", &run)], &values[..]].concat();
        cells.resize(columns.len(), String::new());
        lines.push(line(&cells));
    }
    lines.join("\n")
}

/// Describes a run in a few words, for a figure that may be quoted alone.
fn run_conditions(results: &Results) -> String {
    let processors = counted(results.machine.processors as u64, "vCPU");
    let size = match &*results.size {
        "full" => "`--full`".to_owned(),
        other => format!("{other} size"),
    };
    format!("{processors} with {}, {size}", results.cpu_path)
}

/// Returns a case's median, and its baseline's median and their ratio if the row names a baseline.
fn cells(set: &ResultSet, row: &[String]) -> Option<Vec<String>> {
    let [scenario, case, rest @ ..] = row else { return None };
    let results = set.get(scenario)?;
    let median = |name| results.case(name).and_then(|case| Some(quantity(case.spread()?.median, case.unit)));
    let [baseline, label @ ..] = rest else { return Some(vec![median(case)?]) };
    // The median of an even number of rounds depends on the direction, so a declared ratio matches the report.
    let declared =
        ratios(results).into_iter().find(|ratio| ratio.case == *case && ratio.baseline == *baseline);
    let ratio = declared.unwrap_or_else(|| Ratio::new(case.clone(), baseline.clone()));
    let comparison = Comparison::measured(results, &ratio)?;
    let mut against = [label, &[median(baseline)?]].concat().join(": ");
    let samples = results.case(baseline)?.valid().count();
    if baseline.contains("Kafka") && samples < KAFKA_SAMPLES_MIN {
        against += &format!(" ({})", counted(samples as u64, "sample"));
    }
    Some(vec![median(case)?, against, comparison.to_string()])
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;

    use super::*;
    use crate::scenarios::ALL;
    use crate::suite::{Bench, Unit};

    /// A result of the first scenario, in which redrive took a second in each of three rounds.
    fn against_kafka(seconds: &[f64]) -> Results {
        let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
        for (case, samples) in [("redrive", &[1.0; 3][..]), ("Kafka", seconds)] {
            for seconds in samples {
                bench.record(case, Unit::Seconds, *seconds);
            }
        }
        let mut results = bench.finish();
        results.scenario = ALL[0].name.to_owned();
        results
    }

    fn last_line(results: Results, label: &str) -> String {
        let row = [label, ALL[0].name, "redrive", "Kafka"].map(String::from).to_vec();
        let figures = Figures { columns: vec![String::new(); 4], rows: vec![row] };
        let table = markdown(&ResultSet(vec![(&ALL[0], results)]), &figures);
        table.lines().last().expect("a row").to_owned()
    }

    #[test]
    fn a_row_discloses_too_few_samples_of_kafka_and_an_unclear_ratio() {
        for (seconds, expected) in [
            (&[4.0][..], "| load | 1 s | 4 s (1 sample) | 4× faster |"),
            (&[3.0, 4.0, 5.0], "| load | 1 s | 4 s | 4× faster (3–5) |"),
            (&[0.5, 4.0, 5.0], "| load | 1 s | 4 s | no clear difference (2× slower to 5× faster) |"),
        ] {
            assert_eq!(last_line(against_kafka(seconds), "load"), expected);
        }
    }

    #[test]
    fn a_label_has_the_conditions_of_its_own_result() {
        for (processors, size, expected) in [
            (2, "full", "| load; 2 vCPUs with avx2, `--full` |"),
            (1, "default", "| load; 1 vCPU with avx2, default size |"),
        ] {
            let mut results = against_kafka(&[4.0]);
            results.machine.processors = processors;
            results.size = size.to_owned();
            results.cpu_path = "avx2".to_owned();
            let line = last_line(results, "load; {run}");
            assert!(line.starts_with(expected), "{line}");
        }
    }

    #[test]
    fn scenarios_from_another_machine_are_named() {
        let set = |paths: [&str; 3]| {
            let results = ["a", "b", "c"].into_iter().zip(paths).map(|(scenario, path)| {
                let mut results = Results::new(scenario);
                results.cpu_path = path.to_owned();
                (&ALL[0], results)
            });
            ResultSet(results.collect())
        };
        assert_eq!(other_cpu_paths(&set(["avx2", "neon", "avx2"])), " Only `b` ran with neon.");
        assert_eq!(other_cpu_paths(&set(["avx2"; 3])), "");
    }

    fn published() -> BTreeMap<String, Figures> {
        toml::from_str(include_str!("figures.toml")).expect("tables")
    }

    #[test]
    fn every_headline_has_its_conditions_and_the_failover_includes_detection() {
        let rows = &published()["headlines"].rows;
        assert!(rows.iter().all(|row| row[0].contains("{run}")));
        let failovers = Vec::from_iter(rows.iter().filter(|row| row[1] == "failover"));
        let [failover] = failovers[..] else { panic!("{failovers:?}") };
        assert!(failover[0].contains("warm standby, detection included"), "{failover:?}");
        assert_eq!(failover[2..], ["redrive, kill to first commit", "Kafka, kill to first commit"]);
    }

    #[test]
    fn no_published_case_needs_an_option_that_is_off_by_default() {
        for row in published().values().flat_map(|figures| &figures.rows) {
            let case = &row[2];
            for option in ["by hash", "counts deferred", "coalesced", "index-driven"] {
                assert!(!case.contains(option), "{row:?}");
            }
            // The server's other cases have Kafka's number of state partitions.
            assert!(row[1] != "server" || case.contains("1 state partition"), "{row:?}");
        }
    }

    #[test]
    fn blocks_are_replaced_and_malformed_ones_are_refused() {
        let replace = |page: &str| replace_blocks(page, |name| (name == "a").then(|| "new".to_owned()));
        let page = "one\n<!-- bench docs: a -->\nold\n<!-- end -->\ntwo\n";
        assert_eq!(replace(page).as_deref(), Ok("one\n<!-- bench docs: a -->\n\nnew\n\n<!-- end -->\ntwo\n"));
        for (from, to, reason) in
            [(": a", ": b", "no table \"b\""), (END, "", "add "), (BEGIN, "", "no line")]
        {
            assert!(replace(&page.replace(from, to)).is_err_and(|error| error.contains(reason)), "{reason}");
        }
    }
}
