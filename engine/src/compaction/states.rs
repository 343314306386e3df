//! Which partitions may be worked on now, and how fast: those that are paused, those that somebody works on, those that could
//! not be cleaned (the states of Kafka's LogCleanerManager, and its Throttler).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::Error;
use crate::log::Log;
use crate::types::TopicPartition;

/// Why a partition is not cleaned, and until when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uncleanable {
    /// The last error in one sentence.
    pub reason: String,
    /// Its [`Error::kind`].
    pub kind: &'static str,
    /// How often it failed in a row.
    pub failures: u32,
    /// When it failed last, ms since the epoch.
    pub failed_ms: i64,
    /// How many ms after that it is tried again.
    pub retry_ms: i64,
}

/// The longest time until a partition is tried again, in ms: a day.
const RETRY_MS_MAX: i64 = 24 * 3_600_000;

/// The states of all partitions; a partition without any is free.
#[derive(Debug, Default)]
pub(super) struct States {
    inner: Mutex<Inner>,
    /// Told of every change that somebody may wait for.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Inner {
    pauses: BTreeMap<TopicPartition, u32>,
    busy: BTreeSet<TopicPartition>,
    /// With the log that failed: another one of the same name has nothing to do with it.
    failures: BTreeMap<TopicPartition, (Weak<Log>, Uncleanable)>,
    /// Counts what may have given an idle thread something to do.
    releases: u64,
    is_ending: bool,
}

impl Inner {
    fn may_work(&self, partition: &TopicPartition) -> bool {
        !self.is_ending && !self.pauses.contains_key(partition)
    }
}

/// Somebody works on this partition until this is dropped.
#[derive(Debug)]
pub(super) struct Busy<'s> {
    states: &'s States,
    partition: TopicPartition,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.states.inner.lock().busy.remove(&self.partition);
        self.states.changed.notify_all();
    }
}

