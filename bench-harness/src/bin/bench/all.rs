//! `bench all`, and the commands that run a part of it. They select scenarios, check that the run can succeed, measure
//! each scenario, and save and print the results.

use std::fs;
use std::io::{IsTerminal, stderr};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use redrive_bench::report;
use redrive_bench::scenarios::{ALL, PUBLISHED};
use redrive_bench::suite::{Benchmark, Options, Outcome, Results, Runner, Size, SteadyOptions};

/// The scenario that runs only with `--binaries`.
const BINARIES: &str = "binaries";
/// The other scenario that uses `--binaries`.
const AS_USED: &str = "as-used";

/// Flags of a run of scenarios.
#[derive(clap::Args)]
pub(crate) struct SuiteFlags {
    /// Directory for SCENARIO.json and report.html; a rerun replaces only its own scenarios
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Tiny sizes that only test the scenarios
    #[arg(long, conflicts_with = "full")]
    smoke: bool,
    /// The largest sizes
    #[arg(long)]
    full: bool,
    /// Rounds of every case [default: at least 6 and as many as a time budget allows; fewer for slow cases; 1 with --smoke]
    #[arg(long, visible_alias = "repeats", value_name = "N")]
    rounds: Option<NonZero<u32>>,
    /// The Kafka to compare with: broker:VERSION or none [default: broker:4.4.0 for `all` and `headlines` without --smoke]
    #[arg(long, value_name = "PEER", value_parser = peer)]
    against: Option<String>,
    /// Directory for temporary logs, on the disk to measure [default: target/bench-data]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Keep generated datasets under --data, and reuse those that are there
    #[arg(long)]
    keep_data: bool,
    /// Time limit of each scenario
    #[arg(long, value_name = "SECONDS", default_value = "1800")]
    timeout: u64,
    /// Also check the ratios against the project's performance targets
    #[arg(long)]
    targets: bool,
}

/// Flags that select scenarios.
#[derive(clap::Args, Default)]
pub(crate) struct Selection {
    /// Run only these scenarios
    #[arg(long, value_name = "SCENARIO", value_delimiter = ',', value_parser = scenario())]
    pub(crate) only: Vec<&'static Benchmark>,
    /// Also run the scenarios that feed no published figure
    #[arg(long, conflicts_with_all = ["only", "log_dir", "binaries"])]
    pub(crate) extra: bool,
    /// Do not run these scenarios
    #[arg(long, value_name = "SCENARIO", value_delimiter = ',', value_parser = scenario(), hide_possible_values = true)]
    pub(crate) skip: Vec<&'static Benchmark>,
    /// Run only the replay comparison, on this log directory of a stopped broker, a copy or a mirror; it is only read
    #[arg(long, value_name = "DIR", conflicts_with_all = ["only", "skip"])]
    pub(crate) log_dir: Option<PathBuf>,
    /// Compare two redrive executables, which take turns in the scenario binaries, or in as-used if --only names it
    #[arg(long, num_args = 2, value_names = ["OLD", "NEW"], action = clap::ArgAction::Set, conflicts_with_all = ["skip", "log_dir"])]
    pub(crate) binaries: Vec<PathBuf>,
    /// Whether the run prints the README's table instead of every case. Such a run starts a broker on a generated log
    /// only once instead of three times, unless `--full` is given.
    #[arg(skip)]
    pub(crate) is_for_headlines: bool,
    #[arg(skip)]
    pub(crate) steady: SteadyOptions,
}

pub(crate) fn find(name: &str) -> Outcome<&'static Benchmark> {
    Ok(ALL.iter().find(|benchmark| benchmark.name == name).ok_or("unknown scenario; see `bench list`")?)
}

fn scenario() -> impl TypedValueParser<Value = &'static Benchmark> {
    PossibleValuesParser::new(ALL.iter().map(|benchmark| benchmark.name)).try_map(|name| find(&name))
}

fn peer(name: &str) -> Result<String, &'static str> {
    let is_valid = name == "none" || name.strip_prefix("broker:").is_some_and(|version| !version.is_empty());
    is_valid.then(|| name.to_owned()).ok_or("use broker:VERSION or none")
}

