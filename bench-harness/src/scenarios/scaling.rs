//! Measures how the time and memory of a replay grow with the number of ids, in steps of a factor of ten.
//!
//! `b.size` picks a value for a smoke, default or full run.

use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, Writer, count};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "scaling",
    "Replay by number of ids",
    "A full replay of a compacted log of 50 partitions, on all processors. Memory is the peak size of the maps.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([3, 23], [3, 5]);

/// Larger logs may not fit in the page cache, so they are loaded cold, once.
const CACHED_IDS_MAX: u64 = 10_000_000;

const PARTITIONS: u32 = 50;

fn run(b: &mut Bench) -> Outcome {
    for ids in b.size(2..=3, 5..=7, 5..=8).map(|exponent| 10_u64.pow(exponent)) {
        let data = b.dataset(Writer::Distinct, ids, PARTITIONS)?;
        let size = count(ids as f64);
        let x = ids as f64;

        // Each entry has the state of the cache, the name of its line in the chart, and its rounds.
        let series = if ids > CACHED_IDS_MAX {
            vec![(Cache::Cold, "cold", b.rounds_up_to(1))]
        } else {
            vec![(Cache::Warm, "warm", b.rounds()), (Cache::Cold, "cold", b.rounds_up_to(3))]
        };

        let mut memory = 0;
        for (cache, line, rounds) in series {
            for _ in rounds {
                let load = b.replay(&data, b.threads(), cache)?;
                let case = b.record(format!("{size} ids, {line}"), Unit::Seconds, load.seconds);
                case.plot("Load time", "ids", line, x);
                memory = memory.max(load.map_bytes_peak);
            }
        }
        b.record(format!("{size} ids, memory"), Unit::Bytes, memory as f64).plot("Memory", "ids", "peak", x);
    }
    b.cost("100 M ids, cold", "10 M ids, cold").required(13.0).goal(10.0);
    Ok(())
}
