//! Generates the five logs on which whole commands are timed, and controls how their files are held in the page cache.

use std::path::{Path, PathBuf};
use std::slice;

use redrive::io::{FileLock, FileSystem, Storage};
use serde::Deserialize;
use tempfile::TempDir;

use crate::error::BenchError;
use crate::page_cache::Writes;
use crate::suite::{Bench, Cache, Outcome, stdout_of};
use crate::{logs, page_cache};

/// The keys of each consumer group in the offsets log.
pub(super) const GROUP_KEYS: u64 = 100;

/// The contents of a log.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LogWorkload {
    Compacted,
    UpdateHeavy,
    Flink,
    Streams,
    /// The transactional offset commits of Kafka Streams. The others are transaction logs.
    Offsets,
}

impl LogWorkload {
    pub(super) const ALL: [Self; 5] =
        [Self::Compacted, Self::UpdateHeavy, Self::Flink, Self::Streams, Self::Offsets];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Compacted => "compacted",
            Self::UpdateHeavy => "update-heavy",
            Self::Flink => "Flink",
            Self::Streams => "Streams",
            Self::Offsets => "offsets",
        }
    }

    /// Returns the arguments of `redrive generate` for the full size divided by `divisor`.
    fn generator_arguments(self, divisor: u64) -> String {
        let bytes = (1500_u64 << 20) / divisor;
        match self {
            Self::Compacted => format!("distinct --id-shape=real --ids={}", 10_000_000 / divisor),
            Self::UpdateHeavy => format!("update-heavy --id-shape=real --ids={}", 400_000 / divisor),
            Self::Flink => format!("flink --bytes={bytes}"),
            Self::Streams => format!("streams --bytes={bytes}"),
            Self::Offsets => format!(
                "streams --coordinator=group --transactions=100 --group-keys={GROUP_KEYS} --ids={}",
                100_000 / divisor
            ),
        }
    }
}

/// The generator's counts.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Totals {
    pub(super) bytes: u64,
    pub(super) batches: u64,
    pub(super) records: u64,
    pub(super) ids: u64,
    /// Absent for the offsets log.
    pub(super) live_bytes: Option<u64>,
}

/// A generated log directory, which is deleted when dropped.
pub(super) struct LogFiles {
    pub(super) workload: LogWorkload,
    pub(super) totals: Totals,
    pub(super) segments: Vec<PathBuf>,
    pub(super) writes: Writes,
    dir: TempDir,
}

impl LogFiles {
    /// Generates a log, and rewrites it in small appends.
    pub(super) fn generate(b: &Bench, workload: LogWorkload) -> Outcome<Self> {
        let dir = b.temp_dir()?;
        // Each `size` picks the value for a smoke, a default or a full run.
        let divisor = b.size(10_000, 5, 1);
        let partitions = b.size("2", "50", "50");
        let mut command = b.redrive();
        command.arg("generate").args(workload.generator_arguments(divisor).split(' '));
        command.args(["--partitions", partitions]);
        command.args(["--seed=5", "--format=json", "--out"]).arg(dir.path());
        let totals = serde_json::from_slice(&stdout_of(&mut command)?)?;

        let segments = logs::files(dir.path(), "log")?;
        let mut log = Self { workload, totals, segments, writes: Writes::Small, dir };
        log.rewrite(Writes::Small)?;
        Ok(log)
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn rewrite(&mut self, writes: Writes) -> Outcome {
        self.writes = writes;
        Ok(page_cache::rewrite(&self.segments, writes)?)
    }

    /// Brings the log into the page cache, like [`Bench::cache`]. An evicted segment is written again instead of read,
    /// because a read would not restore the size of its folios.
    pub(super) fn warm(&self, b: &mut Bench) -> Outcome {
        for segment in &self.segments {
            let segment = slice::from_ref(segment);
            if page_cache::check(segment, Cache::Warm).is_err() {
                page_cache::rewrite(segment, self.writes)?;
            }
        }
        b.cache(self.path(), Cache::Warm)
    }

    /// Takes the lock by which commands recognise a running broker.
    pub(super) fn lock(&self) -> Outcome<FileLock> {
        let path = self.path().join(".lock");
        Ok(FileSystem.lock_file(&path).map_err(BenchError::io("lock", &path))?)
    }
}
