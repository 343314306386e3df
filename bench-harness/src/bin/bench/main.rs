//! The `bench` command. See `bench --help`.

// Unlike the standard macros, these tolerate a closed pipe.
#[macro_use]
extern crate anstream;

mod all;
mod analysis;

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use redrive_bench::error::BenchError;
use redrive_bench::job::Job;
use redrive_bench::scenarios;
use redrive_bench::suite::{self, Outcome};

/// Defaults of `--against`, which names the Kafka to compare with.
const KAFKA: &str = "broker:4.4.0";
const NO_KAFKA: &str = "none";

/// Benchmark redrive against hardware baselines and Kafka
#[derive(Parser)]
#[command(
    after_help = "docs/reference/benchmarks.md has the method, and bench-harness/README.md the commands for contributors."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the scenarios of the README's figures and print their table, in about 20 minutes
    #[command(after_help = "Example:\n  bench headlines --out results")]
    Headlines(all::SuiteFlags),
    /// Run the published scenarios and write a report; exits with 1 if a scenario fails
    #[command(
        after_help = "Examples:\n  bench all --out results\n  bench all --full --only replay,markers --out results\n  \
                            bench all --log-dir /backup/kafka-data --out results\n  \
                            bench all --binaries old/redrive target/release/redrive"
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
    /// Run chosen cases of the scenario `steady`, for any length of time
    #[command(
        hide = true,
        after_help = "Example:\n  bench steady --engine redrive --value-bytes 1000 --partitions 16 --seconds 1200"
    )]
    Steady {
        #[command(flatten)]
        steady: suite::SteadyOptions,
        #[command(flatten)]
        flags: all::SuiteFlags,
    },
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
    /// List the scenarios
    #[command(after_help = "Example:\n  bench list")]
    List,
    /// One measurement of a run, in its process
    #[command(name = redrive_bench::job::SUBCOMMAND, hide = true)]
    MeasureOnce {
        /// The job, as JSON
        job: String,
    },
    /// Run the CLI of this build, for the scenarios that time whole commands
    #[command(hide = true)]
    Redrive {
        #[arg(last = true)]
        arguments: Vec<OsString>,
    },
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
        Command::Headlines(flags) => {
            let only = scenarios::HEADLINES.iter().collect();
            let selection = all::Selection { only, is_for_headlines: true, ..Default::default() };
            return all::run(flags, selection, KAFKA, target(&program()?));
        }
        Command::All { flags, selection } => {
            return all::run(flags, selection, KAFKA, target(&program()?));
        }
        Command::Failover(flags) => {
            let selection = all::Selection { only: vec![all::find("failover")?], ..Default::default() };
            return all::run(flags, selection, NO_KAFKA, target(&program()?));
        }
        Command::Steady { steady, flags } => {
            let selection = all::Selection { only: vec![all::find("steady")?], steady, ..Default::default() };
            return all::run(flags, selection, NO_KAFKA, target(&program()?));
        }
        Command::Scenario { name, options } => suite::run_scenario_process(all::find(&name)?, &options)?,
        Command::Child { name, arguments } => all::find(&name)?.run_child(&arguments)?,
        Command::List => {
            for benchmark in scenarios::ALL {
                println!("{:25} {}", benchmark.name, benchmark.title);
            }
        }
        Command::Redrive { arguments } => return Ok(redrive_tools::run(arguments)),
        Command::Analysis(command) => {
            let has_passed = command.run(&bench_data(&program()?))?;
            return Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::MeasureOnce { job } => println!("{}", Job::answer_on_stdout(&job)?),
    }
    Ok(ExitCode::SUCCESS)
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
