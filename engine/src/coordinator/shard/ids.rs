//! The transactional ids of a partition: the loaded map, and the slots that override it.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use super::expired::ExpiredRecords;
use super::last_epochs::LastEpochs;
use crate::coordinator::state_machine::TransactionStateMachine;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::replay::{ReplayedPartition, TransactionEntry, canonical};
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::CpuKind;

/// An id whose state is in memory.
pub(super) struct DecodedId {
    /// Canonical UTF-8, as Kafka would write it.
    pub(super) id: Arc<[u8]>,
    pub(super) transaction: TransactionStateMachine,
    /// Offset of the latest acknowledged record, or −1.
    pub(super) offset: Offset,
    /// How many offsets before that record the id's last [boundaries](super::arrival) are. They are 0 after a load.
    pub(super) since_beginning: u32,
    pub(super) since_decision: u32,
}

/// The ids of a partition. Active ids are decoded; the others are read from the log through the loaded map.
pub(super) struct TransactionalIds {
    loaded: LoadedIdMap,
    hasher: SlotHasher,
    /// Finds the slot of a decoded id.
    slots: HashTable<HashedSlot>,
    /// The decoded ids. A slot is an index into this.
    by_slot: Vec<Option<DecodedId>>,
    /// Unused slots.
    free: Vec<u32>,
    /// Deleted ids that the loaded map still contains, with their tombstone offsets. A B-tree avoids long rehash
    /// pauses.
    removed: BTreeMap<Arc<[u8]>, Offset>,
    /// The id after which [`prune_removed`](Self::prune_removed) resumes.
    pruned_to: Option<Arc<[u8]>>,
    /// The entries of the loaded map that have expired since the load. Every use of an entry must check this.
    pub(super) expired: ExpiredRecords,
    /// For evicted ids, the producer epoch before the latest bump. It identifies a retry, and records may lack it.
    last_epochs: LastEpochs,
}

/// A loaded map, and the offset after the last record that it includes.
struct LoadedIdMap {
    partition: Arc<ReplayedPartition>,
    end: Offset,
}

/// A slot, and the hash of its id. With the hash stored, growing the table reads no id.
struct HashedSlot {
    slot: u32,
    hash: u32,
}

/// Hashes canonical ids for the table of slots. It needs no lock.
#[derive(Clone)]
pub(super) struct SlotHasher(Arc<IdHasher>);

impl SlotHasher {
    pub(super) fn hash(&self, id: &[u8]) -> u32 {
        self.0.hash(id) as u32
    }
}

/// What a shard knows about an id without reading the log.
pub(super) enum IdStatus {
    /// The id is in this slot.
    Decoded(usize),
    /// The id was deleted.
    Absent,
    /// Only the loaded map can tell whether the id exists.
    AskMap(LookUp),
}

impl IdStatus {
    /// Whether the id was neither decoded nor deleted since the load, so that the loaded map still has its state.
    pub(super) fn is_untouched_since_load(&self) -> bool {
        matches!(self, Self::AskMap(_))
    }
}

/// A lookup in the loaded map. It may block on I/O, so it runs without the lock.
pub(super) struct LookUp(Arc<ReplayedPartition>);

impl LookUp {
    pub(super) fn find(&self, id: &[u8]) -> Result<Option<TransactionEntry>, Error> {
        self.0.map().map_or(Ok(None), |map| map.get(id))
    }
}

impl TransactionalIds {
    pub(super) fn new(loaded: Arc<ReplayedPartition>, loaded_to: Offset) -> Self {
        let has_digests = false;
        Self {
            loaded: LoadedIdMap { partition: loaded, end: loaded_to },
            hasher: SlotHasher(Arc::new(IdHasher::new(has_digests, CpuKind::detect()))),
            slots: HashTable::new(),
            by_slot: Vec::new(),
            free: Vec::new(),
            removed: BTreeMap::new(),
            pruned_to: None,
            expired: ExpiredRecords::default(),
            last_epochs: LastEpochs::default(),
        }
    }

    pub(super) fn loaded(&self) -> &Arc<ReplayedPartition> {
        &self.loaded.partition
    }

