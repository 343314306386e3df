//! The time from opening a crashed log directory to the first durable append, by log size.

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
.gib([1, 1], [1, 1]);

fn run(b: &mut Bench) -> Outcome {
    let sizes = [b.size(1_u64, 5, 5), b.size(2, 500, 500)];
    let case = |mib, resumes| {
        format!("{mib} MiB, {}", if resumes { "from the checkpoint" } else { "whole segment" })
    };

    for mib in sizes {
        let dir = b.temp_dir()?;
        let mut root = logs::root(dir.path());
        let partition = TopicPartition::new("crashed", 0);
        logs::fill(&*root.create(&partition, None, LogConfig::default(), NOW_MS)?, mib << 20)?;

        for round in b.rounds_within(0) {
            for resumes in alternating(round, [true, false]) {
                // Dropping the log without closing it leaves a crashed directory, with 256 KiB after its last checkpoint.
                let log = root.logs().remove(0);
                log.update_high_watermark(log.log_end_offset())?;
                log.checkpoint_recovery(0)?;
                root.checkpoint()?;
                logs::fill(&log, 256 << 10)?;
                let end = log.log_end_offset();
                drop((log, root));

                let (restarted, seconds) = timed(|| restart(dir.path(), resumes));
                root = restarted?;
                b.same_answer("log end offset", root.logs()[0].durable_offset(), end.next())?;
                b.record(case(mib, resumes), Unit::Seconds, seconds);
            }
        }
    }

    b.speedup(case(sizes[1], true), case(sizes[1], false));
    b.cost(case(sizes[1], true), case(sizes[0], true));
    Ok(())
}

/// Recovers the directory, and makes one durable append. If `resumes` is set, recovery starts at the checkpoint.
/// Without it, recovery checks the whole segment.
fn restart(dir: &Path, resumes: bool) -> Outcome<LogManager> {
    let open = if resumes { LogManager::open_resuming } else { LogManager::open_checked };
    let (root, _) = open(Arc::new(FileSystem), dir, &logs::options(), &|_| Ok(()))?;
    let log = root.logs().pop().ok_or("the log did not open")?;
    log.append_coordinator_records([RECORD], 0, NOW_MS)?;
    log.sync()?;
    Ok(root)
}
