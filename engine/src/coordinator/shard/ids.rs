//! The transactional ids of a partition.
//!
//! Most ids are idle, and exist only in the *loaded map*: the index that the partition's replay built, which points
//! at their latest records. An id that a request uses is *decoded* into a numbered *slot*, which from then on
//! overrides the map. When a newer map has caught up with an idle id, its slot is *evicted*.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use super::expired::ExpiredRecords;
use super::last_epochs::LastEpochs;
use crate::coordinator::state_machine::TransactionStateMachine;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::machine::cpu::CpuKind;
use crate::replay::{ReplayedPartition, TransactionEntry, canonical};
use crate::types::Offset;

/// An id whose state is in memory.
pub(super) struct DecodedId {
    /// Canonical UTF-8, as Kafka would write it.
    pub(super) id: Arc<[u8]>,
    pub(super) transaction: TransactionStateMachine,
    /// Offset of the latest acknowledged record, or −1.
    pub(super) offset: Offset,
}

/// The ids of a partition. Active ids are decoded; the others are read from the log through the loaded map.
pub(super) struct TransactionalIds {
    /// The loaded map and its end offset, or `None` if every id is decoded.
    loaded: Option<(Arc<ReplayedPartition>, Offset)>,
    hasher: SlotHasher,
    /// Pairs of a slot, which is an index into `known`, and the hash of its id. With the hash stored, growing the table
    /// reads no id.
    slots: HashTable<(u32, u32)>,
    /// The decoded ids, by slot.
    known: Vec<Option<DecodedId>>,
    /// Unused slots.
    free: Vec<u32>,
    /// Deleted ids that the loaded map still contains, with their tombstone offsets. A B-tree avoids long rehash
    /// pauses.
    removed: BTreeMap<Arc<[u8]>, Offset>,
    /// The position at which [`prune_removed`](Self::prune_removed) resumes.
    removed_at: Option<Arc<[u8]>>,
    /// The entries of the loaded map that have expired since the load. Every use of an entry must check this.
    pub(super) expired: ExpiredRecords,
    last_epochs: LastEpochs,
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
    /// The id was deleted, or there is no loaded map that could have it.
    Absent,
    /// Only the loaded map can tell whether the id exists.
    AskMap(LookUp),
}

impl IdStatus {
    /// Whether the id's entry in the loaded map, if it has one, is still its state.
    pub(super) fn is_left_to_map(&self) -> bool {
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
        Self {
            loaded: Some((loaded, loaded_to)),
            hasher: SlotHasher(Arc::new(IdHasher::new(false, CpuKind::detect()))),
            slots: HashTable::new(),
            known: Vec::new(),
            free: Vec::new(),
            removed: BTreeMap::new(),
            removed_at: None,
            expired: ExpiredRecords::default(),
            last_epochs: LastEpochs::default(),
        }
    }

    /// Decodes every id and releases the loaded map.
    pub(super) fn decode_all(&mut self) -> Result<(), Error> {
        let Some((loaded, _)) = self.loaded.take() else { return Ok(()) };
        let Some(map) = loaded.map() else { return Ok(()) };
        self.known.reserve_exact(map.len());
        self.slots.reserve(map.len(), |(_, hash)| spread(*hash));
        for entry in map.iter() {
            let entry = entry?;
            let is_known = matches!(self.find(entry.stored_id()), IdStatus::Decoded(_));
            if !is_known && !self.removed.contains_key(&*canonical(entry.stored_id())) {
                self.load(&entry)?;
            }
        }
        self.removed = BTreeMap::new();
        Ok(())
    }

    /// Returns the loaded map, unless all ids are decoded.
    pub(super) fn loaded(&self) -> Option<&Arc<ReplayedPartition>> {
        self.loaded.as_ref().map(|(loaded, _)| loaded)
    }

    pub(super) fn loaded_to(&self) -> Option<Offset> {
        self.loaded.as_ref().map(|(_, end)| *end)
    }

    /// Returns whether `loaded` is the current map. An older map may be stale even for an id that is not decoded,
    /// because the id may have changed and then been evicted.
    pub(super) fn is_newest(&self, loaded: &Arc<ReplayedPartition>) -> bool {
        self.loaded().is_some_and(|newest| Arc::ptr_eq(newest, loaded))
    }

    /// Finds an id among those that were decoded or deleted since the load.
    pub(super) fn find(&self, id: &[u8]) -> IdStatus {
        let id = &*canonical(id);
        if let Some(slot) = self.slot(id) {
            return IdStatus::Decoded(slot);
        }
        match &self.loaded {
            Some((loaded, _)) if !self.removed.contains_key(id) => {
                IdStatus::AskMap(LookUp(Arc::clone(loaded)))
            }
            _ => IdStatus::Absent,
        }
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
        let is_same = |(slot, _): &(u32, u32)| self.get(*slot as usize).is_some_and(|known| *known.id == *id);
        self.slots.find(spread(hash), is_same).map(|(slot, _)| *slot as usize)
    }

