//! Whole-process times of `redrive list` and `redrive verify`, compared with `redrive replay`.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating, stdout_of, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "queries",
    "Queries",
    "Whole redrive processes on a warm, compacted log, with their output discarded.",
    run,
)
.gib([1, 3], [1, 4]);

const COMMANDS: [&str; 4] = ["replay", "list --state Ongoing", "list --format ndjson", "verify"];

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    b.note(&data);
    for (command, (required, goal)) in COMMANDS[1..].iter().zip([(2.0, 1.1), (10.0, 4.0), (3.0, 1.5)]) {
        b.cost(command, "replay").required(required).goal(goal);
    }
    measure(b, &data.root, Bench::redrive)
}

pub(crate) fn measure(b: &mut Bench, root: &Path, redrive: impl Fn(&Bench) -> Command) -> Outcome {
    for round in b.rounds_within(10) {
        for name in alternating(round, COMMANDS) {
            b.cache(root, Cache::Warm)?;
            let (output, seconds) =
                timed(|| stdout_of(redrive(b).args(name.split(' ')).arg(root).stdout(Stdio::null())));
            output?;
            b.record(name, Unit::Seconds, seconds);
        }
    }
    Ok(())
}
