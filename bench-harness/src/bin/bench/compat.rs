//! The single-scenario subcommands of earlier releases. `bench all --only SCENARIO` replaces them.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redrive::replay::CpuPath;
use redrive_bench::broker_markers::{self, BrokerTimes};
use redrive_bench::clean::{self, CleanSize};
use redrive_bench::committed::{self, CommittedSize};
use redrive_bench::coordinator::{self, CoordinatorSize};
use redrive_bench::durable::{self, DurableSize};
use redrive_bench::error::BenchError;
use redrive_bench::job::{OnCpu, resolve_cpu};
use redrive_bench::markers::{self, MarkersSize};
use redrive_bench::matrix::scenario::{Against, Scenario};
use redrive_bench::shapes::{self, ShapesOptions};
use redrive_bench::store::{self, StoreResult, StoreSize};
use redrive_bench::suite::Outcome;
use redrive_bench::{data, queries};

use crate::{bench_data, cpu_path, program};

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Measure replay throughput on production log shapes against the plain shape
    #[command(hide = true, after_help = "Example:\n  bench shapes long-ids half-expired --out results")]
    Shapes {
        #[command(flatten)]
        options: ShapesOptions,
        #[command(flatten)]
        arguments: LogArguments,
        /// CPU path for replay: auto, avx512, avx2, neon or portable
        #[arg(long, default_value = "auto", value_parser = cpu_path)]
        cpu: CpuPath,
    },
    /// Measure `redrive list` and `redrive verify` against `redrive replay`, as whole processes
    #[command(hide = true, after_help = "Example:\n  bench queries --repeats 3 --out results")]
    Queries {
        /// The scenario whose log is used: a load/ name from `bench list`, or a TOML file
        #[arg(default_value = "load/distinct")]
        scenario: String,
        /// Directory for queries.json and queries.txt; created if missing
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Rounds
        #[arg(long, default_value = "5")]
        repeats: NonZero<u32>,
        /// Cache directory for generated logs [default: target/bench-data]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// Measure appends, reads and recovery of partition logs against plain system calls
    #[command(hide = true, after_help = "Example:\n  bench store --data /mnt/disk --out results")]
    Store(LogArguments),
    /// Measure durable appends against fdatasync latency (about 8 s per round)
    #[command(hide = true, after_help = "Example:\n  bench durable --data /mnt/disk --out results")]
    Durable(LogArguments),
    /// Measure transaction markers against one write per marker (about 5 s per round)
    #[command(hide = true, after_help = "Example:\n  bench markers --against broker:4.4.0")]
    Markers {
        #[command(flatten)]
        arguments: LogArguments,
        /// Also measure a broker, such as broker:4.4.0 (about 10 s more per round)
        #[arg(long, value_parser = broker_version)]
        against: Option<String>,
    },
    /// Measure the log cleaner against a plain copy of the same files
    #[command(hide = true, after_help = "Example:\n  bench clean --gib 2 --data /mnt/disk")]
    Clean {
        #[command(flatten)]
        arguments: LogArguments,
        /// GiB of each log
        #[arg(long, value_name = "N", default_value = "1")]
        gib: NonZero<u32>,
    },
    /// Measure coordinator state changes, durable commits and load windows
    #[command(hide = true, after_help = "Example:\n  bench coordinator --millions 1")]
    Coordinator {
        #[command(flatten)]
        arguments: LogArguments,
        /// Millions of transactional ids that are loaded, in 50 partitions
        #[arg(long, value_name = "N", default_value = "10")]
        millions: NonZero<u32>,
    },
    /// Measure header scans and read_committed reads against memory speed
    #[command(hide = true, after_help = "Example:\n  bench committed --gib 1")]
    Committed {
        #[command(flatten)]
        arguments: LogArguments,
        /// GiB of each of the two logs; they should fit the page cache together
        #[arg(long, value_name = "N", default_value = "4")]
        gib: NonZero<u32>,
    },
}

/// Options of the benchmarks that write temporary logs.
#[derive(clap::Args)]
pub(crate) struct LogArguments {
    /// Directory for COMMAND.json and COMMAND.txt; created if missing
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Rounds
    #[arg(long, default_value = "5")]
    repeats: NonZero<u32>,
    /// Directory for temporary logs, on the disk to measure; needs at least 2 GiB free, or twice --gib
    #[arg(long, visible_alias = "dir", value_name = "DIR", default_value = ".")]
    data: PathBuf,
}

