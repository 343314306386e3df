//! Appends a shard's queued records and applies them once they are replicated.
//!
//! A record passes through three steps: `enqueue`, `append_waiting` and `acknowledge`. Only the last one changes the
//! id's state and responds, so no client sees a state that a failover could lose. `truncate_to` rolls back records that
//! were appended but not yet acknowledged.

use std::ops::Range;
use std::sync::atomic::Ordering;

use super::append_queue::{AppendQueue, IdChange};
use super::replies::Replies;
use super::shard::{
    AppendedRecord, DELETIONS_PER_CHUNK, DeferredAnswer, Shard, ShardState, UnacknowledgedRecord,
};
use crate::coordinator::services::has_passed;
use crate::coordinator::state_machine::{AppendFailure, Completed, CoordinatorError};
use crate::format::error::{Error, kafka};
use crate::format::transaction_log::TransactionState::Ongoing;
use crate::format::types::Offset;
use crate::log::AppendError;
use crate::runtime::durability::Ticket;
use crate::sys::threshold::Threshold;

/// Maximum key and value bytes in one append. A `Threshold` has a default, and then the values that tests may use.
const APPEND_BYTES_MAX: Threshold<usize> = Threshold::new(256 << 10, &[100]);
/// Maximum records acknowledged per lock acquisition.
const ACKNOWLEDGED_AT_ONCE: Threshold<usize> = Threshold::new(512, &[2]);

/// The effect of a log truncation on its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a shard that must be loaded again serves nothing"]
pub enum Truncated {
    /// No acknowledged record was removed. The shard keeps serving.
    Goes,
    /// An acknowledged or loaded record was removed, and the shard has resigned. Repeat the
    /// election to reload the partition.
    MustLoad,
}

impl Shard {
    /// Queues the record of a change. If it cannot be encoded, rolls the change back and returns `false`.
    pub(super) fn enqueue(
        &self,
        inner: &mut ShardState,
        change: IdChange,
        now_ms: i64,
        replies: &mut Replies,
    ) -> bool {
        let version = self.leadership.transaction_version.value_version();
        let Some(id) = inner.ids.get(change.slot).map(|decoded| decoded.id.clone()) else { return false };
        inner.debug_assert_in_flight(&change);

        // The coordinator must watch an open transaction for its timeout, and a prepared one for a failed completion.
        let state = change.transit.target().state();
        if state == Ongoing || state.is_pending_completion() {
            self.needs_timeout_check.store(true, Ordering::SeqCst);
        }

        let was_empty = inner.waiting.is_empty();
        let unencodable = inner.waiting.push(&id, change, version, now_ms);
        if let Some(change) = unencodable {
            inner.fail(change, AppendFailure::new(kafka::UNKNOWN_SERVER_ERROR), replies);
            return false;
        }
        if was_empty {
            self.notify();
        }
        true
    }

    /// Appends the queued records, many per write, and [acknowledges](Self::acknowledge) those already replicated. Any
    /// thread may call this concurrently with requests. A request whose record cannot be written gets an error.
    ///
    /// Returns the ticket of the last append, if any. With group commit, the high watermark cannot pass the records
    /// until the ticket completes.
    pub fn append_waiting(&self, now_ms: i64) -> Option<Ticket> {
        let mut queue = self.appending.lock();
        let mut replies = Replies::default();

        // Swap the queue for an empty one, so that requests can keep queuing during the write.
        {
            let mut inner = self.inner.lock();
            if inner.has_ended {
                return None;
            }
            std::mem::swap(&mut *queue, &mut inner.waiting);
        }

        let mut last_ticket = None;
        if !queue.is_empty() {
            let outcomes = self.append_all(&queue, now_ms, &mut last_ticket);

            let mut inner = self.inner.lock();
            for (change, outcome) in queue.drain().zip(outcomes) {
                match outcome {
                    Ok(offset) => {
                        // Each change is a batch of its own.
                        let record = AppendedRecord::Change(change);
                        inner.appended.push_back(UnacknowledgedRecord {
                            offset,
                            batch: offset,
                            at_ms: now_ms,
                            record,
                        });
                    }
                    Err(failure) => self.fail_or_retry(&mut inner, change, failure, now_ms, &mut replies),
                }
            }
        }

        drop(queue);
        replies.send();
        self.acknowledge(now_ms);
        last_ticket
    }

