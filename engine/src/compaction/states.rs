//! Tracks which partitions are paused, busy or backing off after a failure (Kafka's LogCleanerManager). A thread claims
//! a partition here before it compacts it or applies retention, so the two never overlap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::Error;
use crate::log::Log;
use crate::machine::sync::{Condvar, Mutex};
use crate::scheduler::backoff_ms;
use crate::types::TopicPartition;

/// A partition's compaction failure and retry time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uncleanable {
    /// The last error's message.
    pub reason: String,
    /// Its [`Error::kind`].
    pub kind: &'static str,
    /// The number of consecutive failures.
    pub failures: u32,
    /// The last failure as Unix time in ms.
    pub failed_ms: i64,
    /// The backoff from that time, in ms.
    pub retry_ms: i64,
}

/// The states of all partitions. A partition without an entry is free.
#[derive(Debug, Default)]
pub(super) struct States {
    inner: Mutex<PartitionStates>,
    /// Notified of every change that a thread may wait for.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct PartitionStates {
    /// The number of pauses of each paused partition.
    pauses: BTreeMap<TopicPartition, u32>,
    /// The partitions that are claimed.
    busy: BTreeSet<TopicPartition>,
    /// Each failure is stored with its log, so that a recreated partition does not inherit the failure.
    failures: BTreeMap<TopicPartition, (Weak<Log>, Uncleanable)>,
    /// Whether the cleaner is stopping or interrupted, so that no partition may be claimed.
    is_ending: bool,
}

impl PartitionStates {
    fn may_work(&self, partition: &TopicPartition) -> bool {
        !self.is_ending && !self.pauses.contains_key(partition)
    }
}

/// An exclusive claim on a partition, released on drop.
#[derive(Debug)]
pub(super) struct PartitionClaim<'s> {
    states: &'s States,
    partition: TopicPartition,
}

impl Drop for PartitionClaim<'_> {
    fn drop(&mut self) {
        self.states.inner.lock().busy.remove(&self.partition);
        self.states.changed.notify_all();
    }
}

