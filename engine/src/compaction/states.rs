//! Tracks which partitions are busy or backing off after a failure (Kafka's LogCleanerManager). A thread claims
//! a partition here before it compacts it or applies retention, so the two never overlap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::Log;
use crate::runtime::scheduler::backoff_ms;
use crate::sys::machine::sync::{Condvar, Mutex};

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
    /// The partitions that are claimed.
    busy: BTreeSet<TopicPartition>,
    /// Each failure is stored with its log, so that a recreated partition does not inherit the failure.
    failures: BTreeMap<TopicPartition, (Weak<Log>, Uncleanable)>,
    /// Whether the cleaner is stopping or interrupted, so that no partition may be claimed.
    is_ending: bool,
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
    /// Returns `false` once the cleaner stops.
    pub(super) fn may_go_on(&self) -> bool {
        !self.states.inner.lock().is_ending
    }

    /// Sleeps for `time`. Returns `Break` as soon as the cleaner stops.
    pub(super) fn wait(&self, time: Duration) -> ControlFlow<()> {
        self.states.wait_while(time, |inner| !inner.is_ending);
        if self.may_go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

impl States {
    fn wait_while(&self, time: Duration, holds: impl Fn(&PartitionStates) -> bool) {
        if !time.is_zero() {
            self.changed.wait_while_for(&mut self.inner.lock(), |inner| holds(inner), time);
        }
    }

    /// The Unix time in ms at which a log's backoff ends, if it is backing off.
    pub(super) fn retry_at_ms(&self, log: &Arc<Log>, now_ms: i64) -> Option<i64> {
        let inner = self.inner.lock();
        let (failed_log, uncleanable) = inner.failures.get(log.topic_partition())?;
        let is_waiting = is_same(failed_log, log) && uncleanable.has_to_wait(now_ms);
        is_waiting.then(|| uncleanable.failed_ms.saturating_add(uncleanable.retry_ms))
    }

    /// Claims a partition, unless it is busy.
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
        if inner.is_ending {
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