    /// Appends all records of `queue`, and returns the offset or the failure of each.
    fn append_all(
        &self,
        queue: &AppendQueue,
        now_ms: i64,
        last_ticket: &mut Option<Ticket>,
    ) -> Vec<Result<Offset, AppendFailure>> {
        let mut outcomes = Vec::new();
        for piece in queue.pieces(APPEND_BYTES_MAX.get()) {
            match self.append(queue, piece.clone(), now_ms, last_ticket) {
                Ok(first) => {
                    outcomes.extend((first.0..first.0 + piece.len() as i64).map(|offset| Ok(Offset(offset))))
                }
                // Retry one by one, so that a bad record fails only its own request.
                Err(_) if piece.len() > 1 && !self.log.is_poisoned() => {
                    for number in piece {
                        outcomes.push(self.append(queue, number..number + 1, now_ms, last_ticket));
                    }
                }
                Err(failure) => outcomes.extend(piece.map(|_| Err(failure))),
            }
        }
        outcomes
    }

    /// Rolls back a change whose record did not stay in the log. A CompleteCommit or CompleteAbort record that failed
    /// for lack of replicas is queued again instead.
    fn fail_or_retry(
        &self,
        inner: &mut ShardState,
        change: IdChange,
        failure: AppendFailure,
        now_ms: i64,
        replies: &mut Replies,
    ) {
        let to_retry = inner.fail(change, failure, replies);
        if let Some(change) = to_retry {
            self.enqueue(inner, change, now_ms, replies);
        }
    }

    /// Appends a range of the queued records, and returns the offset of the first. Stores the append's ticket, which
    /// completes when the records are durable, in `last_ticket`.
    fn append(
        &self,
        queue: &AppendQueue,
        numbers: Range<usize>,
        now_ms: i64,
        last_ticket: &mut Option<Ticket>,
    ) -> Result<Offset, AppendFailure> {
        let records = queue.records(numbers);
        match self.log.append_as_coordinator(records, self.leadership.epoch, now_ms) {
            Ok(Some(appended)) => {
                *last_ticket = Some(appended.ticket);
                Ok(appended.info.first_offset)
            }
            Ok(None) => Err(AppendFailure::new(kafka::UNKNOWN_SERVER_ERROR)),
            Err(error) => Err(append_failure(&error)),
        }
    }

    /// Applies the records below the high watermark and responds to their requests. Call this whenever the high
    /// watermark advances.
    ///
    /// A request that has waited longer than `request.timeout.ms` gets CoordinatorNotAvailable. Its record may still be
    /// replicated, so the id stays pending until that happens or the log is truncated.
    pub fn acknowledge(&self, now_ms: i64) {
        loop {
            let mut inner = self.inner.lock();
            let mut replies = Replies::default();
            if inner.has_ended {
                return;
            }
            let high_watermark = self.log.high_watermark();

            // A deferred response wrote no record, but depends on the records that were loaded at the election. It is
            // safe to send once those are replicated.
            if high_watermark >= self.elected_at {
                for DeferredAnswer { reply, answer, .. } in std::mem::take(&mut inner.deferred) {
                    replies.push(Some(reply), Ok(answer));
                }
            }

            // Limit the work under the lock. The tombstone of a decoded id also removes the id from memory, so it costs
            // as much as several changes.
            let mut cost = 0;
            while cost < ACKNOWLEDGED_AT_ONCE.get()
                && inner.appended.front().is_some_and(|appended| appended.offset < high_watermark)
            {
                let Some(appended) = inner.appended.pop_front() else { break };
                inner.timed_out = inner.timed_out.saturating_sub(1);
                inner.acknowledged_to = inner.acknowledged_to.max(appended.offset.next());
                cost += match appended.record {
                    AppendedRecord::Change(_) | AppendedRecord::Tombstones(_) => 1,
                    AppendedRecord::Tombstone { .. } => ACKNOWLEDGED_AT_ONCE.get() / DELETIONS_PER_CHUNK,
                };
                self.complete(&mut inner, appended, now_ms, &mut replies);
            }
            let has_caught_up = cost < ACKNOWLEDGED_AT_ONCE.get();
            if has_caught_up {
                self.fail_timed_out_requests(&mut inner, now_ms, &mut replies);
            }

            drop(inner);
            replies.send();
            if has_caught_up {
                return;
            }
            self.yield_to_requests();
        }
    }

