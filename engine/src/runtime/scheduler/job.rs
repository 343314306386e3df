//! The types with which the owner of a scheduler describes its background jobs: when they run, and how.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::format::error::Error;

/// The longest backoff: one day.
const BACKOFF_MS_MAX: i64 = 24 * 3_600_000;

/// A value that names some background work. Equal values are the same job.
pub(crate) trait Job: Clone + Debug + Ord + Send + Sync + 'static {}

impl<T: Clone + Debug + Ord + Send + Sync + 'static> Job for T {}

/// When a job is to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Now,
    At(Instant),
    /// A Unix time in ms. The job also runs if the wall clock is set back, so that it can choose a new time.
    WallClock(i64),
}

/// Why a job is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// An event or a deadline.
    Running,
    /// The last run before a close.
    Closing,
    /// The user has asked for the work.
    Requested,
}

/// How the scheduler treats a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    /// The job's name in errors and in the log.
    pub(crate) name: &'static str,
    /// The name of the job's lane: a queue with threads of its own, which are called `redrive-NAME`. Users see it
    /// in profiles. It must be short, because Linux keeps only 15 bytes of a thread's name.
    pub(crate) lane: &'static str,
    /// The maximum number of threads in that lane, at least 1. All jobs of a lane must give the same number.
    pub(crate) threads: usize,
    pub(crate) role: Role,
    /// The minimum time from the start of one run to the start of the next, in ms of the wall clock.
    pub(crate) interval_ms: Option<i64>,
}

impl Policy {
    /// A job that has one thread and no interval.
    pub(crate) fn new(name: &'static str, lane: &'static str, role: Role) -> Self {
        Self { name, lane, threads: 1, role, interval_ms: None }
    }

    pub(crate) fn on_threads(self, threads: usize) -> Self {
        Self { threads, ..self }
    }

    /// Limits the job to at most one run in each interval.
    pub(crate) fn every(self, interval_ms: i64) -> Self {
        Self { interval_ms: Some(interval_ms), ..self }
    }
}

/// The purpose of a job, which decides how it is run and what happens when it fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The job empties a queue of its own, which all threads of its lane may do at once.
    Queue,
    /// The job does work that the user relies on, so its failure is [reported](super::Scheduler::failure).
    Duty,
    /// The job only makes later work faster, so its failure is only logged.
    Cache,
}

/// Why a run has failed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    pub(crate) is_disk_full: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { reason: error.to_string(), is_disk_full: error.is_disk_full() }
    }
}

/// Does the work that jobs name.
pub(crate) trait Runner<J>: Send + Sync {
    /// Runs a job, and returns when it is next due unless an event comes first.
    fn run(&self, job: &J, occasion: Occasion) -> Result<Option<Due>, Failure>;

    /// Handles the panic of a job, or of the wall clock. A job with [`Role::Queue`] is then run again, for the rest of
    /// its queue.
    fn panicked(&self, name: &'static str, reason: String) {
        tracing::error!(job = name, reason, "a background job panicked");
    }
}

/// The clock of [`Due::WallClock`], intervals and backoffs.
pub(crate) struct WallClock {
    /// Returns the Unix time in ms.
    pub(crate) now_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    /// The longest time that the scheduler sleeps before it reads this clock again. It must poll, because no event
    /// tells it that the clock was set, or that the machine was suspended.
    pub(crate) sleep_max: Duration,
}

impl WallClock {
    /// The `sleep_max` for the system's clock, which seldom jumps.
    pub(crate) const SYSTEM_SLEEP_MAX: Duration = Duration::from_secs(60);
}

/// The wait after `failures` consecutive failures. It starts at `first_ms`, and doubles up to a day.
pub(crate) fn backoff_ms(first_ms: i64, failures: u32) -> i64 {
    assert!(failures > 0, "a backoff follows a failure");
    let doublings = (failures - 1).min(32);
    first_ms.saturating_mul(1 << doublings).min(BACKOFF_MS_MAX)
}
