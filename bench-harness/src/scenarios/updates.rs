//! Runs the comparison of the `replay` scenario on a log that is not compacted.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::num::NonZero;

use super::replay;
use crate::suite::{Bench, Benchmark, Outcome, Writer};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "updates",
    "Replay of an update-heavy log",
    "The same comparison on an uncompacted log of 4 partitions, in which most records are superseded.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 10], [4, 14]);

fn run(b: &mut Bench) -> Outcome {
    let partitions = 4;
    let data = b.dataset(Writer::UpdateHeavy, b.size(300, 100_000, 1_000_000), partitions)?;
    b.speedup(replay::SINGLE, replay::CHECKED).required(0.4).goal(0.7);

    // No published figure needs Kafka's time on this log, so only a full run starts the usual number of brokers.
    b.options.broker_starts = b.size(None, Some(NonZero::<u32>::MIN), None);
    let budget_seconds = 8;
    replay::compare(b, &data, budget_seconds)
}
