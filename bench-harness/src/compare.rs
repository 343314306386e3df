//! Detects regressions between two benchmark runs: an earlier run A and a later run B.
//!
//! A *row* is one measured case, with a time per repeat. If both runs measured read bandwidth, each time is divided
//! by the read time of the same round, so that a slower machine is not a regression. Each row gets:
//!
//! 1. A slowdown with its 95% interval. The slowdown is the median of all ratios of a time in B to a time in A.
//! 2. A p-value from the one-sided Mann–Whitney test, which also gives that interval. Testing many rows makes a false
//!    alarm more likely, so the p-value has Holm's correction for the number of rows.
//!
//! A regression is a slowdown of at least 2 % with p below 5 %. The interval is not corrected, so among many rows a few
//! intervals may exclude 1 without a regression. Detecting a regression takes at least 4 repeats per run for one row,
//! and 5 for up to twelve rows. The verdict names the rows that have too few repeats.
//!
//! The runs' *answers* are compared too. An answer is a digest of the state that a loader has read from the log.

use std::fmt::Write as _;

use crate::facts::Facts;
use crate::matrix::result::{Loader, Row, RunResult};
use crate::statistics::{MedianRatio, RankSum};
use crate::suite::{Case, Results};

/// Minimum slowdown that is reported, as a fraction.
const SLOWDOWN_MIN: f64 = 0.02;
/// Accepted false-positive rate over all rows.
const ERROR_MAX: f64 = 0.05;

/// The change in one row from A to B.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The row.
    pub row: String,
    /// Times of B as a multiple of those of A.
    pub ratio: f64,
    /// Corrected p-value for "B is slower".
    pub p_slower: f64,
    /// Corrected p-value for "B is faster".
    pub p_faster: f64,
    /// Whether there were enough repeats to detect a change.
    pub could_tell: bool,
}

impl Change {
    /// Whether B is slower.
    pub fn is_regression(&self) -> bool {
        self.ratio >= 1.0 + SLOWDOWN_MIN && self.p_slower < ERROR_MAX
    }

    /// Whether B is faster.
    pub fn is_improvement(&self) -> bool {
        self.ratio <= 1.0 / (1.0 + SLOWDOWN_MIN) && self.p_faster < ERROR_MAX
    }
}

/// The comparison of two runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Verdict {
    /// Rows present in both runs, except the read baselines.
    pub changes: Vec<Change>,
    /// Differences in setup that weaken the comparison.
    pub differences: Vec<String>,
    /// B loaded a different result from the same log, or its loaders disagree.
    pub is_other_answer: bool,
    /// Times are relative to the read baseline.
    pub is_relative: bool,
}

impl Verdict {
    /// Whether B is worse than A.
    pub fn is_worse(&self) -> bool {
        self.is_other_answer || self.changes.iter().any(Change::is_regression)
    }

    /// Formats the result as text. [`RunComparison::text`] also has each row's interval.
    pub fn text(&self) -> String {
        self.text_with(&[])
    }

    /// Formats the result. `ratios` is either empty, or has the bounds to print for each change, in the same order.
    fn text_with(&self, ratios: &[MedianRatio]) -> String {
        let mut out = String::new();
        let width = self.changes.iter().map(|change| change.row.len()).max().unwrap_or(0);
        let percent = |ratio: f64| (ratio - 1.0) * 100.0;
        for (number, change) in self.changes.iter().enumerate() {
            let word = if change.is_regression() {
                "SLOWER"
            } else if change.is_improvement() {
                "faster"
            } else if change.could_tell {
                "within noise"
            } else {
                "too few repeats to tell"
            };
            let p = change.p_slower.min(change.p_faster);
            let _ = write!(out, "{:width$}  {:+6.1} %  p {p:.3}  {word}", change.row, percent(change.ratio));
            if let Some(&MedianRatio { low, high, bounds, .. }) = ratios.get(number) {
                let ends = format!("{:+.1} % … {:+.1} %", percent(low), percent(high));
                out += &bounds.in_parentheses((low < high).then_some(ends));
            }
            out.push('\n');
        }

        for difference in &self.differences {
            let _ = writeln!(out, "note: {difference}");
        }
        let what = if self.is_relative { "times relative to the read baseline" } else { "times" };
        let _ = writeln!(out, "verdict: {} ({what})", self.conclusion());
        out
    }

