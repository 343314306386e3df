//! Reads the results in a directory, describes the conditions of their measurement, and charts the load times.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use redrive_tools::html::{self, Axis, Bars, Color};

use crate::scenarios::ALL;
use crate::suite::{Benchmark, Outcome, Results};

/// The bars of the load time chart: a case of the scenario `replay`, and its label. All use the same log.
const LOADS: [[&str; 2]; 6] = [
    ["Kafka, first load", "Kafka, first load"],
    ["Kafka, warm JVM", "Kafka, warm JVM"],
    ["HashMap loader", "plain HashMap loader in Rust"],
    ["redrive, 1 thread, every id in a map", "redrive, every id in a map on 1 thread"],
    ["redrive, 1 thread, every id decoded", "redrive, every id decoded on 1 thread"],
    ["redrive, 1 thread", "redrive, index only on 1 thread"],
];

/// The results in an output directory of `bench all`, in the order of the scenarios.
#[derive(Debug)]
pub struct ResultSet(pub(super) Vec<(&'static Benchmark, Results)>);

impl ResultSet {
    /// Reads every `SCENARIO.json` in a directory.
    pub fn read(dir: &Path) -> Outcome<Self> {
        let mut set = Vec::new();
        for benchmark in ALL {
            let path = dir.join(benchmark.name).with_extension("json");
            if path.exists() {
                set.push((benchmark, Results::read(&path)?));
            }
        }
        if set.is_empty() {
            return Err(
                format!("{} has no results; write some with `bench all --out DIR`", dir.display()).into()
            );
        }
        Ok(Self(set))
    }

    /// Returns the results of each scenario.
    pub fn iter(&self) -> impl Iterator<Item = &Results> {
        self.0.iter().map(|(_, results)| results)
    }

    pub(super) fn get(&self, scenario: &str) -> Option<&Results> {
        self.iter().find(|results| results.scenario == scenario)
    }

    /// Describes the most common hardware, size and commit, and then how the other scenarios differ from them.
    pub(super) fn conditions(&self) -> String {
        let mut by_conditions: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for results in self.iter() {
            by_conditions.entry(conditions_of(results)).or_default().push(format!("`{}`", results.scenario));
        }

        // The largest group of scenarios defines the usual conditions.
        let mut groups = Vec::from_iter(by_conditions);
        groups.sort_by_key(|(_, scenarios)| Reverse(scenarios.len()));
        let Some(((usual, _), others)) = groups.split_first() else { return String::new() };
        // An exception reads like "`replay` and `server` ran at full size and at commit 1234567".
        let exceptions = Vec::from_iter(others.iter().map(|(conditions, scenarios)| {
            let differences = conditions.iter().filter(|condition| !usual.contains(condition));
            format!("{} ran {}", listed(scenarios), listed(&Vec::from_iter(differences.cloned())))
        }));

        let usual = listed(usual);
        match &exceptions[..] {
            [] => format!("Measured {usual}."),
            [exception] => format!("Measured {usual}. Only {exception}."),
            _ => format!("Measured {usual}. Exceptions: {}.", exceptions.join("; ")),
        }
    }

    /// Charts the time until a coordinator can serve, on a linear axis. Empty without a replay result.
    pub(super) fn load_chart(&self) -> Bars {
        let mut bars = Bars::new(Axis::new(html::Unit::Seconds).title("load time"));
        bars.series("redrive", Color::Blue).series("others", Color::Orange);
        for [case, label] in LOADS {
            if let Some(spread) = self.get("replay").and_then(|results| results.case(case)?.spread()) {
                let series = if label.starts_with("redrive") { "redrive" } else { "others" };
                bars.bar(label, series, spread.median, None);
            }
        }
        bars
    }
}

/// The machine, CPU path, size and commit of a run, as phrases.
fn conditions_of(Results { machine, cpu_path, size, .. }: &Results) -> [String; 4] {
    let gib = machine.memory_bytes as f64 / f64::from(1 << 30);
    let disk = machine.file_system.split(' ').next().unwrap_or_default();
    let journal = match machine.has_ext4_journal {
        Some(true) => " with a journal",
        Some(false) => " without a journal",
        None => "",
    };
    [
        format!(
            "on {} ({} logical CPUs, {gib:.0} GiB, {}, {disk}{journal})",
            machine.cpu, machine.processors, machine.kernel
        ),
        format!("with the {cpu_path} CPU path"),
        format!("at {size} size"),
        format!("at commit {}", machine.short_commit()),
    ]
}

/// Joins items as in "a, b and c".
fn listed(items: &[String]) -> String {
    match items.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => items.concat(),
    }
}
