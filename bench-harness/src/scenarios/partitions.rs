//! Measures opening, appending to and reading many partitions in a process with few file descriptors.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use nix::sys::resource::{Resource, setrlimit};
use redrive::io::{FileCache, FileSystem};
use redrive::log::{Log, ReadUpTo};
use redrive::log_dir::{LogManager, OpenOptions};

use super::CLEAN_SHUTDOWN;
use crate::logs::{self, NOW_MS, RECORD};
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "partitions",
    "Many partitions",
    "Partitions of three segments under `ulimit -n 1024`, with a default `FileCache`. They are used in turn, so \
     nearly every access reopens a file. Times are per partition.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 2], [1, 3]);

const SEGMENTS: usize = 3;
const RECOVERY_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

fn run(b: &mut Bench) -> Outcome {
    setrlimit(Resource::RLIMIT_NOFILE, 1024, 1024)?;
    let dir = b.temp_dir()?;
    let count = b.size(20, 2_000, 20_000);
    b.note(format!("There are {count} partitions."));
    create(dir.path(), count)?;

    let storage = Arc::new(FileCache::new(Arc::new(FileSystem), FileCache::default_limit()));
    let options = OpenOptions { threads: RECOVERY_THREADS, ..logs::options() };
    let (opened, seconds) = timed(|| LogManager::open(storage, dir.path(), &options));
    let logs = opened?.0.logs();
    b.same_answer("segments", logs.iter().map(|log| log.segments_count()).sum(), count * SEGMENTS)?;
    b.record("open", Unit::Seconds, seconds / count as f64);

    for (case, work) in [("durable append", append as fn(&Log) -> Outcome), ("read of each segment", read)] {
        let (result, seconds) = timed(|| logs.iter().try_for_each(|log| work(log)));
        result?;
        b.record(case, Unit::Seconds, seconds / count as f64);
    }

    b.record("descriptors", Unit::Count, fs::read_dir("/proc/self/fd")?.count() as f64);
    b.record("mappings", Unit::Count, fs::read_to_string("/proc/self/maps")?.lines().count() as f64);
    Ok(())
}

/// Writes one partition and copies it, which needs no sync per segment.
fn create(dir: &Path, count: usize) -> Outcome {
    let no_broker_epoch = -1;
    logs::root(dir).close(no_broker_epoch)?;
    let log = logs::open(dir, "many-0", CLEAN_SHUTDOWN);
    for _ in 0..SEGMENTS {
        log.roll(NOW_MS)?;
        append(&log)?;
    }
    log.close()?;

    let files = fs::read_dir(log.directory())?.collect::<Result<Vec<_>, _>>()?;
    for copy in (1..count).map(|number| dir.join(format!("many-{number}"))) {
        fs::create_dir(&copy)?;
        files.iter().try_for_each(|file| fs::copy(file.path(), copy.join(file.file_name())).map(drop))?;
    }
    Ok(nix::unistd::syncfs(fs::File::open(dir)?)?)
}

fn append(log: &Log) -> Outcome {
    log.append_coordinator_records([RECORD], 0, NOW_MS)?;
    Ok(log.sync()?)
}

/// Reads from the start of each segment, and checks the base offset of the first batch.
fn read(log: &Log) -> Outcome {
    let at_least_one = true;
    for base in log.segment_base_offsets() {
        assert!(
            log.read(base, 4096, ReadUpTo::LogEnd, at_least_one)?.bytes.starts_with(&base.0.to_be_bytes())
        );
    }
    Ok(())
}
