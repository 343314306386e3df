//! The transactional ids of a partition.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::coordinator::state_machine::Transaction;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::machine::cpu::CpuKind;
use crate::replay::{PartitionOutcome, TransactionEntry, canonical};
use crate::types::Offset;

/// An id that is decoded.
pub(super) struct DecodedId {
    /// As Kafka would write it.
    pub(super) id: Arc<[u8]>,
    pub(super) transaction: Transaction,
    /// Where its newest acknowledged record is; −1 where there is none.
    pub(super) offset: Offset,
}

/// The transactional ids of a partition: those that somebody asked for decoded, all others as the loaded map has them, which
/// leads to their records in the log.
pub(super) struct TransactionalIds {
    /// What was loaded, and up to where; `None` where every id is decoded.
    loaded: Option<(Arc<PartitionOutcome>, Offset)>,
    hasher: IdHasher,
    /// Places of ids, by the hash of the id.
    slots: HashTable<u32>,
    known: Vec<Option<DecodedId>>,
    /// Places that are not taken.
    free: Vec<u32>,
    /// Ids that are gone though the loaded map has them, with the offset of the tombstone. There may be very many, and nobody is to
    /// wait while a hash table grows.
    removed: BTreeMap<Arc<[u8]>, Offset>,
    /// The last of them that [`leave_removals`](Self::leave_removals) has looked at.
    removed_at: Option<Arc<[u8]>>,
}

/// Where an id is looked for that is not decoded: with no lock held, as that may wait for the device.
pub(super) struct LookUp(Arc<PartitionOutcome>);

impl LookUp {
    /// # Errors
    /// Those of the read.
    pub(super) fn find(&self, id: &[u8]) -> Result<Option<TransactionEntry>, Error> {
        self.0.map().map_or(Ok(None), |map| map.get(id))
    }
}

impl TransactionalIds {
    pub(super) fn new(loaded: Arc<PartitionOutcome>, loaded_to: Offset) -> Self {
        Self {
            loaded: Some((loaded, loaded_to)),
            hasher: IdHasher::new(false, CpuKind::detect()),
            slots: HashTable::new(),
            known: Vec::new(),
            free: Vec::new(),
            removed: BTreeMap::new(),
            removed_at: None,
        }
    }

    /// Decodes every id of the loaded map, which is not needed any more then.
    ///
    /// # Errors
    /// Those of reading the log.
    pub(super) fn decode_all(&mut self) -> Result<(), Error> {
        let Some((loaded, _)) = self.loaded.take() else { return Ok(()) };
        let Some(map) = loaded.map() else { return Ok(()) };
        self.known.reserve_exact(map.len());
        let Self { hasher, known, slots, .. } = self;
        slots.reserve(map.len(), |slot| hash(hasher, known, *slot));
        for entry in map.iter() {
            let entry = entry?;
            let is_known = matches!(self.find(entry.stored_id()), Ok(Some(_)));
            if !is_known && !self.removed.contains_key(&*canonical(entry.stored_id())) {
                self.load(&entry)?;
            }
        }
        self.removed = BTreeMap::new();
        Ok(())
    }

    /// What was loaded, if not all of it is decoded.
    pub(super) fn loaded(&self) -> Option<&Arc<PartitionOutcome>> {
        self.loaded.as_ref().map(|(loaded, _)| loaded)
    }

    /// Whether that is still so. What an older load says of an id may be outdated, though nothing is decoded of it.
    pub(super) fn is_newest(&self, loaded: &Arc<PartitionOutcome>) -> bool {
        self.loaded().is_some_and(|newest| Arc::ptr_eq(newest, loaded))
    }

    /// Where an id is; `Err` says where else to look.
    pub(super) fn find(&self, id: &[u8]) -> Result<Option<usize>, LookUp> {
        let id = &*canonical(id);
        if let Some(slot) = self.slot(id) {
            return Ok(Some(slot));
        }
        match &self.loaded {
            Some((loaded, _)) if !self.removed.contains_key(id) => Err(LookUp(Arc::clone(loaded))),
            _ => Ok(None),
        }
    }

    /// Whether that is still the place to look.
    pub(super) fn is_current(&self, look_up: &LookUp) -> bool {
        self.is_newest(&look_up.0)
    }

    fn slot(&self, id: &[u8]) -> Option<usize> {
        let is_same = |slot: &u32| self.get(*slot as usize).is_some_and(|known| *known.id == *id);
        self.slots.find(self.hasher.hash(id).place, is_same).map(|slot| *slot as usize)
    }

    /// Says what an id is now, whatever it was.
    pub(super) fn set(&mut self, id: &[u8], transaction: Transaction, offset: Offset) -> usize {
        let id = canonical(id);
        let Self { hasher, known, slots, free, removed, .. } = self;
        if !removed.is_empty() {
            removed.remove(&*id);
        }
        let is_same = |slot: &u32| known[*slot as usize].as_ref().is_some_and(|known| *known.id == *id);
        let entry = slots.entry(hasher.hash(&id).place, is_same, |slot| hash(hasher, known, *slot));
        let entry = match entry {
            Entry::Occupied(slot) => {
                let slot = *slot.get() as usize;
                if let Some(known) = &mut known[slot] {
                    (known.transaction, known.offset) = (transaction, offset);
                }
                return slot;
            }
            Entry::Vacant(entry) => entry,
        };
        let slot = free.pop().unwrap_or(known.len() as u32);
        entry.insert(slot);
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
    /// [`Error::Config`] for a value that cannot be decoded.
    pub(super) fn load(&mut self, entry: &TransactionEntry) -> Result<usize, Error> {
        let metadata = entry.metadata().map_err(|fault| Error::Config { reason: fault.to_string() })?;
        Ok(self.set(entry.stored_id(), Transaction::from(&metadata), entry.offset()))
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

    /// Forgets what is decoded of an id.
    fn evict_one(&mut self, slot: usize) {
        let Some(known) = self.known.get_mut(slot).and_then(Option::take) else { return };
        let hash = self.hasher.hash(&known.id).place;
        if let Ok(entry) = self.slots.find_entry(hash, |other| *other as usize == slot) {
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

    pub(super) fn decoded(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn removed(&self) -> usize {
        self.removed.len()
    }

    /// The places that may be taken.
    pub(super) fn slots(&self) -> Range<usize> {
        0..self.known.len()
    }

    /// Puts a load in the place of an older one. What it knows as well is left to it by [`leave`](Self::leave).
    pub(super) fn renew(&mut self, loaded: Arc<PartitionOutcome>, loaded_to: Offset) {
        if self.loaded.as_ref().is_some_and(|(_, known_to)| *known_to <= loaded_to) {
            self.loaded = Some((loaded, loaded_to));
        }
    }

    /// Forgets ids that are gone and that the loaded map does not have: so many at most. Says whether there may be more.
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

    /// Leaves ids to the loaded map whose newest record it has, of those at some places that `is_idle` says may go.
    pub(super) fn evict(&mut self, slots: Range<usize>, is_idle: impl Fn(&Transaction) -> bool) {
        let Some((_, loaded_to)) = self.loaded else { return };
        let loaded = Offset(0)..loaded_to;
        for slot in slots {
            let is_left = |known: &DecodedId| loaded.contains(&known.offset) && is_idle(&known.transaction);
            if self.get(slot).is_some_and(is_left) {
                self.evict_one(slot);
            }
        }
    }
}

fn hash(hasher: &IdHasher, known: &[Option<DecodedId>], slot: u32) -> u64 {
    known.get(slot as usize).and_then(Option::as_ref).map_or(0, |known| hasher.hash(&known.id).place)
}
