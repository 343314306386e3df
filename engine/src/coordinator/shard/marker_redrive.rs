//! Marker re-drive: a new leader resumes the transactions that its predecessor left unfinished.
//!
//! Each transaction in PrepareCommit or PrepareAbort is queued for [`Shard::take_decided`] again, so that its markers
//! are resent under the new coordinator epoch. Open transactions are decoded from the loaded map (the replayed index)
//! into memory, so that they can time out.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::prepared::PreparedTransactions;
use super::shard::{ENTRIES_PER_CHUNK, Shard};
use crate::error::Error;
use crate::transaction_log::TransactionState::{self, Ongoing};

impl Shard {
    /// Makes [`take_over`](Self::take_over) resume only the prepared transactions, and leave the open ones to the first
    /// timeout check. `prepared` has the prepared transactions if a standby has already read them.
    pub(crate) fn shorten_take_over(&self, prepared: Option<Arc<PreparedTransactions>>) {
        *self.prepared.lock() = prepared;
        self.defers_ongoing.store(true, Ordering::Relaxed);
    }

    /// Whether [`take_over`](Self::take_over) is still to be called.
    pub(crate) fn needs_take_over(&self) -> bool {
        self.needs_take_over.load(Ordering::Relaxed)
    }

    /// Resumes open and prepared transactions, with one read each, concurrently with requests. Only the first call has
    /// an effect.
    ///
    /// # Errors
    /// Any read error. The partition must then be reloaded.
    pub(crate) fn take_over(&self) -> Result<(), Error> {
        if !self.needs_take_over.swap(false, Ordering::Relaxed) {
            return Ok(());
        }

        let prepared = self.prepared.lock().take();
        if !self.defers_ongoing.load(Ordering::Relaxed) {
            self.resume_loaded(|state| state == Ongoing || state.is_pending_completion())
        } else if prepared.is_some_and(|prepared| self.resume_prepared(&prepared)) {
            Ok(())
        } else {
            self.resume_loaded(TransactionState::is_pending_completion)
        }
    }

    /// Resumes the transactions that a standby found. Returns `false` if `prepared` is outdated, because it was taken
    /// at another offset than the end of the shard's map. The caller must then search the map.
    fn resume_prepared(&self, prepared: &PreparedTransactions) -> bool {
        let mut entries = prepared.by_id.iter();
        while entries.len() > 0 {
            self.yield_to_requests();
            let mut inner = self.inner.lock();
            if inner.has_ended || inner.ids.loaded_to() != Some(prepared.end) {
                // A shard that has ended has nothing left to resume, which counts as done.
                return inner.has_ended;
            }
            for (id, (transaction, offset)) in entries.by_ref().take(ENTRIES_PER_CHUNK.get()) {
                // Skip ids that a request or a later record has already decoded.
                if inner.ids.find(id).is_left_to_map() {
                    let slot = inner.ids.set(id, transaction.clone(), *offset);
                    self.resume(&mut inner, slot, self.elected_ms);
                }
            }
        }
        true
    }

    /// Decodes and resumes the ids of the loaded map whose state `is_wanted`.
    pub(super) fn resume_loaded(&self, is_wanted: fn(TransactionState) -> bool) -> Result<(), Error> {
        let _scanning = self.scanning.read_recursive();
        let Some(loaded) = self.inner.lock().ids.loaded().cloned() else { return Ok(()) };
        let Some(map) = loaded.map() else { return Ok(()) };

        let mut entries = map.entries(is_wanted);
        loop {
            let some = entries.by_ref().take(ENTRIES_PER_CHUNK.get()).collect::<Result<Vec<_>, _>>()?;
            if some.is_empty() {
                return Ok(());
            }

            let mut inner = self.inner.lock();
            if inner.has_ended {
                return Ok(());
            }
            if !inner.ids.is_newest(&loaded) {
                // The map was renewed concurrently, so these entries may be stale.
                drop(inner);
                return self.resume_loaded(is_wanted);
            }

            for entry in &some {
                // Skip ids that a request or a later record has already decoded.
                if inner.ids.find(entry.stored_id()).is_left_to_map() {
                    self.load(&mut inner, entry)?;
                }
            }
            drop(inner);
            self.yield_to_requests();
        }
    }
}
