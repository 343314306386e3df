//! The result format: one `SCENARIO.json` per scenario, with every sample.
//!
//! A *case* is one measured operation, with a sample for each *round*. A *ratio* compares a case with another case, its
//! *baseline*.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::unit::Unit;
use crate::error::{BenchError, Outcome};
use crate::facts::Facts;
use crate::page_cache::NO_EVICTION;
use crate::statistics::{Bounds, MedianRatio, Spread};

/// The version of this format.
const FORMAT: u32 = 2;

/// The measurements of one scenario.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Results {
    format: u32,
    /// The scenario's name.
    pub scenario: String,
    /// `smoke`, `default`, `full`, or `custom` for `--log-dir` and the flags of `bench steady`.
    pub size: String,
    /// The hardware and build.
    pub machine: Facts,
    /// The restrictions that the scenario ran under, such as a container's seccomp filter.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) limits: Vec<String>,
    /// The CPU path of replay.
    pub cpu_path: String,
    /// Wall time of the scenario with its setup, in seconds.
    pub seconds: f64,
    /// The cause, if the scenario failed.
    pub error: Option<String>,
    /// Sizes and settings.
    pub notes: Vec<String>,
    /// Peers and cases that were skipped, with the reason.
    pub skipped: BTreeMap<String, String>,
    /// Measured cases, in the order of their first sample.
    pub cases: Vec<Case>,
    /// Comparisons between cases.
    pub ratios: Vec<Ratio>,
    /// Latency distributions over all rounds.
    pub latencies: Vec<Latency>,
    /// Values over time, from the last round.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) timelines: Vec<Timeline>,
}

/// One line in a chart over the time of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Timeline {
    /// The chart's title.
    pub(crate) name: String,
    /// The line's name in the chart's legend.
    pub(crate) line: String,
    pub(crate) unit: Unit,
    /// The end of each interval in seconds, and its value.
    pub(crate) points: Vec<(f64, f64)>,
}

/// The samples of one operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Case {
    /// The operation.
    pub name: String,
    /// The unit of the samples.
    pub unit: Unit,
    /// One value per round.
    pub samples: Vec<f64>,
    /// Rounds measured under the wrong conditions, with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub invalid: BTreeMap<usize, String>,
    /// The case's position in a line chart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<Point>,
}

/// A position in a line chart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Point {
    /// The chart's title.
    pub chart: String,
    /// The label of the x axis.
    pub x_label: String,
    /// The line's name.
    pub line: String,
    /// The x value.
    pub x: f64,
}

impl Case {
    /// Draws the median of this case at `x` on a line of a chart.
    pub fn plot(&mut self, chart: &str, x_label: &str, line: &str, x: f64) {
        self.point = Some(Point { chart: chart.into(), x_label: x_label.into(), line: line.into(), x });
    }

    /// Returns the valid samples with their rounds.
    pub fn valid(&self) -> impl Iterator<Item = (usize, f64)> {
        self.samples.iter().copied().enumerate().filter(|(round, _)| !self.invalid.contains_key(round))
    }

    /// Whether the case needs a cold cache, which its file system cannot have.
    pub(crate) fn is_skipped(&self) -> bool {
        self.valid().next().is_none() && self.invalid.values().any(|reason| reason == NO_EVICTION)
    }

    /// Returns the valid samples.
    pub(crate) fn valid_values(&self) -> Vec<f64> {
        self.valid().map(|(_, value)| value).collect()
    }

    /// Returns the spread of the valid samples.
    pub fn spread(&self) -> Option<Spread> {
        Spread::of(self.valid_values())
    }
}

/// A comparison of a case with its baseline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Ratio {
    /// The case's name.
    pub case: String,
    /// The baseline's name.
    pub baseline: String,
    /// A cost is case / baseline, and its targets are maximums. A speedup's targets are minimums.
    pub is_cost: bool,
    /// The target that must be met.
    pub required: Option<f64>,
    /// The target to aim for.
    pub goal: Option<f64>,
    /// Whether all samples of one case were taken before those of the other, so that they cannot be paired by round.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_sequential: bool,
}

/// The position of a ratio relative to its targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// The required target is missed.
    Missed,
    /// The required target is met.
    Met,
    /// The goal is met.
    Goal,
}

impl Ratio {
    /// Declares a speedup without targets.
    pub(crate) fn new(case: String, baseline: String) -> Self {
        Self { case, baseline, is_cost: false, required: None, goal: None, is_sequential: false }
    }

    /// Whether both cases have a sample of each round.
    fn is_paired(&self, case: &Case, baseline: &Case) -> bool {
        !self.is_sequential && case.samples.len() == baseline.samples.len()
    }

    /// Whether the ratio is the case over its baseline. A speedup of times or sizes is the baseline over the case.
    fn divides_by_baseline(&self, case: &Case) -> bool {
        self.is_cost || case.unit.is_rate()
    }

    /// Sets the target that must be met.
    pub fn required(&mut self, target: f64) -> &mut Self {
        self.required = Some(target);
        self
    }

    /// Sets the target to aim for.
    pub fn goal(&mut self, target: f64) -> &mut Self {
        self.goal = Some(target);
        self
    }

    /// Checks a measured ratio against the targets.
    pub fn status(&self, value: f64) -> Option<Status> {
        let meets = |target: f64| if self.is_cost { value <= target } else { value >= target };
        if self.goal.is_some_and(meets) {
            return Some(Status::Goal);
        }
        self.required.map(|target| if meets(target) { Status::Met } else { Status::Missed })
    }
}

