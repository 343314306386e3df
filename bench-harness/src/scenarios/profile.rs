//! The cost of `redrive profile`, in replays.

use serde_json::Value;

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, stdout_of, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "profile",
    "Profiling",
    "The whole `redrive profile --out` command with its default options, against one replay of the same log.",
    run,
)
.gib([1, 2], [1, 3]);

fn run(b: &mut Bench) -> Outcome {
    let data = b.standard_dataset()?;
    for _ in b.rounds() {
        let replay = b.replay(&data, b.threads(), Cache::Warm)?;
        b.record("replay", Unit::Seconds, replay.seconds);
        let (out, mut command) = (b.temp_dir()?, b.redrive());
        command.args(["profile", "--format", "json", "--out"]).arg(out.path()).arg(&data.root);
        let (stdout, seconds) = timed(|| stdout_of(&mut command));
        let profile: Value = serde_json::from_slice(&stdout?)?;
        b.same_answer("the ids of the only group", profile["idGroups"][0]["ids"].as_u64(), Some(data.ids))?;
        b.record("profile", Unit::Seconds, seconds);
    }
    b.note(format!("{} ids, {} threads, warm cache.", redrive_tools::text::count(data.ids), b.threads()));
    b.cost("profile", "replay").required(10.0);
    Ok(())
}
