//! `Bench`, the context in which a scenario measures.
//!
//! A *case* is one measured operation. A scenario runs in *rounds*, and records one sample of each case per round. It
//! also declares *ratios*, each of which compares a case with another case, its *baseline*. A *peer* is another system,
//! such as Kafka, that redrive is compared with.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::num::NonZero;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::results::{Case, Latency, Ratio, Results, Timeline};
use super::rounds::Rounds;
use super::steady_options::SteadyOptions;
use super::unit::Unit;
use crate::error::{BenchError, Outcome};
use crate::facts::{Facts, free_bytes};
use crate::page_cache::NO_EVICTION;
use crate::statistics::MedianRatio;

/// The size of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Size {
    /// Tests the scenarios. The figures are meaningless.
    Smoke,
    /// Sizes that take minutes.
    #[default]
    Default,
    /// The largest sizes.
    Full,
}

impl Size {
    pub(crate) fn pick<T>(self, smoke: T, default: T, full: T) -> T {
        match self {
            Self::Smoke => smoke,
            Self::Default => default,
            Self::Full => full,
        }
    }
}

/// The settings of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Options {
    /// The size.
    pub size: Size,
    /// Overrides the size's number of rounds.
    pub rounds: Option<NonZero<u32>>,
    /// The Kafka version to compare with.
    pub kafka: Option<String>,
    /// Overrides the number of new brokers that load a dataset.
    pub broker_starts: Option<NonZero<u32>>,
    /// A log directory to replay instead of generated ones.
    pub log_dir: Option<PathBuf>,
    /// An old and a new `redrive` executable, for the scenarios `binaries` and `as-used`.
    pub binaries: Option<[PathBuf; 2]>,
    /// The cases of the `steady` scenario.
    #[serde(default)]
    pub steady: SteadyOptions,
    /// The `bench` executable.
    pub program: PathBuf,
    /// The directory for downloads and builds of peers.
    pub cache: PathBuf,
    /// The directory for generated datasets.
    pub(crate) datasets: PathBuf,
    /// The directory for measurements that the scenarios of a run share.
    pub(crate) shared: PathBuf,
    /// The directory for this scenario's temporary files.
    pub(crate) scratch: PathBuf,
    /// The directory for this scenario's temporary files in tmpfs, if the machine has one.
    pub(crate) memory: Option<PathBuf>,
    /// The hardware and build, at the start of the scenario.
    pub(crate) machine: Facts,
}

impl Options {
    /// Returns the value of [`Results::size`].
    pub fn size_name(&self) -> &'static str {
        // The flags of `bench steady` make a run custom, but a smoke run keeps its name.
        let is_resized = self.size != Size::Smoke && self.steady != SteadyOptions::default();
        if self.log_dir.is_some() || is_resized {
            "custom"
        } else {
            self.size.pick("smoke", "default", "full")
        }
    }
}

/// Collects the samples of one scenario.
#[derive(Debug)]
pub struct Bench {
    pub(crate) options: Options,
    results: Results,
    /// The latencies of each operation, over all valid rounds.
    histograms: BTreeMap<String, Histogram<u64>>,
    /// The case of each sample, in the order of recording.
    recorded: Vec<String>,
    /// A reason to exclude the next sample, such as a cold page cache. Recording that sample clears the field.
    pub(crate) invalid: Option<String>,
}

/// Returns the result of `work` and its wall time in seconds.
pub fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let started = Instant::now();
    (work(), started.elapsed().as_secs_f64())
}

/// Returns an empty histogram of nanoseconds, with three significant digits up to 73 minutes.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_max(1 << 42, 3).expect("the bounds are valid")
}

impl Bench {
    pub(crate) fn new(scenario: &str, options: Options) -> Self {
        let mut results = Results::new(scenario);
        results.size = options.size_name().to_owned();
        results.machine = options.machine.clone();
        Self { options, results, histograms: BTreeMap::new(), recorded: Vec::new(), invalid: None }
    }

    /// Creates a context without a runner, which keeps all its files in `dir`.
    #[cfg(test)]
    pub(crate) fn standalone(dir: &Path, rounds: NonZero<u32>) -> Self {
        Self::new(
            "",
            Options {
                rounds: Some(rounds),
                scratch: dir.into(),
                datasets: dir.into(),
                machine: Facts::here(dir),
                ..Options::default()
            },
        )
    }

    /// Picks a value by the size of the run.
    pub fn size<T>(&self, smoke: T, default: T, full: T) -> T {
        self.options.size.pick(smoke, default, full)
    }

