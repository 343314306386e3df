//! Times a restart from the launch of the process to the client's first commit. `redrive-server` and Kafka, the two
//! *sides*, share this code, so that both have the same conditions and case names.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::restarts::{prepare_cache, random_delay};
use crate::facts::storage_read_bytes_of;
use crate::scenarios::nodes::now;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Cache, Outcome, Unit};

pub(super) const SERVER: &str = "server";
pub(super) const KAFKA: &str = "Kafka";
/// In a case's name, this replaces the name of the store's contents if the log directory has no data.
pub(super) const EMPTY: &str = "empty";
/// Ends the names of the cases that count a cold restart's reads.
const UNTIL_COMMIT: &str = "until the first commit";
/// The client's pause between attempts. A shorter one would take processor time from Kafka's load.
pub(super) const BACKOFF: Duration = Duration::from_millis(10);

/// The time for which the client commits before a kill. It varies, so that the kill finds checkpoints of different
/// ages.
pub(super) fn work_before_kill(b: &Bench, round: u32) -> Duration {
    // Each `size` picks the milliseconds for a smoke, a default or a full run.
    Duration::from_millis(b.size(0, 1000, 1000)) + random_delay(round, b.size(20, 2000, 2000))
}

/// How the previous process has ended, and the page cache that the next one finds.
#[derive(Clone, Copy)]
pub(super) struct Conditions {
    pub(super) is_killed: bool,
    pub(super) cache: Cache,
}

impl Conditions {
    pub(super) const CLEAN: Self = Self { is_killed: false, cache: Cache::Warm };
    pub(super) const KILLED: Self = Self { is_killed: true, cache: Cache::Warm };
    pub(super) const COLD_CLEAN: Self = Self { is_killed: false, cache: Cache::Cold };
    pub(super) const COLD_KILLED: Self = Self { is_killed: true, cache: Cache::Cold };

    /// Returns a case's name, such as `Flink, Kafka, cold clean restart`.
    fn case(self, contents: &impl Display, side: &str) -> String {
        let cold = if self.cache == Cache::Cold { "cold " } else { "" };
        let kind = if self.is_killed { "restart after a kill" } else { "clean restart" };
        format!("{contents}, {side}, {cold}{kind}")
    }
}

/// A restart whose clock is running.
pub(super) struct Launch {
    conditions: Conditions,
    dir: PathBuf,
    /// The reason to exclude the sample, if the page cache did not reach the state that the conditions demand.
    invalid: Option<String>,
    reads_before: Option<StorageReads>,
    /// The Unix time of the launch, in seconds.
    started: f64,
}

impl Launch {
    /// Caches or evicts the log directory, and starts the clock. The program and Kafka's jars stay in the page cache.
    pub(super) fn begin(b: &Bench, dir: &Path, conditions: Conditions) -> Outcome<Self> {
        let invalid = prepare_cache(b, dir, conditions.cache)?;
        let reads_before = StorageReads::now(dir).ok();
        Ok(Self { conditions, dir: dir.to_owned(), invalid, reads_before, started: now() })
    }

    /// Records one side's time until the Unix time `committed`, and the reads of a cold restart. Unlike the time,
    /// the reads also hold for other disks.
    pub(super) fn record(self, b: &mut Bench, contents: impl Display, side: &str, pid: u32, committed: f64) {
        let seconds = committed - self.started;
        let case = self.conditions.case(&contents, side);
        let server = self.conditions.case(&contents, SERVER);
        let kafka = self.conditions.case(&contents, KAFKA);
        b.speedup(&server, &kafka);

        if self.conditions.cache == Cache::Cold
            && let Some(reads) = self.reads(pid)
        {
            reads.record(b, &case, UNTIL_COMMIT, &self.invalid);
            for what in ["read", "requests"] {
                b.speedup(
                    format!("{server}, {what} {UNTIL_COMMIT}"),
                    format!("{kafka}, {what} {UNTIL_COMMIT}"),
                );
            }
        }
        b.invalid = self.invalid;
        b.record(case, Unit::Seconds, seconds);
    }

    /// The bytes that the new process has read, and the requests that the device has served since the launch.
    fn reads(&self, pid: u32) -> Option<StorageReads> {
        let requests = StorageReads::now(&self.dir).ok()?.since(self.reads_before?).requests;
        Some(StorageReads { bytes: storage_read_bytes_of(pid)?, requests })
    }
}