    /// Fails the requests that have waited longer than `request.timeout.ms`. Their records stay in flight.
    fn fail_timed_out_requests(&self, inner: &mut ShardState, now_ms: i64, replies: &mut Replies) {
        let timeout_ms = self.leadership.config.request_timeout_ms.into();
        let is_timed_out = |at_ms| has_passed(at_ms, timeout_ms, now_ms);
        let ShardState { appended, timed_out, deferred, .. } = inner;
        for DeferredAnswer { reply, .. } in deferred.extract_if(.., |deferred| is_timed_out(deferred.at_ms)) {
            replies.push(Some(reply), Err(CoordinatorError::CoordinatorNotAvailable));
        }

        // `timed_out` counts the records at the front of the queue whose requests have already been failed.
        while let Some(oldest) = appended.get_mut(*timed_out).filter(|next| is_timed_out(next.at_ms)) {
            if let AppendedRecord::Change(change) = &mut oldest.record {
                replies.push(change.reply.take(), Err(CoordinatorError::CoordinatorNotAvailable));
            }
            *timed_out += 1;
        }
    }

    /// Applies one acknowledged record to its id.
    fn complete(
        &self,
        inner: &mut ShardState,
        appended: UnacknowledgedRecord,
        now_ms: i64,
        replies: &mut Replies,
    ) {
        let UnacknowledgedRecord { offset, record, .. } = appended;
        let IdChange { slot, transit, reply } = match record {
            AppendedRecord::Change(change) => {
                inner.debug_assert_in_flight(&change);
                change
            }
            AppendedRecord::Tombstones(batch) => return self.end_removals(inner, batch, Some(offset)),
            AppendedRecord::Tombstone { slot, expiry } => {
                return self.end_removal(inner, slot, expiry, Some(offset));
            }
        };

        let Some(decoded) = inner.ids.get_mut(slot) else { return };
        let state_before = decoded.transaction.state();
        match decoded.transaction.complete(transit, now_ms) {
            Ok(Completed { answer, completion }) => {
                decoded.set_acknowledged(offset, state_before);
                replies.push(reply, answer);
                if let Some(completion) = completion {
                    self.begin_completion(inner, slot, completion, now_ms);
                }
            }
            Err(illegal) => replies.push(reply, Err(illegal.into())),
        }
    }

    /// Truncates the log like [`Log::truncate_to`](crate::log::Log::truncate_to), including the whole batch that
    /// contains `offset`. Unacknowledged changes that are removed are rolled back, and their requests get a retriable
    /// error. A served log must only be truncated through this method.
    ///
    /// # Errors
    /// Any error from truncating the log.
    pub fn truncate_to(&self, offset: Offset, now_ms: i64) -> Result<Truncated, Error> {
        // Block appends, so that the truncated offsets are not reused before the rollback.
        let appending = self.appending.lock();
        let offset = self.inner.lock().batch_of(offset);
        self.log.truncate_to(offset, now_ms)?;

        let mut inner = self.inner.lock();
        let mut replies = Replies::default();
        if inner.has_ended {
            return Ok(Truncated::Goes);
        }
        if offset < inner.acknowledged_to {
            inner.has_ended = true;
            drop((inner, appending));
            self.resign();
            return Ok(Truncated::MustLoad);
        }

        // Roll back the unacknowledged records that the truncation removed.
        let kept_count = inner.appended.partition_point(|appended| appended.offset < offset);
        let removed = inner.appended.split_off(kept_count);
        inner.timed_out = inner.timed_out.min(kept_count);
        let no_tombstone = None;
        for UnacknowledgedRecord { record, .. } in removed {
            match record {
                AppendedRecord::Change(change) => {
                    let failure = AppendFailure::new(kafka::NOT_ENOUGH_REPLICAS_AFTER_APPEND);
                    self.fail_or_retry(&mut inner, change, failure, now_ms, &mut replies);
                }
                AppendedRecord::Tombstone { slot, expiry } => {
                    self.end_removal(&mut inner, slot, expiry, no_tombstone);
                }
                AppendedRecord::Tombstones(batch) => self.end_removals(&mut inner, batch, no_tombstone),
            }
        }

        drop((inner, appending));
        replies.send();
        Ok(Truncated::Goes)
    }
}

impl ShardState {
    /// Checks that the id is pending on this change, as it must be from `enqueue` until the acknowledgement.
    fn debug_assert_in_flight(&self, change: &IdChange) {
        debug_assert_eq!(
            self.ids.get(change.slot).and_then(|decoded| decoded.transaction.pending_state()),
            Some(change.transit.target().state()),
            "a record is not its id's change in flight"
        );
    }
}

/// Maps a log error to Kafka's error.
fn append_failure(error: &AppendError) -> AppendFailure {
    AppendFailure::new(error.code().unwrap_or(kafka::UNKNOWN_SERVER_ERROR))
}
