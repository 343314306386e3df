//! Detects regressions between two benchmark runs: an earlier run A and a later run B.
//!
//! A *row* is one measured case, with a sample per repeat. Each row gets:
//!
//! 1. A slowdown with its 95% interval. The slowdown is the median of all ratios of a time in B to a time in A.
//! 2. A p-value from the one-sided Mann–Whitney test, which also gives that interval. Testing many rows makes a false
//!    alarm more likely, so the p-value has Holm's correction for the number of rows.
//!
//! A regression is a slowdown of at least 2 % with p below 5 %. The interval is not corrected, so among many rows a few
//! intervals may exclude 1 without a regression. Detecting a regression takes at least 4 repeats per run for one row,
//! and 5 for up to twelve rows. The verdict names the rows that have too few repeats.

use std::fmt::Write as _;

use crate::facts::Facts;
use crate::statistics::{MedianRatio, RankSum};
use crate::suite::{Case, Results};

/// Minimum slowdown that is reported, as a fraction.
const SLOWDOWN_MIN: f64 = 0.02;
/// Accepted false-positive rate over all rows.
const ERROR_MAX: f64 = 0.05;

/// The change in one row from A to B.
#[derive(Debug)]
struct Change {
    row: String,
    /// Times of B as a multiple of those of A.
    ratio: MedianRatio,
    /// Corrected p-value for "B is slower".
    p_slower: f64,
    /// Corrected p-value for "B is faster".
    p_faster: f64,
    /// Whether there were enough repeats to detect a change.
    could_tell: bool,
}

impl Change {
    fn is_regression(&self) -> bool {
        self.ratio.median >= 1.0 + SLOWDOWN_MIN && self.p_slower < ERROR_MAX
    }

    fn is_improvement(&self) -> bool {
        self.ratio.median <= 1.0 / (1.0 + SLOWDOWN_MIN) && self.p_faster < ERROR_MAX
    }
}

/// The comparison of two results of one scenario.
#[derive(Debug)]
pub struct Comparison {
    /// The rows that both runs have.
    changes: Vec<Change>,
    /// Differences in setup that weaken the comparison.
    differences: Vec<String>,
    /// Whether B has failed, as it does after a wrong answer.
    has_failed: bool,
}

impl Comparison {
    /// Compares `b` with `a`, which came before.
    pub fn new(a: &Results, b: &Results) -> Self {
        let mut differences = differences(&a.machine, &b.machine);
        differences.extend(differ("the size", &a.size, &b.size));
        differences.extend(b.error.clone());

        let mut rows = Vec::new();
        for case in &b.cases {
            if let Some(earlier) = a.case(&case.name) {
                rows.push(RowTimes { name: case.name.clone(), before: costs(earlier), after: costs(case) });
            }
        }
        Self { changes: test_rows(rows), differences, has_failed: b.error.is_some() }
    }

    /// Whether B has failed, or is slower than A in a row.
    pub fn is_worse(&self) -> bool {
        self.has_failed || self.changes.iter().any(Change::is_regression)
    }

