//! Times `redrive profile`, as a multiple of the time of `redrive replay` on the same log.
//!
//! `b.rounds_within` takes a time budget in seconds.

use serde_json::Value;

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating, stdout_of, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "profile",
    "Profiling",
    "The whole `redrive profile` command with its default options, against the whole `redrive replay` command on the same \
     log. With `--out`, the profile also times a second load.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 2], [1, 3]);

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    for round in b.rounds_within(10) {
        b.cache(&data.root, Cache::Warm)?;
        for name in alternating(round, ["replay", "profile"]) {
            let mut command = b.redrive();
            command.arg(name).arg(&data.root);
            let (stdout, seconds) = timed(|| stdout_of(&mut command));
            stdout?;
            b.record(name, Unit::Seconds, seconds);
        }

        let out = b.temp_dir()?;
        let mut command = b.redrive();
        command.args(["profile", "--format", "json", "--out"]).arg(out.path()).arg(&data.root);
        let (stdout, seconds) = timed(|| stdout_of(&mut command));
        let profile: Value = serde_json::from_slice(&stdout?)?;
        b.same_answer("the ids of the only group", profile["idGroups"][0]["ids"].as_u64(), Some(data.ids))?;
        b.record("profile --out", Unit::Seconds, seconds);
    }

    b.note(format!("{} ids, {} threads, warm cache.", redrive_tools::text::count(data.ids), b.threads()));
    b.cost("profile", "replay").required(3.0).goal(1.5);
    b.cost("profile --out", "replay");
    Ok(())
}
