//! Generates the parts of the docs that show the committed results: the load time chart, and the *blocks* between
//! marker comments in some pages.
//!
//! `figures.toml` defines the rows of each block. A row is a list of strings: its label, the scenario, the case, and
//! optionally the baseline and the baseline's label.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use redrive_tools::html::Chart;
use redrive_tools::text::counted;
use serde::Deserialize;

use super::comparison::{Comparison, ratios, rounded};
use super::set::ResultSet;
use super::tables::{TextTable, aligned, kafka_version};
use crate::error::{BenchError, Outcome};
use crate::scenarios::ALL;
use crate::suite::{Ratio, Results, figure, quantity};

const RESULTS: &str = "bench-harness/results";
const LOAD_CHART: &str = "docs/images/load-time.svg";
/// The pages that have generated blocks.
const PAGES: [&str; 3] = ["docs/design/replay.md", "docs/reference/performance.md", "README.md"];

/// Starts a block. The block's name and [`NAME_END`] follow.
const BEGIN: &str = "<!-- bench docs: ";
const NAME_END: &str = " -->\n";
const END: &str = "<!-- end -->";
const NOT_MEASURED: &str = "not measured";
/// Follows a ratio that [disagrees with](Comparison::disagrees_with) the medians in its row.
const DAGGER: &str = "†";
const DAGGER_NOTE: &str = "Dividing the row's two medians gives another figure, because the samples vary. The ratio \
                           compares the samples in pairs, and is the median of those comparisons.";

// The positions of the strings in a row.
const LABEL: usize = 0;
const SCENARIO: usize = 1;
const CASE: usize = 2;
const BASELINE: usize = 3;

/// A block of `figures.toml`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Figures {
    /// The column titles of a table. A block without any is running text.
    columns: Vec<String>,
    rows: Vec<Vec<String>>,
    /// Whether a row consists of its label alone. In the label, ` | ` then separates the cells, and placeholders stand
    /// for the figures.
    is_prose: bool,
    /// Whether a line below the table links to the raw results.
    links_results: bool,
    /// The engines to show side by side. If there are any, a row has no ratio. It has a column for each subject, which
    /// shows the case named `SUBJECT, CASE`.
    subjects: Vec<String>,
    /// Whether ratios are rounded, and have no samples or bounds. Another block must then have those.
    has_brief_ratios: bool,
    /// Whether each row compares its case with `CASE, Kafka` and with `CASE, floor`. A fourth string in a row replaces
    /// the comparison with Kafka.
    has_sides: bool,
}

/// Returns each generated file of the repository with the contents that it should have.
pub fn generated_files(repository: &Path) -> Outcome<Vec<(PathBuf, String)>> {
    let mut set = ResultSet::read(&repository.join(RESULTS))?;
    let blocks = figures()?;
    let chart_width = 760;
    let mut files = vec![(repository.join(LOAD_CHART), set.load_chart().svg(chart_width)?)];

    // Keep only the scenarios that some row uses, so that the "conditions" block describes only their runs.
    let rows = || blocks.values().flat_map(|figures| &figures.rows);
    set.0.retain(|(_, results)| rows().any(|row| row[SCENARIO] == results.scenario));

    for page in PAGES {
        let path = repository.join(page);
        let old = fs::read_to_string(&path).map_err(BenchError::io("read", &path))?;
        let new = replace_blocks(&old, |name| match name {
            "conditions" => Some(conditions(&set)),
            _ => Some(markdown(&set, blocks.get(name)?, page)),
        });
        files.push((path, new.map_err(|reason| format!("{page}: {reason}"))?));
    }
    Ok(files)
}

/// Replaces the contents of each block of a page by what `contents_of` returns for its name.
fn replace_blocks(page: &str, contents_of: impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let (before, blocks) = page.split_once(BEGIN).ok_or(format!("no line starts with {BEGIN:?}"))?;
    let mut text = before.to_owned();
    for part in blocks.split(BEGIN) {
        let (name, rest) = part.split_once(NAME_END).unwrap_or((part, ""));
        let block = contents_of(name).ok_or(format!("figures.toml has no table {name:?}"))?;
        let (_, after) = rest.split_once(END).ok_or(format!("add {END} after the block {name:?}"))?;
        text += &format!("{BEGIN}{name}{NAME_END}\n{block}\n\n{END}{after}");
    }
    Ok(text)
}

