//! Times a replay of 20 M ids, ten times as many as the standard log has at the default size.
//!
//! `b.size` picks a value for a smoke, default or full run.

use super::replay;
use crate::suite::{Bench, Benchmark, Outcome, Unit, Writer};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "large-replay",
    "Replay of 20 M ids",
    "A full load of a warm, compacted log of 50 partitions in a fresh process, beside plain reads of its files.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([4, 4], [5, 5]);

fn run(b: &mut Bench) -> Outcome {
    let partitions = 50;
    let data = b.dataset(Writer::Distinct, b.size(5_000, 20_000_000, 20_000_000), partitions)?;
    b.note(&data);
    b.record("ids", Unit::Count, data.ids as f64);

    let cases = replay::by_threads(b);
    // Without a time budget, there are just enough rounds for a confidence interval.
    let budget_seconds = 0;
    replay::measure_warm(b, &data, &cases, budget_seconds)
}
