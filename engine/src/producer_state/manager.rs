//! The producer state of one partition (Kafka's ProducerStateManager).

use super::entry::{Entry, Table};
use super::transactions::Transactions;
use super::verification::{VerificationStateEntry, Verifications};
use super::{
    OngoingTransaction, ProducerEntry, ProducerRejection, ProducerSnapshot, ProducerStateEntry,
    VerificationGuard,
};
use crate::types::{Offset, ProducerId};

/// The producer state of one partition, covering all batches below [`map_end_offset`](Self::map_end_offset).
/// It has a single writer, and `clone` is a deep copy.
///
/// A producer takes 75 to 102 bytes with one cached batch, and 171 to 198 with two to five, depending on the
/// load factor. An open transaction adds about 30 bytes, and one with an unreplicated marker about 50. Only
/// [expiration](Self::remove_expired) bounds the number of producers.
#[derive(Clone, Debug)]
pub struct ProducerStateManager {
    pub(super) producers: Table,
    pub(super) transactions: Transactions,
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
            producers: Table::default(),
            transactions: Transactions::default(),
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

    /// Looks up a producer's state.
    pub fn entry(&self, producer_id: ProducerId) -> Option<ProducerStateEntry<'_>> {
        self.producers.view(producer_id)
    }

    /// Iterates over all producers, in arbitrary order.
    pub fn entries(&self) -> impl Iterator<Item = ProducerStateEntry<'_>> {
        self.producers.iter()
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
    /// [completed](Self::complete).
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
            let entry = self.producers.get(producer_id);
            OngoingTransaction {
                producer_id,
                producer_epoch: entry.map_or(-1, Entry::producer_epoch),
                coordinator_epoch: entry.map_or(-1, |entry| entry.coordinator_epoch),
                first_offset,
                last_timestamp: entry.map_or(-1, |entry| entry.last_timestamp),
            }
        })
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
    /// producers removed. A producer with an open transaction never expires. Scans all entries.
    pub fn remove_expired(&mut self, now_ms: i64) -> usize {
        let expiration_ms = self.producer_id_expiration_ms;
        let is_expired = |timestamp: i64| now_ms.saturating_sub(timestamp) >= expiration_ms;
        self.verifications.remove_expired(is_expired);
        self.producers
            .retain(|entry| entry.current_txn_first_offset().is_some() || !is_expired(entry.last_timestamp))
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

    /// The marker offset and first offset of the ended transactions that hold back the last stable offset. A snapshot
    /// omits them.
    pub(crate) fn unreplicated(&self) -> Vec<(Offset, Offset)> {
        self.transactions.unreplicated.iter().copied().collect()
    }

    pub(crate) fn set_unreplicated(&mut self, transactions: Vec<(Offset, Offset)>) {
        self.transactions.unreplicated = transactions.into();
    }

    /// Returns to an earlier copy of the state. Keeps the settings and pending verifications.
    pub(crate) fn restore(&mut self, earlier: &Self) {
        self.producers.clone_from(&earlier.producers);
        self.transactions.clone_from(&earlier.transactions);
        self.map_end_offset = earlier.map_end_offset;
    }

    /// Takes a snapshot, sorted by producer id, with only the latest batch of each producer. Its file is
    /// named after [`map_end_offset`](Self::map_end_offset).
    pub fn snapshot(&self) -> ProducerSnapshot {
        let mut entries: Vec<_> = self.producers.iter().map(|entry| entry.to_snapshot()).collect();
        entries.sort_unstable_by_key(|entry| entry.producer_id);
        ProducerSnapshot { entries }
    }

    /// Replaces the state with a snapshot, skipping expired producers. `offset` comes from the file name.
    /// Transactions that ended before it are treated as replicated.
    pub fn load_snapshot(&mut self, snapshot: &ProducerSnapshot, offset: Offset, now_ms: i64) {
        self.truncate_fully_and_start_at(offset);
        for entry in &snapshot.entries {
            if self.has_expired(entry, now_ms) {
                continue;
            }
            *self.producers.get_or_insert(entry.producer_id) = Entry::of_snapshot(entry);
        }
        // Register open transactions last, because a later duplicate entry overrides an earlier one.
        let open =
            |entry: ProducerStateEntry<'_>| Some((entry.current_txn_first_offset()?, entry.producer_id()));
        let mut open: Vec<_> = self.producers.iter().filter_map(open).collect();
        open.sort_unstable();
        open.into_iter().for_each(|(first, producer_id)| self.transactions.begin(producer_id, first));
    }

    /// Completes a replay of a compacted range with the epochs and last batches of the snapshot at its end.
    ///
    /// The replayed transactions stay as they are. A snapshot omits those with an unreplicated marker, and can list as
    /// open one that the cleaner has since removed.
    pub(crate) fn merge_snapshot(&mut self, snapshot: &ProducerSnapshot, now_ms: i64) {
        for entry in &snapshot.entries {
            let is_known = self.producers.get(entry.producer_id).is_some();
            if is_known || !self.has_expired(entry, now_ms) {
                self.producers.get_or_insert(entry.producer_id).merge_snapshot(entry);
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
        if let Some(entry) = self.producers.get(producer_id) {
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

    /// The producer's pending verification, if any.
    pub(crate) fn pending_verification(&self, producer_id: ProducerId) -> Option<&VerificationStateEntry> {
        self.verifications.get(producer_id)
    }
}