impl PartitionClaim<'_> {
    /// Returns `false` once the partition is paused or the cleaner stops.
    pub(super) fn may_go_on(&self) -> bool {
        self.states.inner.lock().may_work(&self.partition)
    }

    /// Sleeps for `time`. Returns `Break` as soon as the partition is paused or the cleaner stops.
    pub(super) fn wait(&self, time: Duration) -> ControlFlow<()> {
        self.states.wait_while(time, |inner| inner.may_work(&self.partition));
        if self.may_go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

impl States {
    fn wait_while(&self, time: Duration, holds: impl Fn(&PartitionStates) -> bool) {
        if !time.is_zero() {
            self.changed.wait_while_for(&mut self.inner.lock(), |inner| holds(inner), time);
        }
    }

    /// Pauses a partition and waits until it is not busy.
    pub(super) fn pause(&self, partition: &TopicPartition) {
        *self.inner.lock().pauses.entry(partition.clone()).or_default() += 1;
        self.changed.notify_all();
        let is_busy = |inner: &mut PartitionStates| inner.busy.contains(partition);
        self.changed.wait_while(&mut self.inner.lock(), is_busy);
    }

    /// Undoes one pause, and returns whether there was one.
    pub(super) fn resume(&self, partition: &TopicPartition) -> bool {
        let mut inner = self.inner.lock();
        let Some(pauses) = inner.pauses.get_mut(partition) else { return false };
        *pauses -= 1;
        if *pauses == 0 {
            inner.pauses.remove(partition);
        }
        true
    }

    pub(super) fn pauses(&self, partition: &TopicPartition) -> u32 {
        self.inner.lock().pauses.get(partition).copied().unwrap_or(0)
    }

    /// Whether a log is not busy, paused or backing off.
    pub(super) fn is_free(&self, log: &Arc<Log>, now_ms: i64) -> bool {
        let inner = self.inner.lock();
        let partition = log.topic_partition();
        let has_to_wait = inner.failures.get(partition).is_some_and(|(failed_log, uncleanable)| {
            is_same(failed_log, log) && uncleanable.has_to_wait(now_ms)
        });
        inner.may_work(partition) && !inner.busy.contains(partition) && !has_to_wait
    }

    /// The Unix time in ms at which a log's backoff ends, if it is backing off.
    pub(super) fn retry_at_ms(&self, log: &Arc<Log>, now_ms: i64) -> Option<i64> {
        let inner = self.inner.lock();
        let (failed_log, uncleanable) = inner.failures.get(log.topic_partition())?;
        let is_waiting = is_same(failed_log, log) && uncleanable.has_to_wait(now_ms);
        is_waiting.then(|| uncleanable.failed_ms.saturating_add(uncleanable.retry_ms))
    }

    /// Claims a partition, unless it is paused or busy.
    pub(super) fn try_claim(&self, partition: &TopicPartition) -> Option<PartitionClaim<'_>> {
        self.claim_if_free(&mut self.inner.lock(), partition)
    }

    /// Like [`try_claim`](Self::try_claim), but waits while the partition is busy.
    pub(super) fn claim_when_idle(&self, partition: &TopicPartition) -> Option<PartitionClaim<'_>> {
        let mut inner = self.inner.lock();
        self.changed.wait_while(&mut inner, |inner| inner.busy.contains(partition));
        self.claim_if_free(&mut inner, partition)
    }

    fn claim_if_free(
        &self,
        inner: &mut PartitionStates,
        partition: &TopicPartition,
    ) -> Option<PartitionClaim<'_>> {
        if !inner.may_work(partition) {
            return None;
        }
        let was_free = inner.busy.insert(partition.clone());
        was_free.then(|| PartitionClaim { states: self, partition: partition.clone() })
    }

    pub(super) fn in_progress(&self) -> BTreeSet<TopicPartition> {
        self.inner.lock().busy.clone()
    }

    /// Records a failure. The backoff starts at `retry_ms` and doubles up to a day. A failure during a backoff is
    /// ignored.
    pub(super) fn fail(&self, log: &Arc<Log>, error: &Error, now_ms: i64, retry_ms: i64) {
        let mut inner = self.inner.lock();
        let before =
            inner.failures.get(log.topic_partition()).filter(|(failed_log, _)| is_same(failed_log, log));
        let before = before.map(|(_, uncleanable)| uncleanable);
        if before.is_some_and(|before| before.has_to_wait(now_ms)) {
            return;
        }
        let failures = before.map_or(1, |before| before.failures.saturating_add(1));
        let uncleanable = Uncleanable {
            reason: error.to_string(),
            kind: error.kind(),
            failures,
            failed_ms: now_ms,
            retry_ms: backoff_ms(retry_ms, failures),
        };
        tracing::error!(partition = %log.topic_partition(), %error, uncleanable.retry_ms, "compaction failed");
        inner.failures.insert(log.topic_partition().clone(), (Arc::downgrade(log), uncleanable));
    }

    /// Clears a failure after a successful or unnecessary pass.
    pub(super) fn succeed(&self, partition: &TopicPartition) {
        self.inner.lock().failures.remove(partition);
    }

    /// Clears a failure for an immediate retry, and returns whether there was one.
    pub(super) fn retry(&self, partition: &TopicPartition) -> bool {
        self.inner.lock().failures.remove(partition).is_some()
    }

    /// The logs whose last pass has failed. Logs that no longer exist are forgotten.
    pub(super) fn failures(&self) -> Vec<(Arc<Log>, Uncleanable)> {
        let mut found = Vec::new();
        self.inner.lock().failures.retain(|_, (failed_log, uncleanable)| {
            let Some(log) = failed_log.upgrade() else { return false };
            found.push((log, uncleanable.clone()));
            true
        });
        found
    }

    /// Rejects new claims and waits for the current ones.
    pub(super) fn end(&self) {
        self.cancel();
        self.changed.wait_while(&mut self.inner.lock(), |inner| !inner.busy.is_empty());
    }

    /// Rejects new claims, and tells the holders of the current claims to stop.
    pub(super) fn cancel(&self) {
        self.inner.lock().is_ending = true;
        self.changed.notify_all();
    }

    /// Accepts claims again after [`cancel`](Self::cancel).
    pub(super) fn reopen(&self) {
        self.inner.lock().is_ending = false;
    }
}

impl Uncleanable {
    /// Whether the backoff is still running.
    fn has_to_wait(&self, now_ms: i64) -> bool {
        // A clock that was set back must not extend the backoff.
        (0..self.retry_ms).contains(&now_ms.saturating_sub(self.failed_ms))
    }
}

fn is_same(failed_log: &Weak<Log>, log: &Arc<Log>) -> bool {
    std::ptr::eq(failed_log.as_ptr(), Arc::as_ptr(log))
}