    /// Returns the offset after the last record of the loaded map.
    pub(super) fn loaded_to(&self) -> Offset {
        self.loaded.end
    }

    /// Returns whether `loaded` is the current map. An older map may be stale even for an id that is not decoded,
    /// because the id may have changed and then been evicted.
    pub(super) fn is_newest(&self, loaded: &Arc<ReplayedPartition>) -> bool {
        Arc::ptr_eq(self.loaded(), loaded)
    }

    /// Finds an id among those that were decoded or deleted since the load.
    pub(super) fn find(&self, id: &[u8]) -> IdStatus {
        let id = &*canonical(id);
        if let Some(slot) = self.slot(id) {
            return IdStatus::Decoded(slot);
        }
        if self.removed.contains_key(id) {
            return IdStatus::Absent;
        }
        IdStatus::AskMap(LookUp(Arc::clone(self.loaded())))
    }

    /// Returns whether the lookup used the current map.
    pub(super) fn is_current(&self, look_up: &LookUp) -> bool {
        self.is_newest(&look_up.0)
    }

    /// Whether a canonical id, with its [hash](Self::hasher), is neither decoded nor in `removed`.
    pub(super) fn is_untouched(&self, id: &[u8], hash: u32) -> bool {
        self.slot_by_hash(id, hash).is_none() && !self.removed.contains_key(id)
    }

    pub(super) fn hasher(&self) -> &SlotHasher {
        &self.hasher
    }

    fn hash(&self, id: &[u8]) -> u32 {
        self.hasher.hash(id)
    }

    fn slot(&self, id: &[u8]) -> Option<usize> {
        self.slot_by_hash(id, self.hash(id))
    }

    fn slot_by_hash(&self, id: &[u8], hash: u32) -> Option<usize> {
        let is_same =
            |entry: &HashedSlot| self.get(entry.slot as usize).is_some_and(|decoded| *decoded.id == *id);
        self.slots.find(spread(hash), is_same).map(|entry| entry.slot as usize)
    }

    /// Inserts or replaces an id and returns its slot.
    pub(super) fn set(&mut self, id: &[u8], transaction: TransactionStateMachine, offset: Offset) -> usize {
        let id = canonical(id);
        let hash = self.hash(&id);
        let Self { by_slot, slots, free, removed, .. } = self;
        if !removed.is_empty() {
            removed.remove(&*id);
        }

        let is_same = |entry: &HashedSlot| {
            by_slot[entry.slot as usize].as_ref().is_some_and(|decoded| *decoded.id == *id)
        };
        let vacant = match slots.entry(spread(hash), is_same, |entry| spread(entry.hash)) {
            Entry::Occupied(occupied) => {
                let slot = occupied.get().slot as usize;
                if let Some(decoded) = &mut by_slot[slot] {
                    debug_assert_eq!(
                        decoded.transaction.pending_state(),
                        None,
                        "a load replaces a change in flight"
                    );
                    decoded.transaction = transaction;
                    decoded.offset = offset;
                }
                return slot;
            }
            Entry::Vacant(vacant) => vacant,
        };

        let slot = free.pop().unwrap_or(by_slot.len() as u32);
        vacant.insert(HashedSlot { slot, hash });
        let new = Some(DecodedId {
            id: Arc::from(&*id),
            transaction,
            offset,
            since_beginning: 0,
            since_decision: 0,
        });
        match by_slot.get_mut(slot as usize) {
            Some(unused) => *unused = new,
            None => by_slot.push(new),
        }
        slot as usize
    }

    /// Decodes an entry of the loaded map.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a value that cannot be decoded.
    pub(super) fn load(&mut self, entry: &TransactionEntry) -> Result<usize, Error> {
        let metadata = entry.decode(&self.loaded().directory)?;
        let is_last_epoch_previous = self.last_epochs.contains(entry.offset());
        let transaction = TransactionStateMachine::restore(&metadata, is_last_epoch_previous);
        Ok(self.set(entry.stored_id(), transaction, entry.offset()))
    }

