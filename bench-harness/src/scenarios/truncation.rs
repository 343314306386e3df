//! Times the truncation of a log's last batch, in a small and in a large segment.
//!
//! `gib` gives the disk space and then the memory needed, each at the default and the full size. `b.size` picks a value
//! for a smoke, default or full run.

use redrive::log::Log;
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
.gib([2, 2], [2, 2]);

fn run(b: &mut Bench) -> Outcome {
    let dir = b.temp_dir()?;
    let sizes = [b.size(1_u64, 5, 5), b.size(2, 500, 500)];
    let cases = sizes.map(|mib| format!("{mib} MiB segment"));
    // `true` opens the logs as after a clean shutdown.
    let logs = ["small-0", "large-0"].map(|name| logs::open(dir.path(), name, true));
    for (log, mib) in logs.iter().zip(sizes) {
        logs::fill(log, mib << 20)?;
    }

    // A time budget of 0 gives just enough rounds for a confidence interval.
    for round in b.rounds_within(0) {
        for (log, case) in alternating(round, logs.iter().zip(&cases)) {
            let times = (0..b.size(1, 5, 9)).map(|_| truncate(log)).collect::<Outcome<Vec<_>>>()?;
            b.record(case, Unit::Seconds, median(times));
        }
    }

    // While a reader holds the segment, a truncation must copy it.
    let held = format!("{}, held", cases[1]);
    let _reader = logs[1].view();
    b.record(&held, Unit::Seconds, truncate(&logs[1])?);

    b.cost(&cases[1], &cases[0]).goal(1.5);
    b.speedup(&cases[1], &held);
    Ok(())
}

fn truncate(log: &Log) -> Outcome<f64> {
    log.flush(log.log_end_offset())?;
    let (truncated, seconds) = timed(|| log.truncate_to(Offset(log.log_end_offset().0 - 1), NOW_MS));
    assert!(truncated?);
    Ok(seconds)
}