    /// Inserts or replaces an id and returns its slot.
    pub(super) fn set(&mut self, id: &[u8], transaction: TransactionStateMachine, offset: Offset) -> usize {
        let id = canonical(id);
        let hash = self.hash(&id);
        let Self { known, slots, free, removed, .. } = self;
        if !removed.is_empty() {
            removed.remove(&*id);
        }

        let is_same =
            |(slot, _): &(u32, u32)| known[*slot as usize].as_ref().is_some_and(|known| *known.id == *id);
        let entry = slots.entry(spread(hash), is_same, |(_, hash)| spread(*hash));
        let entry = match entry {
            Entry::Occupied(slot) => {
                let slot = slot.get().0 as usize;
                if let Some(known) = &mut known[slot] {
                    debug_assert_eq!(
                        known.transaction.pending_state(),
                        None,
                        "a load replaces a change in flight"
                    );
                    known.transaction = transaction;
                    known.offset = offset;
                }
                return slot;
            }
            Entry::Vacant(entry) => entry,
        };

        let slot = free.pop().unwrap_or(known.len() as u32);
        entry.insert((slot, hash));
        let new = Some(DecodedId { id: Arc::from(&*id), transaction, offset });
        match known.get_mut(slot as usize) {
            Some(known) => *known = new,
            None => known.push(new),
        }
        slot as usize
    }

    /// Decodes an entry of the loaded map.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a value that cannot be decoded.
    pub(super) fn load(&mut self, entry: &TransactionEntry) -> Result<usize, Error> {
        let metadata = entry.decode(self.loaded().map_or(Path::new(""), |loaded| &loaded.directory))?;
        let transaction =
            TransactionStateMachine::restore(&metadata, self.last_epochs.contains(entry.offset()));
        Ok(self.set(entry.stored_id(), transaction, entry.offset()))
    }

    /// Removes an id for which there is a tombstone.
    pub(super) fn remove(&mut self, id: &[u8], tombstone: Offset) {
        let id = canonical(id);
        if let Some(slot) = self.slot(&id) {
            self.evict_one(slot);
        }
        if self.loaded.is_some() {
            let id = Arc::<[u8]>::from(&*id);
            self.removed.insert(id, tombstone);
        }
    }

    /// Drops the decoded state of an id.
    fn evict_one(&mut self, slot: usize) {
        let Some(known) = self.known.get_mut(slot).and_then(Option::take) else { return };
        let hash = spread(self.hash(&known.id));
        if let Ok(entry) = self.slots.find_entry(hash, |(other, _)| *other as usize == slot) {
            entry.remove();
            self.free.push(slot as u32);
        }
    }

    pub(super) fn get(&self, slot: usize) -> Option<&DecodedId> {
        self.known.get(slot)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<&mut DecodedId> {
        self.known.get_mut(slot)?.as_mut()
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
        0..self.known.len()
    }

    /// Replaces the loaded map with a newer one, and returns the old one. Does nothing if the new map ends at a lower
    /// offset. [`evict`](Self::evict) then drops the ids that the new one covers.
    pub(super) fn renew(
        &mut self,
        loaded: Arc<ReplayedPartition>,
        loaded_to: Offset,
    ) -> Option<Arc<ReplayedPartition>> {
        let current = self.loaded.as_mut().filter(|(_, known_to)| *known_to <= loaded_to)?;
        self.expired.prune(loaded_to);
        Some(std::mem::replace(current, (loaded, loaded_to)).0)
    }

    /// Checks up to `count_max` deleted ids and drops those whose tombstone the map includes. Returns whether more may
    /// remain.
    pub(super) fn prune_removed(&mut self, count_max: usize) -> bool {
        let Some((_, loaded_to)) = self.loaded else { return false };
        let after = self.removed_at.take().map_or(Bound::Unbounded, Bound::Excluded);

        let some = self.removed.range((after, Bound::Unbounded)).take(count_max);
        let some: Vec<_> = some.map(|(id, tombstone)| (Arc::clone(id), *tombstone)).collect();
        for (id, _) in some.iter().filter(|(_, tombstone)| *tombstone < loaded_to) {
            self.removed.remove(id);
        }
        self.removed_at = some.into_iter().next_back().map(|(id, _)| id);
        self.removed_at.is_some()
    }

    /// Evicts the idle ids in `slots` whose latest record is in the loaded map. An id's *last epoch*, the one before
    /// its latest bump, identifies a retried request. It is kept in `last_epochs` if the id was updated at or after
    /// `retries_since_ms`, because its client may still retry.
    pub(super) fn evict(
        &mut self,
        slots: Range<usize>,
        retries_since_ms: i64,
        is_idle: impl Fn(&TransactionStateMachine) -> bool,
    ) {
        let Some((_, loaded_to)) = self.loaded else { return };
        let loaded = Offset(0)..loaded_to;
        self.last_epochs.prune(retries_since_ms);

        for slot in slots {
            let Some(DecodedId { transaction, offset, .. }) = &self.known[slot] else { continue };
            if !loaded.contains(offset) || !is_idle(transaction) {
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
