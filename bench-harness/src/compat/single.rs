//! The single-scenario subcommands, such as `bench store`. Each runs a scenario in this process, at a given size and
//! in a temporary directory under `dir`, and presents its results as rows of nanoseconds.
//!
//! These subcommands are kept for programs that were written against earlier releases. A scenario's results consist of
//! *cases*, each with one sample per round, and of *ratios*, each of which compares a case with a baseline case. The
//! old format has *rows* instead. A row holds the samples of a case and of its baseline, which it calls the *limit*.

use std::fmt::Write as _;
use std::num::NonZero;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::store::{Row, StoreResult};
use crate::error::{BenchError, Outcome};
use crate::facts::Facts;
use crate::scenarios;
use crate::statistics::{MedianRatio, Spread};
use crate::suite::{Bench, Results, Unit};

type Measured = Result<StoreResult, BenchError>;

/// The limit of a row that has no baseline.
const NO_LIMIT: &str = "";

/// Runs a scenario in a temporary directory under `dir`.
fn measure(
    dir: &Path,
    repeats: NonZero<u32>,
    run: impl FnOnce(&mut Bench) -> Outcome,
) -> Result<Results, BenchError> {
    let scratch = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let mut bench = Bench::standalone(scratch.path(), repeats);
    run(&mut bench).map_err(|error| {
        // Pass a `BenchError` on unchanged, and wrap any other error.
        match error.downcast::<BenchError>() {
            Ok(own) => *own,
            Err(other) => BenchError::Load(other.to_string()),
        }
    })?;
    Ok(bench.finish())
}

/// Converts the case `name` and its baseline `limit` to a row. A throughput becomes nanoseconds per MiB.
fn row(results: &Results, name: &str, limit: &str) -> Row {
    let nanos = |name| {
        let Some(case) = results.case(name) else { return Vec::new() };
        let convert = |value: &f64| match case.unit {
            Unit::Seconds => value * 1e9,
            Unit::BytesPerSecond => f64::from(1 << 20) * 1e9 / value,
            _ => *value,
        };
        case.samples.iter().map(convert).collect()
    };
    let per = if results.case(name).is_some_and(|case| case.unit.is_rate()) { ", per MiB" } else { "" };
    Row {
        name: format!("{name}{per}"),
        limit: limit.to_owned(),
        nanos: nanos(name),
        limit_nanos: nanos(limit),
    }
}

/// Returns a row for each ratio. A case that is neither side of any ratio gets a row without a baseline.
fn by_ratio(results: Results) -> StoreResult {
    let mut rows = Vec::new();
    for name in results.cases.iter().map(|case| &case.name) {
        for ratio in results.ratios.iter().filter(|ratio| ratio.case == *name) {
            rows.push(row(&results, name, &ratio.baseline));
        }
        let is_in_a_ratio = results.ratios.iter().any(|ratio| ratio.case == *name || ratio.baseline == *name);
        if !is_in_a_ratio {
            rows.push(row(&results, name, NO_LIMIT));
        }
    }
    StoreResult { facts: results.machine, rows }
}

/// Returns a row for each case, with the first as the baseline. Fails if a sample is invalid.
fn against_first(results: Results) -> Measured {
    if let Some(reason) = results.cases.iter().find_map(|case| case.invalid.values().next()) {
        return Err(BenchError::Load(reason.clone()));
    }
    let rows = results.cases.iter().map(|case| row(&results, &case.name, &results.cases[0].name)).collect();
    Ok(StoreResult { facts: results.machine, rows })
}

/// Returns min, median and max.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    Spread::of(values).map_or([f64::NAN; 3], |spread| [spread.min, spread.median, spread.max])
}

fn two_decimals(ratio: f64) -> String {
    format!("{ratio:.2}")
}