fn conditions(set: &ResultSet) -> String {
    let kafka = kafka_version(set.iter()).map(|version| format!(" The broker is Kafka {version}."));
    set.conditions() + &kafka.unwrap_or_default()
}

/// Formats the README's table of headlines for a terminal, with the figures of one run.
pub fn headlines(all: &[Results]) -> Outcome<String> {
    let with_benchmark = |results: &Results| {
        let benchmark = ALL.iter().find(|benchmark| benchmark.name == results.scenario)?;
        Some((benchmark, results.clone()))
    };
    let set = ResultSet(all.iter().filter_map(with_benchmark).collect());
    let figures = figures()?.remove("headlines").ok_or("figures.toml has no headlines")?;

    // A terminal has no other page for the samples and ranges.
    let table = table(&set, &Figures { has_brief_ratios: false, ..figures });
    Ok(aligned(&table) + &footnote(&table))
}

/// Returns the README's table of the five parts as plain text, without the rows that the results lack.
pub(super) fn five_parts(set: &ResultSet) -> Outcome<TextTable> {
    let mut figures = figures()?.remove("parts").ok_or("figures.toml has no parts")?;
    let mut rows = std::mem::take(&mut figures.rows);
    rows.retain(|row| measured_cells(set, &figures, row).is_some());

    let mut table = table(set, &Figures { rows, ..figures });
    for cell in table.iter_mut().flatten() {
        *cell = cell.replace(['`', '*'], "");
    }
    Ok(table)
}

/// Returns the paragraph that explains a table's daggers, which is empty if it has none.
fn footnote(table: &TextTable) -> String {
    let has_dagger = table.iter().flatten().any(|cell| cell.ends_with(DAGGER));
    if has_dagger { format!("\n\n{DAGGER} {DAGGER_NOTE}") } else { String::new() }
}

fn figures() -> Outcome<BTreeMap<String, Figures>> {
    Ok(toml::from_str(include_str!("figures.toml"))?)
}

/// Returns the column titles, and then the rows.
fn table(set: &ResultSet, figures: &Figures) -> TextTable {
    let mut table = vec![figures.columns.clone()];
    for row in &figures.rows {
        let label = label(set, row);
        let mut cells = match measured_cells(set, figures, row) {
            Some(cells) => cells,
            None => vec![label.unwrap_or_else(|| row[LABEL].clone()), NOT_MEASURED.to_owned()],
        };
        // A block of running text has no columns, and keeps one cell of each row.
        cells.resize(figures.columns.len().max(1), String::new());
        table.push(cells);
    }
    table
}

/// Returns the cells of a row, or `None` if the results lack its case or a case that its label quotes.
fn measured_cells(set: &ResultSet, figures: &Figures, row: &[String]) -> Option<Vec<String>> {
    let label = label(set, row)?;
    if figures.is_prose {
        return Some(label.split(" | ").map(str::to_owned).collect());
    }
    let values = match &figures.subjects[..] {
        [] if figures.has_sides => against_sides(set, figures, &row[SCENARIO..])?,
        [] => against_baseline(set, figures, &row[SCENARIO..])?,
        subjects => side_by_side(set, subjects, &row[SCENARIO..])?,
    };
    Some([vec![label], values].concat())
}

/// Formats a block for `page`, which is a path in the repository.
fn markdown(set: &ResultSet, figures: &Figures, page: &str) -> String {
    let table = table(set, figures);
    if figures.columns.is_empty() {
        return table.concat().join(" ");
    }

    let mut lines = Vec::from_iter(table.iter().map(|cells| format!("| {} |", cells.join(" | "))));
    lines.insert(1, "|---".repeat(figures.columns.len()) + "|");
    if figures.links_results {
        lines.extend([String::new(), result_links(set, &figures.rows, page)]);
    }
    lines.join("\n") + &footnote(&table)
}

