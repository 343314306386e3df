//! The results in a directory, and their headline figures.

use std::collections::BTreeSet;
use std::path::Path;

use redrive_tools::html::{self, Axis, Bars, Color};

use crate::scenarios::ALL;
use crate::suite::{Benchmark, Outcome, Results};

/// The bars of the load time chart: scenario, case and label. All use the same log.
const LOADS: [[&str; 3]; 6] = [
    ["replay", "Kafka, first load", "Kafka, first load"],
    ["replay", "Kafka, warm JVM", "Kafka, warm JVM"],
    ["replay", "HashMap loader", "plain HashMap loader in Rust"],
    ["replay", "redrive, 1 thread", "redrive, full replay on 1 thread"],
    ["checkpoints", "1 % tail, warm, checkpoints", "redrive, checkpoints, 1% tail, all threads"],
    ["standby", "takeover", "redrive, warm standby, without detection"],
];

/// The results in an output directory of `bench all`, in the order of the scenarios.
#[derive(Debug)]
pub struct ResultSet(pub(super) Vec<(&'static Benchmark, Results)>);

impl ResultSet {
    /// Reads every `SCENARIO.json` in a directory. Files of the single-scenario subcommands are ignored.
    pub fn read(dir: &Path) -> Outcome<Self> {
        let mut set = Vec::new();
        for benchmark in ALL {
            let path = dir.join(benchmark.name).with_extension("json");
            let results = path.exists().then(|| Results::read(&path)).transpose()?;
            set.extend(
                results.filter(|results| !results.scenario.is_empty()).map(|results| (benchmark, results)),
            );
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

    /// Describes the hardware, builds and sizes.
    pub(super) fn conditions(&self) -> String {
        let all = |fact: fn(&Results) -> String| {
            Vec::from_iter(self.iter().map(fact).collect::<BTreeSet<_>>()).join(" and ")
        };
        let machine = all(|Results { machine, .. }| {
            let (gib, disk) =
                (machine.memory_bytes as f64 / f64::from(1 << 30), machine.file_system.split(' ').next());
            format!(
                "{} ({} logical CPUs, {gib:.0} GiB, {}, {})",
                machine.cpu,
                machine.processors,
                machine.kernel,
                disk.unwrap_or_default()
            )
        });
        let (size, cpu) = (all(|results| results.size.clone()), all(|results| results.cpu_path.clone()));
        let commit = all(|results| results.machine.short_commit());
        format!("Measured at {size} size on {machine}, with the {cpu} CPU path, at commit {commit}.")
    }

    /// Charts the time until a coordinator can serve, on a linear axis. Empty without a replay result.
    pub(super) fn load_chart(&self) -> Bars {
        let mut bars = Bars::new(Axis::new(html::Unit::Seconds).title("load time"));
        bars.series("redrive", Color::Blue).series("others", Color::Orange);
        let size = self.get("replay").map(|replay| &replay.size);
        for [scenario, case, label] in LOADS {
            let results = self.get(scenario).filter(|results| Some(&results.size) == size);
            if let Some(spread) = results.and_then(|results| results.case(case)?.spread()) {
                let series = if label.starts_with("redrive") { "redrive" } else { "others" };
                bars.bar(label, series, spread.median, None);
            }
        }
        bars
    }
}
