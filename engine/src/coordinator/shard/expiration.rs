//! Expires idle ids with tombstones (Kafka's removeExpiredTransactionalIds).

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::state::{Appended, AppendedRecord, DELETIONS_PER_CHUNK, ENTRIES_PER_CHUNK, Inner, Shard};
use crate::batch::{BatchBuilder, BuildFault, HEADER_LEN, NewRecord};
use crate::coordinator::state_machine::{Expiry, Transaction};
use crate::log::validate::AppendOrigin;
use crate::log::{AppendError, LeaderRequest};
use crate::replay::{PartitionOutcome, TransactionEntry};
use crate::transaction_log::encode_key;
use crate::types::Offset;

/// Expiration pauses while more records than this are unreplicated.
const UNACKNOWLEDGED_MAX: usize = 16_384;
/// Maximum size of a tombstone record, excluding the id.
const TOMBSTONE_BYTES: usize = 32;

/// An id whose tombstone is to be written.
struct Removal {
    slot: usize,
    id: Arc<[u8]>,
    expiry: Expiry,
}

/// The result of the appends so far.
#[derive(Default)]
struct Written {
    count: usize,
    /// The first rejection.
    refused: Option<AppendError>,
}

impl Written {
    fn result(self) -> Result<usize, AppendError> {
        self.refused.map_or(Ok(self.count), Err)
    }
}

impl Shard {
    /// Appends tombstones for ids idle longer than `transactional.id.expiration.ms`, in batches of at most
    /// `max.message.bytes`, and returns their number. Each id is pending until its tombstone is acknowledged.
    ///
    /// The lock is held for about 1,000 ids at a time. If many tombstones are unreplicated, this waits up to
    /// `request.timeout.ms` and leaves the rest to the next call. Cost: reads the latest value of each idle id.
    ///
    /// # Errors
    /// Read and append errors. The affected ids remain for the next call. A rejected batch does not stop the others.
    pub fn remove_expired(&self, now_ms: i64) -> Result<usize, AppendError> {
        self.remove_expired_with(now_ms, &|| {})
    }

    /// Like `remove_expired`, and regularly calls `interrupt` with no lock held.
    pub(crate) fn remove_expired_with(
        &self,
        now_ms: i64,
        interrupt: &dyn Fn(),
    ) -> Result<usize, AppendError> {
        let mut written = Written::default();
        for (inner, slots) in self.chunks() {
            drop(inner);
            interrupt();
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
        for (number, entry) in loaded.map().into_iter().flat_map(|map| map.iter()).enumerate() {
            if number.is_multiple_of(ENTRIES_PER_CHUNK) {
                interrupt();
                if self.has_resigned() {
                    return written.result();
                }
            }
            self.yield_to_requests();
            let entry = entry?;
            if let Ok(mut transaction) = entry.metadata().map(|metadata| Transaction::from(&metadata))
                && let Some(expiry) = transaction.expire(&self.leadership.config, now_ms)
            {
                idle.push((entry, transaction, expiry));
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

    /// Applies backpressure: each unreplicated tombstone uses memory and blocks its id.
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

    fn expire(&self, inner: &mut Inner, slot: usize, now_ms: i64) -> Option<Removal> {
        let known = inner.ids.get_mut(slot)?;
        let expiry = known.transaction.expire(&self.leadership.config, now_ms)?;
        Some(Removal { slot, id: Arc::clone(&known.id), expiry })
    }

    /// Expires ids of the loaded map that have not been decoded since.
    fn remove_loaded(
        &self,
        loaded: &Arc<PartitionOutcome>,
        idle: &mut Vec<(TransactionEntry, Transaction, Expiry)>,
        now_ms: i64,
        written: &mut Written,
    ) -> Result<(), AppendError> {
        let mut removals = Vec::with_capacity(idle.len());
        let mut idle = idle.drain(..).peekable();
        while idle.peek().is_some() {
            self.yield_to_requests();
            let mut inner = self.inner.lock();
            if inner.has_ended || !inner.ids.is_newest(loaded) {
                break;
            }
            for (entry, transaction, expiry) in idle.by_ref().take(DELETIONS_PER_CHUNK) {
                if inner.ids.find(entry.stored_id()).is_err() {
                    let slot = inner.ids.set(entry.stored_id(), transaction, entry.offset());
                    removals.extend(inner.ids.get(slot).map(|known| Removal {
                        slot,
                        id: Arc::clone(&known.id),
                        expiry,
                    }));
                }
            }
        }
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
            // Always take the first; the log rejects it if it is too large.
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

    /// Returns the number of tombstones written: all, or none if the shard has resigned.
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
        // Offsets must be recorded in log order.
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
        // Make the serving thread check replication.
        self.notify();
        Ok(removals.len())
    }

    /// Ends an expiration. `tombstone` is the acknowledged offset, or `None` if the append failed.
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
