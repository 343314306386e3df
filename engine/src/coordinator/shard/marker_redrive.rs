//! Marker re-drive: a new leader resumes the transactions that its predecessor left unfinished.
//!
//! Each transaction in PrepareCommit or PrepareAbort is queued for [`Shard::take_decided`] again, so that its markers
//! are resent under the new coordinator epoch. Open transactions are decoded, so that they can time out.
//!
//! A leader that starts from a standby need not read the [prepared transactions](super::prepared).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::prepared::PreparedTransactions;
use super::shard::{ENTRIES_PER_CHUNK, Shard};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionState::{self, Ongoing};
use crate::sys::threshold::Threshold;

/// Take-overs find this many decided transactions in about 0.1 s. The new commits of their shards wait no longer for those of
/// other shards.
const HELD_TRANSACTIONS_MAX: Threshold<usize> = Threshold::new(100_000, &[1]);

/// A series of take-overs. Their shards send no markers until it is dropped, so that a partition gets its whole backlog in
/// one request.
#[derive(Default)]
pub(crate) struct TakeOvers(Vec<Arc<Shard>>);

impl TakeOvers {
    /// Runs the [take-over](Shard::take_over) of one more shard.
    pub(crate) fn run(&mut self, shard: &Arc<Shard>) -> Result<(), Error> {
        let held: usize = self.0.iter().map(|held| held.inner.lock().decided.len()).sum();
        if held >= HELD_TRANSACTIONS_MAX.get() {
            *self = Self::default();
        }
        shard.take_overs.fetch_add(1, Ordering::SeqCst);
        self.0.push(Arc::clone(shard));
        shard.take_over()
    }
}

impl Drop for TakeOvers {
    fn drop(&mut self) {
        self.0.iter().for_each(|shard| _ = shard.take_overs.fetch_sub(1, Ordering::SeqCst));
        self.0.iter().for_each(|shard| shard.notify());
    }
}

impl Shard {
    /// Whether the markers wait for [`TakeOvers`] to end.
    pub(crate) fn is_taking_over(&self) -> bool {
        self.take_overs.load(Ordering::SeqCst) > 0
    }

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
            return self.resume_loaded(|state| state == Ongoing || state.is_pending_completion());
        }

        // The open transactions are left to the first timeout check. For the prepared ones, try the standby's list
        // before searching the map.
        if let Some(prepared) = prepared {
            let is_done = self.resume_prepared(&prepared);
            if is_done {
                return Ok(());
            }
        }
        self.resume_loaded(TransactionState::is_pending_completion)
    }

    /// Resumes the transactions that a standby found, and returns whether the take-over is done. It is not done if
    /// `prepared` describes the log at another offset than the loaded map does. The caller must then search the map.
    fn resume_prepared(&self, prepared: &PreparedTransactions) -> bool {
        let mut entries = prepared.by_id.iter();
        while entries.len() > 0 {
            self.yield_to_requests();
            let mut inner = self.inner.lock();
            if inner.has_ended {
                // A shard that has stopped serving has nothing left to resume.
                return true;
            }
            if inner.ids.loaded_to() != prepared.end {
                return false;
            }

            for (id, (transaction, offset)) in entries.by_ref().take(ENTRIES_PER_CHUNK.get()) {
                // Skip ids that a request or a later record has already decoded.
                if inner.ids.find(id).is_untouched_since_load() {
                    let slot = inner.ids.set(id, transaction.clone(), *offset);
                    self.resume(&mut inner, slot, self.elected_ms);
                }
            }
        }
        true
    }

    /// Decodes and resumes the ids of the loaded map whose state `is_wanted`.
    pub(super) fn resume_loaded(&self, is_wanted: fn(TransactionState) -> bool) -> Result<(), Error> {
        // This lock keeps a standby from replacing the map during the scan.
        let _scanning = self.scanning.read();
        let loaded = Arc::clone(self.inner.lock().ids.loaded());
        let Some(map) = loaded.map() else { return Ok(()) };

        let mut entries = map.entries(is_wanted);
        loop {
            let chunk = entries.by_ref().take(ENTRIES_PER_CHUNK.get()).collect::<Result<Vec<_>, _>>()?;
            if chunk.is_empty() {
                return Ok(());
            }

            let mut inner = self.inner.lock();
            if inner.has_ended {
                return Ok(());
            }
            if !inner.ids.is_newest(&loaded) {
                // A caller of `Shard::renew` need not take the `scanning` lock, and one has replaced the map. These
                // entries may be stale, so start again with the new map.
                drop(inner);
                return self.resume_loaded(is_wanted);
            }

            for entry in &chunk {
                // Skip ids that a request or a later record has already decoded.
                if inner.ids.find(entry.stored_id()).is_untouched_since_load() {
                    self.load(&mut inner, entry)?;
                }
            }
            drop(inner);
            self.yield_to_requests();
        }
    }
}
