//! Writes `report.html`: the outcome of the run, the five parts, an index, the charts, tables and notes of each
//! scenario, and the conditions.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use redrive_tools::html::{self, Axis, Lines, Page, Tone};

use super::docs::five_parts;
use super::ratio_chart::ratio_chart;
use super::set::ResultSet;
use super::tables::{TextTable, noise, notes, summary, tables};
use super::timelines;
use crate::error::{BenchError, Outcome};
use crate::statistics::Spread;
use crate::suite::{Results, Unit};

/// Writes `report.html` from the results in `dir`, and returns its path.
pub fn write_html(dir: &Path) -> Outcome<PathBuf> {
    let set = ResultSet::read(dir)?;
    let mut page = Page::new("redrive benchmarks", "Figures are medians, with min–max over the rounds.");

    let lines = summary(set.iter());
    // The first line counts the scenarios. Any further line is a failure or a caveat.
    let tone = if set.iter().any(|results| results.error.is_some()) {
        Tone::Bad
    } else if lines.len() == 1 {
        Tone::Good
    } else {
        Tone::Warning
    };
    page.verdict(tone, &lines[0], "The last section has the machine, the commit and the method.");
    for line in &lines[1..] {
        page.text(line);
    }

    let parts = five_parts(&set)?;
    if parts.len() > 1 {
        add_table(page.heading("The five parts"), &parts);
    }

    page.heading("Index").index();
    if set.get("replay").is_some_and(|replay| !replay.cases.is_empty()) {
        page.heading("Load window").chart("Load times on the same log", &set.load_chart());
    }
    for (benchmark, results) in &set.0 {
        page.heading(benchmark.title).text(&benchmark.about.replace('`', ""));
        timelines::draw(&mut page, &results.timelines);
        if let Some(chart) = ratio_chart(results) {
            page.chart("Ratios to the baselines", &chart);
        }
        line_charts(&mut page, results);
        for table in tables(results) {
            add_table(&mut page, &table);
        }
        page.text(&notes(results).join(" ").replace('`', ""))
            .link("All samples", &format!("{}.json", benchmark.name));
    }

    page.heading("Conditions and method").text(&set.conditions().replace('`', "")).text(
        "A ratio has the 95% confidence interval (CI) of its median. With fewer than six samples there is no interval, \
         and the ratio has their number and its range instead. Only a large difference is then called a difference.",
    );
    if let Some(line) = noise(set.iter()) {
        page.text(&line);
    }

    let path = dir.join("report.html");
    fs::write(&path, page.render()?).map_err(BenchError::io("write", &path))?;
    Ok(path)
}

fn add_table(page: &mut Page, table: &TextTable) {
    let header: Vec<_> = table[0].iter().map(String::as_str).collect();
    page.table(&header, table[1..].iter().cloned());
}

/// The contents of one line chart.
struct ChartLines<'a> {
    /// The unit of the y axis.
    unit: Unit,
    /// The `(x, y)` points of each line, by the line's name.
    lines: BTreeMap<&'a str, Vec<(f64, f64)>>,
}

/// Draws the cases that have a position in a line chart.
fn line_charts(page: &mut Page, results: &Results) {
    // The key is a chart's title and x label.
    let mut charts = BTreeMap::new();
    for case in &results.cases {
        if let (Some(point), Some(spread)) = (&case.point, case.spread()) {
            let empty_chart = ChartLines { unit: case.unit, lines: BTreeMap::new() };
            let chart = charts.entry((&point.chart, &point.x_label)).or_insert(empty_chart);
            chart.lines.entry(point.line.as_str()).or_default().push((point.x, spread.median));
        }
    }

    for ((title, x_label), ChartLines { unit, lines }) in charts {
        // Use logarithmic axes if the x values span more than a factor of 20.
        let x_spread = Spread::of(lines.values().flatten().map(|(x, _)| *x));
        let is_wide = x_spread.is_some_and(|x| x.min > 0.0 && x.max > 20.0 * x.min);
        let axes = [Axis::new(html::Unit::Count).title(x_label), Axis::new(unit.in_charts()).title(title)];
        let [x, y] = if is_wide { axes.map(Axis::log) } else { axes };
        let mut chart = Lines::new(x, y);

        // Put redrive's lines first. The first line is drawn in blue, which is redrive's colour in the other charts.
        let (ours, others): (Vec<_>, Vec<_>) =
            lines.into_iter().partition(|(name, _)| name.starts_with("redrive"));
        for (name, points) in ours.into_iter().chain(others) {
            chart.line(name, points);
        }
        page.chart(&format!("{title} by {x_label}"), &chart);
    }
}