impl Busy<'_> {
    /// Whether to go on: not once the partition is paused, or everything ends.
    pub(super) fn may_go_on(&self) -> bool {
        self.states.inner.lock().may_work(&self.partition)
    }

    /// Waits, unless it is time to break off.
    pub(super) fn wait(&self, time: Duration) -> ControlFlow<()> {
        self.states.wait_while(time, |inner| inner.may_work(&self.partition));
        if self.may_go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

impl States {
    fn wait_while(&self, time: Duration, holds: impl Fn(&Inner) -> bool) {
        if !time.is_zero() {
            self.changed.wait_while_for(&mut self.inner.lock(), |inner| holds(inner), time);
        }
    }

    /// Lets something happen to a partition that others may wait for.
    fn release<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.inner.lock();
        inner.releases += 1;
        let result = change(&mut inner);
        drop(inner);
        self.changed.notify_all();
        result
    }

    /// Lets nobody work on a partition, and waits for whoever does.
    pub(super) fn pause(&self, partition: &TopicPartition) {
        *self.inner.lock().pauses.entry(partition.clone()).or_default() += 1;
        self.changed.notify_all();
        let is_busy = |inner: &mut Inner| inner.busy.contains(partition);
        self.changed.wait_while(&mut self.inner.lock(), is_busy);
    }

    /// Takes back one pause; says whether there was one.
    pub(super) fn resume(&self, partition: &TopicPartition) -> bool {
        self.release(|inner| {
            let Some(pauses) = inner.pauses.get_mut(partition) else { return false };
            *pauses -= 1;
            if *pauses == 0 {
                inner.pauses.remove(partition);
            }
            true
        })
    }

    pub(super) fn pauses(&self, partition: &TopicPartition) -> u32 {
        self.inner.lock().pauses.get(partition).copied().unwrap_or(0)
    }

    /// Whether a log may be cleaned: nobody works on it, it is not paused, and if it failed, it is time to try again.
    pub(super) fn is_free(&self, log: &Arc<Log>, now_ms: i64) -> bool {
        let inner = self.inner.lock();
        let partition = log.topic_partition();
        let has_to_wait = inner
            .failures
            .get(partition)
            .is_some_and(|(failed, uncleanable)| is_same(failed, log) && uncleanable.has_to_wait(now_ms));
        inner.may_work(partition) && !inner.busy.contains(partition) && !has_to_wait
    }

    /// Takes a partition to work on; `None` if it is paused, or somebody else does.
    pub(super) fn begin(&self, partition: &TopicPartition) -> Option<Busy<'_>> {
        let mut inner = self.inner.lock();
        let is_taken = inner.may_work(partition) && inner.busy.insert(partition.clone());
        is_taken.then(|| Busy { states: self, partition: partition.clone() })
    }

    pub(super) fn in_progress(&self) -> BTreeSet<TopicPartition> {
        self.inner.lock().busy.clone()
    }

    /// Notes that a log could not be cleaned. It is tried again after `retry_ms`, and after twice the time whenever it
    /// fails again, up to a day.
    pub(super) fn fail(&self, log: &Arc<Log>, error: &Error, now_ms: i64, retry_ms: i64) {
        let mut inner = self.inner.lock();
        let before = inner.failures.get(log.topic_partition()).filter(|(failed, _)| is_same(failed, log));
        let before = before.map(|(_, uncleanable)| uncleanable);
        if before.is_some_and(|before| before.has_to_wait(now_ms)) {
            return;
        }
        let uncleanable = Uncleanable {
            reason: error.to_string(),
            kind: error.kind(),
            failures: before.map_or(1, |before| before.failures.saturating_add(1)),
            failed_ms: now_ms,
            retry_ms: before.map_or(retry_ms, |before| before.retry_ms.saturating_mul(2)).min(RETRY_MS_MAX),
        };
        tracing::error!(partition = %log.topic_partition(), %error, uncleanable.retry_ms, "compaction failed");
        inner.failures.insert(log.topic_partition().clone(), (Arc::downgrade(log), uncleanable));
    }

    /// Forgets that a partition failed, once it was cleaned or has nothing to be cleaned.
    pub(super) fn succeed(&self, partition: &TopicPartition) {
        self.inner.lock().failures.remove(partition);
    }

    /// Forgets that a partition failed, so that it is tried again; says whether it had.
    pub(super) fn retry(&self, partition: &TopicPartition) -> bool {
        self.release(|inner| inner.failures.remove(partition).is_some())
    }

    /// The logs that failed and are still there.
    pub(super) fn failures(&self) -> Vec<(Arc<Log>, Uncleanable)> {
        let mut found = Vec::new();
        self.inner.lock().failures.retain(|_, (failed, uncleanable)| {
            let log = failed.upgrade();
            let is_there = log.is_some();
            found.extend(log.map(|log| (log, uncleanable.clone())));
            is_there
        });
        found
    }

    /// Lets nobody begin any more, and waits for all who work.
    pub(super) fn end(&self) {
        self.release(|inner| inner.is_ending = true);
        self.changed.wait_while(&mut self.inner.lock(), |inner| !inner.busy.is_empty());
    }

    pub(super) fn is_ending(&self) -> bool {
        self.inner.lock().is_ending
    }

    /// To be given to [`idle`](Self::idle) by whoever looks for something to do in between.
    pub(super) fn releases(&self) -> u64 {
        self.inner.lock().releases
    }

    /// Waits so long, or until a partition was released since.
    pub(super) fn idle(&self, releases: u64, time: Duration) {
        self.wait_while(time, |inner| !inner.is_ending && inner.releases == releases);
    }
}

impl Uncleanable {
    fn has_to_wait(&self, now_ms: i64) -> bool {
        // A clock that was set back makes nobody wait for longer.
        (0..self.retry_ms).contains(&now_ms.saturating_sub(self.failed_ms))
    }
}

fn is_same(failed: &Weak<Log>, log: &Arc<Log>) -> bool {
    std::ptr::eq(failed.as_ptr(), Arc::as_ptr(log))
}

/// Holds all threads together to so many bytes per second.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: f64,
    /// When what was read and written so far is paid for.
    paid_at: Mutex<Option<Instant>>,
}

/// What was not used of this time may still be used.
const WINDOW: Duration = Duration::from_millis(300);
/// Longest time that one piece of work makes wait, in seconds.
const WAIT_SECONDS_MAX: f64 = 3600.0;

impl Throttle {
    pub(super) fn new(bytes_per_second: f64) -> Self {
        Self { bytes_per_second, paid_at: Mutex::new(None) }
    }

    /// How long to wait after so many bytes more.
    pub(super) fn wait_after(&self, bytes: u64, now: Instant) -> Duration {
        let cost = Duration::from_secs_f64((bytes as f64 / self.bytes_per_second).min(WAIT_SECONDS_MAX));
        let mut paid_at = self.paid_at.lock();
        let unused = now.checked_sub(WINDOW).unwrap_or(now);
        let paid = paid_at.map_or(unused, |paid| paid.max(unused)) + cost;
        *paid_at = Some(paid);
        paid.saturating_duration_since(now)
    }
}
