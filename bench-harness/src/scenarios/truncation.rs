//! Truncation of one batch, by segment size.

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
    let logs = ["small-0", "large-0"].map(|name| logs::open(dir.path(), name, true));
    for (log, mib) in logs.iter().zip(sizes) {
        logs::fill(log, mib << 20)?;
    }
    for round in b.rounds_within(0) {
        for (log, case) in alternating(round, logs.iter().zip(&cases)) {
            let times = (0..b.size(1, 5, 9)).map(|_| truncate(log)).collect::<Outcome<Vec<_>>>()?;
            b.record(case, Unit::Seconds, median(times));
        }
    }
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
