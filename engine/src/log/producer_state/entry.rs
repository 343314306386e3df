//! The state of one producer in one partition (Kafka's ProducerStateEntry).
//!
//! It has the epochs that fence old writers, the open transaction, and the last five batches, by which a retry is
//! recognized.

use super::{BatchMetadata, ProducerEntry};
use crate::format::types::{Offset, ProducerId};

/// Number of recent batches cached per producer for duplicate detection
/// (`ProducerStateEntry.NUM_BATCHES_TO_RETAIN`).
pub const BATCHES_RETAINED: usize = 5;

/// Stands for "no offset" in an entry, as in the snapshot file.
const NO_OFFSET: Offset = Offset(-1);

/// A data batch that a producer sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CachedBatch {
    /// Its sequence numbers and offsets.
    pub metadata: BatchMetadata,
    /// The max timestamp, as Unix time in ms, −1 if none.
    pub timestamp: i64,
}

/// A producer's state. It takes 56 bytes, and 96 more once a second batch is cached.
#[derive(Clone, Debug)]
pub(super) struct StateEntry {
    pub(super) last_timestamp: i64,
    current_txn_first_offset: Offset,
    /// The latest batch. Valid only if `batches > 0`.
    newest: CachedBatch,
    /// The `batches − 1` batches before `newest`, oldest first. Boxed, because many producers send only one batch.
    older: Option<Box<[CachedBatch; BATCHES_RETAINED - 1]>>,
    pub(super) coordinator_epoch: i32,
    producer_epoch: i16,
    /// The number of cached batches.
    batches: u8,
}

const NO_BATCH: CachedBatch = CachedBatch {
    metadata: BatchMetadata { last_sequence: -1, last_offset: NO_OFFSET, offset_delta: 0 },
    timestamp: -1,
};

impl StateEntry {
    /// The state of an unknown producer.
    pub(super) const EMPTY: Self = Self {
        last_timestamp: -1,
        current_txn_first_offset: NO_OFFSET,
        newest: NO_BATCH,
        older: None,
        coordinator_epoch: -1,
        producer_epoch: -1,
        batches: 0,
    };

    pub(super) fn of_snapshot(entry: &ProducerEntry) -> Self {
        let mut state = Self::EMPTY;
        state.merge_snapshot(entry);
        state.set_current_txn_first_offset(entry.current_txn_first_offset);
        state
    }

    pub(super) fn to_snapshot(&self, producer_id: ProducerId) -> ProducerEntry {
        ProducerEntry {
            producer_id,
            producer_epoch: self.producer_epoch,
            last_batch: self.last_batch().map(|batch| batch.metadata),
            last_timestamp: self.last_timestamp,
            coordinator_epoch: self.coordinator_epoch,
            current_txn_first_offset: self.current_txn_first_offset(),
        }
    }

    /// Takes over everything except the open transaction from a snapshot's entry. A snapshot has only the latest batch,
    /// so the cached batches of the same epoch are kept.
    pub(super) fn merge_snapshot(&mut self, entry: &ProducerEntry) {
        self.last_timestamp = entry.last_timestamp;
        self.coordinator_epoch = entry.coordinator_epoch;
        self.set_producer_epoch(entry.producer_epoch);
        if let Some(metadata) = entry.last_batch
            && self.last_batch().is_none_or(|last| last.metadata.last_offset < metadata.last_offset)
        {
            self.push(CachedBatch { metadata, timestamp: entry.last_timestamp });
        }
    }

    pub(super) fn producer_epoch(&self) -> i16 {
        self.producer_epoch
    }

    /// Sets the epoch. A change clears the cached batches, which can no longer be retried.
    #[inline]
    pub(super) fn set_producer_epoch(&mut self, epoch: i16) {
        if self.producer_epoch != epoch {
            self.producer_epoch = epoch;
            self.batches = 0;
            self.older = None;
        }
    }

    pub(super) fn current_txn_first_offset(&self) -> Option<Offset> {
        (self.current_txn_first_offset != NO_OFFSET).then_some(self.current_txn_first_offset)
    }

