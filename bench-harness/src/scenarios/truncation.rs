//! Times the truncation of a log's last batch, in a small and in a large segment.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use redrive::log::{Log, LogConfig};
use redrive::types::Offset;

use crate::logs::{self, NOW_MS};
use crate::statistics::median;
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "truncation",
    "Truncation",
    "Durably removing the last 1 KiB batch of a flushed segment, including the rebuild of the producer state. A \
     segment that a reader holds is copied.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 2], [2, 2]);

fn run(b: &mut Bench) -> Outcome {
    let dir = b.temp_dir()?;
    let sizes = [b.size(1_u64, 5, 5), b.size(2, 500, 500)];
    let cases = sizes.map(|mib| format!("{mib} MiB segment"));
    let root = logs::open_root(dir.path(), LogConfig::default());
    let logs = [root.log("small", 0)?, root.log("large", 0)?];
    for (log, mib) in logs.iter().zip(sizes) {
        logs::fill(log, mib << 20)?;
    }

    for round in b.rounds_within(0) {
        for (log, case) in alternating(round, logs.iter().zip(&cases)) {
            let times = (0..b.size(1, 5, 9)).map(|_| truncate(log)).collect::<Outcome<Vec<_>>>()?;
            b.record(case, Unit::Seconds, median(times));
        }
    }

    let [small_case, large_case] = &cases;
    let [_, large_log] = &logs;

    // While a reader holds the segment, a truncation must copy it.
    let held_case = format!("{large_case}, held");
    let _reader = large_log.view();
    b.record(&held_case, Unit::Seconds, truncate(large_log)?);

    b.cost(large_case, small_case).goal(1.5);
    b.speedup(large_case, &held_case);
    Ok(())
}

/// Flushes the log, and returns the seconds that it takes to remove its last batch.
fn truncate(log: &Log) -> Outcome<f64> {
    log.flush(log.log_end_offset())?;
    let (truncated, seconds) = timed(|| log.truncate_to(Offset(log.log_end_offset().0 - 1), NOW_MS));
    assert!(truncated?);
    Ok(seconds)
}
