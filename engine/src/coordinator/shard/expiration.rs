//! Expires idle ids with tombstones (Kafka's removeExpiredTransactionalIds).
//!
//! Expiration visits the decoded ids first and then the loaded map, whose ids it expires without giving them slots. It
//! holds the shard's lock only briefly.
//!
//! An id is pending from before its tombstone is appended until that is acknowledged.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::expired::BatchKey;
use super::ids::SlotHasher;
use super::shard::{AppendedRecord, ENTRIES_PER_CHUNK, Shard, ShardState, UnacknowledgedRecord};
use crate::coordinator::state_machine::{Expiry, TransactionStateMachine};
use crate::format::batch::{BatchBuilder, BuildError, HEADER_LEN, NewRecord};
use crate::format::transaction_log::TransactionState::Ongoing;
use crate::format::transaction_log::encode_key;
use crate::format::types::Offset;
use crate::log::validate::AppendOrigin;
use crate::log::{AppendError, LeaderRequest};
use crate::replay::{ReplayedPartition, TransactionEntry, canonical};
use crate::sys::threshold::Threshold;

/// Expiration pauses while more records than this are unreplicated.
const UNACKNOWLEDGED_MAX: Threshold<usize> = Threshold::new(16_384, &[1]);
/// Maximum size of a tombstone record, excluding the id.
const TOMBSTONE_BYTES: usize = 32;

/// An id whose tombstone is to be written.
struct Removal {
    slot: usize,
    id: Arc<[u8]>,
    expiry: Expiry,
}

/// The result of an expiration.
pub(crate) struct Expired {
    /// The number of tombstones that were appended.
    count: usize,
    /// The Unix time in ms at which the next of the remaining ids may expire.
    pub(crate) next_ms: Option<i64>,
}

/// The progress of one expiration.
#[derive(Default)]
struct ExpirationProgress {
    /// The number of tombstones that were appended.
    count: usize,
    /// The error of the first batch that the log rejected.
    first_rejection: Option<AppendError>,
    /// The earliest time at which an id that was visited expires.
    next_ms: Option<i64>,
}