/// `bench store`.
pub mod store {
    use super::*;

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct StoreSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Bytes that each append row writes in a round.
        pub append_bytes: u64,
        /// Bytes of the log that is recovered.
        pub recovery_bytes: u64,
    }

    /// The result of a benchmark.
    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub struct StoreResult {
        /// The machine and the build.
        pub facts: Facts,
        /// The rows.
        pub rows: Vec<Row>,
    }

    /// The samples of one operation.
    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub struct Row {
        /// The operation.
        pub name: String,
        /// The name of its baseline; empty if it has none.
        pub limit: String,
        /// Nanoseconds per operation, for each round.
        pub nanos: Vec<f64>,
        /// The baseline's nanoseconds, for each round.
        pub limit_nanos: Vec<f64>,
    }

    impl Row {
        /// Returns speed relative to the baseline: min, median and max over the rounds.
        pub fn ratios(&self) -> [f64; 3] {
            spread(self.speeds())
        }

        /// Returns the speed relative to the baseline in each round.
        fn speeds(&self) -> impl Iterator<Item = f64> {
            self.limit_nanos.iter().zip(&self.nanos).map(|(limit, own)| limit / own)
        }

        /// Returns the time as a multiple of the baseline's, or `None` without a baseline.
        pub(super) fn cost(&self) -> Option<MedianRatio> {
            MedianRatio::of_rounds(self.speeds().map(f64::recip))
        }
    }

    impl StoreResult {
        /// Formats the result as text.
        pub fn text(&self) -> String {
            let mut text =
                format!("{:44} {:>12} {:>24} {:>26}\n", "", "ns each", "(min … max)", "relative speed");
            for row in &self.rows {
                let [min, median, max] = spread(row.nanos.iter().copied());
                let _ = write!(text, "{:44} {median:>12.1} {:>24}", row.name, format!("{min:.1} … {max:.1}"));
                if let Some(speed) = MedianRatio::of_rounds(row.speeds()) {
                    let _ = write!(text, "   {:>20} of {}", speed.text(two_decimals), row.limit);
                }
                text.push('\n');
            }
            text
        }
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &StoreSize) -> Measured {
        measure(dir, size.repeats, |b| scenarios::append::measure(b, size.append_bytes, size.recovery_bytes))
            .map(by_ratio)
    }
}

/// `bench durable`.
pub mod durable {
    use super::*;

    /// The name of the case that has the 99th percentile of a durable append's latency.
    const APPEND_P99: &str = scenarios::durable::CASES[8];

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct DurableSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Minimum duration of each row in a round.
        pub row_time: Duration,
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &DurableSize) -> Measured {
        use scenarios::durable::{CASES, SYNC};
        let results = measure(dir, size.repeats, |b| scenarios::durable::measure(b, size.row_time))?;
        let [sync_p50, sync_p99] = SYNC;

        // The rows keep their released order. The first is the median sync latency, which is the baseline of the cases.
        // That row names no baseline, but repeats its own samples as those of one.
        let mut sync_row = row(&results, sync_p50, NO_LIMIT);
        sync_row.limit_nanos = sync_row.nanos.clone();
        let mut rows = vec![sync_row];

        for case in CASES {
            rows.push(row(&results, case, sync_p50));
            // The p99 of a durable append appears a second time, against the p99 of a sync.
            if case == APPEND_P99 {
                rows.push(row(&results, case, sync_p99));
            }
        }
        Ok(StoreResult { facts: results.machine, rows })
    }

    /// Formats each row's time and its ratio to sync latency.
    pub fn text(result: &StoreResult) -> String {
        let mut text = format!("{:56} {:>10} {:>22}   {}\n", "", "µs each", "(min … max)", "ratio");
        for row in &result.rows {
            let [min, median, max] = spread(row.nanos.iter().map(|nanos| nanos / 1e3));
            let range = format!("{min:.1} … {max:.1}");
            let _ = write!(text, "{:56} {median:>10.1} {range:>22}", row.name);

            let limit = &row.limit;
            let cost = if limit.is_empty() { None } else { row.cost() };
            // Without its bounds, a ratio reads "no clear difference from LIMIT", "LIMIT / 4.00" or "3.00 × LIMIT".
            let _ = match cost {
                None => writeln!(text),
                Some(cost) if cost.is_unclear() => {
                    writeln!(text, "   {} from {limit}", cost.text(two_decimals))
                }
                Some(cost) if cost.median < 1.0 => {
                    writeln!(text, "   {limit} / {}", cost.inverse().text(two_decimals))
                }
                Some(cost) => writeln!(text, "   {} × {limit}", cost.text(two_decimals)),
            };
        }
        text
    }
}

/// `bench markers`.
pub mod markers {
    use super::*;

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct MarkersSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Approximate number of markers per row and round.
        pub markers: usize,
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &MarkersSize) -> Measured {
        measure(dir, size.repeats, |b| scenarios::markers::measure(b, size.markers)).map(by_ratio)
    }
}

/// `bench markers --against`, which adds these rows to those of `bench markers`.
pub mod broker_markers {
    use super::*;

