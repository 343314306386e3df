//! Times a replay of 20 M ids, ten times as many as the standard log has at the default size.

use super::replay;
use crate::suite::{Bench, Benchmark, Outcome, Unit, Writer};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "large-replay",
    "Replay of 20 M ids",
    "A full load of a warm, compacted log of 50 partitions in a fresh process, beside plain reads of its files.",
    run,
)
.gib([4, 4], [5, 5]);

fn run(b: &mut Bench) -> Outcome {
    let data = b.dataset(Writer::Distinct, b.size(5_000, 20_000_000, 20_000_000), 50)?;
    b.note(&data);
    b.record("ids", Unit::Count, data.ids as f64);

    let cases = replay::by_threads(b);
    replay::measure_warm(b, &data, &cases, 0)
}