    /// Removes an id for which there is a tombstone.
    pub(super) fn remove(&mut self, id: &[u8], tombstone: Offset) {
        let id = canonical(id);
        if let Some(slot) = self.slot(&id) {
            self.evict_one(slot);
        }
        self.removed.insert(Arc::from(&*id), tombstone);
    }

    /// Drops the decoded state of an id.
    fn evict_one(&mut self, slot: usize) {
        let Some(decoded) = self.by_slot.get_mut(slot).and_then(Option::take) else { return };
        let hash = spread(self.hash(&decoded.id));
        if let Ok(entry) = self.slots.find_entry(hash, |entry| entry.slot as usize == slot) {
            entry.remove();
            self.free.push(slot as u32);
        }
    }

    pub(super) fn get(&self, slot: usize) -> Option<&DecodedId> {
        self.by_slot.get(slot)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<&mut DecodedId> {
        self.by_slot.get_mut(slot)?.as_mut()
    }

    /// The number of decoded ids.
    pub(super) fn decoded(&self) -> usize {
        self.slots.len()
    }

    /// The number of deleted ids that the loaded map still contains.
    pub(super) fn removed(&self) -> usize {
        self.removed.len() + self.expired.deleted
    }

    /// Returns the range of all slots, used or not.
    pub(super) fn slots(&self) -> Range<usize> {
        0..self.by_slot.len()
    }

    /// Replaces the loaded map with a newer one, and returns the old one. Does nothing if the new map ends at a lower
    /// offset. [`evict`](Self::evict) then drops the ids that the new one covers.
    pub(super) fn renew(
        &mut self,
        loaded: Arc<ReplayedPartition>,
        loaded_to: Offset,
    ) -> Option<Arc<ReplayedPartition>> {
        if loaded_to < self.loaded.end {
            return None;
        }
        self.expired.prune(loaded_to);
        let old = std::mem::replace(&mut self.loaded, LoadedIdMap { partition: loaded, end: loaded_to });
        Some(old.partition)
    }

    /// Checks up to `count_max` deleted ids and drops those whose tombstone the map includes. Returns whether more may
    /// remain.
    pub(super) fn prune_removed(&mut self, count_max: usize) -> bool {
        let loaded_to = self.loaded_to();
        let after = self.pruned_to.take().map_or(Bound::Unbounded, Bound::Excluded);

        let next_ids = self.removed.range((after, Bound::Unbounded)).take(count_max);
        let chunk: Vec<_> = next_ids.map(|(id, tombstone)| (Arc::clone(id), *tombstone)).collect();
        for (id, _) in chunk.iter().filter(|(_, tombstone)| *tombstone < loaded_to) {
            self.removed.remove(id);
        }
        self.pruned_to = chunk.into_iter().next_back().map(|(id, _)| id);
        self.pruned_to.is_some()
    }

    /// Evicts the idle ids in `slots` whose latest record is below `loaded_to`, which the loaded map must have reached. An
    /// id's last epoch is kept in `last_epochs` if the id was updated at or after `retries_since_ms`, because its client
    /// may still retry.
    pub(super) fn evict(
        &mut self,
        slots: Range<usize>,
        loaded_to: Offset,
        retries_since_ms: i64,
        is_idle: impl Fn(&DecodedId) -> bool,
    ) {
        let offsets_in_map = Offset(0)..loaded_to;
        self.last_epochs.prune(retries_since_ms);

        for slot in slots {
            let Some(decoded @ DecodedId { transaction, offset, .. }) = &self.by_slot[slot] else { continue };
            if !offsets_in_map.contains(offset) || !is_idle(decoded) {
                continue;
            }
            debug_assert_eq!(transaction.pending_state(), None, "an eviction drops a change in flight");
            let updated_ms = transaction.last_update_timestamp_ms();
            if updated_ms >= retries_since_ms && transaction.is_last_epoch_previous() {
                self.last_epochs.insert(*offset, updated_ms);
            }
            self.evict_one(slot);
        }
    }
}

/// Widens a stored hash to 64 bits. The table uses both the lowest and the highest bits, so both halves get it.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}