    fn conclusion(&self) -> String {
        let slower = self.changes.iter().filter(|change| change.is_regression()).count();
        let undecided = self.changes.iter().filter(|change| !change.could_tell).count();
        let rows = self.changes.len();
        if self.is_other_answer {
            "the answers differ".to_owned()
        } else if rows == 0 {
            "the runs have no row in common".to_owned()
        } else if slower > 0 {
            format!("regression in {slower} of {rows} rows")
        } else if undecided > 0 {
            format!("no regression seen, but {undecided} rows cannot tell")
        } else {
            format!("no regression in {rows} rows")
        }
    }
}

/// A [`Verdict`], and the uncertainty of each of its changes.
#[derive(Clone, Debug)]
pub struct RunComparison {
    /// The changes, and whether B is worse.
    pub verdict: Verdict,
    /// The ratio of each change, in the same order.
    ratios: Vec<MedianRatio>,
}

impl RunComparison {
    /// Compares run `b` of `bench run` with run `a`, which came before.
    pub fn of_runs(a: &RunResult, b: &RunResult) -> Self {
        let mut differences = differences(&a.machine, &b.machine);
        differences.extend(differ("the log", (&a.data.data, a.data.now_ms), (&b.data.data, b.data.now_ms)));
        for (name, run) in [("the first", a), ("the second", b)] {
            let samples = run.rows.iter().flat_map(|row| &row.samples);
            let invalid = samples.filter(|sample| sample.invalid.is_some()).count();
            if invalid > 0 {
                differences.push(format!("{invalid} repeats of {name} run are invalid and were left out"));
            }
        }

        let has_read_baseline = |run: &RunResult| run.rows.iter().any(|row| row.key.loader == Loader::Read);
        let is_relative = has_read_baseline(a) && has_read_baseline(b);
        let mut rows = Vec::new();
        for row in b.rows.iter().filter(|row| row.key.loader != Loader::Read) {
            if let Some(earlier) = a.rows.iter().find(|earlier| earlier.key == row.key) {
                let before = times(a, earlier, is_relative);
                let after = times(b, row, is_relative);
                rows.push(RowTimes { name: row.key.to_string(), before, after });
            }
        }
        let (changes, ratios) = test_rows(rows);

        // Different logs have different answers, but the loaders of one run must always agree.
        let is_same_log = a.data.data == b.data.data && a.data.now_ms == b.data.now_ms;
        let answers_a = a.answers();
        let answers_b = b.answers();
        let both_have_answers = !answers_a.is_empty() && !answers_b.is_empty();
        let has_answer_changed = is_same_log && both_have_answers && answers_a != answers_b;
        let loaders_disagree = answers_b.len() > 1;
        let is_other_answer = loaders_disagree || has_answer_changed;
        Self { verdict: Verdict { changes, differences, is_other_answer, is_relative }, ratios }
    }

    /// Compares two results of one scenario of `bench all`. A failure of `b` counts as a different answer.
    pub fn of_results(a: &Results, b: &Results) -> Self {
        let mut differences = differences(&a.machine, &b.machine);
        differences.extend(differ("the size", &a.size, &b.size));
        differences.extend(b.error.clone());

        let mut rows = Vec::new();
        for case in &b.cases {
            if let Some(earlier) = a.case(&case.name) {
                rows.push(RowTimes { name: case.name.clone(), before: costs(earlier), after: costs(case) });
            }
        }
        let (changes, ratios) = test_rows(rows);

        let is_other_answer = b.error.is_some();
        Self { verdict: Verdict { changes, differences, is_other_answer, is_relative: false }, ratios }
    }

    /// Formats the verdict as text, with each row's interval, or else its number of samples and its range.
    pub fn text(&self) -> String {
        self.verdict.text_with(&self.ratios)
    }
}

/// Returns the verdict of [`RunComparison::of_runs`].
pub fn compare(a: &RunResult, b: &RunResult) -> Verdict {
    RunComparison::of_runs(a, b).verdict
}

/// Returns the verdict of [`RunComparison::of_results`].
pub fn compare_results(a: &Results, b: &Results) -> Verdict {
    RunComparison::of_results(a, b).verdict
}

/// Returns the positive samples of a case, with rates inverted so that more is always worse.
fn costs(case: &Case) -> Vec<f64> {
    let positive = case.valid_values().into_iter().filter(|value| *value > 0.0);
    positive.map(|value| if case.unit.is_rate() { value.recip() } else { value }).collect()
}

/// Returns a note about `what` if its values in the two runs differ.
fn differ<T: PartialEq + std::fmt::Debug>(what: &str, a: T, b: T) -> Option<String> {
    (a != b).then(|| format!("{what} differs: {a:?}, then {b:?}"))
}

