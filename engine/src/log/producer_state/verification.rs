//! Transaction verification (Kafka's VerificationStateEntry, VerificationGuard; KIP-890). Before a batch
//! opens a transaction in a partition, the leader confirms the transaction with the coordinator. The guard
//! issued at the start must accompany the batch, and a marker in between invalidates it.

use std::collections::HashMap;

use crate::format::types::ProducerId;

/// A token that ties an append to its verification. Unique within the state manager that issued it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VerificationGuard(u64);

/// A producer's pending verification (Kafka's VerificationStateEntry). Not persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationStateEntry {
    /// Start of the verification, as Unix time in ms.
    pub timestamp: i64,
    /// The guard.
    pub guard: VerificationGuard,
    /// The lowest sequence for which verification was started.
    pub lowest_sequence: i32,
    /// Epoch of the producer.
    pub epoch: i16,
    /// Whether the client uses transaction version 2, which bumps the epoch for each transaction.
    pub supports_epoch_bump: bool,
}

impl VerificationStateEntry {
    /// Whether a marker with this producer epoch leaves the entry in place. Under transaction version 2, a marker with the
    /// entry's epoch ends the previous transaction, while the entry belongs to the next one.
    pub(crate) fn outlives_marker(&self, marker_epoch: i16) -> bool {
        self.supports_epoch_bump && self.epoch == marker_epoch
    }
}

/// The pending verifications. A producer has at most one entry of 48 bytes, which is kept until the producer appends a
/// transactional batch or the entry expires.
#[derive(Clone, Debug, Default)]
pub(super) struct Verifications {
    entries: HashMap<ProducerId, VerificationStateEntry>,
    /// The number of guards issued so far.
    guards: u64,
}

impl Verifications {
    pub(super) fn get(&self, producer_id: ProducerId) -> Option<&VerificationStateEntry> {
        self.entries.get(&producer_id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Creates or updates an entry (`maybeUpdateLowestSequenceAndEpoch`).
    pub(super) fn begin(
        &mut self,
        producer_id: ProducerId,
        sequence: i32,
        epoch: i16,
        supports_epoch_bump: bool,
        now_ms: i64,
    ) -> VerificationGuard {
        let guards = &mut self.guards;
        let entry = self.entries.entry(producer_id).or_insert_with(|| {
            *guards += 1;
            VerificationStateEntry {
                timestamp: now_ms,
                guard: VerificationGuard(*guards),
                lowest_sequence: sequence,
                epoch,
                supports_epoch_bump,
            }
        });

        // An unused entry of version 2 can still be here when the client goes back to the older protocol. Its markers
        // then have the entry's epoch, and must invalidate the guard. Kafka keeps the flag.
        if epoch >= entry.epoch && !supports_epoch_bump {
            entry.supports_epoch_bump = false;
        }
        if epoch > entry.epoch {
            entry.epoch = epoch;
            entry.lowest_sequence = sequence;
        } else if epoch == entry.epoch && sequence < entry.lowest_sequence {
            entry.lowest_sequence = sequence;
        }
        entry.guard
    }

    /// Clears the entry after a transactional batch is appended, unless that is a marker which the entry
    /// [outlives](VerificationStateEntry::outlives_marker).
    #[inline]
    pub(super) fn on_transactional_batch(&mut self, producer_id: ProducerId, epoch: i16, is_marker: bool) {
        if !self.entries.is_empty() {
            self.remove_unless_for_next_transaction(producer_id, epoch, is_marker);
        }
    }

    #[inline(never)]
    fn remove_unless_for_next_transaction(&mut self, producer_id: ProducerId, epoch: i16, is_marker: bool) {
        let is_for_next_transaction =
            self.get(producer_id).is_some_and(|entry| is_marker && entry.outlives_marker(epoch));
        if !is_for_next_transaction {
            self.entries.remove(&producer_id);
        }
    }

    pub(super) fn remove_expired(&mut self, is_expired: impl Fn(i64) -> bool) {
        self.entries.retain(|_, entry| !is_expired(entry.timestamp));
    }
}
