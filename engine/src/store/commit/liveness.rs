//! Finds out which of the futures that wait for [priority](super::priority) are still polled.
//!
//! Other commits wait while a future has an offer of priority. A task that has stopped polling one future has often
//! stopped polling many, as with a buffered stream. The other commits would then wait for each of those offers to
//! expire in turn. So one expired offer starts a *liveness check*, which wakes all waiting futures. A future that does
//! not answer gets no offer.

use std::sync::atomic::Ordering;

use crate::store::task::until;
use crate::sys::machine::sync::{AtomicU64, Event};

#[derive(Default)]
pub(crate) struct LivenessChecks {
    /// The number of checks so far.
    count: AtomicU64,
    started: Event,
}

/// The number of the latest check that one future has answered.
pub(super) struct LastAnswer(AtomicU64);

impl LivenessChecks {
    /// Registers a future, as if it had answered all checks so far.
    pub(super) fn register(&self) -> LastAnswer {
        LastAnswer(AtomicU64::new(self.count.load(Ordering::Acquire)))
    }

    pub(super) fn start_check(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.started.notify(usize::MAX);
    }

    /// Answers each check for as long as it is polled. It never returns.
    pub(super) async fn keep_answering(&self, last_answer: &LastAnswer) {
        // `until` runs this closure after each notification, until it returns a value. It never does.
        let answer = || {
            last_answer.0.store(self.count.load(Ordering::Acquire), Ordering::Release);
            None
        };
        until(&self.started, answer).await
    }

    /// Whether a future has missed a check. The latest check does not count, because the future may not have had time
    /// to answer.
    pub(super) fn has_missed_check(&self, last_answer: &LastAnswer) -> bool {
        self.count.load(Ordering::Acquire) > last_answer.0.load(Ordering::Acquire) + 1
    }
}