/// Returns a note for each difference between the machines or the builds of two runs.
fn differences(a: &Facts, b: &Facts) -> Vec<String> {
    let all = [
        differ("the CPU", &a.cpu, &b.cpu),
        differ("the number of processors", a.processors, b.processors),
        differ("the kernel", &a.kernel, &b.kernel),
        differ("the build", &a.build, &b.build),
    ];
    all.into_iter().flatten().collect()
}

/// The samples of one row in both runs.
struct RowTimes {
    name: String,
    before: Vec<f64>,
    after: Vec<f64>,
}

/// Returns the change and the ratio of each row that has samples in both runs.
fn test_rows(rows: Vec<RowTimes>) -> (Vec<Change>, Vec<MedianRatio>) {
    let mut ratios = Vec::new();
    let mut comparable_rows = Vec::new();
    for row in rows {
        if let Some(ratio) = MedianRatio::of_groups(&row.after, &row.before) {
            ratios.push(ratio);
            comparable_rows.push(row);
        }
    }

    let mut changes = Vec::new();
    for (ratio, RowTimes { name, before, after }) in ratios.iter().zip(comparable_rows) {
        // The p-value is smallest if every sample of one run is above every sample of the other. Holm's correction
        // multiplies it by up to the number of rows. If that is not significant, the row has too few repeats.
        let smallest_p = RankSum::new(before.len(), after.len()).at_least(before.len() * after.len());
        changes.push(Change {
            row: name,
            ratio: ratio.median,
            p_slower: RankSum::p_greater(&before, &after),
            p_faster: RankSum::p_greater(&after, &before),
            could_tell: smallest_p * (ratios.len() as f64) < ERROR_MAX,
        });
    }

    holm(&mut changes, |change| &mut change.p_slower);
    holm(&mut changes, |change| &mut change.p_faster);
    (changes, ratios)
}

/// Returns a row's valid times. If `is_relative` is set and the row has a read baseline, each time is a multiple of
/// that baseline's time in the same round.
fn times(run: &RunResult, row: &Row, is_relative: bool) -> Vec<f64> {
    match run.read_for(&row.key) {
        Some(read) if is_relative => {
            row.times_faster_than(read).into_iter().map(|speed| 1.0 / speed).collect()
        }
        _ => row.valid().map(|sample| sample.once.seconds).collect(),
    }
}