/// Links from `page` to the result files behind a table's rows.
fn result_links(set: &ResultSet, rows: &[Vec<String>], page: &str) -> String {
    let to_top = "../".repeat(page.matches('/').count());
    let scenarios = set.iter().map(|results| &results.scenario);
    let used = scenarios.filter(|scenario| rows.iter().any(|row| row[SCENARIO] == **scenario));
    let links = used.map(|scenario| format!("[`{scenario}`]({to_top}{RESULTS}/{scenario}.json)"));
    format!("Raw results: {}.", Vec::from_iter(links).join(", "))
}

/// Returns a row's label with its placeholders filled in, or `None` if the results lack a figure.
///
/// `{value}` and `{samples}` are the median and the number of samples of the row's case. `{ratio}` compares that case
/// with the row's baseline, and `{quotient}` only divides their medians. `{all threads}` is the machine's number of
/// threads, with that word. Any other name in braces is a case, and stands for its median.
fn label(set: &ResultSet, row: &[String]) -> Option<String> {
    let mut parts = row[LABEL].split('{');
    let mut label = parts.next()?.to_owned();
    for part in parts {
        let (placeholder, after) = part.split_once('}')?;
        let results = set.get(&row[SCENARIO])?;
        label += &match placeholder {
            "value" => median(results, &row[CASE])?,
            "all threads" => counted(results.machine.processors as u64, "thread"),
            "samples" => results.case(&row[CASE])?.valid().count().to_string(),
            "ratio" => comparison(results, &row[CASE], row.get(BASELINE)?)?.brief(),
            "quotient" => figure(rounded(speedup_of_medians(results, &row[CASE], row.get(BASELINE)?)?)),
            case => median(results, case)?,
        };
        label += after;
    }
    Some(label)
}

fn median(results: &Results, case: &str) -> Option<String> {
    let case = results.case(case)?;
    Some(quantity(case.spread()?.median, case.unit))
}

/// Returns how many times better the median of `case` is than that of `baseline`.
fn speedup_of_medians(results: &Results, case: &str, baseline: &str) -> Option<f64> {
    let case = results.case(case)?;
    let quotient = case.spread()?.median / results.case(baseline)?.spread()?.median;
    Some(if case.unit.is_rate() { quotient } else { quotient.recip() })
}

fn comparison(results: &Results, case: &str, baseline: &str) -> Option<Comparison> {
    // Prefer the ratio as the scenario declared it. With an even number of rounds, the median of the inverse ratio is
    // slightly different, and would not match the report.
    let declared = ratios(results).into_iter().find(|ratio| ratio.case == case && ratio.baseline == baseline);
    let ratio = declared.unwrap_or_else(|| Ratio::new(case.to_owned(), baseline.to_owned()));
    Comparison::measured(results, &ratio)
}

/// Returns the median of a case for each subject. `row` is without its label.
fn side_by_side(set: &ResultSet, subjects: &[String], row: &[String]) -> Option<Vec<String>> {
    let [scenario, case] = row else { return None };
    let results = set.get(scenario)?;
    let medians = subjects.iter().map(|subject| median(results, &format!("{subject}, {case}")));
    Some(medians.map(|median| median.unwrap_or_else(|| NOT_MEASURED.to_owned())).collect())
}

/// Returns the cell with a case's median. If the row names a baseline, the baseline's median and the ratio follow as
/// two more cells. `row` is without its label.
fn against_baseline(set: &ResultSet, figures: &Figures, row: &[String]) -> Option<Vec<String>> {
    let [scenario, case, rest @ ..] = row else { return None };
    let results = set.get(scenario)?;
    let case_median = median(results, case)?;

    let [baseline, baseline_label @ ..] = rest else { return Some(vec![case_median]) };
    let Some(baseline_median) = median(results, baseline) else {
        return Some(vec![case_median, NOT_MEASURED.to_owned()]);
    };
    let comparison = comparison(results, case, baseline)?;

    let mut ratio_cell = if figures.has_brief_ratios { comparison.brief() } else { comparison.to_string() };
    if comparison.disagrees_with(speedup_of_medians(results, case, baseline)?) {
        ratio_cell += &format!(" {DAGGER}");
    }

    // The cell is "LABEL: MEDIAN", or only the median if the baseline has no label.
    let baseline_cell = [baseline_label, &[baseline_median]].concat().join(": ");
    Some(vec![case_median, baseline_cell, ratio_cell])
}

