//! Finds out which of the futures that wait for [priority](super::priority) are still polled.
//!
//! Other commits wait while a future has an offer of priority. A task that has stopped polling one future has often
//! stopped polling many, as with a buffered stream. The other commits would then wait for each of those offers to
//! expire in turn. So one expired offer starts a *liveness check*, which wakes all waiting futures. A future that does
//! not answer gets no offer.

use std::sync::atomic::Ordering;

use crate::machine::sync::{AtomicU64, Event};
use crate::store::task::until;

#[derive(Default)]
pub(crate) struct RollCall {
    /// The number of calls so far.
    count: AtomicU64,
    called: Event,
}

/// The number of the latest call that one future has answered.
pub(super) struct Attendance(AtomicU64);

impl RollCall {
    /// Enrols a future, as if it had answered all calls so far.
    pub(super) fn join(&self) -> Attendance {
        Attendance(AtomicU64::new(self.count.load(Ordering::Acquire)))
    }

    pub(super) fn call(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.called.notify(usize::MAX);
    }

    /// Answers each call for as long as it is polled. It never returns.
    pub(super) async fn keep_answering(&self, attendance: &Attendance) {
        // `until` runs this closure after each notification, until it returns a value. It never does.
        let answer = || {
            attendance.0.store(self.count.load(Ordering::Acquire), Ordering::Release);
            None
        };
        until(&self.called, answer).await
    }

    /// Whether a future has missed a call. The latest call does not count, because the future may not have had time to
    /// answer.
    pub(super) fn is_absent(&self, attendance: &Attendance) -> bool {
        self.count.load(Ordering::Acquire) > attendance.0.load(Ordering::Acquire) + 1
    }
}
