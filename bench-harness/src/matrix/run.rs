//! Measures a scenario of `bench run`. Each configuration is a *row* of the result. Each round measures every row once,
//! in fresh processes, so that machine noise affects all rows alike.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::time::Duration;

use redrive::replay::CpuPath;
use redrive_tools::text::now_ms;

use crate::broker;
use crate::cores;
use crate::data;
use crate::error::BenchError;
use crate::facts::Facts;
use crate::job::{IoName, Job, Measured, Work};
use crate::matrix::result::{FORMAT, Loader, Memory, Probe, Row, RowKey, RunResult, Sample};
use crate::matrix::scenario::{Against, Scenario};
pub use crate::matrix::settings::Settings;
use crate::page_cache::Cache;
use crate::suite::{Bench, Benchmark, Options, Outcome, Runner, alternating};

/// The entry that lets the suite's runner start `bench run` like one of its own benchmarks. [`run_supervised`] uses it.
/// It is not part of `bench all`.
#[doc(hidden)]
pub const BENCHMARK: Benchmark = Benchmark::new(
    "run",
    "Replay matrix",
    "One log, replayed with every combination of settings.",
    run_requested,
);

/// The file that passes the load scenario and the CPU path to the measuring process. It is in the directory that the
/// runner shares with that process, and so is the result.
const REQUEST_FILE: &str = "request.json";

/// A process that is started in each round, and the rows that it fills.
struct PlannedProcess {
    work: Work,
    cache: Cache,
    /// The positions in [`RunResult::rows`] of the rows to fill, one for each load of the process.
    rows: Vec<usize>,
}

/// Runs the scenario on the suite's [`Runner`], so that an interrupt or a crash leaves no process and no temporary
/// file. Progress goes to standard error. Call it before starting any thread.
///
/// # Errors
/// As for [`run_on`], and if the run is interrupted.
pub fn run_supervised(scenario: &Scenario, settings: &Settings, cpu: CpuPath) -> Outcome<RunResult> {
    let options = Options {
        program: settings.program.clone(),
        broker_starts: Some(settings.broker_starts),
        ..Options::default()
    };
    let keeps_datasets = true;
    let runner = Runner::new(options, &settings.data, keeps_datasets)?;

    let path = runner.shared().join(REQUEST_FILE);
    fs::write(&path, serde_json::to_vec(&(scenario, cpu.name()))?).map_err(BenchError::io("write", &path))?;
    let timeout = Duration::MAX;
    match runner.run(&BENCHMARK, timeout, |_| {})?.error {
        Some(error) => Err(error.into()),
        None => Ok(RunResult::read(runner.shared())?),
    }
}

/// The measuring process of `run_supervised`: reads the request, measures it and writes the result.
fn run_requested(b: &mut Bench) -> Outcome {
    let options = &b.options;
    let request = fs::read(options.shared.join(REQUEST_FILE))?;
    let (scenario, cpu): (Scenario, String) = serde_json::from_slice(&request)?;
    let settings = Settings {
        program: options.program.clone(),
        data: options.datasets.clone(),
        broker_starts: options.broker_starts.unwrap_or(NonZero::<u32>::MIN),
    };

    let machine = options.machine.clone();
    let mut progress = |line: &str| eprintln!("{line}");
    let result = measure(scenario, &settings, cpu.parse()?, machine, &options.scratch, &mut progress)?;
    Ok(result.write(&options.shared)?)
}

/// Generates the data if needed and runs the scenario from this process. `progress` receives progress lines.
///
/// # Errors
/// A failed load ends the run. A sample taken under the wrong conditions is kept and marked invalid.
pub fn run(
    scenario: Scenario,
    settings: &Settings,
    progress: &mut dyn FnMut(&str),
) -> Result<RunResult, BenchError> {
    run_on(scenario, settings, CpuPath::Auto, progress)
}

/// Like [`run`], on a chosen CPU path.
///
/// # Errors
/// As for [`run`], and if this machine does not support `cpu`.
pub fn run_on(
    scenario: Scenario,
    settings: &Settings,
    cpu: CpuPath,
    progress: &mut dyn FnMut(&str),
) -> Result<RunResult, BenchError> {
    fs::create_dir_all(&settings.data).map_err(BenchError::io("create", &settings.data))?;
    measure(scenario, settings, cpu, Facts::here(&settings.data), &settings.data, progress)
}

