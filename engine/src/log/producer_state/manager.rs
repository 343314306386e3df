//! The producer state of one partition (Kafka's ProducerStateManager): its queries, expiration and snapshots.
//!
//! The methods that apply batches are in [`append`](super::append) and [`markers`](super::markers).

use std::borrow::Cow;

use super::entry::StateEntry;
use super::idle::IdleProducers;
use super::table::{ACTIVE_PRODUCERS_MIN, ProducerTable};
use super::transactions::TransactionTracker;
use super::verification::{VerificationStateEntry, Verifications};
use super::{
    OngoingTransaction, ProducerEntry, ProducerRejection, ProducerSnapshot, ProducerStateEntry,
    VerificationGuard,
};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};

/// The producer state of one partition, covering all batches below [`map_end_offset`](Self::map_end_offset).
/// It has a single writer. A clone is independent, but shares the bytes of idle producers.
///
/// Up to 1,024 producers are all [active](crate::producer_state). Beyond that number, those without an open transaction
/// start to become idle, until their next append. If idle producers keep returning, up to 100,000 more may stay active.
/// Only [expiration](Self::remove_expired) bounds the total number of producers.
///
/// | item | memory in bytes |
/// |---|---|
/// | an active producer | 83 to 111 with one cached batch, and 96 more with two to five |
/// | an idle producer | about 6, plus 4 to 10 for each cached batch |
/// | an open transaction | about 30 |
/// | a transaction with an unreplicated marker | about 50 |
#[derive(Clone, Debug)]
pub struct ProducerStateManager {
    pub(super) producers: ProducerTable,
    pub(super) transactions: TransactionTracker,
    pub(super) verifications: Verifications,
    pub(super) map_end_offset: Offset,
    producer_id_expiration_ms: i64,
    pub(crate) verifies_transactions: bool,
}

impl ProducerStateManager {
    /// Creates the state of an empty log at offset 0. `producer_id_expiration_ms`
    /// (`producer.id.expiration.ms`, at least 1) is how long a producer is retained after its last timestamp.
    pub fn new(producer_id_expiration_ms: i64) -> Self {
        Self {
            producers: ProducerTable::new(ACTIVE_PRODUCERS_MIN),
            transactions: TransactionTracker::default(),
            verifications: Verifications::default(),
            map_end_offset: Offset(0),
            producer_id_expiration_ms,
            verifies_transactions: false,
        }
    }

    /// Sets whether a batch that opens a transaction requires a [`VerificationGuard`]
    /// (`transaction.partition.verification.enable`). Off by default, because the caller must then verify
    /// each transaction with the coordinator.
    pub fn set_transaction_verification(&mut self, is_on: bool) {
        self.verifies_transactions = is_on;
    }

