//! Times whole `redrive` commands on five logs, against a plain read of the same files. With `--binaries`, an old and a
//! new executable take turns. This file has the cases, their order within a round, and their targets.
//!
//! A *case* is one measured operation. A target limits the ratio of two cases: either the `cost` of the first as a
//! multiple of the second, or its `speedup` over the second.

use super::commands::{Program, Task};
use super::files::{LogFiles, LogWorkload};
use crate::page_cache::Writes;
use crate::read;
use crate::scenarios::binaries;
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, count, quantity, timed};

pub(crate) const BENCHMARK: Benchmark = Benchmark::new(
    "as-used",
    "Whole commands",
    "Commands with default options, from the start of the process to its exit, on warm logs that were written in 4 KiB \
     appends. The load is `replay`, or `offsets --list-groups` for the offsets log. For a running broker, the \
     directory's lock is held. The I/O modes are compared on those files, and after a rewrite in 8 MiB writes.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([1, 2], [1, 4]);

/// The suffix of the old executable's cases.
const OLD: &str = ", old";
const PROFILE_MEAN: &str = "profile, geometric mean";
/// The name and the flags of each I/O mode. The default is first.
const IO_MODES: [(&str, &[&str]); 3] =
    [("default I/O", &[]), ("mmap", &["--io=mmap"]), ("pread", &["--io=pread"])];

/// One of the programs that are compared.
#[derive(Clone, Copy)]
struct Side<'a> {
    program: Program<'a>,
    /// Ends the names of this program's cases.
    suffix: &'static str,
}

/// One measurement of a round.
enum Measurement<'a> {
    PlainRead,
    Command(Task, Side<'a>),
}

fn run(b: &mut Bench) -> Outcome {
    let executables = b.options.binaries.clone();
    let sides = match &executables {
        Some([old, new]) => {
            binaries::note_versions(b, [old.as_path(), new.as_path()])?;
            vec![
                Side { program: Program::Executable(new), suffix: "" },
                Side { program: Program::Executable(old), suffix: OLD },
            ]
        }
        None => vec![Side { program: Program::BuiltIn, suffix: "" }],
    };
    let newest = sides[0].program;

    for workload in LogWorkload::ALL {
        let mut log = LogFiles::generate(b, workload)?;
        b.note(format!(
            "The {} log has {} live keys in {} records and {}.",
            workload.name(),
            count(log.totals.ids as f64),
            count(log.totals.records as f64),
            quantity(log.totals.bytes as f64, Unit::Bytes)
        ));
        measure_commands(b, &log, &sides)?;
        measure_io_modes(b, &log, newest)?;
        log.rewrite(Writes::Large)?;
        measure_io_modes(b, &log, newest)?;
    }
    record_profile_means(b, &sides);
    Ok(())
}

fn case_name(workload: LogWorkload, task: Task) -> String {
    format!("{}, {}", workload.name(), task.name())
}

fn measure_commands(b: &mut Bench, log: &LogFiles, sides: &[Side<'_>]) -> Outcome {
    let workload = log.workload;
    let mut tasks = vec![Task::StoppedLoad, Task::RunningLoad, Task::Profile, Task::Verify];
    if workload == LogWorkload::Compacted {
        tasks.push(Task::JsonLoad);
        b.cost(case_name(workload, Task::JsonLoad), case_name(workload, Task::StoppedLoad));
    }
    // This also brings the executables into the page cache.
    for side in sides {
        side.program.check_profile(b, log)?;
    }

    let plain_read = format!("{}, plain read", workload.name());
    let mut steps = vec![Measurement::PlainRead];
    for &task in &tasks {
        steps.extend(sides.iter().map(|&side| Measurement::Command(task, side)));
    }
    for round in b.fewest_rounds() {
        for step in alternating(round, &steps) {
            log.warm(b)?;
            match *step {
                Measurement::PlainRead => {
                    let (bytes, seconds) = timed(|| read::buffered(&log.segments, b.threads()));
                    b.same_answer(format!("the bytes of \"{plain_read}\""), bytes?, log.totals.bytes)?;
                    b.record(&plain_read, Unit::Seconds, seconds);
                }
                Measurement::Command(task, Side { program, suffix }) => {
                    let seconds = program.time(b, log, task, &[])?;
                    b.record(case_name(workload, task) + suffix, Unit::Seconds, seconds);
                }
            }
        }
    }

    declare_targets(b, workload, &tasks, &plain_read);
    Ok(())
}

/// Compares each task with the plain read of the log, and with the old executable.
fn declare_targets(b: &mut Bench, workload: LogWorkload, tasks: &[Task], plain_read: &str) {
    for &task in tasks {
        let case = case_name(workload, task);
        b.cost(&case, plain_read).goal(1.5);
        // The targets for speedups assume that the old executable is release 0.3.0.
        let speedup = b.speedup(&case, format!("{case}{OLD}"));
        match (workload, task) {
            (_, Task::JsonLoad) => speedup.required(1.5).goal(2.2),
            (LogWorkload::Offsets, Task::StoppedLoad | Task::RunningLoad | Task::Verify) => {
                speedup.required(1.3).goal(2.5)
            }
            _ => speedup.goal(1.0),
        };
    }
}

fn measure_io_modes(b: &mut Bench, log: &LogFiles, program: Program<'_>) -> Outcome {
    let case = |mode: &str| format!("{}, {}, {mode}", log.workload.name(), log.writes.name());
    for round in b.fewest_rounds() {
        for (mode, flags) in alternating(round, IO_MODES) {
            log.warm(b)?;
            let seconds = program.time(b, log, Task::StoppedLoad, flags)?;
            b.record(case(mode), Unit::Seconds, seconds);
        }
    }
    // Compare the default with each fixed mode separately. Comparing it with the faster mode of each round would be
    // unfair, because the minimum of two noisy times is biased low.
    let [default, mmap, pread] = IO_MODES.map(|(mode, _)| case(mode));
    // The default maps a warm log, so this ratio shows only noise.
    b.cost(&default, mmap);
    b.cost(&default, pread).required(1.08).goal(1.0);
    Ok(())
}

/// Records each round's geometric mean of the profile times over the five logs. The ratio of the new to the old mean
/// then equals the geometric mean of the five ratios.
fn record_profile_means(b: &mut Bench, sides: &[Side<'_>]) {
    // Every log has had this same number of rounds.
    for round in b.fewest_rounds() {
        for &Side { suffix, .. } in sides {
            let cases = LogWorkload::ALL.map(|workload| case_name(workload, Task::Profile) + suffix);
            let product: Option<f64> = cases.iter().map(|case| b.valid_sample(case, round)).product();
            // Setting `invalid` excludes the next sample, so a mean that lacks a log does not count.
            b.invalid = product.is_none().then(|| "the sample of a log was excluded".to_owned());
            let mean = product.unwrap_or(0.0).powf(1.0 / cases.len() as f64);
            b.record(format!("{PROFILE_MEAN}{suffix}"), Unit::Seconds, mean);
        }
    }
    b.speedup(PROFILE_MEAN, format!("{PROFILE_MEAN}{OLD}")).required(1.6).goal(2.5);
}