/// Returns a case's median, and then the median and the ratio of Kafka and of the floor. `row` is without its label.
fn against_sides(set: &ResultSet, figures: &Figures, row: &[String]) -> Option<Vec<String>> {
    let [scenario, case, instead_of_kafka @ ..] = row else { return None };
    let against =
        |side| against_baseline(set, figures, &[scenario.clone(), case.clone(), format!("{case}, {side}")]);
    let [own, floor, floor_ratio] = <[String; 3]>::try_from(against("floor")?).ok()?;

    let mut kafka =
        if instead_of_kafka.is_empty() { against("Kafka")?.split_off(1) } else { instead_of_kafka.to_vec() };
    kafka.resize(2, String::new());
    Some([vec![own], kafka, vec![floor, floor_ratio]].concat())
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;

    use super::*;
    use crate::scenarios::HEADLINES;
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

    fn one_row(label: &str) -> Figures {
        let row = [label, ALL[0].name, "redrive", "Kafka"].map(String::from).to_vec();
        Figures { columns: vec![String::new(); 4], rows: vec![row], ..Figures::default() }
    }

    fn last_line(results: Results, figures: &Figures) -> String {
        let table = markdown(&ResultSet(vec![(&ALL[0], results)]), figures, "README.md");
        table.lines().last().expect("a row").to_owned()
    }

    #[test]
    fn a_row_discloses_too_few_samples_of_kafka_and_an_unclear_ratio() {
        for (seconds, expected) in [
            (&[4.0][..], "| load | 1 s | 4 s | 4× faster (3 and 1 samples) |"),
            (&[3.0, 4.0, 5.0], "| load | 1 s | 4 s | 4× faster (3 samples, range 3–5) |"),
            (
                &[0.5, 4.0, 5.0],
                "| load | 1 s | 4 s | no clear difference (3 samples, range 2× slower to 5× faster) |",
            ),
        ] {
            assert_eq!(last_line(against_kafka(seconds), &one_row("load")), expected);
        }
    }

    #[test]
    fn a_brief_ratio_is_rounded_and_has_no_samples() {
        let figures = Figures { has_brief_ratios: true, ..one_row("load") };
        for (seconds, expected) in [
            ([20.0, 25.3, 30.0], "| load | 1 s | 25.3 s | 25× faster |"),
            ([3.0, 3.76, 5.0], "| load | 1 s | 3.76 s | 3.8× faster |"),
            ([0.5, 4.0, 5.0], "| load | 1 s | 4 s | no clear difference |"),
        ] {
            assert_eq!(last_line(against_kafka(&seconds), &figures), expected);
        }
    }

    #[test]
    fn a_ratio_that_differs_from_the_quotient_of_its_medians_gets_a_footnote() {
        // Each list has the seconds of both sides in nine rounds. A dagger appears in the row and in its footnote.
        let steady = [[100.0, 400.0]; 9].to_vec();
        let a_fifth_off = [[50.0, 250.0], [100.0, 400.0], [200.0, 1000.0]].repeat(3);
        let mut just_outside = [[50.0, 200.0], [200.0, 800.0]].repeat(4);
        just_outside.push([100.0, 420.0]);

        for (rounds, expected) in [(steady, 0), (a_fifth_off, 2), (just_outside, 2)] {
            for names in [["redrive", "Kafka"], ["Kafka", "redrive"]] {
                let mut bench = Bench::standalone(Path::new("."), NonZero::<u32>::MIN);
                for seconds in &rounds {
                    bench.pair(names, Unit::Seconds, *seconds);
                }
                let mut results = bench.finish();
                results.scenario = ALL[0].name.to_owned();

                let table = markdown(&ResultSet(vec![(&ALL[0], results)]), &one_row("load"), "README.md");
                assert_eq!(table.matches('†').count(), expected, "{table}");
            }
        }
    }

    #[test]
    fn a_label_quotes_the_median_of_a_case() {
        for (figures, expected) in [
            (one_row("in {redrive} flat"), "| in 1 s flat | 1 s | 4 s | 4× faster (3 samples) |"),
            (one_row("{redrive} of {Kafka}"), "| 1 s of 4 s | 1 s | 4 s | 4× faster (3 samples) |"),
            (one_row("{unknown}"), "| {unknown} | not measured |  |  |"),
        ] {
            assert_eq!(last_line(against_kafka(&[4.0; 3]), &figures), expected);
        }
    }

    #[test]
    fn a_prose_block_is_a_sentence_or_a_table_of_its_labels() {
        let prose = |label, columns| Figures {
            is_prose: true,
            columns: vec![String::new(); columns],
            ..one_row(label)
        };
        for (figures, expected) in [
            (prose("It takes {value}: {ratio}.", 0), "It takes 1 s: 4× faster."),
            (prose("load | {value} | {samples}", 3), "| load | 1 s | 3 |"),
        ] {
            assert_eq!(last_line(against_kafka(&[4.0]), &figures), expected);
        }
    }

    #[test]
    fn a_table_links_from_its_page_to_the_results_that_it_uses() {
        let set = ResultSet(Vec::from(["a", "b", "c"].map(|scenario| (&ALL[0], Results::new(scenario)))));
        let rows = ["a", "b", "b"].map(|scenario| vec![String::new(), scenario.to_owned()]);
        assert_eq!(
            result_links(&set, &rows, "docs/page.md"),
            "Raw results: [`a`](../bench-harness/results/a.json), [`b`](../bench-harness/results/b.json)."
        );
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
        assert!(
            conditions(&set(["avx2", "neon", "avx2"])).ends_with(". Only `b` ran with the neon CPU path.")
        );
        assert!(!conditions(&set(["avx2"; 3])).contains("Only"));
    }

    #[test]
    fn results_from_several_commits_name_each_commit_once() {
        let runs = ["a", "b", "c", "d", "e", "f"].into_iter().zip(["1", "2", "2", "3", "3", "3"]);
        let set = ResultSet(Vec::from_iter(runs.map(|(scenario, commit)| {
            let mut results = Results::new(scenario);
            results.size = "full".to_owned();
            results.machine.commit = commit.to_owned();
            (&ALL[0], results)
        })));
        let text = conditions(&set);
        let end =
            "at full size and at commit 3. Exceptions: `b` and `c` ran at commit 2; `a` ran at commit 1.";
        assert!(text.ends_with(end), "{text}");
    }

    fn published() -> BTreeMap<String, Figures> {
        toml::from_str(include_str!("figures.toml")).expect("tables")
    }

    #[test]
    fn the_four_short_headlines_come_from_their_command_and_disclose_the_timeout() {
        let Figures { rows, links_results, .. } = &published()["headlines"];
        assert!(*links_results);
        assert!(rows.len() <= 4, "the README has at most four headlines");
        for row in rows {
            assert!(HEADLINES.iter().any(|benchmark| benchmark.name == row[1]), "{row:?}");
            assert!(row[0].split(' ').count() <= 8, "{row:?}");
        }
        let failover = rows.iter().find(|row| row[1] == "failover").expect("a failover");
        assert!(failover[0].contains("{timeout} timeouts"), "{failover:?}");
        assert_eq!(failover[2], "redrive, kill to first commit");
    }

    #[test]
    fn only_the_servers_restarts_are_compared_with_kafkas() {
        let tables = published();
        let rows = tables.values().flat_map(|figures| &figures.rows);
        let is_kafka_restart = |case: &String| case.contains("Kafka") && case.contains("restart");
        let compared = Vec::from_iter(rows.filter(|row| row.get(3).is_some_and(is_kafka_restart)));
        assert!(!compared.is_empty());
        for row in compared {
            assert_eq!(row[2], row[3].replace("Kafka", "server"));
        }
    }

    #[test]
    fn every_published_figure_comes_from_the_default_run() {
        for row in published().values().flat_map(|figures| &figures.rows) {
            assert!(crate::scenarios::PUBLISHED.contains(&row[1].as_str()), "{row:?}");
        }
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