    /// Looks up a producer's state. For an idle producer, this decodes its whole page of up to 128 producers. They then
    /// stay decoded, at 64 bytes or more each.
    pub fn entry(&self, producer_id: ProducerId) -> Option<ProducerStateEntry<'_>> {
        self.producers.view(producer_id)
    }

    /// Iterates over all producers, in arbitrary order. Idle ones then stay decoded, as after [`entry`](Self::entry).
    pub fn entries(&self) -> impl Iterator<Item = ProducerStateEntry<'_>> {
        self.producers.views()
    }

    /// The number of producers.
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether there are no producers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The offset below which all batches have been applied.
    pub fn map_end_offset(&self) -> Offset {
        self.map_end_offset
    }

    /// Records that all batches below `offset` have been applied (`updateMapEndOffset`).
    pub fn set_map_end_offset(&mut self, offset: Offset) {
        self.map_end_offset = offset;
    }

    /// First offset of the oldest undecided transaction: one that has no marker or is not yet
    /// [completed](Self::complete_transaction).
    pub fn first_undecided_offset(&self) -> Option<Offset> {
        self.transactions.first_undecided_offset()
    }

    /// First offset of the oldest transaction that is undecided or whose marker is at or above the high
    /// watermark. May be below the log start offset.
    pub fn first_unstable_offset(&self) -> Option<Offset> {
        self.transactions.first_unstable_offset()
    }

    /// The last stable offset (LSO), clamped to `log_start..=high_watermark`. Every transaction below it is
    /// decided and replicated.
    pub fn last_stable_offset(&self, high_watermark: Offset, log_start: Offset) -> Offset {
        match self.first_unstable_offset() {
            Some(first) => first.max(log_start).min(high_watermark),
            None => high_watermark,
        }
    }

    /// The open transactions, in ascending order of first offset.
    pub fn ongoing_transactions(&self) -> impl Iterator<Item = OngoingTransaction> {
        self.transactions.open().map(|(first_offset, producer_id)| {
            let entry = self.producers.active(producer_id);
            OngoingTransaction {
                producer_id,
                producer_epoch: entry.map_or(-1, StateEntry::producer_epoch),
                coordinator_epoch: entry.map_or(-1, |entry| entry.coordinator_epoch),
                first_offset,
                last_timestamp: entry.map_or(-1, |entry| entry.last_timestamp),
            }
        })
    }

    /// The first offset of a producer's open transaction. Such a producer is always active, so this decodes no page,
    /// and works while idle producers are unread.
    pub(crate) fn transaction_start(&self, producer_id: ProducerId) -> Option<Offset> {
        self.producers.active(producer_id)?.current_txn_first_offset()
    }

    /// Whether the oldest open transaction is [late](OngoingTransaction::is_late). Like Kafka, checks no
    /// others.
    pub fn has_late_transaction(&self, now_ms: i64, max_transaction_timeout_ms: i64) -> bool {
        let oldest = self.ongoing_transactions().next();
        oldest.is_some_and(|oldest| oldest.is_late(now_ms, max_transaction_timeout_ms))
    }

    /// Treats the markers below the new high watermark as replicated. Linear in their number.
    pub fn on_high_watermark_updated(&mut self, offset: Offset) {
        self.transactions.remove_unreplicated_below(offset);
    }

    /// Drops transactions that ended below the new log start offset, but keeps their producers
    /// (`onLogStartOffsetIncremented`).
    pub fn on_log_start_raised(&mut self, offset: Offset) {
        self.transactions.remove_unreplicated_below(offset);
        self.map_end_offset = self.map_end_offset.max(offset);
    }

    /// Removes producers and verifications older than `producer.id.expiration.ms`, and returns the number of
    /// producers removed. A producer with an open transaction never expires. Scans all active producers.
    pub fn remove_expired(&mut self, now_ms: i64) -> usize {
        let before = self.len();
        let mut next = self.remove_some_expired(None, now_ms);
        while next.is_some() {
            next = self.remove_some_expired(next, now_ms);
        }
        before - self.len()
    }

    /// One short step of [`remove_expired`](Self::remove_expired). Start with `from` as `None`, and pass each result to
    /// the next step until the result is `None`.
    pub(crate) fn remove_some_expired(
        &mut self,
        from: Option<ProducerId>,
        now_ms: i64,
    ) -> Option<ProducerId> {
        let expiration_ms = self.producer_id_expiration_ms;
        let is_expired = |timestamp: i64| now_ms.saturating_sub(timestamp) >= expiration_ms;
        // The first step also handles everything except the idle producers in memory.
        if from.is_none() {
            self.expire_unread(now_ms);
            self.verifications.remove_expired(is_expired);
            self.producers.retain_active(|entry| {
                entry.current_txn_first_offset().is_some() || !is_expired(entry.last_timestamp)
            });
        }

        let page_rows = self.producers.page_rows();
        let from = from.unwrap_or(ProducerId(i64::MIN));
        self.producers.idle.remove_expired(from, is_expired, page_rows)
    }

    /// Like [`remove_expired`](Self::remove_expired), for only the producers that are still in the recovery checkpoint.
    pub(crate) fn expire_unread(&mut self, now_ms: i64) {
        if let Some(up_to) = now_ms.checked_sub(self.producer_id_expiration_ms) {
            self.producers.idle.expire_unread(up_to);
        }
    }

    /// Whether [`remove_expired`](Self::remove_expired) could remove anything, now or later.
    pub(crate) fn has_expirable(&self) -> bool {
        !self.is_empty() || !self.verifications.is_empty()
    }

    /// A Unix time in ms before which nothing expires, or `None` if no producer can expire. With many producers or a
    /// pending verification, it returns `i64::MIN` instead of reading every timestamp.
    pub(crate) fn next_expiry_ms(&self) -> Option<i64> {
        if self.is_large() || !self.verifications.is_empty() {
            return Some(i64::MIN);
        }
        let expirable = self.snapshot_entries().filter(|entry| entry.current_txn_first_offset.is_none());
        let oldest_ms = expirable.map(|entry| entry.last_timestamp).min()?;
        Some(oldest_ms.saturating_add(self.producer_id_expiration_ms))
    }

    /// Sets the number of producers above which some start to become idle.
    #[doc(hidden)]
    pub fn set_active_min(&mut self, count: usize) {
        self.producers.active_min = count;
    }

    /// Whether there are so many producers that writing a snapshot is expensive.
    pub(crate) fn is_large(&self) -> bool {
        self.producers.idle.len() > 0 || self.len() > self.producers.active_min
    }

    /// The stored size of the idle producers.
    pub(crate) fn idle_bytes(&self) -> usize {
        self.producers.idle.stored_bytes()
    }

    /// Removes and returns all producers without an open transaction.
    pub(crate) fn split_off_idle(&mut self) -> IdleProducers {
        let all_slots = usize::MAX;
        self.producers.evict(all_slots);
        std::mem::take(&mut self.producers.idle)
    }

    /// Reverses [`split_off_idle`](Self::split_off_idle). Returns false and changes nothing if this state already has
    /// idle producers, or if one of its active producers may be in `idle`.
    pub(crate) fn join_idle(&mut self, mut idle: IdleProducers) -> bool {
        if self.producers.idle.len() > 0 {
            return false;
        }
        for active in self.producers.active_views() {
            let producer_id = active.producer_id();
            // If the block for this id cannot be read, it may have the producer.
            let is_unreadable = idle.read(producer_id).is_err();
            if is_unreadable || idle.get(producer_id).is_some() {
                return false;
            }
        }
        self.producers.idle = idle;
        true
    }

    /// Whether some idle producers may still be only in the recovery checkpoint.
    #[inline]
    pub(crate) fn has_unread(&self) -> bool {
        self.producers.idle.has_unread()
    }

    /// Reads a producer from the recovery checkpoint if it is still unread. Call this before any other use of the
    /// producer.
    ///
    /// # Errors
    /// The read failed with a transient error, or its block is damaged and cannot be rebuilt in full. No producer has
    /// changed.
    #[inline]
    pub(crate) fn read_idle(&mut self, producer_id: ProducerId) -> Result<(), Error> {
        if self.has_unread() { self.producers.idle.read(producer_id) } else { Ok(()) }
    }

    /// Like [`read_idle`](Self::read_idle), for a caller that needs many producers in a row. Reads all of them once
    /// that is cheaper than further seeks.
    #[inline]
    pub(crate) fn read_idle_ahead(&mut self, producer_id: ProducerId) -> Result<(), Error> {
        if self.has_unread() && self.producers.idle.is_worth_reading_all() {
            return self.read_all_idle();
        }
        self.read_idle(producer_id)
    }

    /// Like [`read_idle`](Self::read_idle), for all producers. Copies of the state share what any of them has read.
    pub(crate) fn read_all_idle(&mut self) -> Result<(), Error> {
        self.producers.idle.read_all()
    }

    /// Returns this state if no producer is unread, and otherwise a copy in which all have been read.
    pub(crate) fn fully_loaded(&self) -> Result<Cow<'_, Self>, Error> {
        let mut whole = Cow::Borrowed(self);
        if self.has_unread() {
            whole.to_mut().read_all_idle()?;
        }
        Ok(whole)
    }

    /// A copy that has only the producers with an open transaction, which suffices to rebuild transaction indexes.
    pub(crate) fn only_open(&self) -> Self {
        let open = self.transactions.open().filter_map(|(_, producer_id)| self.snapshot_entry(producer_id));
        let mut copy = Self::new(self.producer_id_expiration_ms);
        // The time does not matter, because a producer with an open transaction never expires.
        let now_ms = 0;
        copy.load_snapshot(&ProducerSnapshot { entries: open.collect() }, self.map_end_offset, now_ms);
        copy
    }

    /// Drops a producer's open transaction when none of its batches remain in the log.
    pub(crate) fn forget_transaction(&mut self, producer_id: ProducerId) {
        if let Some(first_offset) =
            self.producers.get(producer_id).and_then(|entry| entry.current_txn_first_offset())
        {
            self.producers.get_or_insert(producer_id).set_current_txn_first_offset(None);
            self.transactions.forget(first_offset);
        }
    }

    /// Clears all producers and transactions for a log that restarts at `offset`. Keeps pending
    /// verifications.
    pub fn truncate_fully_and_start_at(&mut self, offset: Offset) {
        self.producers.clear();
        self.transactions.clear();
        self.map_end_offset = offset;
    }

    /// The marker offset and first offset of each ended transaction whose marker is not replicated yet. These
    /// transactions hold back the last stable offset, but a snapshot omits them.
    pub(crate) fn unreplicated(&self) -> Vec<(Offset, Offset)> {
        self.transactions.unreplicated.iter().copied().collect()
    }

    pub(crate) fn set_unreplicated(&mut self, transactions: Vec<(Offset, Offset)>) {
        self.transactions.unreplicated = transactions.into();
    }

    /// Returns to an earlier copy of the state. Keeps the settings and pending verifications.
    pub(crate) fn restore(&mut self, earlier: &Self) {
        let active_min = self.producers.active_min;
        self.producers.clone_from(&earlier.producers);
        self.producers.active_min = active_min;
        self.transactions.clone_from(&earlier.transactions);
        self.map_end_offset = earlier.map_end_offset;
    }

    /// Takes a snapshot, sorted by producer id, with only the latest batch of each producer. Its file is
    /// named after [`map_end_offset`](Self::map_end_offset).
    pub fn snapshot(&self) -> ProducerSnapshot {
        let mut entries = Vec::with_capacity(self.len());
        entries.extend(self.snapshot_entries());
        ProducerSnapshot { entries }
    }

    /// The entries of a [snapshot](Self::snapshot). Unlike [`entries`](Self::entries), this keeps no idle producer
    /// decoded.
    pub(crate) fn snapshot_entries(&self) -> impl Iterator<Item = ProducerEntry> {
        self.producers.snapshot_entries()
    }

    /// Like [`snapshot_entries`](Self::snapshot_entries), for one producer.
    pub(crate) fn snapshot_entry(&self, producer_id: ProducerId) -> Option<ProducerEntry> {
        self.producers.get(producer_id).map(|entry| entry.to_snapshot(producer_id))
    }

    /// Replaces the state with a snapshot, skipping expired producers. `offset` comes from the file name.
    /// Transactions that ended before it are treated as replicated.
    pub fn load_snapshot(&mut self, snapshot: &ProducerSnapshot, offset: Offset, now_ms: i64) {
        self.truncate_fully_and_start_at(offset);
        let entries = snapshot.entries.iter().filter(|entry| !self.has_expired(entry, now_ms)).collect();
        self.producers.load(entries);

        // Take the open transactions from the loaded table. The snapshot may repeat a producer, and only its last entry
        // counts.
        let open_transaction =
            |entry: ProducerStateEntry<'_>| Some((entry.current_txn_first_offset()?, entry.producer_id()));
        let mut open: Vec<_> = self.producers.active_views().filter_map(open_transaction).collect();
        open.sort_unstable();
        for (first_offset, producer_id) in open {
            self.transactions.begin(producer_id, first_offset);
        }
    }

    /// Completes a state that was replayed from a compacted log, with the snapshot at the state's end offset.
    ///
    /// Compaction may have removed a producer's latest batch or marker, which the replay has then not seen. The
    /// snapshot still has their effect, so each producer takes its epochs, timestamp and last batch from there.
    ///
    /// The transactions stay as replayed, because the snapshot is less accurate about them. It omits those with an
    /// unreplicated marker, and may list an open one that the cleaner has since removed.
    pub(crate) fn merge_snapshot(&mut self, snapshot: &ProducerSnapshot, now_ms: i64) {
        for entry in &snapshot.entries {
            let is_known = self.producers.get(entry.producer_id).is_some();
            if is_known || !self.has_expired(entry, now_ms) {
                self.producers.get_or_insert(entry.producer_id).merge_snapshot(entry);
                self.producers.evict_if_due();
            }
        }
    }

    fn has_expired(&self, entry: &ProducerEntry, now_ms: i64) -> bool {
        let age_ms = now_ms.saturating_sub(entry.last_timestamp);
        entry.current_txn_first_offset.is_none() && age_ms >= self.producer_id_expiration_ms
    }

    /// Starts verification for a batch that may open a transaction (`maybeStartTransactionVerification`).
    /// Returns the guard to pass with the batch once the coordinator confirms the transaction. Repeated calls
    /// return the same guard until a transactional batch is appended. Returns `None` if a transaction is
    /// already open in this epoch and needs no verification.
    ///
    /// `sequence` is the batch's base sequence, `supports_epoch_bump` whether the client uses transaction version 2.
    ///
    /// # Errors
    /// [`InvalidProducerEpoch`](ProducerRejection::InvalidProducerEpoch): the producer was fenced.
    pub fn start_verification(
        &mut self,
        producer_id: ProducerId,
        sequence: i32,
        producer_epoch: i16,
        supports_epoch_bump: bool,
        now_ms: i64,
    ) -> Result<Option<VerificationGuard>, ProducerRejection> {
        // If the read fails, the producer is treated as unknown. That is safe, because the append repeats the read and
        // the check of the epoch.
        let is_read = self.read_idle(producer_id).is_ok();
        if is_read && let Some(entry) = self.producers.get(producer_id) {
            let known_epoch = entry.producer_epoch();
            if known_epoch > producer_epoch {
                let offset = self.map_end_offset;
                return Err(ProducerRejection::InvalidProducerEpoch {
                    producer_id,
                    producer_epoch,
                    known_epoch,
                    offset,
                });
            }
            if known_epoch == producer_epoch && entry.current_txn_first_offset().is_some() {
                return Ok(None);
            }
        }

        let verifications = &mut self.verifications;
        Ok(Some(verifications.begin(producer_id, sequence, producer_epoch, supports_epoch_bump, now_ms)))
    }

    pub(crate) fn cancel_verifications(&mut self) {
        self.verifications.remove_expired(|_| true);
    }

    /// The producer's pending verification, if any.
    #[doc(hidden)]
    pub fn verification_state_entry(&self, producer_id: ProducerId) -> Option<&VerificationStateEntry> {
        self.verifications.get(producer_id)
    }
}
