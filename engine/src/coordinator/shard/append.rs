//! Records of a shard on their way into the log, and what follows once they are replicated.

use std::ops::Range;

use super::append_queue::{AppendQueue, Change};
use super::replies::Replies;
use super::state::{Appended, AppendedRecord, HeldAnswer, Inner, Shard};
use crate::coordinator::services::has_passed;
use crate::coordinator::state_machine::{AppendFailure, Completed, CoordinatorError};
use crate::error::{Error, error_code};
use crate::log::AppendError;
use crate::sync::Ticket;
use crate::types::Offset;

/// Most bytes of keys and values that are appended at once.
const APPEND_BYTES_MAX: usize = 256 << 10;
/// Most records that are acknowledged before others get their turn.
const ACKNOWLEDGED_AT_ONCE: usize = 512;

/// What a log that was cut means for the shard that serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a shard that must be loaded again serves nothing"]
pub enum Truncated {
    /// Nothing that anybody was told of is gone.
    Goes,
    /// Something is gone that was acknowledged or loaded. The shard has resigned: the partition must be loaded again, which the
    /// same [election](super::TransactionStateManager::become_leader) brings about.
    MustLoad,
}

impl Shard {
    pub(super) fn enqueue(
        &self,
        inner: &mut Inner,
        change: Change,
        now_ms: i64,
        replies: &mut Replies,
    ) -> bool {
        let version = self.leadership.transaction_version.value_version();
        let Some(id) = inner.ids.get(change.slot).map(|known| known.id.clone()) else { return false };
        let is_first = inner.waiting.is_empty();
        let refused = inner.waiting.push(&id, change, version, now_ms);
        let is_queued = refused.is_none();
        if is_first && is_queued {
            self.notify();
        }
        if let Some(change) = refused {
            inner.fail(change, AppendFailure { name: "UNKNOWN_SERVER_ERROR", code: -1 }, replies);
        }
        is_queued
    }