/// Applies Holm's correction for multiple comparisons to the p-value that `p` selects.
fn holm(changes: &mut [Change], p: impl Fn(&mut Change) -> &mut f64) {
    let mut values: Vec<&mut f64> = changes.iter_mut().map(p).collect();
    values.sort_by(|x, y| x.total_cmp(y));

    // A corrected value is never below that of a smaller p-value.
    let count = values.len();
    let mut floor = 0.0_f64;
    for (rank, value) in values.into_iter().enumerate() {
        floor = floor.max(*value * (count - rank) as f64).min(1.0);
        *value = floor;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::num::NonZero;

    use super::*;
    use crate::answer::Answer;
    use crate::data::Made;
    use crate::job::Once;
    use crate::job::{IdentityName, IoName};
    use crate::matrix::result::{FORMAT, Memory, RowKey, Sample};
    use crate::matrix::scenario::Scenario;
    use crate::page_cache::Cache;

    /// Approximately normal noise: the sum of twelve uniform values.
    pub(crate) struct Noise(pub(crate) u64);

    impl Noise {
        fn next(&mut self) -> f64 {
            let mut uniform = || {
                self.0 ^= self.0 << 13;
                self.0 ^= self.0 >> 7;
                self.0 ^= self.0 << 17;
                (self.0 >> 11) as f64 / (1_u64 << 53) as f64
            };
            (0..12).map(|_| uniform()).sum::<f64>() - 6.0
        }
    }

    fn loaders() -> Vec<(Loader, f64)> {
        let mut loaders = vec![(Loader::Read, 0.3), (Loader::Naive, 20.0)];
        for identity in [IdentityName::Exact, IdentityName::Hash] {
            for memory in [Memory::Fresh, Memory::Reused] {
                for io in [IoName::Mmap, IoName::Pread] {
                    loaders.push((Loader::Redrive { identity, io, memory }, 0.7));
                }
            }
        }
        loaders
    }

    /// A run with 1 % noise per sample and 5 % per round. `slower` is a factor on one of the nine rows.
    pub(crate) fn run(noise: &mut Noise, repeats: u32, slower: f64) -> RunResult {
        let scenario = Scenario::find("load/smoke").expect("shipped");
        let data = scenario.data.clone();
        let speed: Vec<f64> = (0..repeats).map(|_| 1.0 + 0.05 * noise.next()).collect();
        let rows = loaders().into_iter().map(|(loader, seconds)| {
            let factor = if loader == loaders()[3].0 { slower } else { 1.0 };
            let sample = |round: u32| {
                let seconds = seconds * factor * speed[round as usize] * (1.0 + 0.01 * noise.next());
                Sample { round, invalid: None, once: Once { seconds, ..Once::default() } }
            };
            let samples = (0..repeats).map(sample).collect();
            let key = RowKey { loader, cache: Cache::Warm, threads: NonZero::<usize>::MIN };
            Row { key, samples, answer: None }
        });
        let rows = rows.collect();
        let made = Made { data, now_ms: 0, generator: String::new(), ids: 1, records: 1, bytes: 1 };
        let machine = Facts::default();
        RunResult { format: FORMAT, started_ms: 0, scenario, data: made, machine, probes: Vec::new(), rows }
    }

    #[test]
    fn a_five_percent_regression_is_detected_and_noise_is_not() {
        const TRIES: usize = 200;
        let mut noise = Noise(0x5EED);
        let mut worse = |slower: f64, repeats: u32| {
            let is_worse = |_: &usize| {
                compare(&run(&mut noise, repeats, 1.0), &run(&mut noise, repeats, slower)).is_worse()
            };
            (0..TRIES).filter(is_worse).count()
        };
        // The significance level allows 5% false alarms.
        let alarms = worse(1.0, 9) + worse(1.0, 5);
        assert!(alarms <= TRIES / 20, "{alarms} false alarms in {} comparisons of noise", 2 * TRIES);
        let seen = worse(1.05, 9);
        assert!(seen >= TRIES * 99 / 100, "{seen} of {TRIES} regressions of 5 % were seen");
        // A speedup is not a regression.
        let alarms = worse(0.95, 9);
        assert!(alarms <= TRIES / 20, "{alarms} false alarms in {TRIES} comparisons with something faster");
    }

    #[test]
    fn a_regression_names_only_the_slower_row() {
        let mut noise = Noise(77);
        let verdict = compare(&run(&mut noise, 9, 1.0), &run(&mut noise, 9, 1.05));
        let named: Vec<&str> =
            verdict.changes.iter().filter(|c| c.is_regression()).map(|c| &c.row[..]).collect();
        assert_eq!(named, ["redrive pread, 1 thread"]);
        let text = verdict.text();
        assert!(text.contains("SLOWER") && text.contains("verdict: regression in 1 of 9 rows"), "{text}");
        let back = compare(&run(&mut noise, 9, 1.05), &run(&mut noise, 9, 1.0)).text();
        assert!(back.contains("faster") && back.contains("no regression in 9 rows"), "{back}");
        let few = compare(&run(&mut noise, 3, 1.0), &run(&mut noise, 3, 1.5));
        assert!(!few.is_worse() && few.text().contains("too few repeats to tell"), "{}", few.text());
        assert!(few.text().contains("but 9 rows cannot tell"), "{}", few.text());
    }

    #[test]
    fn a_row_has_an_interval_from_six_repeats_and_a_range_below() {
        let mut noise = Noise(77);
        for (repeats, bounds) in [(6, " (95% CI "), (5, " (5 samples, range ")] {
            let comparison =
                RunComparison::of_runs(&run(&mut noise, repeats, 1.0), &run(&mut noise, repeats, 1.5));
            let text = comparison.text();
            assert_eq!(text.matches(bounds).count(), 9, "{text}");
            assert!(text.contains(&format!("SLOWER{bounds}+4")), "{text}");
        }
    }

    #[test]
    fn a_different_answer_fails_and_a_different_machine_is_noted() {
        let mut noise = Noise(3);
        let a = run(&mut noise, 5, 1.0);
        let mut b = run(&mut noise, 5, 1.0);
        let answer = |sha256: &str| Some(Answer { ids: 1, sha256: sha256.to_owned() });
        b.machine.cpu = "another".to_owned();
        b.rows[2].samples[1].invalid = Some("cold".to_owned());
        b.rows[1].answer = answer("00");
        let verdict = compare(&a, &b);
        assert!(!verdict.is_worse());
        assert_eq!(verdict.differences.len(), 2, "{:?}", verdict.differences);
        // Two loaders of one run disagree.
        b.rows[2].answer = answer("01");
        assert!(compare(&a, &b).is_worse());
        b.rows[2].answer = answer("00");
        let mut a = a;
        a.rows[1].answer = answer("01");
        assert!(compare(&a, &b).is_worse(), "another answer on the same log");
        b.data.now_ms += 1;
        assert!(!compare(&a, &b).is_worse(), "another log has another answer");
    }
}