impl ExpirationProgress {
    /// Counts one append. A rejected batch is only remembered, but any other error ends the expiration.
    fn add(&mut self, appended: Result<usize, AppendError>) -> Result<(), AppendError> {
        match appended {
            Ok(count) => self.count += count,
            Err(error @ AppendError::Rejected(_)) => _ = self.first_rejection.get_or_insert(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Schedules the next check for the time at which this id expires. For an id that is being expired now, that time
    /// has passed, so another check is due at once. That check expires the id again if its tombstone gets lost.
    fn schedule_check(&mut self, transaction: &TransactionStateMachine, expiration_ms: i32) {
        // An unfinished transaction must change before its id can expire.
        if transaction.state() == Ongoing || transaction.state().is_pending_completion() {
            return;
        }
        self.check_again_at(transaction.last_update_timestamp_ms().saturating_add(expiration_ms.into()));
    }

    fn check_again_at(&mut self, due_ms: i64) {
        self.next_ms = Some(self.next_ms.unwrap_or(i64::MAX).min(due_ms));
    }

    /// The result of an expiration that stops early, so that another is due at once.
    fn interrupted(self, now_ms: i64) -> Result<Expired, AppendError> {
        Self { next_ms: Some(now_ms), ..self }.result()
    }

    fn result(self) -> Result<Expired, AppendError> {
        match self.first_rejection {
            Some(error) => Err(error),
            None => Ok(Expired { count: self.count, next_ms: self.next_ms }),
        }
    }
}

impl Shard {
    /// Appends tombstones for ids idle longer than `transactional.id.expiration.ms`, in batches of at most
    /// `max.message.bytes`, and returns their number. Each id is pending until its tombstone is acknowledged.
    ///
    /// The lock is held for 256 ids at a time. If many tombstones are unreplicated, this waits up to
    /// `request.timeout.ms` and leaves the rest to the next call. Cost: reads the latest value of each idle id.
    ///
    /// # Errors
    /// Read and append errors. The affected ids remain for the next call. A rejected batch does not stop the others.
    pub fn remove_expired(&self, now_ms: i64) -> Result<usize, AppendError> {
        self.expire_ids(now_ms).map(|expired| expired.count)
    }

    /// Like `remove_expired`, and also returns when the next id may expire.
    pub(crate) fn expire_ids(&self, now_ms: i64) -> Result<Expired, AppendError> {
        // This lock keeps a standby, which updates an index of the log in the background, from replacing the map.
        let _scanning = self.scanning.read();
        let mut progress = ExpirationProgress::default();

        let flow = self.expire_decoded_ids(&mut progress, now_ms)?;
        if flow.is_break() {
            return progress.interrupted(now_ms);
        }
        self.expire_loaded_ids(progress, now_ms)
    }

    /// Expires the decoded ids, a chunk at a time. Breaks if it gave up waiting for replication.
    fn expire_decoded_ids(
        &self,
        progress: &mut ExpirationProgress,
        now_ms: i64,
    ) -> Result<ControlFlow<()>, AppendError> {
        let expiration_ms = self.leadership.config.transactional_id_expiration_ms;
        for (inner, slots) in self.chunks() {
            // `chunks` has taken the lock, but it must not be held during the wait.
            drop(inner);
            if !self.wait_for_replication() {
                return Ok(ControlFlow::Break(()));
            }

            let mut inner = self.inner.lock();
            for decoded in slots.clone().filter_map(|slot| inner.ids.get(slot)) {
                progress.schedule_check(&decoded.transaction, expiration_ms);
                // The record in flight may end the id's transaction, after which the id can expire. Its acknowledgement
                // does not schedule a check, so schedule one here.
                if decoded.transaction.pending_state().is_some() {
                    progress.check_again_at(now_ms);
                }
            }
            let removals: Vec<_> = slots.filter_map(|slot| self.expire(&mut inner, slot, now_ms)).collect();
            drop(inner);
            self.remove_decoded(&removals, now_ms, progress)?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Expires the ids of the loaded map, a chunk at a time, and returns the result of the whole expiration.
    fn expire_loaded_ids(
        &self,
        mut progress: ExpirationProgress,
        now_ms: i64,
    ) -> Result<Expired, AppendError> {
        let expiration_ms = self.leadership.config.transactional_id_expiration_ms;
        let inner = self.inner.lock();
        let loaded = Arc::clone(inner.ids.loaded());
        let hasher = inner.ids.hasher().clone();
        drop(inner);
        if self.has_resigned() {
            return progress.result();
        }

        let mut idle = Vec::new();
        for (number, entry) in loaded.map().into_iter().flat_map(|map| map.iter()).enumerate() {
            if number.is_multiple_of(ENTRIES_PER_CHUNK.get()) && self.has_resigned() {
                return progress.result();
            }
            self.yield_to_requests();
            let entry = entry?;
            if let Ok(metadata) = entry.metadata() {
                // This is a temporary copy of the id's state, so `expire` only tests whether the id can expire.
                let mut transaction = TransactionStateMachine::from(&metadata);
                progress.schedule_check(&transaction, expiration_ms);
                if transaction.expire(&self.leadership.config, now_ms).is_some() {
                    idle.push(entry);
                }
            }
            if idle.len() == ENTRIES_PER_CHUNK.get() {
                if !self.wait_for_replication() {
                    return progress.interrupted(now_ms);
                }
                self.remove_loaded(&loaded, &hasher, &mut idle, now_ms, &mut progress)?;
            }
        }

        self.remove_loaded(&loaded, &hasher, &mut idle, now_ms, &mut progress)?;
        progress.result()
    }

    /// Waits until few enough records are unreplicated, because each tombstone in flight uses memory and blocks its id.
    /// Returns `false` after a timeout, or if the shard has resigned.
    fn wait_for_replication(&self) -> bool {
        let since = Instant::now();
        self.yield_to_requests();
        let at_most = Duration::from_millis(self.leadership.config.request_timeout_ms.unsigned_abs().into());
        let unacknowledged = |inner: &ShardState| inner.appended.len() + inner.ids.expired.pending;
        while unacknowledged(&self.inner.lock()) > UNACKNOWLEDGED_MAX.get() {
            if since.elapsed() > at_most || self.has_resigned() {
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Marks a decoded id as pending removal, if it has been idle long enough.
    fn expire(&self, inner: &mut ShardState, slot: usize, now_ms: i64) -> Option<Removal> {
        let decoded = inner.ids.get_mut(slot)?;
        let expiry = decoded.transaction.expire(&self.leadership.config, now_ms)?;
        Some(Removal { slot, id: Arc::clone(&decoded.id), expiry })
    }

    /// Appends tombstones for `idle`, which are entries of the loaded map, and clears it.
    fn remove_loaded(
        &self,
        loaded: &Arc<ReplayedPartition>,
        hasher: &SlotHasher,
        idle: &mut Vec<TransactionEntry>,
        now_ms: i64,
        progress: &mut ExpirationProgress,
    ) -> Result<(), AppendError> {
        let mut rest = &idle[..];
        while !rest.is_empty() {
            let mut ids: Vec<_> = rest.iter().map(|entry| canonical(entry.stored_id())).collect();
            ids.truncate(self.batch_len(ids.iter().map(|id| id.len())));
            let (entries, after) = rest.split_at(ids.len());
            rest = after;
            let mut offsets: Vec<_> = entries.iter().map(TransactionEntry::offset).collect();

            // Requests stall if this thread is preempted with the lock held, so as little as possible is done under it.
            let hashes: Vec<_> = ids.iter().map(|id| hasher.hash(id)).collect();
            let mut inner = self.inner.lock();
            if inner.has_ended || !inner.ids.is_newest(loaded) {
                break;
            }

            // Skip the ids that were decoded, deleted or expired after the load, because their entries are outdated.
            // The offsets ascend, so one check of the first shows whether any of these ids can be in an earlier batch.
            let may_be_expired = inner.ids.expired.has_record_at_or_after(offsets[0]);
            for (at, hash) in hashes.iter().enumerate().rev() {
                let is_outdated = !inner.ids.is_untouched(&ids[at], *hash)
                    || (may_be_expired && inner.ids.expired.find(offsets[at]).is_some());
                if is_outdated {
                    offsets.remove(at);
                    ids.remove(at);
                }
            }

            let Some(batch_key) = inner.ids.expired.begin(offsets) else { continue };
            drop(inner);
            self.yield_to_requests();

            // One entry in the queue of unacknowledged records, at the batch's last record, stands for all tombstones.
            let last_index = ids.len() - 1;
            let queue_entries = [(last_index, AppendedRecord::Tombstones(batch_key))];
            let appended = self.append_batch(ids.iter().map(|id| &**id), queue_entries, now_ms);
            if appended.is_err() {
                let no_tombstone = None;
                self.end_removals(&mut self.inner.lock(), batch_key, no_tombstone);
            }
            progress.add(appended)?;
        }
        idle.clear();
        Ok(())
    }

    /// Appends tombstones for decoded ids. An id whose tombstone is not written stops being pending.
    fn remove_decoded(
        &self,
        mut rest: &[Removal],
        now_ms: i64,
        progress: &mut ExpirationProgress,
    ) -> Result<(), AppendError> {
        let roll_back = |removals: &[Removal]| {
            let mut inner = self.inner.lock();
            let no_tombstone = None;
            for removal in removals {
                self.end_removal(&mut inner, removal.slot, removal.expiry, no_tombstone);
            }
        };
        while !rest.is_empty() {
            let (batch, after) = rest.split_at(self.batch_len(rest.iter().map(|removal| removal.id.len())));
            let records =
                batch.iter().map(|&Removal { slot, expiry, .. }| AppendedRecord::Tombstone { slot, expiry });
            let appended =
                self.append_batch(batch.iter().map(|removal| &*removal.id), records.enumerate(), now_ms);
            if appended.is_err() {
                roll_back(batch);
            }
            if let Err(error) = progress.add(appended) {
                // This error ends the expiration, so the later batches will not be written either.
                roll_back(after);
                return Err(error);
            }
            rest = after;
        }
        Ok(())
    }

    /// The number of ids of these lengths that fit in a batch. It is at least one: the log rejects a batch that is too
    /// large.
    fn batch_len(&self, lens: impl Iterator<Item = usize>) -> usize {
        let config = self.log.config();
        let mut bytes = HEADER_LEN;
        let mut count = 0;
        for len in lens {
            bytes += len + TOMBSTONE_BYTES;
            if bytes > config.max_message_bytes.min(config.segment_bytes) as usize {
                break;
            }
            count += 1;
        }
        usize::max(count, 1)
    }

    /// Appends one batch of tombstones for `ids`. Returns the number of tombstones written: all, or none if the shard
    /// has resigned.
    ///
    /// Each of `records` is the index of a tombstone in the batch, and the entry to apply when that tombstone is
    /// acknowledged.
    fn append_batch<'i>(
        &self,
        ids: impl ExactSizeIterator<Item = &'i [u8]>,
        records: impl IntoIterator<Item = (usize, AppendedRecord)>,
        now_ms: i64,
    ) -> Result<usize, AppendError> {
        let mut builder = BatchBuilder::new(Offset(0));
        let mut key = Vec::new();
        let count = ids.len();
        for id in ids {
            key.clear();
            encode_key(id, &mut key).map_err(|fault| BuildError::TooLarge(fault.0))?;
            builder.push(&NewRecord { timestamp: now_ms, key: Some(&key), value: None, headers: &[] })?;
        }
        let mut batch = builder.build()?;

        let request = LeaderRequest {
            origin: AppendOrigin::Coordinator,
            leader_epoch: self.leadership.epoch,
            now_ms,
            verification_guard: None,
            transaction_version: 0,
        };

        // Hold this lock until the offsets are in `inner.appended`, which must stay in log order.
        let appending = self.appending.lock();
        if self.has_resigned() {
            return Ok(0);
        }
        let Some(appended) = self.log.append_as_leader_unguarded(&mut batch, &request)? else { return Ok(0) };

        self.yield_to_requests();
        let mut inner = self.inner.lock();
        for (index, record) in records {
            let offset = Offset(appended.first_offset.0 + index as i64);
            let batch = appended.first_offset;
            inner.appended.push_back(UnacknowledgedRecord { offset, batch, at_ms: now_ms, record });
        }
        drop(inner);

        // The serving thread checks replication now, and again when the tombstones are durable.
        self.notify();
        drop(appending);
        self.notify_when_done(appended.ticket);
        Ok(count)
    }

    /// Like [`end_removal`](Self::end_removal), for a batch of ids of the loaded map.
    pub(super) fn end_removals(&self, inner: &mut ShardState, batch: BatchKey, tombstone: Option<Offset>) {
        for (slot, expiry) in inner.ids.expired.end(batch, tombstone) {
            self.end_removal(inner, slot, expiry, tombstone);
        }
    }

    /// Ends an expiration. `tombstone` is the acknowledged offset, or `None` if the append failed.
    pub(super) fn end_removal(
        &self,
        inner: &mut ShardState,
        slot: usize,
        expiry: Expiry,
        tombstone: Option<Offset>,
    ) {
        let Some(decoded) = inner.ids.get_mut(slot) else { return };
        let is_removed = decoded.transaction.end_expiry(expiry, tombstone.is_some());
        if is_removed && let Some(offset) = tombstone {
            let id = Arc::clone(&decoded.id);
            inner.ids.remove(&id, offset);
        }
    }
}