    /// Appends the records that wait, many by one write, and [acknowledges](Self::acknowledge) what is replicated by then. Any
    /// thread may call it; requests go on meanwhile. Those whose record cannot be written are told so.
    ///
    /// Returns the ticket of the last append, if there was one: where the log's mode is to bring many appends to the device
    /// together, the high watermark cannot pass them before it is done.
    pub fn append_waiting(&self, now_ms: i64) -> Option<Ticket> {
        let mut own = self.appending.lock();
        let mut replies = Replies::default();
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
            for piece in own.pieces(APPEND_BYTES_MAX) {
                match self.append(&own, piece.clone(), now_ms, &mut last) {
                    // One of them may be at fault, and the others not.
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
                        inner.appended.push_back(Appended { offset, batch: offset, at_ms: now_ms, record });
                    }
                    Err(failure) => {
                        if let Some(change) = inner.fail(change, failure, &mut replies) {
                            // The last record of a transaction has to be written.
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

    /// The offset of the first record.
    fn append(
        &self,
        waiting: &AppendQueue,
        numbers: Range<usize>,
        now_ms: i64,
        last: &mut Option<Ticket>,
    ) -> Result<Offset, AppendFailure> {
        let records = waiting.records(numbers);
        match self.log.append_coordinator_records(records, self.leadership.epoch, now_ms) {
            Ok(Some(appended)) => {
                *last = Some(appended.ticket);
                Ok(appended.info.first_offset)
            }
            Ok(None) => Err(AppendFailure { name: "UNKNOWN_SERVER_ERROR", code: -1 }),
            Err(error) => Err(failure(&error)),
        }
    }

    /// Lets the transactions go on whose records lie below the log's high watermark, and answers. Call it whenever that has
    /// moved.
    ///
    /// Who waits for longer than `request.timeout.ms` is told CoordinatorNotAvailable. The record may be replicated later all the
    /// same: until it is, or the log is cut, the id takes nothing else.
    pub fn acknowledge(&self, now_ms: i64) {
        loop {
            let (mut inner, mut replies) = (self.inner.lock(), Replies::default());
            if inner.has_ended {
                return;
            }
            let high_watermark = self.log.high_watermark();
            if high_watermark >= self.elected_at {
                for HeldAnswer { reply, answer, .. } in std::mem::take(&mut inner.held) {
                    replies.push(Some(reply), Ok(answer));
                }
            }
            let mut count = 0;
            while count < ACKNOWLEDGED_AT_ONCE
                && inner.appended.front().is_some_and(|appended| appended.offset < high_watermark)
                && let Some(appended) = inner.appended.pop_front()
            {
                inner.late = inner.late.saturating_sub(1);
                inner.acknowledged_to = appended.offset.next();
                self.complete(&mut inner, appended, now_ms, &mut replies);
                count += 1;
            }
            if count < ACKNOWLEDGED_AT_ONCE {
                self.answer_late(&mut inner, now_ms, &mut replies);
            }
            drop(inner);
            replies.send();
            if count < ACKNOWLEDGED_AT_ONCE {
                return;
            }
            self.yield_to_requests();
        }
    }

    fn answer_late(&self, inner: &mut Inner, now_ms: i64, replies: &mut Replies) {
        let timeout_ms = self.leadership.config.request_timeout_ms.into();
        let is_late = |at_ms| has_passed(at_ms, timeout_ms, now_ms);
        let Inner { appended, late, held, .. } = inner;
        for HeldAnswer { reply, .. } in held.extract_if(.., |held| is_late(held.at_ms)) {
            replies.push(Some(reply), Err(CoordinatorError::CoordinatorNotAvailable));
        }
        while let Some(appended) = appended.get_mut(*late).filter(|appended| is_late(appended.at_ms)) {
            if let AppendedRecord::Change(change) = &mut appended.record {
                replies.push(change.reply.take(), Err(CoordinatorError::CoordinatorNotAvailable));
            }
            *late += 1;
        }
    }

    fn complete(&self, inner: &mut Inner, appended: Appended, now_ms: i64, replies: &mut Replies) {
        let Appended { offset, record, .. } = appended;
        let Change { slot, transit, reply } = match record {
            AppendedRecord::Change(change) => change,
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

    /// Cuts the log at an offset, as [`Log::truncate_to`](crate::log::Log::truncate_to) does: what was appended there and not
    /// acknowledged is taken back, and who waits for it is told to try again. A batch that has the offset goes as a whole. A log that
    /// is served must be cut in no other way.
    ///
    /// # Errors
    /// Those of cutting the log.
    pub fn truncate_to(&self, offset: Offset, now_ms: i64) -> Result<Truncated, Error> {
        // Nothing may take the place of what is cut before that is taken back.
        let appending = self.appending.lock();
        let offset = self.inner.lock().batch_of(offset);
        self.log.truncate_to(offset, now_ms)?;
        let (mut inner, mut replies) = (self.inner.lock(), Replies::default());
        if inner.has_ended {
            return Ok(Truncated::Goes);
        }
        if offset < inner.acknowledged_to {
            inner.has_ended = true;
            drop((inner, appending));
            self.resign();
            return Ok(Truncated::MustLoad);
        }
        let left = inner.appended.partition_point(|appended| appended.offset < offset);
        let gone = inner.appended.split_off(left);
        inner.late = inner.late.min(left);
        for Appended { record, .. } in gone {
            match record {
                AppendedRecord::Change(change) => {
                    let failure = AppendFailure { name: "NOT_ENOUGH_REPLICAS_AFTER_APPEND", code: 20 };
                    if let Some(change) = inner.fail(change, failure, &mut replies) {
                        self.enqueue(&mut inner, change, now_ms, &mut replies);
                    }
                }
                AppendedRecord::Tombstone { slot, expiry } => {
                    self.end_removal(&mut inner, slot, expiry, None);
                }
            }
        }
        drop((inner, appending));
        replies.send();
        Ok(Truncated::Goes)
    }
}

/// What Kafka calls an error of the log.
fn failure(error: &AppendError) -> AppendFailure {
    let name = error.error_name().unwrap_or("UNKNOWN_SERVER_ERROR");
    AppendFailure { name, code: error_code(name) }
}