    /// Durations of the broker's workloads.
    #[derive(Clone, Copy, Debug)]
    pub struct BrokerTimes {
        /// Warm-up of each workload before the first round.
        pub warm_up: Duration,
        /// Duration of each measurement.
        pub figure: Duration,
    }

    /// Measures a broker and the engine alternately. Jars are kept in `cache`.
    pub fn rows(
        version: &str,
        cache: &Path,
        dir: &Path,
        size: &markers::MarkersSize,
        times: &BrokerTimes,
    ) -> Result<Vec<Row>, BenchError> {
        use scenarios::kafka_markers::{self, WORKS};
        let kafka = crate::broker::fetch(version, cache)?;
        let times = [times.warm_up, times.figure];
        let results =
            measure(dir, size.repeats, |b| kafka_markers::measure(b, &kafka, &WORKS, size.markers, times))?;
        Ok(by_ratio(results).rows)
    }
}

/// `bench clean`.
pub mod clean {
    use super::*;

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct CleanSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Bytes of each log.
        pub log_bytes: u64,
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &CleanSize) -> Measured {
        // On a disk, compaction is also compared with a synced copy.
        let is_disk = true;
        measure(dir, size.repeats, |b| scenarios::compaction::measure(b, dir, size.log_bytes, is_disk))
            .map(by_ratio)
    }
}

/// `bench coordinator`.
pub mod coordinator {
    use super::*;

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct CoordinatorSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Transactions per id. Each client makes a hundredth as many durable commits.
        pub transactions: u32,
        /// Ids to load, over 50 partitions.
        pub ids: u64,
        /// Ids to expire, in one partition.
        pub idle_ids: u64,
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &CoordinatorSize) -> Measured {
        measure(dir, size.repeats, |b| {
            scenarios::coordinator::measure(b, size.transactions, size.ids, size.idle_ids)
        })
        .map(by_ratio)
    }
}

/// `bench committed`.
pub mod committed {
    use super::*;

    /// The size of a run.
    #[derive(Clone, Copy, Debug)]
    pub struct CommittedSize {
        /// Rounds.
        pub repeats: NonZero<u32>,
        /// Bytes of each log.
        pub log_bytes: u64,
        /// Size of the pointer-chasing buffer, in bytes.
        pub chase_bytes: usize,
    }

    impl CommittedSize {
        /// Sets the rounds and log size, with the default pointer-chasing buffer.
        pub fn new(repeats: NonZero<u32>, log_bytes: u64) -> Self {
            Self { repeats, log_bytes, chase_bytes: 1 << 30 }
        }
    }

    /// Runs the benchmark.
    pub fn run(dir: &Path, size: &CommittedSize) -> Measured {
        let results = measure(dir, size.repeats, |b| {
            scenarios::committed::measure(b, size.log_bytes, size.chase_bytes)
        })?;
        let StoreResult { facts, rows } = by_ratio(results);

        // The order of rows is part of the format. The scenario has three rows for each batch size: a header scan,
        // opening against a repeated read, and opening against a first read. Rows 0 to 2 are for batches of 16 KiB,
        // and rows 3 to 5 for batches of 200 bytes. Row 6 is the `read_committed` scan.
        let header_scans = [0, 3];
        let read_committed = [6];
        let opens_against_repeated_read = [1, 4];
        let opens_against_first_read = [2, 5];
        let order = header_scans
            .into_iter()
            .chain(read_committed)
            .chain(opens_against_repeated_read)
            .chain(opens_against_first_read);
        Ok(StoreResult { facts, rows: order.map(|index: usize| rows[index].clone()).collect() })
    }
}

/// `bench queries`.
pub mod queries {
    use super::*;

    /// Runs each query on `root`. `redrive` starts the CLI.
    pub fn run(root: &Path, repeats: NonZero<u32>, redrive: impl Fn() -> std::process::Command) -> Measured {
        let dir = root.parent().unwrap_or(root);
        let results = measure(dir, repeats, |b| scenarios::queries::measure(b, root, |_| redrive()))?;
        against_first(results)
    }

    /// Formats the result as a table.
    pub fn text(result: &StoreResult) -> String {
        let cell = |[min, median, max]: [f64; 3]| format!("{median:.2} ({min:.2} … {max:.2})");
        let mut text = format!("{:22} {:>24} {:>24}\n", "", "seconds (min … max)", "× replay");
        for row in &result.rows {
            let seconds = cell(spread(row.nanos.iter().map(|nanos| nanos / 1e9)));
            let ratio = row.cost().map(|cost| cost.text(two_decimals)).unwrap_or_default();
            let _ = writeln!(text, "{:22} {seconds:>24} {ratio:>24}", row.name);
        }
        text
    }
}

