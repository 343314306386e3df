//! The replay comparison on a log that is not compacted.

use std::num::NonZero;

use super::replay;
use crate::suite::{Bench, Benchmark, Outcome, Writer};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "updates",
    "Replay of an update-heavy log",
    "The same comparison on an uncompacted log of 4 partitions, in which most records are superseded.",
    run,
)
.gib([2, 10], [4, 14]);

fn run(b: &mut Bench) -> Outcome {
    let data = b.dataset(Writer::UpdateHeavy, b.size(300, 100_000, 1_000_000), 4)?;
    b.speedup(replay::SINGLE, replay::KAFKA).required(24.0).goal(50.0);

    // No published figure needs Kafka's time on this log, so only a full run starts the usual number of brokers.
    b.options.broker_starts = b.size(None, Some(NonZero::<u32>::MIN), None);
    replay::compare(b, &data, 8)
}
