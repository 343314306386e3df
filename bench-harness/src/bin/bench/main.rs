//! The `bench` command. See `bench --help`.

// Unlike the standard macros, these tolerate a closed pipe.
#[macro_use]
extern crate anstream;

mod all;
mod analysis;

use std::ffi::OsString;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use clap::{Parser, Subcommand, ValueEnum};
use redrive::replay::CpuPath;
use redrive_bench::broker_markers::{self, BrokerTimes};
use redrive_bench::clean::{self, CleanSize};
use redrive_bench::committed::{self, CommittedSize};
use redrive_bench::coordinator::{self, CoordinatorSize};
use redrive_bench::durable::{self, DurableSize};
use redrive_bench::error::BenchError;
use redrive_bench::job::{Job, OnCpu, resolve_cpu};
use redrive_bench::markers::{self, MarkersSize};
use redrive_bench::run::{Settings, run_on};
use redrive_bench::scenario::{Against, Cache, IdentityName, IoName, Named, Scenario};
use redrive_bench::shapes::{self, ShapesOptions};
use redrive_bench::store::{self, StoreResult, StoreSize};
use redrive_bench::suite::{self, Outcome};
use redrive_bench::{data, queries, scenarios, table};
use redrive_tools::generate::IdShape;

/// Benchmark redrive against hardware baselines and Kafka
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run every scenario and write a report; exits with 1 if a scenario fails
    #[command(
        after_help = "Examples:\n  bench all --out results\n  bench all --full --only replay,markers --out results\n  \
                            bench all --log-dir /backup/kafka-data --out results"
    )]
    All {
        #[command(flatten)]
        flags: all::SuiteFlags,
        #[command(flatten)]
        selection: all::Selection,
    },
    /// Kill the leader of three nodes and print the timeline that a client saw
    #[command(after_help = "Examples:\n  bench failover --smoke\n  bench failover --against broker:4.4.0")]
    Failover(all::SuiteFlags),
    #[command(flatten)]
    Analysis(analysis::Command),
    /// Run one scenario of `all` in this process
    #[command(hide = true)]
    Scenario { name: String, options: String },
    /// Run a scenario's child function
    #[command(hide = true)]
    Child {
        name: String,
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// List the scenarios of `all`, `run` and `shapes`
    #[command(after_help = "Example:\n  bench list")]
    List,
    /// Run a load scenario; exits with 1 if a loader returns a wrong result
    #[command(after_help = "Example:\n  bench run load/update-heavy --cpu avx2 --threads 1 --out results")]
    Run(RunArguments),
    /// Measure replay throughput on production log shapes against the plain shape
    #[command(after_help = "Example:\n  bench shapes long-ids half-expired --out results")]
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
    #[command(after_help = "Example:\n  bench queries --repeats 3 --out results")]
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
    #[command(after_help = "Example:\n  bench store --data /mnt/disk --out results")]
    Store(LogArguments),
    /// Measure durable appends against fdatasync latency (about 8 s per round)
    #[command(after_help = "Example:\n  bench durable --data /mnt/disk --out results")]
    Durable(LogArguments),
    /// Measure transaction markers against one write per marker (about 5 s per round)
    #[command(after_help = "Example:\n  bench markers --against broker:4.4.0")]
    Markers {
        #[command(flatten)]
        arguments: LogArguments,
        /// Also measure a broker, such as broker:4.4.0 (about 10 s more per round)
        #[arg(long, value_parser = broker_version)]
        against: Option<String>,
    },
    /// Measure the log cleaner against a plain copy of the same files
    #[command(after_help = "Example:\n  bench clean --gib 2 --data /mnt/disk")]
    Clean {
        #[command(flatten)]
        arguments: LogArguments,
        /// GiB of each log
        #[arg(long, value_name = "N", default_value = "1")]
        gib: NonZero<u32>,
    },
    /// Measure coordinator state changes, durable commits and load windows
    #[command(after_help = "Example:\n  bench coordinator --millions 1")]
    Coordinator {
        #[command(flatten)]
        arguments: LogArguments,
        /// Millions of transactional ids that are loaded, in 50 partitions
        #[arg(long, value_name = "N", default_value = "10")]
        millions: NonZero<u32>,
    },
    /// Measure header scans and read_committed reads against memory speed
    #[command(after_help = "Example:\n  bench committed --gib 1")]
    Committed {
        #[command(flatten)]
        arguments: LogArguments,
        /// GiB of each of the two logs; they should fit the page cache together
        #[arg(long, value_name = "N", default_value = "4")]
        gib: NonZero<u32>,
    },
    /// One measurement of a run, in its process
    #[command(name = redrive_bench::job::SUBCOMMAND, hide = true)]
    MeasureOnce {
        /// What to do, as JSON
        job: String,
    },
    /// Run the CLI of this build, for `queries`
    #[command(hide = true)]
    Redrive {
        #[arg(last = true)]
        arguments: Vec<OsString>,
    },
}