/// `bench shapes`.
pub mod shapes {
    use super::*;

    pub use crate::scenarios::shapes::{Shape, ShapesOptions};

    /// Runs the benchmark, with each load in a fresh process of `program`.
    pub fn run(
        dir: &Path,
        options: &ShapesOptions,
        repeats: NonZero<u32>,
        program: &Path,
        cpu: redrive::replay::CpuPath,
    ) -> Measured {
        against_first(measure(dir, repeats, |b| scenarios::shapes::measure(b, dir, options, program, cpu))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::scratch_dir;

    fn check(count: usize, run: impl FnOnce(&Path, NonZero<u32>) -> Measured) -> Vec<Row> {
        let dir = scratch_dir();
        let rows = run(dir.path(), NonZero::new(2).unwrap()).expect("a run").rows;
        assert_eq!(rows.len(), count, "{rows:?}");
        let is_complete = |nanos: &[f64]| nanos.len() == 2 && nanos.iter().all(|nanos| *nanos > 0.0);
        for row in &rows {
            assert!(
                is_complete(&row.nanos) && (row.limit.is_empty() || is_complete(&row.limit_nanos)),
                "{row:?}"
            );
        }
        assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 0);
        rows
    }

    #[test]
    fn a_small_store_run_has_every_row() {
        let mib = 1 << 20;
        check(8, |dir, repeats| {
            store::run(dir, &store::StoreSize { repeats, append_bytes: mib, recovery_bytes: mib })
        });
    }

    #[test]
    fn a_small_coordinator_run_has_every_row() {
        check(6, |dir, repeats| {
            coordinator::run(
                dir,
                &coordinator::CoordinatorSize { repeats, transactions: 2, ids: 2000, idle_ids: 2000 },
            )
        });
    }

    #[test]
    fn small_runs_on_logs_have_a_limit_in_every_row() {
        let mib = 1 << 20;
        let compared = [
            check(5, |dir, repeats| markers::run(dir, &markers::MarkersSize { repeats, markers: 2000 })),
            check(7, |dir, repeats| clean::run(dir, &clean::CleanSize { repeats, log_bytes: mib })),
            check(7, |dir, repeats| {
                committed::run(
                    dir,
                    &committed::CommittedSize { repeats, log_bytes: mib, chase_bytes: 1 << 20 },
                )
            }),
        ];
        assert!(compared.iter().flatten().all(|row| !row.limit.is_empty()));
    }

    #[test]
    fn a_small_durable_run_compares_every_row_with_a_plain_sync() {
        let row_time = Duration::from_millis(5);
        let rows = check(13, |dir, repeats| durable::run(dir, &durable::DurableSize { repeats, row_time }));
        for row in &rows {
            let sync_row = if row.limit.ends_with("p99") { &rows[1] } else { &rows[0] };
            assert_eq!(row.limit_nanos, sync_row.nanos);
        }
    }

    #[test]
    fn rows_are_multiples_or_fractions_of_their_baseline() {
        let row = |name: &str, limit: &str, nanos: [f64; 3]| Row {
            nanos: nanos.to_vec(),
            limit_nanos: vec![100_000.0; 3],
            name: name.into(),
            limit: limit.into(),
        };
        let rows = vec![
            row("sync latency", "", [100_000.0; 3]),
            row("many", "sync latency", [1000.0, 2000.0, 500.0]),
            row("long", "sync latency", [200_000.0, 300_000.0, 800_000.0]),
            row("noisy", "sync latency", [50_000.0, 200_000.0, 200_000.0]),
        ];
        assert_eq!(row("a", "b", [2e5, 1e5, 4e5]).ratios(), [0.25, 0.5, 1.0]);
        let result = StoreResult { facts: Facts::default(), rows };
        for text in [durable::text(&result), queries::text(&result), result.text()] {
            let unclear = Vec::from_iter(text.lines().filter(|line| line.contains("no clear difference")));
            assert!(matches!(unclear[..], [line] if line.starts_with("noisy")), "{text}");
        }
        let text = durable::text(&result);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert!(lines[1].ends_with("100.0 … 100.0"), "{text}");
        assert!(lines[2].ends_with("sync latency / 100.00 (3 samples, range 50.00 … 200.00)"), "{text}");
        assert!(lines[3].ends_with("3.00 (3 samples, range 2.00 … 8.00) × sync latency"), "{text}");
    }
}