    /// Returns the rounds of a comparison: enough for a confidence interval, and then more until `seconds` have passed.
    /// The full size triples that time, and 0 gives only the minimum of rounds. A smoke run has one round. If the user
    /// chose a number of rounds, that number is used.
    pub(crate) fn rounds_within(&self, seconds: u64) -> Rounds {
        match (self.options.rounds, self.options.size) {
            (Some(chosen), _) => Rounds::exactly(chosen.get()),
            (None, Size::Smoke) => Rounds::exactly(1),
            (None, Size::Default) => Rounds::within(Duration::from_secs(seconds)),
            (None, Size::Full) => Rounds::within(Duration::from_secs(3 * seconds)),
        }
    }

    /// Returns just enough rounds for a confidence interval, except in a smoke run or if the user chose a number.
    pub(crate) fn fewest_rounds(&self) -> Rounds {
        self.rounds_within(0)
    }

    /// Returns a fixed number of rounds, for cases that are too slow to reach a confidence interval at the default
    /// size.
    pub fn rounds(&self) -> Range<u32> {
        self.rounds_or(self.size(1, 3, 6))
    }

    /// Returns `default` rounds, unless the user chose a number.
    pub(crate) fn rounds_or(&self, default: u32) -> Range<u32> {
        0..self.options.rounds.map_or(default, NonZero::get)
    }

    /// Returns at most `max` rounds, for slow cases, unless the user chose a number.
    pub fn rounds_up_to(&self, max: u32) -> Range<u32> {
        self.rounds_or(self.rounds().end.min(max))
    }