/// Options of the benchmarks that write temporary logs.
#[derive(clap::Args)]
struct LogArguments {
    /// Directory for COMMAND.json and COMMAND.txt; created if missing
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Rounds
    #[arg(long, default_value = "5")]
    repeats: NonZero<u32>,
    /// Directory for temporary logs, on the device to measure; needs at least 2 GiB free, or twice --gib
    #[arg(long, visible_alias = "dir", value_name = "DIR", default_value = ".")]
    data: PathBuf,
}

#[derive(clap::Args)]
struct RunArguments {
    /// A load/ name from `bench list`, or a TOML file
    scenario: String,
    /// Directory for result.json, percentiles.txt and table.txt; created if missing
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Number of rounds [default: the scenario's]
    #[arg(long)]
    repeats: Option<NonZero<u32>>,
    /// Baselines: read, naive, broker:4.4.0 [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    against: Option<Vec<Against>>,
    /// Numbers of threads [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    threads: Option<Vec<NonZero<usize>>>,
    /// The id comparison mode [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    identity: Option<Vec<IdentityName>>,
    /// States of the page cache [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    cache: Option<Vec<Cache>>,
    /// I/O modes for warm loads [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    io: Option<Vec<IoName>>,
    /// CPU path for replay: auto, avx512, avx2, neon or portable
    #[arg(long, default_value = "auto", value_parser = cpu_path)]
    cpu: CpuPath,
    /// The format of the ids [default: the scenario's]
    #[arg(long)]
    id_shape: Option<IdShape>,
    /// Number of broker startups, if a broker is measured
    #[arg(long, default_value = "1")]
    broker_starts: NonZero<u32>,
    /// Cache directory for generated logs [default: target/bench-data]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

fn main() -> ExitCode {
    match execute(Arguments::parse().command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::from(3)
        }
    }
}

fn execute(command: Command) -> Outcome<ExitCode> {
    match command {
        Command::All { flags, selection } => {
            return all::run(flags, selection, "broker:4.4.0", target(&program()?));
        }
        Command::Failover(flags) => {
            let selection = all::Selection { only: vec![all::find("failover")?], ..Default::default() };
            return all::run(flags, selection, "none", target(&program()?));
        }
        Command::Scenario { name, options } => suite::run_scenario_process(all::find(&name)?, &options)?,
        Command::Child { name, arguments } => all::find(&name)?.run_child(&arguments)?,
        Command::List => {
            for benchmark in scenarios::ALL {
                println!("{:25} {}", benchmark.name, benchmark.title);
            }
            for scenario in Scenario::shipped()? {
                println!("{:25} {}", scenario.name, scenario.about);
            }
            for shape in shapes::Shape::value_variants().iter().filter_map(ValueEnum::to_possible_value) {
                println!("shapes {:18} {}", shape.get_name(), shape.get_help().cloned().unwrap_or_default());
            }
        }
        Command::Run(arguments) => return Ok(measure(arguments)?),
        Command::Shapes { options, arguments: LogArguments { out, repeats, data }, cpu } => {
            let run = || shapes::run(&data, &options, repeats, &program()?, cpu);
            report("shapes", cpu, out.as_deref(), run, StoreResult::text)?;
        }
        Command::Queries { scenario, out, repeats, data } => {
            let program = program()?;
            let cache = data.unwrap_or_else(|| bench_data(&program));
            let redrive = || {
                let mut command = std::process::Command::new(&program);
                command.args(["redrive", "--", "redrive"]);
                command
            };
            let run = || {
                queries::run(&data::prepare(&Scenario::find(&scenario)?.data, &cache)?.0, repeats, redrive)
            };
            report("queries", CpuPath::Auto, out.as_deref(), run, queries::text)?;
        }
        Command::Redrive { arguments } => return Ok(redrive_tools::run(arguments)),
        Command::Analysis(command) => {
            return Ok(ExitCode::from(u8::from(!command.run(&bench_data(&program()?))?)));
        }
        Command::Store(LogArguments { out, repeats, data }) => {
            let size = StoreSize { repeats, append_bytes: 512 << 20, recovery_bytes: 1 << 30 };
            report("store", CpuPath::Auto, out.as_deref(), || store::run(&data, &size), StoreResult::text)?;
        }
        Command::Durable(LogArguments { out, repeats, data }) => {
            let size = DurableSize { repeats, row_time: Duration::from_secs(1) };
            report("durable", CpuPath::Auto, out.as_deref(), || durable::run(&data, &size), durable::text)?;
        }
        Command::Markers { arguments: LogArguments { out, repeats, data }, against } => {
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
        Command::Clean { arguments: LogArguments { out, repeats, data }, gib } => {
            let size = CleanSize { repeats, log_bytes: u64::from(gib.get()) << 30 };
            report("clean", CpuPath::Auto, out.as_deref(), || clean::run(&data, &size), StoreResult::text)?;
        }
        Command::Coordinator { arguments: LogArguments { out, repeats, data }, millions } => {
            let ids = u64::from(millions.get()) * 1_000_000;
            let size = CoordinatorSize { repeats, transactions: 1000, ids, idle_ids: 1_000_000 };
            let run = || coordinator::run(&data, &size);
            report("coordinator", CpuPath::Auto, out.as_deref(), run, StoreResult::text)?;
        }
        Command::Committed { arguments: LogArguments { out, repeats, data }, gib } => {
            let size = CommittedSize::new(repeats, u64::from(gib.get()) << 30);
            report(
                "committed",
                CpuPath::Auto,
                out.as_deref(),
                || committed::run(&data, &size),
                StoreResult::text,
            )?;
        }
        Command::MeasureOnce { job } => println!("{}", Job::answer_on_stdout(&job)?),
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses `broker:VERSION`, the only optional baseline for markers.
fn broker_version(name: &str) -> Result<String, String> {
    match name.parse()? {
        Against::Broker(version) => Ok(version),
        other => Err(format!("{other} writes no markers; use broker:VERSION")),
    }
}

/// Parses `--cpu` and resolves `auto`.
fn cpu_path(name: &str) -> Result<CpuPath, String> {
    resolve_cpu(name.parse::<CpuPath>().map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())
}

fn program() -> Result<PathBuf, BenchError> {
    env::current_exe().map_err(BenchError::io("find", Path::new("this program")))
}

/// Returns the default cache directory, next to this program's directory.
fn bench_data(program: &Path) -> PathBuf {
    target(program).join("bench-data")
}

/// Returns cargo's target directory.
fn target(program: &Path) -> &Path {
    program.parent().and_then(Path::parent).unwrap_or(Path::new("."))
}

/// Prints a result, and writes it to a directory as `NAME.json` and `NAME.txt`.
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
    let text = format!("{}CPU path: {cpu}\n", text(&result));
    print!("{text}");
    if let Some(out) = out {
        let json = serde_json::to_string_pretty(&OnCpu::new(cpu, result)).unwrap_or_default();
        for (ending, text) in [("json", json), ("txt", text)] {
            let path = out.join(name).with_extension(ending);
            fs::write(&path, text).map_err(BenchError::io("write", &path))?;
        }
    }
    Ok(())
}

fn measure(arguments: RunArguments) -> Result<ExitCode, BenchError> {
    let mut scenario = Scenario::find(&arguments.scenario)?;
    fn set<T>(field: &mut T, given: Option<T>) {
        if let Some(given) = given {
            *field = given;
        }
    }
    let measure = &mut scenario.measure;
    set(&mut measure.repeats, arguments.repeats);
    set(&mut measure.against, arguments.against);
    set(&mut measure.threads, arguments.threads);
    set(&mut measure.identities, arguments.identity);
    set(&mut measure.caches, arguments.cache);
    set(&mut measure.io, arguments.io);
    if let Some(shape) = arguments.id_shape.map(Named).filter(|shape| *shape != scenario.data.id_shape) {
        // The expected digest does not apply to other ids.
        scenario.data.id_shape = shape;
        scenario.answer = None;
    }

    // Fail on a bad output directory before measuring.
    if let Some(out) = &arguments.out {
        fs::create_dir_all(out).map_err(BenchError::io("create", out))?;
    }
    let program = program()?;
    let data = arguments.data.unwrap_or_else(|| bench_data(&program));
    let settings = Settings { data, broker_starts: arguments.broker_starts, program };
    let result = run_on(scenario, &settings, arguments.cpu, &mut |line| eprintln!("{line}"))?;
    let table = format!("{}CPU path: {}\n", table::table(&result), arguments.cpu);
    print!("{table}");
    if let Some(out) = &arguments.out {
        let json = serde_json::to_string_pretty(&OnCpu::new(arguments.cpu, &result)).unwrap_or_default();
        for (name, text) in [
            ("result.json", json + "\n"),
            ("percentiles.txt", table::percentiles(&result)),
            ("table.txt", table),
        ] {
            let path = out.join(name);
            fs::write(&path, text).map_err(BenchError::io("write", &path))?;
        }
    }
    // A run whose loaders find different things, or the wrong one, has measured nothing.
    Ok(if result.is_right() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