/// Runs the selected scenarios. `default_peer` is the default of `--against`, and `cache` is cargo's target directory.
pub(crate) fn run(
    flags: SuiteFlags,
    selection: Selection,
    default_peer: &str,
    cache: &Path,
) -> Outcome<ExitCode> {
    let data = flags.data.clone().unwrap_or_else(|| cache.join("bench-data"));
    let chosen = selection.scenarios()?;
    let mut options = options(&flags, &selection, default_peer, cache)?;
    if let Some(log_dir) = &selection.log_dir {
        let outputs = flags.out.iter().chain([&data]);
        options.log_dir = Some(resolve_log_dir(log_dir, outputs)?);
    }
    // The time that `bench steady --seconds` asks for is added to the time limit.
    let requested = selection.steady.requested_time().saturating_mul(flags.rounds.map_or(1, NonZero::get));
    let timeout = Duration::from_secs(flags.timeout).saturating_add(requested);

    // Everything that could refuse the run is checked before the first measurement.
    if let Some(out) = &flags.out {
        chosen.iter().try_for_each(|benchmark| check_replaceable(out, benchmark, options.size_name()))?;
        let writable = fs::create_dir_all(out).and_then(|()| tempfile::tempfile_in(out));
        writable
            .map_err(|error| format!("cannot write to {}: {error}; choose another --out", out.display()))?;
    }
    let runner = Runner::new(options, &data, flags.keep_data)?;
    check_resources(&runner, &chosen)?;

    let all = measure(&runner, &chosen, &flags, timeout, selection.is_for_headlines)?;
    print_summary(&all, &flags, selection.is_for_headlines)?;
    let has_failure = all.iter().any(|results| results.error.is_some());
    Ok(if has_failure { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Fails with a line for each scenario that lacks disk space or memory.
fn check_resources(runner: &Runner, chosen: &[&Benchmark]) -> Outcome {
    let mut shortages = Vec::new();
    for benchmark in chosen {
        if let Err(shortage) = runner.check(benchmark) {
            shortages.push(shortage.to_string());
        }
    }
    if shortages.is_empty() { Ok(()) } else { Err(shortages.join("\n").into()) }
}

impl Selection {
    /// Returns the scenarios to run, in their order.
    fn scenarios(&self) -> Outcome<Vec<&'static Benchmark>> {
        let mut chosen = if self.log_dir.is_some() {
            vec![find("replay")?]
        } else if !self.only.is_empty() {
            self.only.clone()
        } else if !self.binaries.is_empty() {
            vec![find(BINARIES)?]
        } else {
            let is_extra = |name| self.extra && name != BINARIES;
            ALL.iter().filter(|one| PUBLISHED.contains(&one.name) || is_extra(one.name)).collect()
        };
        chosen.retain(|benchmark| self.skip.iter().all(|skipped| skipped.name != benchmark.name));

        let takes_binaries = |benchmark: &&Benchmark| [BINARIES, AS_USED].contains(&benchmark.name);
        if !self.binaries.is_empty() && !chosen.iter().all(takes_binaries) {
            let message = format!("with --binaries, --only takes {BINARIES} or {AS_USED}\n");
            clap::Error::raw(ErrorKind::ArgumentConflict, message).exit();
        }
        if chosen.is_empty() {
            return Err("--skip leaves no scenario to run".into());
        }
        Ok(chosen)
    }
}

/// Translates the flags into the settings that every scenario gets.
fn options(flags: &SuiteFlags, selection: &Selection, default_peer: &str, cache: &Path) -> Outcome<Options> {
    let mut options = Options::default();
    options.size = if flags.smoke {
        Size::Smoke
    } else if flags.full {
        Size::Full
    } else {
        Size::Default
    };
    options.rounds = flags.rounds;
    options.steady = selection.steady.clone();

    let peer = match flags.against.as_deref() {
        Some(peer) => peer,
        None if flags.smoke => "none",
        None => default_peer,
    };
    options.kafka = peer.strip_prefix("broker:").map(str::to_owned);
    let starts_broker_once = selection.is_for_headlines && !flags.full;
    options.broker_starts = starts_broker_once.then_some(NonZero::<u32>::MIN);

    options.program = std::env::current_exe()?;
    options.cache = cache.to_owned();
    if let [old, new] = &selection.binaries[..] {
        options.binaries = Some([executable(old)?, executable(new)?]);
    }
    Ok(options)
}

/// Prints what follows the last scenario, and writes the report.
fn print_summary(all: &[Results], flags: &SuiteFlags, is_for_headlines: bool) -> Outcome {
    if flags.targets {
        println!("{}", report::targets(all));
    }

    // For headlines, standard output gets only their table, so the other lines go to standard error.
    let tell = |line: &str| if is_for_headlines { eprintln!("{line}") } else { println!("{line}") };
    tell(&times(all));
    for line in report::summary(all).into_iter().chain(report::noise(all)) {
        tell(&line);
    }
    if let Some(out) = &flags.out {
        tell(&format!("Report: {}", report::write_html(out)?.display()));
    }

    if is_for_headlines {
        println!("{}", report::headlines(all)?);
    }
    Ok(())
}

/// Runs the scenarios in turn, and saves each result at once.
fn measure(
    runner: &Runner,
    chosen: &[&Benchmark],
    flags: &SuiteFlags,
    timeout: Duration,
    is_quiet: bool,
) -> Outcome<Vec<Results>> {
    let mut all = Vec::new();
    for benchmark in chosen {
        eprintln!("[{}/{}] {}", all.len() + 1, chosen.len(), benchmark.title);
        let results = runner.run(benchmark, timeout, |elapsed| {
            if stderr().is_terminal() {
                eprint!("{} s\r", elapsed.as_secs());
            }
        })?;
        if let Some(out) = &flags.out {
            save(&results, out)?;
            // The report covers every result in the directory, so it fails if another scenario's file is damaged. That
            // must not end the run. The error is reported at the end, when the report is written again.
            let _ = report::write_html(out);
        }
        if !is_quiet {
            println!("{}", report::text(&results));
        }
        all.push(results);
    }
    Ok(all)
}

fn times(all: &[Results]) -> String {
    let seconds: f64 = all.iter().map(|results| results.seconds).sum();
    let each: Vec<_> =
        all.iter().map(|results| format!("{} {:.0}", results.scenario, results.seconds)).collect();
    format!("Took {seconds:.0} s: {}.", each.join(", "))
}

/// Refuses to replace a result with a smaller run, or with one on other data. `size` names the size of the new run.
fn check_replaceable(out: &Path, benchmark: &Benchmark, size: &str) -> Outcome {
    let path = out.join(benchmark.name).with_extension("json");
    // A result that is missing, unreadable or failed needs no protection.
    let Ok(Results { size: old, error: None, .. }) = Results::read(&path) else { return Ok(()) };

    let is_same_size = old == size;
    let is_smoke_or_unnamed = old == "smoke" || old.is_empty();
    let is_larger_run = old == "default" && size == "full";
    if is_same_size || is_smoke_or_unnamed || is_larger_run {
        return Ok(());
    }

    let problem = format!("a {size} run would replace the {old} result in {}", path.display());
    Err(format!("{problem}; choose another --out, or delete the earlier results").into())
}

/// Saves a result. A result that failed or has no case does not replace an earlier good one.
fn save(results: &Results, out: &Path) -> Outcome {
    let path = out.join(&results.scenario).with_extension("json");
    let is_good = |results: &Results| results.error.is_none() && !results.cases.is_empty();
    if !is_good(results) && Results::read(&path).is_ok_and(|earlier| is_good(&earlier)) {
        eprintln!("keeping the earlier {}", path.display());
        return Ok(());
    }
    results.write(&path)
}

/// Resolves a path of `--binaries`, so that a bare file name is not looked up in `PATH`.
fn executable(path: &Path) -> Outcome<PathBuf> {
    let missing =
        |error| format!("cannot find {}: {error}; --binaries takes the paths of two files", path.display());
    Ok(path.canonicalize().map_err(missing)?)
}

/// Resolves `--log-dir`, and refuses outputs inside it.
fn resolve_log_dir<'a>(log_dir: &Path, outputs: impl Iterator<Item = &'a PathBuf>) -> Outcome<PathBuf> {
    // Fail early if the directory cannot be opened for a replay.
    redrive::replay(log_dir)?;
    let log_dir = log_dir.canonicalize()?;
    for output in outputs {
        // The output may not exist yet, so resolve its nearest ancestor that does.
        let existing = std::path::absolute(output)?.ancestors().find_map(|path| path.canonicalize().ok());
        if existing.is_some_and(|path| path.starts_with(&log_dir)) {
            return Err(
                format!("{} is inside --log-dir; put --out and --data elsewhere", output.display()).into()
            );
        }
    }
    Ok(log_dir)
}