/// Prepares the log, measures all rounds, and then measures the brokers, whose files go below `scratch`.
fn measure(
    scenario: Scenario,
    settings: &Settings,
    cpu: CpuPath,
    machine: Facts,
    scratch: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<RunResult, BenchError> {
    progress("preparing the log directory");
    let (root, made) = data::prepare(&scenario.data, &settings.data)?;
    let totals = [made.bytes, made.ids, made.records];
    let mut result = RunResult {
        format: FORMAT,
        started_ms: now_ms(),
        machine,
        data: made,
        probes: Vec::new(),
        rows: Vec::new(),
        scenario,
    };

    let processes = plan_processes(&mut result);
    let probed_thread_counts: Vec<_> =
        result.scenario.measure.threads.iter().copied().filter(|n| n.get() > 1).collect();
    let rounds = result.scenario.measure.repeats.get();
    for round in 0..rounds {
        // Probe whether each thread has a core of its own in this round.
        for &threads in &probed_thread_counts {
            let ratio = cores::ratio(threads);
            progress(&format!(
                "round {} of {rounds}: {threads} threads do {ratio:.2} × the work of one",
                round + 1
            ));
            result.probes.push(Probe { round, threads, ratio, is_enough: cores::is_enough(ratio, threads) });
        }

        // The order is reversed in every other round, so that no process always profits from the one before it.
        for process in alternating(round, &processes) {
            // Only the first round computes the digest of the loaded state, because that takes longer than a load.
            let job = Job { root: root.clone(), work: process.work.clone(), answer: round == 0 };
            let (measured, mut reasons) = job.sample(&settings.program, cpu, process.cache, totals)?;
            if result.machine.build != "release" {
                reasons.push("not an optimised build".to_owned());
            }
            let invalid = if reasons.is_empty() { None } else { Some(reasons.join("; ")) };
            record(&mut result, process, round, measured, invalid, progress);
        }
    }

    // A broker takes too long to run in every round.
    for against in result.scenario.measure.against.clone() {
        if let Against::Broker(version) = against {
            progress(&format!("starting a broker {version} on the same log"));
            let answer = result.answers().first().copied();
            let rows = broker::rows_in(scratch, &version, &result.data, answer, settings, progress)?;
            result.rows.extend(rows);
        }
    }
    Ok(result)
}

/// Returns the processes to start in each round, and adds an empty row to the result for each of their loads.
fn plan_processes(result: &mut RunResult) -> Vec<PlannedProcess> {
    let measure = result.scenario.measure.clone();
    let mut processes: Vec<PlannedProcess> = Vec::new();
    let mut add = |work: Work, cache: Cache, threads: NonZero<usize>, loaders: Vec<Loader>| {
        let first = result.rows.len();
        result.rows.extend(loaders.into_iter().map(|loader| Row {
            key: RowKey { loader, cache, threads },
            samples: Vec::new(),
            answer: None,
        }));
        processes.push(PlannedProcess { work, cache, rows: (first..result.rows.len()).collect() });
    };

    let one = NonZero::<usize>::MIN;
    for &cache in &measure.caches {
        if measure.against.contains(&Against::Read) {
            match cache {
                Cache::Warm => {
                    for &threads in &measure.threads {
                        add(Work::Read { threads }, cache, threads, vec![Loader::Read]);
                    }
                }
                Cache::Cold => add(Work::ReadDirect, cache, one, vec![Loader::Read]),
            }
        }

        // A warm process loads twice: first with fresh memory, and then with the memory that the first load has freed.
        // A cold process loads once, because the page cache is emptied only before it starts. It selects its I/O mode.
        let (io_modes, memories) = match cache {
            Cache::Warm => (&measure.io[..], &[Memory::Fresh, Memory::Reused][..]),
            Cache::Cold => (&[IoName::Auto][..], &[Memory::Fresh][..]),
        };
        for &threads in &measure.threads {
            for &identity in &measure.identities {
                for &io in io_modes {
                    let loads = u32::try_from(memories.len()).unwrap_or(u32::MAX);
                    let work = Work::Redrive { threads, identity, io, loads };
                    let loader = |&memory| Loader::Redrive { identity, io, memory };
                    add(work, cache, threads, memories.iter().map(loader).collect());
                }
            }
        }

        if measure.against.contains(&Against::Naive) {
            add(Work::Naive, cache, one, vec![Loader::Naive]);
        }
    }
    processes
}

/// Adds the measurements of one process to its rows. `invalid` is the reason to exclude them, if there is one.
fn record(
    result: &mut RunResult,
    process: &PlannedProcess,
    round: u32,
    measured: Measured,
    invalid: Option<String>,
    progress: &mut dyn FnMut(&str),
) {
    for (&index, once) in process.rows.iter().zip(measured.times) {
        let row = &mut result.rows[index];
        let mark = invalid.as_ref().map(|reason| format!(" (invalid: {reason})")).unwrap_or_default();
        progress(&format!("  {}: {:.3} s{mark}", row.key, once.seconds));
        row.samples.push(Sample { round, invalid: invalid.clone(), once });
        if let Some(answer) = &measured.answer {
            row.answer = Some(answer.clone());
        }
    }
}
