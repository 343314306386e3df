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
use crate::durability::Ticket;
use crate::error::{Error, kafka};
use crate::log::AppendError;
use crate::threshold::Threshold;
use crate::transaction_log::TransactionState::Ongoing;
use crate::types::Offset;

/// Maximum key and value bytes in one append.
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
    /// [election](crate::coordinator::TransactionStateManager::become_leader) to reload the partition.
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
        let Some(id) = inner.ids.get(change.slot).map(|known| known.id.clone()) else { return false };
        inner.debug_assert_in_flight(&change);

        let state = change.transit.target().state();
        if state == Ongoing || state.is_pending_completion() {
            self.needs_timeout_check.store(true, Ordering::SeqCst);
        }

        let is_first = inner.waiting.is_empty();
        let refused = inner.waiting.push(&id, change, version, now_ms);
        let is_queued = refused.is_none();
        if is_first && is_queued {
            self.notify();
        }
        if let Some(change) = refused {
            inner.fail(change, AppendFailure::new(kafka::UNKNOWN_SERVER_ERROR), replies);
        }
        is_queued
    }

    /// Appends the queued records, many per write, and [acknowledges](Self::acknowledge) those already replicated. Any
    /// thread may call this concurrently with requests. A request whose record cannot be written gets an error.
    ///
    /// Returns the ticket of the last append, if any. With group commit, the high watermark cannot pass the records
    /// until the ticket completes.
    pub fn append_waiting(&self, now_ms: i64) -> Option<Ticket> {
        let mut own = self.appending.lock();
        let mut replies = Replies::default();

        // Swap the queue for an empty one, so that requests can keep queuing during the write.
        {
            let mut inner = self.inner.lock();
            if inner.has_ended {
                return None;
            }
            std::mem::swap(&mut *own, &mut inner.waiting);
        }

        let mut last = None;
        if !own.is_empty() {
            let mut outcomes = Vec::new();
            for piece in own.pieces(APPEND_BYTES_MAX.get()) {
                match self.append(&own, piece.clone(), now_ms, &mut last) {
                    // Retry one by one, so that a bad record fails only its own request.
                    Err(_) if piece.len() > 1 && !self.log.is_poisoned() => {
                        let each = |number| self.append(&own, number..number + 1, now_ms, &mut last);
                        outcomes.extend(piece.map(each));
                    }
                    Ok(first) => outcomes.extend(piece.zip(first.0..).map(|(_, offset)| Ok(Offset(offset)))),
                    Err(failure) => outcomes.extend(piece.map(|_| Err(failure))),
                }
            }

            let mut inner = self.inner.lock();
            for (change, outcome) in own.drain().zip(outcomes) {
                match outcome {
                    Ok(offset) => {
                        let record = AppendedRecord::Change(change);
                        inner.appended.push_back(UnacknowledgedRecord {
                            offset,
                            batch: offset,
                            at_ms: now_ms,
                            record,
                        });
                    }
                    Err(failure) => {
                        if let Some(change) = inner.fail(change, failure, &mut replies) {
                            // The CompleteCommit or CompleteAbort record must be retried.
                            self.enqueue(&mut inner, change, now_ms, &mut replies);
                        }
                    }
                }
            }
        }

        drop(own);
        replies.send();
        self.acknowledge(now_ms);
        last
    }

    /// Appends a range of the queued records, and returns the offset of the first. Stores the append's ticket in
    /// `last`.
    fn append(
        &self,
        waiting: &AppendQueue,
        numbers: Range<usize>,
        now_ms: i64,
        last: &mut Option<Ticket>,
    ) -> Result<Offset, AppendFailure> {
        let records = waiting.records(numbers);
        match self.log.append_as_coordinator(records, self.leadership.epoch, now_ms) {
            Ok(Some(appended)) => {
                *last = Some(appended.ticket);
                Ok(appended.info.first_offset)
            }
            Ok(None) => Err(AppendFailure::new(kafka::UNKNOWN_SERVER_ERROR)),
            Err(error) => Err(failure(&error)),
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

            // A deferred response depends on records that were loaded at the election. It is safe to send once they are
            // replicated.
            if high_watermark >= self.elected_at {
                for DeferredAnswer { reply, answer, .. } in std::mem::take(&mut inner.deferred) {
                    replies.push(Some(reply), Ok(answer));
                }
            }

            // Limit the work under the lock. `count` weighs each record by its cost: the tombstone of a decoded id,
            // which removes the id from memory, counts as several changes.
            let mut count = 0;
            while count < ACKNOWLEDGED_AT_ONCE.get()
                && inner.appended.front().is_some_and(|appended| appended.offset < high_watermark)
                && let Some(appended) = inner.appended.pop_front()
            {
                inner.late = inner.late.saturating_sub(1);
                inner.acknowledged_to = inner.acknowledged_to.max(appended.offset.next());
                count += match appended.record {
                    AppendedRecord::Change(_) | AppendedRecord::Tombstones(_) => 1,
                    AppendedRecord::Tombstone { .. } => ACKNOWLEDGED_AT_ONCE.get() / DELETIONS_PER_CHUNK,
                };
                self.complete(&mut inner, appended, now_ms, &mut replies);
            }
            if count < ACKNOWLEDGED_AT_ONCE.get() {
                self.answer_late(&mut inner, now_ms, &mut replies);
            }

            drop(inner);
            replies.send();
            if count < ACKNOWLEDGED_AT_ONCE.get() {
                return;
            }
            self.yield_to_requests();
        }
    }

    /// Fails the requests that have waited longer than `request.timeout.ms`. Their records stay in flight.
    fn answer_late(&self, inner: &mut ShardState, now_ms: i64, replies: &mut Replies) {
        let timeout_ms = self.leadership.config.request_timeout_ms.into();
        let is_late = |at_ms| has_passed(at_ms, timeout_ms, now_ms);
        let ShardState { appended, late, deferred, .. } = inner;
        for DeferredAnswer { reply, .. } in deferred.extract_if(.., |deferred| is_late(deferred.at_ms)) {
            replies.push(Some(reply), Err(CoordinatorError::CoordinatorNotAvailable));
        }
        // `late` counts the records at the front of the queue whose requests have already been failed.
        while let Some(appended) = appended.get_mut(*late).filter(|appended| is_late(appended.at_ms)) {
            if let AppendedRecord::Change(change) = &mut appended.record {
                replies.push(change.reply.take(), Err(CoordinatorError::CoordinatorNotAvailable));
            }
            *late += 1;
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

        let Some(known) = inner.ids.get_mut(slot) else { return };
        match known.transaction.complete(transit, now_ms) {
            Ok(Completed { answer, completion }) => {
                known.offset = offset;
                replies.push(reply, answer);
                if let Some(completion) = completion {
                    self.begin_completion(inner, slot, completion, now_ms);
                }
            }
            Err(fault) => replies.push(reply, Err(fault.into())),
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
        let left = inner.appended.partition_point(|appended| appended.offset < offset);
        let gone = inner.appended.split_off(left);
        inner.late = inner.late.min(left);
        for UnacknowledgedRecord { record, .. } in gone {
            match record {
                AppendedRecord::Change(change) => {
                    let failure = AppendFailure::new(kafka::NOT_ENOUGH_REPLICAS_AFTER_APPEND);
                    if let Some(change) = inner.fail(change, failure, &mut replies) {
                        self.enqueue(&mut inner, change, now_ms, &mut replies);
                    }
                }
                AppendedRecord::Tombstone { slot, expiry } => {
                    self.end_removal(&mut inner, slot, expiry, None);
                }
                AppendedRecord::Tombstones(batch) => self.end_removals(&mut inner, batch, None),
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
            self.ids.get(change.slot).and_then(|known| known.transaction.pending_state()),
            Some(change.transit.target().state()),
            "a record is not its id's change in flight"
        );
    }
}

/// Maps a log error to Kafka's error.
fn failure(error: &AppendError) -> AppendFailure {
    AppendFailure::new(error.code().unwrap_or(kafka::UNKNOWN_SERVER_ERROR))
}
