//! Repeats redrive's load of a profiled log, with a warm or a cold page cache, and sums up the timings.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use redrive::io::Cache;
use redrive::log_dir::PinnedLog;
use serde::{Serialize, Serializer};

use crate::commands::profile::args::ProfileArgs;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::Loader;
use crate::input::view::LoadView;
use crate::output::console::Console;
use crate::output::json::seconds;
use crate::output::text::now_ms;

/// The intended page cache state of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum RunKind {
    /// The first load, with whatever was in the page cache.
    AsFound,
    /// A load right after another.
    Warm,
    /// A load after the segments were evicted.
    Cold,
}

impl RunKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::AsFound => "as found",
            Self::Warm => "warm",
            Self::Cold => "cold",
        }
    }
}

/// One load.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TimedLoad {
    pub(crate) kind: RunKind,
    /// Threads that worked.
    pub(crate) threads: usize,
    pub(crate) io: &'static str,
    /// The page cache state before the load.
    #[serde(serialize_with = "cache_name")]
    pub(crate) cache: Cache,
    /// Whether that state matched `kind`.
    pub(crate) valid: bool,
    pub(crate) partitions_loaded: usize,
    /// The start, as Unix time in ms.
    pub(crate) begun_ms: i64,
    /// The time until the last map was published.
    #[serde(rename = "seconds", serialize_with = "seconds")]
    pub(crate) elapsed: Duration,
    /// The time in the queue and the load time of each loaded partition.
    #[serde(skip)]
    pub(crate) partitions: Vec<(Duration, Duration)>,
}

fn cache_name<S: Serializer>(cache: &Cache, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(cache.name())
}

impl TimedLoad {
    pub(crate) fn new(kind: RunKind, begun_ms: i64, loaded: &LoadView<'_>) -> Self {
        let partitions: Vec<_> = loaded.stats().map(|stats| (stats.wait, stats.elapsed)).collect();
        Self {
            kind,
            threads: loaded.threads,
            io: loaded.io.name(),
            cache: loaded.cache,
            valid: match kind {
                RunKind::AsFound => true,
                RunKind::Warm => loaded.cache == Cache::Warm,
                RunKind::Cold => loaded.cache == Cache::Cold,
            },
            partitions_loaded: partitions.len(),
            begun_ms,
            elapsed: loaded.elapsed,
            partitions,
        }
    }
}

/// Runs the loads after the first, and appends their timings to `runs`.
///
/// With `compares_threads`, each warm load is followed by one with a single thread. They alternate so that a change in
/// the machine's speed affects both kinds equally.
pub(crate) fn more_runs(
    runs: &mut Vec<TimedLoad>,
    coordinator: Coordinator,
    all_threads: &Loader<'_>,
    args: &ProfileArgs,
    compares_threads: bool,
    logs: &[Option<PinnedLog>],
    console: &Console,
) -> Result<(), Failure> {
    let mut one_thread = all_threads.clone();
    one_thread.replay = one_thread.replay.threads(NonZero::<usize>::MIN);

    let mut run = |kind: RunKind, loader: &Loader<'_>| -> Result<(), Failure> {
        let begun_ms = now_ms();
        runs.push(match coordinator {
            Coordinator::Transaction => {
                let load = loader.run(console)?;
                TimedLoad::new(kind, begun_ms, &LoadView::from(&load.loaded))
            }
            Coordinator::Group => {
                let loaded = loader.run_offsets(console)?;
                TimedLoad::new(kind, begun_ms, &LoadView::from(&loaded))
            }
        });
        Ok(())
    };

    for _ in 0..args.runs {
        run(RunKind::Warm, all_threads)?;
        if compares_threads {
            run(RunKind::Warm, &one_thread)?;
        }
    }

    // Cold loads come last, because they would evict the cache of the warm ones.
    if args.cold {
        for _ in 0..args.runs {
            evict(logs)?;
            run(RunKind::Cold, all_threads)?;
        }
    }
    Ok(())
}

