//! Ids that were idle for too long are removed by tombstones (Kafka's removeExpiredTransactionalIds).

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::state::{Appended, AppendedRecord, ENTRIES_PER_CHUNK, Inner, Shard};
use crate::batch::{BatchBuilder, BuildFault, HEADER_LEN, NewRecord};
use crate::coordinator::state_machine::{Expiry, Transaction};
use crate::log::validate::AppendOrigin;
use crate::log::{AppendError, LeaderRequest};
use crate::replay::{PartitionOutcome, TransactionEntry};
use crate::transaction_log::encode_key;
use crate::types::Offset;

/// Records that are not replicated, above which no more ids are removed.
const UNACKNOWLEDGED_MAX: usize = 16_384;
/// Most bytes that a tombstone takes in a batch beside its key.
const TOMBSTONE_BYTES: usize = 32;

/// An id whose tombstone is to be written.
struct Removal {
    slot: usize,
    id: Arc<[u8]>,
    expiry: Expiry,
}

/// What became of tombstones so far.
#[derive(Default)]
struct Written {
    count: usize,
    /// Why some were not.
    refused: Option<AppendError>,
}

impl Written {
    fn result(self) -> Result<usize, AppendError> {
        self.refused.map_or(Ok(self.count), Err)
    }
}

impl Shard {
    /// Removes the ids that were idle for longer than `transactional.id.expiration.ms`: writes their tombstones, many in a batch of
    /// at most `max.message.bytes`. They are gone once those are acknowledged, and take no request until then. Says how many
    /// tombstones were written.
    ///
    /// Other requests wait for no more than a thousand ids at a time. Where many tombstones are not replicated yet, it waits for
    /// them; after `request.timeout.ms` the rest is left to the next call. Cost: a read of the log's newest values.
    ///
    /// # Errors
    /// Those of reading the log, and of an append: the ids stay then, and the next call finds them again. Ids that the log refuses
    /// keep no others from it.
    pub fn remove_expired(&self, now_ms: i64) -> Result<usize, AppendError> {
        let mut written = Written::default();
        for (inner, slots) in self.chunks() {
            drop(inner);
            if !self.wait_for_replication() {
                return written.result();
            }
            let mut inner = self.inner.lock();
            let removals: Vec<_> = slots.filter_map(|slot| self.expire(&mut inner, slot, now_ms)).collect();
            drop(inner);
            self.append_tombstones(removals, now_ms, &mut written)?;
        }
        let loaded = self.inner.lock().ids.loaded().cloned();
        let Some(loaded) = loaded.filter(|_| !self.has_resigned()) else { return written.result() };
        let mut idle = Vec::new();
        for entry in loaded.map().into_iter().flat_map(|map| map.iter()) {
            let entry = entry?;
            // The other ids are left as they are.
            let metadata = entry.metadata().ok();
            if metadata.is_some_and(|metadata| self.is_due(&mut Transaction::from(&metadata), now_ms)) {
                idle.push(entry);
            }
            if idle.len() == ENTRIES_PER_CHUNK {
                if !self.wait_for_replication() {
                    return written.result();
                }
                self.remove_loaded(&loaded, &mut idle, now_ms, &mut written)?;
            }
        }
        self.remove_loaded(&loaded, &mut idle, now_ms, &mut written)?;
        written.result()
    }

    /// Waits until few records are not replicated: each of them takes memory, and its id no request.
    fn wait_for_replication(&self) -> bool {
        let since = Instant::now();
        self.yield_to_requests();
        let at_most = Duration::from_millis(self.leadership.config.request_timeout_ms.unsigned_abs().into());
        while self.inner.lock().appended.len() > UNACKNOWLEDGED_MAX {
            if since.elapsed() > at_most || self.has_resigned() {
                return false;
            }
            thread::sleep(Duration::from_millis(1));
        }
        true
    }

    fn is_due(&self, transaction: &mut Transaction, now_ms: i64) -> bool {
        transaction.expire(&self.leadership.config, now_ms).is_some()
    }

