//! Aborts transactions that have timed out, and tells the coordinator when a shard's next timeout is due.
//!
//! Only decoded ids are checked, so every open transaction must be decoded first.

use std::sync::atomic::Ordering;

use super::replies::Replies;
use super::shard::Shard;
use crate::coordinator::state_machine::TransactionStateMachine;
use crate::format::transaction_log::TransactionState::Ongoing;

/// The result of a check for timed-out transactions.
pub(crate) struct Timeouts {
    aborted: usize,
    /// The Unix time in ms at which another check is due, unless a transaction begins first.
    pub(crate) next_ms: Option<i64>,
}

impl Shard {
    /// Aborts timed-out transactions and returns their number. Also retries final records that the log rejected.
    pub fn abort_timed_out(&self, now_ms: i64) -> usize {
        self.check_timeouts(now_ms).aborted
    }

    /// Like [`abort_timed_out`](Self::abort_timed_out), and also returns when the next check is due.
    pub(crate) fn check_timeouts(&self, now_ms: i64) -> Timeouts {
        // Cleared first, so that a transaction which begins during the scan sets it again.
        self.needs_timeout_check.store(false, Ordering::SeqCst);

        // A shard that started from the index of a warm standby has not decoded its open transactions yet. The scan
        // below sees only decoded ids, so decode them now.
        let has_undecoded_ongoing = self.defers_ongoing.swap(false, Ordering::Relaxed);
        if has_undecoded_ongoing {
            let resumed = self.resume_loaded(|state| state == Ongoing);
            if resumed.is_err() {
                // Leave them to `take_over`. The state manager calls it, and refuses the partition if it fails too.
                self.needs_take_over.store(true, Ordering::Relaxed);
                self.needs_timeout_check.store(true, Ordering::SeqCst);
            }
        }

        let server = self.leadership.transaction_version;
        let mut aborted = 0;
        let mut next_ms = None;
        for (mut inner, slots) in self.chunks() {
            let mut replies = Replies::default();
            for slot in slots {
                // If the log rejected a transaction's final record, this starts the transaction's completion again.
                self.resume(&mut inner, slot, now_ms);
                let Some(decoded) = inner.ids.get(slot) else { continue };
                next_ms = next_ms.into_iter().chain(next_check_ms(&decoded.transaction, now_ms)).min();
                if decoded.transaction.is_timed_out(now_ms) {
                    let decide = |transaction: &mut TransactionStateMachine, fresh| {
                        transaction.abort(server, fresh, now_ms)
                    };
                    let no_reply = None;
                    let is_queued = self.step(&mut inner, slot, decide, now_ms, no_reply, &mut replies);
                    if is_queued {
                        aborted += 1;
                    }
                }
            }
            drop(inner);
            replies.send();
        }

        if aborted > 0 {
            tracing::info!(partition = self.partition(), count = aborted, "aborting timed-out transactions");
        }
        if self.needs_timeout_check() {
            next_ms = Some(now_ms);
        }
        Timeouts { aborted, next_ms }
    }

    /// Whether a transaction may have begun, or been loaded, since the last [check](Self::check_timeouts).
    pub(crate) fn needs_timeout_check(&self) -> bool {
        self.needs_timeout_check.load(Ordering::SeqCst)
    }

    /// The Unix time in ms at which the next request that waits for replication times out.
    pub(crate) fn next_request_timeout_ms(&self) -> Option<i64> {
        let inner = self.inner.lock();
        if inner.has_ended {
            return None;
        }
        // A request waits either for its own record or, if its answer is deferred, for the loaded records. The first
        // `timed_out` records belong to requests that have been failed already.
        let appended_ms = inner.appended.get(inner.timed_out).map(|appended| appended.at_ms);
        let oldest_ms = inner.deferred.iter().map(|deferred| deferred.at_ms).chain(appended_ms).min()?;
        Some(oldest_ms.saturating_add(self.leadership.config.request_timeout_ms.into()))
    }
}

/// The Unix time in ms at which a check may next have to act on a transaction.
fn next_check_ms(transaction: &TransactionStateMachine, now_ms: i64) -> Option<i64> {
    // A change in flight may fail, and a final record may be rejected. Either would leave work for the next check, so
    // that check is due at once.
    if transaction.pending_state().is_some() || transaction.state().is_pending_completion() {
        return Some(now_ms);
    }
    let timeout_ms = transaction.transaction_timeout_ms();
    // A two-phase commit has no timeout.
    if transaction.state() != Ongoing || timeout_ms == i32::MAX {
        return None;
    }
    Some(transaction.start_timestamp_ms().saturating_add(i64::from(timeout_ms) + 1))
}
