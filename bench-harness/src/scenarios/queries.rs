//! Whole-process times of `redrive list` and `redrive verify`, compared with `redrive replay`.
//!
//! `b.rounds_within` takes a time budget in seconds.

use std::process::Stdio;

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating, stdout_of, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "queries",
    "Queries",
    "Whole redrive processes on a warm, compacted log, with their output discarded.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 3], [1, 4]);

const REPLAY: &str = "replay";
const LIST_ONGOING: &str = "list --state Ongoing";
const LIST_ALL: &str = "list --format ndjson";
const VERIFY: &str = "verify";
/// The arguments of each command, which are also the name of its case.
const COMMANDS: [&str; 4] = [REPLAY, LIST_ONGOING, LIST_ALL, VERIFY];

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    b.note(&data);
    b.cost(LIST_ONGOING, REPLAY).required(2.0).goal(1.1);
    b.cost(LIST_ALL, REPLAY).required(10.0).goal(4.0);
    b.cost(VERIFY, REPLAY).required(3.0).goal(1.5);

    for round in b.rounds_within(10) {
        for name in alternating(round, COMMANDS) {
            b.cache(&data.root, Cache::Warm)?;
            let (output, seconds) =
                timed(|| stdout_of(b.redrive().args(name.split(' ')).arg(&data.root).stdout(Stdio::null())));
            output?;
            b.record(name, Unit::Seconds, seconds);
        }
    }
    Ok(())
}