/// Asks the kernel to evict the segments from the page cache. The next load checks that it did.
fn evict(logs: &[Option<PinnedLog>]) -> Result<(), Failure> {
    for segment in logs.iter().flatten().flat_map(|log| &log.snapshot.segments) {
        let failed = |source: io::Error| {
            Failure::Input(format!("cannot drop {} from the page cache: {source}", segment.path.display()))
        };
        let file = File::open(&segment.path).map_err(failed)?;
        // Dirty pages cannot be evicted.
        file.sync_data().map_err(failed)?;
        // An offset and a length of 0 mean the whole file.
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)
            .map_err(|errno| failed(errno.into()))?;
    }
    Ok(())
}

/// The median, minimum and maximum time of the loads that have one kind and one number of threads.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spread {
    pub(crate) kind: RunKind,
    pub(crate) threads: usize,
    pub(crate) runs: usize,
    /// The number of runs whose page cache state matched `kind`.
    pub(crate) valid_runs: usize,
    #[serde(rename = "medianSeconds", serialize_with = "seconds")]
    pub(crate) median: Duration,
    #[serde(rename = "minSeconds", serialize_with = "seconds")]
    pub(crate) min: Duration,
    #[serde(rename = "maxSeconds", serialize_with = "seconds")]
    pub(crate) max: Duration,
}

/// One spread for each kind and number of threads, in the order of their first loads. The median of an even number is
/// the mean of the two in the middle.
pub(crate) fn spreads(runs: &[TimedLoad]) -> Vec<Spread> {
    let mut kinds: Vec<(RunKind, usize)> = Vec::new();
    for run in runs {
        if !kinds.contains(&(run.kind, run.threads)) {
            kinds.push((run.kind, run.threads));
        }
    }

    let spread = |(kind, threads)| {
        let same = runs.iter().filter(|run| (run.kind, run.threads) == (kind, threads));
        let mut times: Vec<Duration> = same.clone().map(|run| run.elapsed).collect();
        times.sort_unstable();
        let middle = times.len() / 2;
        let median = if times.len().is_multiple_of(2) {
            (times[middle - 1] + times[middle]) / 2
        } else {
            times[middle]
        };
        Spread {
            kind,
            threads,
            runs: times.len(),
            valid_runs: same.filter(|run| run.valid).count(),
            median,
            min: times[0],
            max: times[times.len() - 1],
        }
    };
    kinds.into_iter().map(spread).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(kind: RunKind, threads: usize, ms: u64) -> TimedLoad {
        TimedLoad {
            kind,
            threads,
            io: "pread",
            cache: Cache::Warm,
            valid: kind != RunKind::Cold,
            partitions_loaded: 0,
            begun_ms: 0,
            elapsed: Duration::from_millis(ms),
            partitions: Vec::new(),
        }
    }

    #[test]
    fn loads_of_a_kind_are_put_together() {
        use RunKind::{AsFound, Cold, Warm};
        let runs: Vec<TimedLoad> = [
            (AsFound, 2, 90),
            (Warm, 2, 30),
            (Warm, 1, 50),
            (Warm, 2, 10),
            (Warm, 1, 70),
            (Warm, 2, 20),
            (Cold, 2, 5),
        ]
        .map(|(kind, threads, ms)| run(kind, threads, ms))
        .into();
        let found: Vec<_> = spreads(&runs)
            .iter()
            .map(|s| {
                (s.kind, s.threads, s.runs, s.valid_runs, [s.median, s.min, s.max].map(|d| d.as_millis()))
            })
            .collect();
        let expected = [
            (AsFound, 2, 1, 1, [90, 90, 90]),
            (Warm, 2, 3, 3, [20, 10, 30]),
            (Warm, 1, 2, 2, [60, 50, 70]),
            (Cold, 2, 1, 0, [5, 5, 5]),
        ];
        assert_eq!(found, expected);
        assert!(spreads(&[]).is_empty());
    }
}