    /// Returns the number of available processors.
    pub fn threads(&self) -> NonZero<usize> {
        std::thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN)
    }

    /// Creates a temporary directory on the measured disk.
    pub fn temp_dir(&self) -> Outcome<TempDir> {
        let parent = &self.options.scratch;
        Ok(tempfile::tempdir_in(parent).map_err(BenchError::io("create a directory in", parent))?)
    }

    /// Returns a temporary directory in tmpfs, if one has `bytes` free.
    pub fn memory_dir(&self, bytes: u64) -> Option<PathBuf> {
        self.options.memory.clone().filter(|dir| free_bytes(dir) >= bytes)
    }

    /// Records a sample of a case and of its baseline, and reports their [speedup](Self::speedup).
    pub fn pair(&mut self, [case, baseline]: [impl Display; 2], unit: Unit, values: [f64; 2]) -> &mut Ratio {
        self.record(&case, unit, values[0]);
        self.record(&baseline, unit, values[1]);
        self.speedup(case, baseline)
    }

    /// Adds the next round's sample to a case.
    pub fn record(&mut self, case: impl Display, unit: Unit, value: f64) -> &mut Case {
        let name = case.to_string();
        let cases = &mut self.results.cases;
        let existing = cases.iter().position(|case| case.name == name);
        let index = match existing {
            Some(index) => index,
            None => {
                cases.push(Case { name, unit, samples: Vec::new(), invalid: BTreeMap::new(), point: None });
                cases.len() - 1
            }
        };
        let case = &mut cases[index];
        self.recorded.push(case.name.clone());

        // A value that is not finite is invalid too. It is stored as 0, because JSON has no such numbers.
        let round = case.samples.len();
        if let Some(reason) = self.invalid.take() {
            case.invalid.insert(round, reason);
        } else if !value.is_finite() {
            case.invalid.insert(round, format!("measured {value}"));
        }
        case.samples.push(if value.is_finite() { value } else { 0.0 });
        case
    }

    /// Returns a case's sample of a round, unless it is missing or invalid.
    pub(crate) fn valid_sample(&self, case: &str, round: u32) -> Option<f64> {
        self.results.case(case)?.valid().find(|(own, _)| *own == round as usize).map(|(_, value)| value)
    }

    /// Returns a ratio over the rounds so far.
    pub(crate) fn median_ratio(&self, ratio: &Ratio) -> Option<MedianRatio> {
        self.results.median_ratio(ratio)
    }

    /// Adds a round's latencies to a histogram, and records the cases `NAME, p50` and `NAME, p99`.
    pub fn latencies(&mut self, name: impl Display, latencies: impl IntoIterator<Item = Duration>) {
        let mut round = latency_histogram();
        latencies.into_iter().for_each(|latency| round.saturating_record(latency.as_nanos() as u64));
        self.histogram(name, &round);
    }

    /// Like [`Self::latencies`], for a round that is already in a [`latency_histogram`].
    pub(crate) fn histogram(&mut self, name: impl Display, round: &Histogram<u64>) {
        let mut invalid = self.invalid.take();
        if invalid.is_none() && round.is_empty() {
            invalid = Some("no operation ran".to_owned());
        }

        for percentile in [50.0, 99.0] {
            self.invalid.clone_from(&invalid);
            let seconds = round.value_at_percentile(percentile) as f64 / 1e9;
            self.record(format!("{name}, p{percentile}"), Unit::Seconds, seconds);
        }
        if invalid.is_none() {
            *self.histograms.entry(name.to_string()).or_insert_with(latency_histogram) += round;
        }
    }

    /// Adds a line to a chart over time, in place of an earlier round's.
    pub(crate) fn timeline(&mut self, timeline: Timeline) {
        self.results.timelines.retain(|other| other.name != timeline.name || other.line != timeline.line);
        self.results.timelines.push(timeline);
    }

    /// Reports how many times better `case` is than `baseline`. Dropped if either is never recorded.
    pub fn speedup(&mut self, case: impl Display, baseline: impl Display) -> &mut Ratio {
        let case = case.to_string();
        let baseline = baseline.to_string();
        let ratios = &mut self.results.ratios;
        let existing = ratios.iter().position(|ratio| ratio.case == case && ratio.baseline == baseline);
        let index = match existing {
            Some(index) => index,
            None => {
                ratios.push(Ratio::new(case, baseline));
                ratios.len() - 1
            }
        };
        &mut ratios[index]
    }

    /// Reports `case` as a multiple of `baseline`, where less is better.
    pub fn cost(&mut self, case: impl Display, baseline: impl Display) -> &mut Ratio {
        let ratio = self.speedup(case, baseline);
        ratio.is_cost = true;
        ratio
    }

    /// Adds a sentence under the scenario's table.
    pub fn note(&mut self, text: impl Display) {
        let text = text.to_string();
        if !self.results.notes.contains(&text) {
            self.results.notes.push(text);
        }
    }

    /// Reports a peer or a case that cannot be measured.
    pub fn skip(&mut self, peer: impl Display, reason: impl Display) {
        self.results.skipped.insert(peer.to_string(), reason.to_string());
    }

    /// Fails unless two answers are equal.
    pub fn same_answer<T: PartialEq + Debug>(&self, what: impl Display, a: T, b: T) -> Outcome {
        if a == b { Ok(()) } else { Err(format!("the answers differ in {what}: {a:?} and {b:?}").into()) }
    }

    /// Returns a command for this build's `redrive` CLI.
    pub fn redrive(&self) -> Command {
        built_in_cli(&self.options.program)
    }

    /// Returns a command that runs the scenario's [child function](super::Benchmark::child).
    pub fn child(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.options.program);
        command.args(["child", &self.results.scenario, "--"]).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs the child function and parses its output as JSON.
    pub fn in_child<T: DeserializeOwned>(&self, arguments: &[&str]) -> Outcome<T> {
        Ok(serde_json::from_slice(&stdout_of(&mut self.child(arguments))?)?)
    }

    /// Returns the results, without the ratios of cases that were never recorded.
    pub(crate) fn finish(self) -> Results {
        let mut results = self.results;
        if results.cases.iter().any(Case::is_skipped) {
            results.skipped.insert("the cases with a cold cache".to_owned(), NO_EVICTION.to_owned());
        }

        let mut ratios = std::mem::take(&mut results.ratios);
        ratios.retain(|ratio| results.case(&ratio.case).is_some() && results.case(&ratio.baseline).is_some());

        // Samples can be paired by round only if the two cases took turns. They did not if the case has several
        // samples, and all samples of one side were recorded before all samples of the other.
        let first = |case: &String| self.recorded.iter().position(|name| name == case);
        let last = |case: &String| self.recorded.iter().rposition(|name| name == case);
        for ratio in &mut ratios {
            let Ratio { case, baseline, .. } = &*ratio;
            let is_repeated = first(case) < last(case);
            let is_one_after_the_other = last(case) < first(baseline) || last(baseline) < first(case);
            ratio.is_sequential = is_repeated && is_one_after_the_other;
        }
        results.ratios = ratios;

        results.latencies.extend(self.histograms.into_iter().map(|(name, histogram)| Latency {
            name,
            count: histogram.len(),
            seconds: Latency::PERCENTILES.map(|at| histogram.value_at_percentile(at) as f64 / 1e9),
        }));
        results
    }
}

/// Returns a command for the `redrive` CLI inside a `bench` program.
pub(crate) fn built_in_cli(program: &Path) -> Command {
    let mut command = Command::new(program);
    // The first `redrive` is the subcommand of `bench`. The second is the program name that the CLI's parser expects.
    command.args(["redrive", "--", "redrive"]).stdin(Stdio::null());
    command
}

/// Runs a command to its end. A failure carries its standard error.
pub(crate) fn output_of(command: &mut Command) -> Outcome<Output> {
    let output = command.output().map_err(BenchError::io("start", Path::new(command.get_program())))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?} failed ({}): {}", output.status, stderr.trim()).into());
    }
    Ok(output)
}

