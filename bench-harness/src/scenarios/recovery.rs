//! The time from opening a crashed log directory to the first durable append, by log size.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::path::Path;
use std::sync::Arc;

use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::LogManager;
use redrive::types::TopicPartition;

use crate::logs::{self, NOW_MS, RECORD};
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "recovery",
    "Crash recovery",
    "From opening a log directory that was not closed to the first durable append, with a warm cache. Its one segment \
     has 1 KiB batches, of which the last 256 follow the recovery checkpoint.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 1], [1, 1]);

/// The part of the segment that recovery checks.
#[derive(Clone, Copy)]
enum RecoveredPart {
    FromCheckpoint,
    WholeSegment,
}

fn case(mib: u64, part: RecoveredPart) -> String {
    match part {
        RecoveredPart::FromCheckpoint => format!("{mib} MiB, from the checkpoint"),
        RecoveredPart::WholeSegment => format!("{mib} MiB, whole segment"),
    }
}

fn run(b: &mut Bench) -> Outcome {
    let small_mib = b.size(1_u64, 5, 5);
    let large_mib = b.size(2_u64, 500, 500);

    for mib in [small_mib, large_mib] {
        let dir = b.temp_dir()?;
        let mut root = logs::root(dir.path());
        let partition = TopicPartition::new("crashed", 0);
        logs::fill(&*root.create(&partition, None, LogConfig::default(), NOW_MS)?, mib << 20)?;

        for round in b.rounds_within(0) {
            for part in alternating(round, [RecoveredPart::FromCheckpoint, RecoveredPart::WholeSegment]) {
                // Dropping the log without closing it leaves a crashed directory, with 256 KiB after its last
                // checkpoint.
                let log = root.logs().remove(0);
                log.update_high_watermark(log.log_end_offset())?;
                let min_bytes = 0;
                log.checkpoint_recovery(min_bytes)?;
                root.checkpoint()?;
                logs::fill(&log, 256 << 10)?;
                let end = log.log_end_offset();
                drop((log, root));

                let (restarted, seconds) = timed(|| restart(dir.path(), part));
                root = restarted?;
                b.same_answer("log end offset", root.logs()[0].durable_offset(), end.next())?;
                b.record(case(mib, part), Unit::Seconds, seconds);
            }
        }
    }

    let large_from_checkpoint = case(large_mib, RecoveredPart::FromCheckpoint);
    b.speedup(&large_from_checkpoint, case(large_mib, RecoveredPart::WholeSegment));
    b.cost(&large_from_checkpoint, case(small_mib, RecoveredPart::FromCheckpoint));
    Ok(())
}

/// Recovers the directory, and makes one durable append.
fn restart(dir: &Path, part: RecoveredPart) -> Outcome<LogManager> {
    let resumes = matches!(part, RecoveredPart::FromCheckpoint);
    let open = if resumes { LogManager::open_resuming } else { LogManager::open_checked };
    let (root, _) = open(Arc::new(FileSystem), dir, &logs::options(), &|_| Ok(()))?;
    let log = root.logs().pop().ok_or("the log did not open")?;
    log.append_coordinator_records([RECORD], 0, NOW_MS)?;
    log.sync()?;
    Ok(root)
}
