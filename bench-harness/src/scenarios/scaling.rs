//! Replay time and memory by number of ids.

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, Writer, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "scaling",
    "Replay by number of ids",
    "A full replay of a compacted log of 50 partitions, on all processors. Memory is the peak size of the maps.",
    run,
)
.gib([3, 23], [3, 5]);

/// Larger logs may not fit in the page cache, so they are loaded cold, once.
const CACHED_IDS_MAX: u64 = 10_000_000;

fn run(b: &mut Bench) -> Outcome {
    for ids in b.size(2..=3, 5..=7, 5..=8).map(|exponent| 10_u64.pow(exponent)) {
        let data = b.dataset(Writer::Distinct, ids, 50)?;
        let size = count(ids as f64);
        let x = ids as f64;
        // The most rounds with a cold and with a warm cache.
        let (cold, warm) = if ids > CACHED_IDS_MAX { (1, 0) } else { (3, u32::MAX) };
        let mut memory = 0;
        for (cache, line, rounds) in [(Cache::Warm, "warm", warm), (Cache::Cold, "cold", cold)] {
            for _ in b.rounds_up_to(rounds).filter(|_| rounds > 0) {
                let load = b.replay(&data, b.threads(), cache)?;
                b.record(format!("{size} ids, {line}"), Unit::Seconds, load.seconds).plot(
                    "Load time",
                    "ids",
                    line,
                    x,
                );
                memory = memory.max(load.map_bytes_peak);
            }
        }
        b.record(format!("{size} ids, memory"), Unit::Bytes, memory as f64).plot("Memory", "ids", "peak", x);
    }
    b.cost("100 M ids, cold", "10 M ids, cold").required(13.0).goal(10.0);
    Ok(())
}