/// Like [`output_of`], for only the standard output.
pub(crate) fn stdout_of(command: &mut Command) -> Outcome<Vec<u8>> {
    Ok(output_of(command)?.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::Status;

    #[test]
    fn ratios_pair_valid_rounds_and_follow_the_unit() {
        let mut b = Bench::new("test", Options::default());
        for (own, base) in [(1.0, 4.0), (2.0, f64::NAN), (4.0, 8.0)] {
            b.record("time", Unit::Seconds, own);
            b.record("base", Unit::Seconds, base);
            b.record("rate", Unit::PerSecond, own);
        }
        b.record("once", Unit::PerSecond, 2.0);
        b.speedup("time", "base").required(2.0).goal(4.0);
        b.cost("rate", "base").required(2.0).goal(1.0);
        b.speedup("rate", "once");
        b.speedup("time", "a skipped peer");
        let results = b.finish();
        let ratios: Vec<_> = results.ratios.iter().map(|ratio| results.ratio_by_round(ratio)).collect();
        assert_eq!(ratios, [vec![4.0, 2.0], vec![0.25, 0.5], vec![0.5, 1.0, 2.0]]);
        let status = |index: usize| [1.0, 2.0, 4.0].map(|value| results.ratios[index].status(value));
        assert_eq!(status(0), [Status::Missed, Status::Met, Status::Goal].map(Some));
        assert_eq!(status(1), [Status::Goal, Status::Met, Status::Missed].map(Some));
        assert_eq!(status(2), [None; 3]);

        let file = tempfile::NamedTempFile::new().expect("a file");
        results.write(file.path()).expect("written");
        assert_eq!(Results::read(file.path()).expect("read"), results);
    }

    #[test]
    fn cases_that_ran_one_after_the_other_are_not_paired_by_round() {
        let mut b = Bench::new("test", Options::default());
        for seconds in [1.0, 2.0, 4.0] {
            b.pair(["own", "in turn"], Unit::Seconds, [seconds, 2.0 * seconds]);
        }
        for seconds in [2.0, 4.0, 8.0] {
            b.record("afterwards", Unit::Seconds, seconds);
        }
        b.speedup("own", "afterwards");
        let file = tempfile::NamedTempFile::new().expect("a file");
        b.finish().write(file.path()).expect("written");
        let results = Results::read(file.path()).expect("read");
        let spreads = results.ratios.iter().filter_map(|ratio| results.spread(ratio));
        let ranges = Vec::from_iter(spreads.map(|spread| [spread.min, spread.median, spread.max]));
        assert_eq!(ranges, [[2.0, 2.0, 2.0], [0.5, 2.0, 8.0]]);
    }

    /// The results of one case, with a round for each of these reasons to exclude its sample.
    fn results_with(reasons: &[Option<&str>]) -> Results {
        let mut b = Bench::new("test", Options::default());
        for reason in reasons {
            b.invalid = reason.map(str::to_owned);
            b.record("load", Unit::Seconds, 1.0);
        }
        b.finish()
    }

    #[test]
    fn a_case_without_a_valid_sample_fails_its_scenario() {
        assert!(results_with(&[Some("evicted"), None]).check_measured().is_ok());

        let error = results_with(&[Some("evicted"); 2]).check_measured().expect_err("no valid sample");
        assert_eq!(error.to_string(), "the case \"load\" has no valid sample: evicted");
    }

    #[test]
    fn a_cold_case_in_memory_is_skipped_with_the_reason() {
        let results = results_with(&[Some(NO_EVICTION)]);
        assert!(results.check_measured().is_ok());

        let text = crate::report::text(&results);
        assert!(text.contains("load  skipped") && text.contains("put --data on a disk"), "{text}");
        assert!(!text.contains("invalid") && !text.contains("Excluded"), "{text}");
    }

    #[test]
    fn kafka_gets_three_samples_except_in_a_smoke_run() {
        for (size, samples) in [(Size::Smoke, 1), (Size::Default, 3), (Size::Full, 3)] {
            let options = Options { size, rounds: NonZero::new(1), ..Options::default() };
            assert_eq!(Bench::new("test", options).kafka_rounds(), samples, "{size:?}");
        }
    }

    #[test]
    fn latencies_are_kept_per_round_and_merged() {
        let mut b = Bench::new("test", Options::default());
        b.latencies("x", (1..=100).map(Duration::from_nanos));
        b.latencies("x", (101..=200).map(Duration::from_nanos));
        let results = b.finish();
        assert_eq!(results.case("x, p99").expect("a case").samples, [99e-9, 199e-9]);
        assert_eq!((results.latencies[0].count, results.latencies[0].seconds[0]), (200, 100e-9));
    }
}
