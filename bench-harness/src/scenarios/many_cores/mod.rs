//! A simulation of replay on more cores than the machine has.
//!
//! `trace` records the CPU time of each task of a real load, and `simulation` schedules those tasks on any number of
//! cores.

mod simulation;
mod trace;

use std::fs;
use std::num::NonZero;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::data::files_below;
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, Writer, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "many-cores",
    "Replay on many cores (simulated)",
    "A compacted log is loaded by as many threads as there are simulated cores, and the CPU time of each task is traced. \
     The simulation runs those tasks by the rules of the engine's scheduler and locks, until the last map is published. \
     The ideal is their total divided by the cores. Memory bandwidth, and contention for cache lines and in the kernel, count \
     only as far as this machine has them.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([1, 7], [2, 8])
.child(load);

/// Seconds of one traced load.
#[derive(Serialize, Deserialize)]
struct Times {
    measured: f64,
    simulated: f64,
    /// The total of all tasks.
    work: f64,
}

fn run(b: &mut Bench) -> Outcome {
    // The sizes are for a smoke, a default and a full run.
    let ids = b.size(2_000, 2_000_000, 10_000_000);
    // The skewed log has half of its ids in partitions 0 to 48, and the other half in partition 49.
    let skewed = b.temp_dir()?;
    link(&b.dataset(Writer::Distinct, ids / 2, 49)?.root, skewed.path(), None)?;
    link(&b.dataset(Writer::Distinct, ids / 2, 1)?.root, skewed.path(), Some(49))?;
    let shapes = [
        ("50 even partitions", b.dataset(Writer::Distinct, ids, 50)?.root),
        ("one partition", b.dataset(Writer::Distinct, ids, 1)?.root),
        ("one partition with half the bytes", skewed.path().to_owned()),
    ];

    for (shape, root) in &shapes {
        for _ in b.rounds() {
            b.cache(root, Cache::Warm)?;
            measure_round(b, shape, root)?;
        }
    }
    Ok(())
}

/// Traces loads of the log in `root` with several numbers of threads, and records their times.
fn measure_round(b: &mut Bench, shape: &str, root: &Path) -> Outcome {
    let load =
        |b: &Bench, threads: usize| b.in_child::<Times>(&[&root.to_string_lossy(), &threads.to_string()]);
    let one_thread = load(b, 1)?;
    let this_machine = load(b, b.threads().get())?;

    // Check the simulation itself: with this machine's number of cores, it must predict the measured time.
    let [simulated, measured] = ["simulated", "measured"].map(|how| format!("{shape}, this machine, {how}"));
    b.record(&simulated, Unit::Seconds, this_machine.simulated);
    b.record(&measured, Unit::Seconds, this_machine.measured);
    b.cost(measured, simulated).required(1.15).goal(1.05);

    let one_thread_case = format!("{shape}, work of one thread");
    b.record(&one_thread_case, Unit::Seconds, one_thread.work);

    for cores in [16, 64] {
        let times = load(b, cores)?;
        let case = format!("{shape}, {cores} cores");
        let ideal_case = format!("{case}, ideal");
        let work_case = format!("{case}, work");

        let ideal = times.work / cores as f64;
        let efficiency = b.pair([&case, &ideal_case], Unit::Seconds, [times.simulated, ideal]);
        if cores == 16 {
            efficiency.required(0.7).goal(0.9);
        }
        b.record(&work_case, Unit::Seconds, times.work);
        b.speedup(&case, &one_thread_case);
        b.cost(&work_case, &one_thread_case);
    }
    Ok(())
}

/// Hard-links the partitions of a dataset into `to`. If `number` is given, the dataset has one partition, which gets
/// that number.
fn link(from: &Path, to: &Path, number: Option<u32>) -> Outcome {
    for file in files_below(from)? {
        let Some((partition, name)) = file.strip_prefix(from)?.to_str().and_then(|path| path.split_once('/'))
        else {
            continue;
        };
        let directory = match number {
            Some(number) => to.join(format!("__transaction_state-{number}")),
            None => to.join(partition),
        };
        fs::create_dir_all(&directory)?;
        fs::hard_link(&file, directory.join(name))?;
    }
    Ok(())
}

/// The body of the child process. It traces one load, simulates it, and prints the `Times` as JSON.
fn load(arguments: &[String]) -> Outcome {
    let [root, threads] = arguments else {
        return Err("expected a log directory and a number of threads".into());
    };
    let (replay, opening) = timed(|| redrive::replay(root));
    let replay = replay?.threads(threads.parse::<NonZero<usize>>()?);
    let trace = trace::start()?;
    let loaded = replay.run()?;
    if let Some(error) = loaded.refused().find_map(|outcome| outcome.error()) {
        return Err(error.to_string().into());
    }
    let load = trace.load(opening)?;
    let measured = opening + loaded.elapsed.as_secs_f64();
    let times = Times { measured, simulated: load.seconds_on(loaded.threads), work: load.seconds_on(1) };
    Ok(serde_json::to_writer(std::io::stdout(), &times)?)
}