/// Percentiles of an HDR histogram with three significant digits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Latency {
    /// The operation.
    pub name: String,
    /// Number of operations.
    pub count: u64,
    /// Seconds at each of [`Self::PERCENTILES`].
    pub seconds: [f64; 6],
}

impl Latency {
    /// The stored percentiles.
    pub const PERCENTILES: [f64; 6] = [50.0, 90.0, 99.0, 99.9, 99.99, 100.0];
}

impl Results {
    pub(crate) fn new(scenario: &str) -> Self {
        Self { format: FORMAT, scenario: scenario.to_owned(), ..Self::default() }
    }

    /// Whether the size and build give figures that can be checked against targets.
    pub fn is_meaningful(&self) -> bool {
        self.size != "smoke" && self.machine.build == "release"
    }

    /// Fails if a case that could have run has no valid sample.
    pub(crate) fn check_measured(&self) -> Outcome {
        let mut unmeasured =
            self.cases.iter().filter(|case| case.valid().next().is_none() && !case.is_skipped());
        let Some(first) = unmeasured.next() else { return Ok(()) };

        let reason = first.invalid.values().next().map_or("it has not run", String::as_str);
        let others = match unmeasured.count() {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        Err(format!("the case \"{}\"{others} has no valid sample: {reason}", first.name).into())
    }

    /// Finds a case by name.
    pub fn case(&self, name: &str) -> Option<&Case> {
        self.cases.iter().find(|case| case.name == name)
    }

    /// Returns the ratio's value in each valid round. If the baseline did not run in the same rounds, each sample of
    /// the case is compared with the baseline's median.
    pub fn ratio_by_round(&self, ratio: &Ratio) -> Vec<f64> {
        let (Some(case), Some(baseline)) = (self.case(&ratio.case), self.case(&ratio.baseline)) else {
            return Vec::new();
        };
        let of_round = |(round, value)| {
            let base = if ratio.is_paired(case, baseline) {
                let (_, of_same_round) = baseline.valid().find(|(other, _)| *other == round)?;
                of_same_round
            } else {
                baseline.spread()?.median
            };
            Some(if ratio.divides_by_baseline(case) { value / base } else { base / value })
        };
        case.valid().filter_map(of_round).filter(|ratio: &f64| ratio.is_finite()).collect()
    }

    /// Returns the spread of a ratio over the valid rounds. If the baseline did not run in the same rounds, the range
    /// covers every pair of samples.
    pub fn spread(&self, ratio: &Ratio) -> Option<Spread> {
        let spread = Spread::of(self.ratio_by_round(ratio))?;
        let case = self.case(&ratio.case)?;
        let baseline = self.case(&ratio.baseline)?;
        if ratio.is_paired(case, baseline) {
            return Some(spread);
        }
        // So far the ratios are against the baseline's median. Widen their range to the baseline's extremes.
        let base = baseline.spread()?;
        let [low, high] = if ratio.divides_by_baseline(case) {
            [base.median / base.max, base.median / base.min]
        } else {
            [base.min / base.median, base.max / base.median]
        };
        let widen = |end: f64, factor: f64| if factor.is_finite() { end * factor } else { end };
        Some(Spread { min: widen(spread.min, low), max: widen(spread.max, high), ..spread })
    }

    /// Returns a ratio's median with its 95% interval, or with its range if either case has too few valid samples.
    pub(crate) fn median_ratio(&self, ratio: &Ratio) -> Option<MedianRatio> {
        let case = self.case(&ratio.case)?;
        let baseline = self.case(&ratio.baseline)?;
        if ratio.is_paired(case, baseline) {
            return MedianRatio::of_rounds(self.ratio_by_round(ratio));
        }

        // The samples cannot be paired, so compare them as two independent groups.
        let own = case.valid_values();
        let other = baseline.valid_values();
        let of_groups = if ratio.divides_by_baseline(case) {
            MedianRatio::of_groups(&own, &other)?
        } else {
            MedianRatio::of_groups(&other, &own)?
        };
        match of_groups.bounds {
            Bounds::Interval => Some(of_groups),
            // There are too few samples for an interval. Use the quotient of the two cases' medians then, because a
            // reader can check it against the printed figures.
            Bounds::Range { .. } => {
                Some(MedianRatio::of_range(self.spread(ratio)?, [own.len(), other.len()]))
            }
        }
    }

    /// Reads a result file.
    pub fn read(path: &Path) -> Outcome<Self> {
        let name = path.to_string_lossy();
        let bytes = fs::read(path).map_err(BenchError::io("read", path))?;
        let json: serde_json::Value = serde_json::from_slice(&bytes).map_err(BenchError::content(&*name))?;
        if json["format"] != FORMAT {
            return Err(format!(
                "{name} is not in result format {FORMAT}; measure it again with `bench all`"
            )
            .into());
        }
        Ok(serde_json::from_value(json).map_err(BenchError::content(name))?)
    }

    /// Replaces a result file atomically.
    pub fn write(&self, path: &Path) -> Outcome {
        // One line per case keeps diffs readable.
        let text = serde_json::to_string(self)?
            .replace("{\"name\":", "\n{\"name\":")
            .replace("{\"case\":", "\n{\"case\":");
        let staged = path.with_extension("part");
        fs::write(&staged, text + "\n")
            .and_then(|()| fs::rename(&staged, path))
            .map_err(BenchError::io("write", path))?;
        Ok(())
    }
}
