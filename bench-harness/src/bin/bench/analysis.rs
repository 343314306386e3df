//! The subcommands that profile, count, compare and report.

use std::fs;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser};
use redrive_bench::compare::Comparison;
use redrive_bench::error::BenchError;
use redrive_bench::hot::gate::{self, Mode};
use redrive_bench::hot::{HotPath, flamegraph};
use redrive_bench::report::{self, ResultSet};
use redrive_bench::scenarios::ALL;
use redrive_bench::suite::{Outcome, Results};
use tempfile::TempDir;

const HARNESS: &str = env!("CARGO_MANIFEST_DIR");

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Print saved results of `all` and rewrite their report.html
    #[command(after_help = "Example:\n  bench report bench-harness/results")]
    Report {
        /// The --out directory of `all`
        dir: PathBuf,
        /// Also check the ratios against the project's performance targets
        #[arg(long)]
        targets: bool,
    },
    /// Regenerate the figures in the README and docs from bench-harness/results
    #[command(
        hide = true,
        after_help = "Example:\n  bench all --full --out bench-harness/results && bench docs"
    )]
    Docs,
    /// Compare two results; exits with 1 if B is slower or has a different answer
    #[command(after_help = "Example:\n  bench compare before after")]
    Compare {
        /// The baseline: a result file or its directory
        a: PathBuf,
        /// The result to check
        b: PathBuf,
    },
    /// Profile with perf, write SCENARIO.svg and print the hottest functions
    #[command(
        hide = true,
        after_help = "Examples:\n  bench flamegraph replay-distinct\n  bench flamegraph --out flamegraphs"
    )]
    Flamegraph {
        /// Hot paths, profiled without their setup, or whole scenarios of `all` [default: every hot path]
        #[arg(value_name = "SCENARIO", value_parser = profiled())]
        names: Vec<String>,
        /// Directory for the flamegraphs
        #[arg(long, value_name = "DIR", default_value = ".")]
        out: PathBuf,
    },
    /// Count the instructions of the hot paths with callgrind; exits with 1 if one changed by more than 3%
    #[command(
        hide = true,
        after_help = "Examples:\n  bench gate\n  bench gate --update --baseline before.json"
    )]
    Gate {
        /// The counts to compare with [default: bench-harness/instructions.json]
        #[arg(long, value_name = "FILE")]
        baseline: Option<PathBuf>,
        /// Replace the baseline
        #[arg(long, conflicts_with = "self_test")]
        update: bool,
        /// Plant 10% more work in each path; exits with 1 unless each is reported as slower
        #[arg(long)]
        self_test: bool,
    },
    /// Run a hot path under a profiler
    #[command(hide = true)]
    HotPath { path: HotPath, repeats: u32, dir: PathBuf },
}

/// The names that `flamegraph` accepts: each hot path, and each scenario whose name is not that of a hot path.
fn profiled() -> PossibleValuesParser {
    let ignore_case = false;
    let scenarios = ALL.iter().filter(|one| HotPath::from_str(one.name, ignore_case).is_err());
    let paths = HotPath::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    paths.chain(scenarios.map(|one| PossibleValue::new(one.name).help(one.title))).into()
}

impl Command {
    /// Returns whether the command's check passed. Temporary files go below `data`.
    pub(crate) fn run(self, data: &Path) -> Outcome<bool> {
        let scratch = || {
            fs::create_dir_all(data)
                .and_then(|()| TempDir::new_in(data))
                .map_err(BenchError::io("write to", data))
        };
        match self {
            Self::Report { dir, targets } => {
                let set = ResultSet::read(&dir)?;
                set.iter().for_each(|results| println!("{}", report::text(results)));
                if targets {
                    println!("{}", report::targets(set.iter()));
                }
                println!(
                    "{}\nReport: {}",
                    report::summary(set.iter()).join("\n"),
                    report::write_html(&dir)?.display()
                );
            }
            Self::Docs => {
                let repository = Path::new(HARNESS).with_file_name("");
                for (path, text) in report::generated_files(&repository)? {
                    fs::write(&path, text).map_err(BenchError::io("write", &path))?;
                    println!("{}", path.display());
                }
            }
            Self::Compare { a, b } => return is_no_worse(&a, &b),
            Self::Flamegraph { mut names, out } => {
                fs::create_dir_all(&out).map_err(BenchError::io("create", &out))?;
                if names.is_empty() {
                    names.extend(HotPath::value_variants().iter().map(ToString::to_string));
                }
                for name in names {
                    println!("{}", flamegraph::run(&name, &out, scratch()?.path())?);
                }
            }
            Self::Gate { baseline, update, self_test } => {
                let baseline = baseline.unwrap_or_else(|| Path::new(HARNESS).join("instructions.json"));
                let mode = if update {
                    Mode::Update
                } else if self_test {
                    Mode::SelfTest
                } else {
                    Mode::Check
                };
                return gate::run(&baseline, mode, scratch()?.path());
            }
            Self::HotPath { path, repeats, dir } => println!("{}", path.run(&dir, repeats)?),
        }
        Ok(true)
    }
}

/// Prints the comparison of two results, and returns whether B is no worse than A.
fn is_no_worse(a: &Path, b: &Path) -> Outcome<bool> {
    let earlier = read_scenarios(a)?;
    let mut compared = 0;
    let mut worse = Vec::new();
    for after in read_scenarios(b)? {
        let Some(before) = earlier.iter().find(|before| before.scenario == after.scenario) else { continue };
        let comparison = Comparison::new(before, &after);
        println!("== {}\n{}", after.scenario, comparison.text());

        // A scenario counts as compared if it has failed in B, or if the two results have a case in common.
        if comparison.is_worse() || comparison.has_common_case() {
            compared += 1;
        }
        if comparison.is_worse() {
            worse.push(after.scenario);
        }
    }

    if compared == 0 {
        return Err("the two results have no case in common; compare two runs of the same scenarios".into());
    }
    // A single scenario needs no overall verdict, because its own has been printed already.
    if compared > 1 {
        if worse.is_empty() {
            println!("overall: none of {compared} scenarios is worse");
        } else {
            println!("overall: worse in {}", worse.join(", "));
        }
    }
    Ok(worse.is_empty())
}

/// Reads one result file, or all those in a directory.
fn read_scenarios(path: &Path) -> Outcome<Vec<Results>> {
    if path.is_dir() {
        Ok(ResultSet::read(path)?.iter().cloned().collect())
    } else {
        Ok(vec![Results::read(path)?])
    }
}