    /// Whether a case has samples in both runs.
    pub fn has_common_case(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Formats the verdict, with each row's interval, or else its number of samples and its range.
    pub fn text(&self) -> String {
        let mut out = String::new();
        let width = self.changes.iter().map(|change| change.row.len()).max().unwrap_or(0);
        let percent = |ratio: f64| (ratio - 1.0) * 100.0;
        for change in &self.changes {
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
            let MedianRatio { median, low, high, bounds, .. } = change.ratio;
            let ends = format!("{:+.1} % … {:+.1} %", percent(low), percent(high));
            let ends = bounds.in_parentheses((low < high).then_some(ends));
            let _ =
                writeln!(out, "{:width$}  {:+6.1} %  p {p:.3}  {word}{ends}", change.row, percent(median));
        }

        for difference in &self.differences {
            let _ = writeln!(out, "note: {difference}");
        }
        let _ = writeln!(out, "verdict: {}", self.conclusion());
        out
    }

    fn conclusion(&self) -> String {
        let slower = self.changes.iter().filter(|change| change.is_regression()).count();
        let undecided = self.changes.iter().filter(|change| !change.could_tell).count();
        let rows = self.changes.len();
        if self.has_failed {
            "the later run failed".to_owned()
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

/// Returns the change of each row that has samples in both runs.
fn test_rows(mut rows: Vec<RowTimes>) -> Vec<Change> {
    rows.retain(|row| !row.before.is_empty() && !row.after.is_empty());
    let row_count = rows.len() as f64;

    let mut changes = Vec::new();
    for RowTimes { name, before, after } in rows {
        let Some(ratio) = MedianRatio::of_groups(&after, &before) else { continue };
        // The p-value is smallest if every sample of one run is above every sample of the other. Holm's correction
        // multiplies it by up to the number of rows. If that is not significant, the row has too few repeats.
        let smallest_p = RankSum::new(before.len(), after.len()).at_least(before.len() * after.len());
        changes.push(Change {
            row: name,
            ratio,
            p_slower: RankSum::p_greater(&before, &after),
            p_faster: RankSum::p_greater(&after, &before),
            could_tell: smallest_p * row_count < ERROR_MAX,
        });
    }

    holm(&mut changes, |change| &mut change.p_slower);
    holm(&mut changes, |change| &mut change.p_faster);
    changes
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
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::suite::Unit;

    /// Approximately normal noise: the sum of twelve uniform values.
    struct Noise(u64);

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

    /// A run with 1.4 % noise per sample. `slower` is a factor on one of its nine rows, "row 3".
    fn run(noise: &mut Noise, repeats: u32, slower: f64) -> Results {
        let mut results = Results::default();
        for number in 0..9 {
            let seconds = if number == 3 { slower } else { 1.0 };
            results.cases.push(Case {
                name: format!("row {number}"),
                unit: Unit::Seconds,
                samples: (0..repeats).map(|_| seconds * (1.0 + 0.014 * noise.next())).collect(),
                invalid: BTreeMap::new(),
                point: None,
            });
        }
        results
    }

    #[test]
    fn a_five_percent_regression_is_detected_and_noise_is_not() {
        const TRIES: usize = 200;
        let mut noise = Noise(0x5EED);
        let mut worse = |slower: f64, repeats: u32| {
            let is_worse = |_: &usize| {
                Comparison::new(&run(&mut noise, repeats, 1.0), &run(&mut noise, repeats, slower)).is_worse()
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
        let verdict = Comparison::new(&run(&mut noise, 9, 1.0), &run(&mut noise, 9, 1.05));
        let named: Vec<&str> =
            verdict.changes.iter().filter(|c| c.is_regression()).map(|c| &c.row[..]).collect();
        assert_eq!(named, ["row 3"]);
        let text = verdict.text();
        assert!(text.contains("SLOWER") && text.contains("verdict: regression in 1 of 9 rows"), "{text}");
        let back = Comparison::new(&run(&mut noise, 9, 1.05), &run(&mut noise, 9, 1.0)).text();
        assert!(back.contains("faster") && back.contains("no regression in 9 rows"), "{back}");
        let few = Comparison::new(&run(&mut noise, 3, 1.0), &run(&mut noise, 3, 1.5));
        assert!(!few.is_worse() && few.text().contains("too few repeats to tell"), "{}", few.text());
        assert!(few.text().contains("but 9 rows cannot tell"), "{}", few.text());
    }

    #[test]
    fn a_row_has_an_interval_from_six_repeats_and_a_range_below() {
        let mut noise = Noise(77);
        for (repeats, bounds) in [(6, " (95% CI "), (5, " (5 samples, range ")] {
            let comparison = Comparison::new(&run(&mut noise, repeats, 1.0), &run(&mut noise, repeats, 1.5));
            let text = comparison.text();
            assert_eq!(text.matches(bounds).count(), 9, "{text}");
            assert!(text.contains(&format!("SLOWER{bounds}+4")), "{text}");
        }
    }

    #[test]
    fn a_failed_run_is_worse_and_a_different_machine_is_noted() {
        let a = run(&mut Noise(3), 5, 1.0);
        let mut b = a.clone();
        b.machine.cpu = "another".to_owned();
        let comparison = Comparison::new(&a, &b);
        assert!(!comparison.is_worse());
        assert!(comparison.text().contains("note: the CPU differs"), "{}", comparison.text());

        b.error = Some("the answers differ".to_owned());
        assert!(Comparison::new(&a, &b).is_worse());
        assert!(!Comparison::new(&b, &a).is_worse());
    }
}