impl Command {
    pub(crate) fn run(self) -> Outcome {
        match self {
            Self::Shapes { options, arguments: LogArguments { out, repeats, data }, cpu } => {
                let run = || shapes::run(&data, &options, repeats, &program()?, cpu);
                report("shapes", cpu, out.as_deref(), run, StoreResult::text)?;
            }
            Self::Queries { scenario, out, repeats, data } => {
                let program = program()?;
                let cache = data.unwrap_or_else(|| bench_data(&program));
                // The hidden `redrive` subcommand runs the CLI. The arguments after `--` start with the program's name.
                let redrive = || {
                    let mut command = std::process::Command::new(&program);
                    command.args(["redrive", "--", "redrive"]);
                    command
                };
                let run = || {
                    let scenario = Scenario::find(&scenario)?;
                    let (log_dir, _) = data::prepare(&scenario.data, &cache)?;
                    queries::run(&log_dir, repeats, redrive)
                };
                report("queries", CpuPath::Auto, out.as_deref(), run, queries::text)?;
            }
            Self::Store(LogArguments { out, repeats, data }) => {
                let size = StoreSize { repeats, append_bytes: 512 << 20, recovery_bytes: 1 << 30 };
                report(
                    "store",
                    CpuPath::Auto,
                    out.as_deref(),
                    || store::run(&data, &size),
                    StoreResult::text,
                )?;
            }
            Self::Durable(LogArguments { out, repeats, data }) => {
                let size = DurableSize { repeats, row_time: Duration::from_secs(1) };
                report(
                    "durable",
                    CpuPath::Auto,
                    out.as_deref(),
                    || durable::run(&data, &size),
                    durable::text,
                )?;
            }
            Self::Markers { arguments: LogArguments { out, repeats, data }, against } => {
                let size = MarkersSize { repeats, markers: 500_000 };
                let times = BrokerTimes { warm_up: Duration::from_secs(10), figure: Duration::from_secs(3) };
                let run = || {
                    let mut result = markers::run(&data, &size)?;
                    if let Some(version) = against {
                        let cache = bench_data(&program()?);
                        result.rows.extend(broker_markers::rows(&version, &cache, &data, &size, &times)?);
                    }
                    Ok(result)
                };
                report("markers", CpuPath::Auto, out.as_deref(), run, StoreResult::text)?;
            }
            Self::Clean { arguments: LogArguments { out, repeats, data }, gib } => {
                let size = CleanSize { repeats, log_bytes: u64::from(gib.get()) << 30 };
                report(
                    "clean",
                    CpuPath::Auto,
                    out.as_deref(),
                    || clean::run(&data, &size),
                    StoreResult::text,
                )?;
            }
            Self::Coordinator { arguments: LogArguments { out, repeats, data }, millions } => {
                let ids = u64::from(millions.get()) * 1_000_000;
                let size = CoordinatorSize { repeats, transactions: 1000, ids, idle_ids: 1_000_000 };
                let run = || coordinator::run(&data, &size);
                report("coordinator", CpuPath::Auto, out.as_deref(), run, StoreResult::text)?;
            }
            Self::Committed { arguments: LogArguments { out, repeats, data }, gib } => {
                let size = CommittedSize::new(repeats, u64::from(gib.get()) << 30);
                report(
                    "committed",
                    CpuPath::Auto,
                    out.as_deref(),
                    || committed::run(&data, &size),
                    StoreResult::text,
                )?;
            }
        }
        Ok(())
    }
}

/// Parses `broker:VERSION`, the only optional baseline for markers.
fn broker_version(name: &str) -> Result<String, String> {
    match name.parse()? {
        Against::Broker(version) => Ok(version),
        other => Err(format!("{other} writes no markers; use broker:VERSION")),
    }
}

/// Calls `run`, and prints its result as `text` formats it. If `out` is given, the result is also written to that
/// directory as `NAME.json` and `NAME.txt`.
fn report(
    name: &str,
    cpu: CpuPath,
    out: Option<&Path>,
    run: impl FnOnce() -> Result<StoreResult, BenchError>,
    text: impl Fn(&StoreResult) -> String,
) -> Result<(), BenchError> {
    if let Some(out) = out {
        fs::create_dir_all(out).map_err(BenchError::io("create", out))?;
    }

    let cpu = resolve_cpu(cpu).map_err(|error| BenchError::Load(error.to_string()))?;
    let result = run()?;
    let table = format!("{}CPU path: {cpu}\n", text(&result));
    print!("{table}");

    if let Some(out) = out {
        let json = serde_json::to_string_pretty(&OnCpu::new(cpu, result)).unwrap_or_default();
        for (extension, content) in [("json", json), ("txt", table)] {
            let path = out.join(name).with_extension(extension);
            fs::write(&path, content).map_err(BenchError::io("write", &path))?;
        }
    }
    Ok(())
}