    fn expire(&self, inner: &mut Inner, slot: usize, now_ms: i64) -> Option<Removal> {
        let known = inner.ids.get_mut(slot)?;
        let expiry = known.transaction.expire(&self.leadership.config, now_ms)?;
        Some(Removal { slot, id: Arc::clone(&known.id), expiry })
    }

    /// Removes ids of the loaded map that nobody has asked for since.
    fn remove_loaded(
        &self,
        loaded: &Arc<PartitionOutcome>,
        idle: &mut Vec<TransactionEntry>,
        now_ms: i64,
        written: &mut Written,
    ) -> Result<(), AppendError> {
        let mut removals = Vec::with_capacity(idle.len());
        let mut inner = self.inner.lock();
        if inner.has_ended || !inner.ids.is_newest(loaded) {
            idle.clear();
            return Ok(());
        }
        for entry in idle.drain(..) {
            if inner.ids.find(entry.stored_id()).is_err() {
                let slot = inner.ids.load(&entry)?;
                removals.extend(self.expire(&mut inner, slot, now_ms));
            }
        }
        drop(inner);
        self.append_tombstones(removals, now_ms, written)
    }

    fn append_tombstones(
        &self,
        removals: Vec<Removal>,
        now_ms: i64,
        written: &mut Written,
    ) -> Result<(), AppendError> {
        let config = self.log.config();
        let bytes_max = config.max_message_bytes.min(config.segment_bytes) as usize;
        let mut rest = removals;
        while !rest.is_empty() {
            let mut bytes = HEADER_LEN;
            // The first always goes: one that is too large is refused by the log.
            let mut fits = |(number, removal): (usize, &Removal)| {
                bytes += removal.id.len() + TOMBSTONE_BYTES;
                number == 0 || bytes <= bytes_max
            };
            let count = rest.iter().enumerate().take_while(|it| fits((it.0, it.1))).count();
            let mut after = rest.split_off(count);
            match self.append_batch(&rest, now_ms) {
                Ok(count) => written.count += count,
                Err(error) => {
                    let is_refused = matches!(error, AppendError::Rejected(_));
                    if !is_refused {
                        rest.append(&mut after);
                    }
                    let mut inner = self.inner.lock();
                    for Removal { slot, expiry, .. } in rest {
                        self.end_removal(&mut inner, slot, expiry, None);
                    }
                    if !is_refused {
                        return Err(error);
                    }
                    written.refused.get_or_insert(error);
                }
            }
            rest = after;
        }
        Ok(())
    }

    /// How many tombstones were written: all of them, or none by a shard that has resigned.
    fn append_batch(&self, removals: &[Removal], now_ms: i64) -> Result<usize, AppendError> {
        let (mut builder, mut key) = (BatchBuilder::new(Offset(0)), Vec::new());
        for Removal { id, .. } in removals {
            key.clear();
            encode_key(id, &mut key).map_err(|fault| BuildFault::TooLarge(fault.0))?;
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
        // Offsets are noted in the order of the log.
        let _appending = self.appending.lock();
        if self.has_resigned() {
            return Ok(0);
        }
        let Some(appended) = self.log.append_as_leader(&mut batch, &request)? else { return Ok(0) };
        self.yield_to_requests();
        let mut inner = self.inner.lock();
        for (Removal { slot, expiry, .. }, offset) in removals.iter().zip(appended.first_offset.0..) {
            let record = AppendedRecord::Tombstone { slot: *slot, expiry: *expiry };
            let (offset, batch) = (Offset(offset), appended.first_offset);
            inner.appended.push_back(Appended { offset, batch, at_ms: now_ms, record });
        }
        drop(inner);
        // Whoever serves looks whether they are replicated.
        self.notify();
        Ok(removals.len())
    }

    /// A tombstone is acknowledged at an offset, or was not written.
    pub(super) fn end_removal(
        &self,
        inner: &mut Inner,
        slot: usize,
        expiry: Expiry,
        tombstone: Option<Offset>,
    ) {
        let Some(known) = inner.ids.get_mut(slot) else { return };
        if known.transaction.end_expiry(expiry, tombstone.is_some())
            && let Some(offset) = tombstone
        {
            let id = Arc::clone(&known.id);
            inner.ids.remove(&id, offset);
        }
    }
}
