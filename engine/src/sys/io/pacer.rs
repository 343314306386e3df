//! Lets background work share the disk with commits.
//!
//! A commit's sync waits for all that the disk has queued. So while commits arrive, compaction and the freeing of
//! deleted files take small steps, and leave the disk alone for a while after each. Without commits they never pause.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The number of commits. It covers the whole process, because logs that know nothing of each other share a disk.
static COMMITS: AtomicU64 = AtomicU64::new(0);
/// The bytes of all [large](note_appended) appends.
static APPENDED_BYTES: AtomicU64 = AtomicU64::new(0);

/// For how long after a commit more are expected.
const BUSY_TIME: Duration = Duration::from_millis(250);
/// The longest pause, so that one stall of the disk is not followed by another of the work.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Counts a sync of appended records, for which a caller may be waiting.
pub(crate) fn note_commit() {
    COMMITS.fetch_add(1, Ordering::Relaxed);
}

/// Counts the bytes of an append. Small ones are left out, because threads would contend for the counter.
#[inline]
pub(crate) fn note_appended(bytes: usize) {
    if bytes >= 4096 {
        APPENDED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Spaces out the steps of one piece of background work.
#[derive(Debug)]
pub(crate) struct Pacer {
    commits: u64,
    /// When `commits` was last found to have changed.
    busy_at: Option<Instant>,
    pause_end: Option<Instant>,
    appended_at_start: u64,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            commits: COMMITS.load(Ordering::Relaxed),
            busy_at: None,
            pause_end: None,
            appended_at_start: APPENDED_BYTES.load(Ordering::Relaxed),
        }
    }
}

impl Pacer {
    /// Whether commits are arriving. Those from before the pacer was created do not count.
    pub(crate) fn is_busy(&mut self) -> bool {
        let commits = COMMITS.load(Ordering::Relaxed);
        if commits != self.commits {
            self.commits = commits;
            self.busy_at = Some(Instant::now());
        }
        self.busy_at.is_some_and(|busy_at| busy_at.elapsed() < BUSY_TIME)
    }

    /// The bytes that were appended to all logs since the pacer was created.
    pub(crate) fn appended_bytes(&self) -> u64 {
        APPENDED_BYTES.load(Ordering::Relaxed) - self.appended_at_start
    }

    /// The time that must still pass before the next step, if any.
    pub(crate) fn pause(&self) -> Option<Duration> {
        let left = self.pause_end?.saturating_duration_since(Instant::now());
        (!left.is_zero()).then_some(left)
    }

    /// Runs a step that occupies the disk. If commits are arriving, a pause of the same length begins.
    pub(crate) fn step<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        self.pause_end = self.is_busy().then(|| Instant::now() + started.elapsed().min(PAUSE_MAX));
        result
    }
}