    pub(super) fn set_current_txn_first_offset(&mut self, offset: Option<Offset>) {
        self.current_txn_first_offset = offset.unwrap_or(NO_OFFSET);
    }

    pub(super) fn last_batch(&self) -> Option<&CachedBatch> {
        (self.batches > 0).then_some(&self.newest)
    }

    /// Caches a batch, evicting the oldest if the cache is full.
    #[inline(always)]
    pub(super) fn push(&mut self, batch: CachedBatch) {
        let batches = usize::from(self.batches);
        if batches > 0 {
            let older = self.older.get_or_insert_with(|| Box::new([NO_BATCH; BATCHES_RETAINED - 1]));
            if batches == BATCHES_RETAINED {
                older.copy_within(1.., 0);
                older[BATCHES_RETAINED - 2] = self.newest;
            } else {
                older[batches - 1] = self.newest;
            }
        }
        self.newest = batch;
        if batches < BATCHES_RETAINED {
            self.batches += 1;
        }
    }

    /// The cached batches, oldest first.
    pub(super) fn batches(&self) -> impl DoubleEndedIterator<Item = &CachedBatch> {
        let older_count = usize::from(self.batches).saturating_sub(1);
        let older = self.older.as_deref().map_or(&[][..], |older| &older[..older_count]);
        older.iter().chain(self.last_batch())
    }
}

/// A borrowed view of one producer's state (Kafka's ProducerStateEntry).
#[derive(Clone, Copy, Debug)]
pub struct ProducerStateEntry<'a> {
    pub(super) producer_id: ProducerId,
    pub(super) entry: &'a StateEntry,
}

impl<'a> ProducerStateEntry<'a> {
    /// The producer id.
    pub fn producer_id(&self) -> ProducerId {
        self.producer_id
    }

    /// The latest epoch from a data batch or marker, even one that compaction has emptied; −1 if none is known.
    pub fn producer_epoch(&self) -> i16 {
        self.entry.producer_epoch
    }

    /// Coordinator epoch of the newest marker, −1 if none.
    pub fn coordinator_epoch(&self) -> i32 {
        self.entry.coordinator_epoch
    }

    /// The max timestamp of the latest data batch or marker, as Unix time in ms; −1 if none.
    pub fn last_timestamp(&self) -> i64 {
        self.entry.last_timestamp
    }

    /// First offset of the open transaction.
    pub fn current_txn_first_offset(&self) -> Option<Offset> {
        self.entry.current_txn_first_offset()
    }

    /// The newest batches of this epoch, at most [`BATCHES_RETAINED`], oldest first.
    #[doc(hidden)]
    pub fn batches(&self) -> impl DoubleEndedIterator<Item = &'a CachedBatch> {
        self.entry.batches()
    }

    /// The newest batch of this epoch.
    #[doc(hidden)]
    pub fn last_batch(&self) -> Option<&'a CachedBatch> {
        self.entry.last_batch()
    }

    /// Converts the entry to its snapshot form.
    pub fn to_snapshot(&self) -> ProducerEntry {
        self.entry.to_snapshot(self.producer_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_promised_size() {
        assert_eq!(size_of::<StateEntry>(), 56);
        assert_eq!(size_of::<CachedBatch>(), 24);
        assert_eq!(size_of::<(ProducerId, u32)>(), 16);
    }

    #[test]
    fn five_batches_are_kept_oldest_first() {
        let mut entry = StateEntry::EMPTY;
        for count in 1..20 {
            let metadata = BatchMetadata { last_sequence: count, last_offset: Offset(0), offset_delta: 0 };
            entry.push(CachedBatch { metadata, timestamp: 0 });
            let sequences: Vec<_> = entry.batches().map(|batch| batch.metadata.last_sequence).collect();
            assert_eq!(sequences, ((count - 4).max(1)..=count).collect::<Vec<_>>());
        }
        entry.set_producer_epoch(1);
        assert!(entry.batches().next().is_none() && entry.last_batch().is_none());
    }
}
