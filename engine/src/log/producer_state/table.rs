//! The map from producer ids to their state. It stays small in memory even if millions of producers have each written
//! once.
//!
//! An active producer has a numbered slot, and an idle one is in a [page](super::page). Any change makes a producer
//! active. Once too many are active, insertions move a cursor over the slots, and the producers that it passes become
//! idle, unless they have an open transaction. This eviction loses no information.

use std::borrow::Cow;
use std::collections::HashMap;

use super::entry::StateEntry;
use super::idle::IdleProducers;
use super::page::{Page, ROWS_MAX};
use super::{ProducerEntry, ProducerStateEntry};
use crate::format::types::ProducerId;
use crate::sys::producer_hash::ProducerHash;

/// The default number of producers above which some start to become idle.
pub(super) const ACTIVE_PRODUCERS_MIN: usize = 1024;
/// The limit on the extra slots for idle producers that become active again, as a multiple of `active_min`.
const RETURNING_FACTOR: usize = 100;
/// Each returning producer adds `active_min` divided by this in extra slots, which is 16 by default. An eviction in
/// vain costs as much as many appends, so eviction already stops if a small share of the arrivals are returns.
const RETURN_SLOTS_DIVISOR: usize = 64;
/// The number of a snapshot's entries that are converted at a time, which bounds the memory of a load.
const LOAD_ENTRIES: usize = 32 * ROWS_MAX;

/// The active and idle producers of a partition.
///
/// A hash map's load factor is between 7/16 and 7/8, so an inline value costs up to 2.3 times its size. The
/// map therefore holds only slot numbers. The entries are in a vector, which grows by only an eighth at a time.
#[derive(Clone, Debug)]
pub(super) struct ProducerTable {
    /// The slot number of each active producer.
    numbers: HashMap<ProducerId, u32, ProducerHash>,
    /// The id and entry of each active producer. A free slot keeps the id of its last producer.
    slots: Vec<(ProducerId, StateEntry)>,
    /// The numbers of the free slots.
    free: Vec<u32>,
    pub(super) idle: IdleProducers,
    /// The number of producers above which some start to become idle.
    pub(super) active_min: usize,
    /// The number of active producers allowed beyond `active_min`. It grows when an idle producer becomes active,
    /// and shrinks by one for a new producer. So a large working set stays active, while ids that are used once become
    /// idle.
    extra_slots: usize,
    /// The number of insertions since the last check for eviction.
    inserted: usize,
    /// The next slot that eviction examines.
    cursor: usize,
}

impl ProducerTable {
    pub(super) fn new(active_min: usize) -> Self {
        Self {
            numbers: HashMap::default(),
            slots: Vec::new(),
            free: Vec::new(),
            idle: IdleProducers::default(),
            active_min,
            extra_slots: 0,
            inserted: 0,
            cursor: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len() + self.idle.len()
    }

    /// The number of slots, including the free ones.
    pub(super) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// The map's hash keys, for another map to reuse. Copying them is cheaper than generating new ones.
    pub(super) fn hasher(&self) -> ProducerHash {
        *self.numbers.hasher()
    }

    /// Looks up a producer. The entry of an idle one is decoded into a copy.
    #[inline]
    pub(super) fn get(&self, producer_id: ProducerId) -> Option<Cow<'_, StateEntry>> {
        match self.active(producer_id) {
            Some(entry) => Some(Cow::Borrowed(entry)),
            None => self.idle.get(producer_id).map(Cow::Owned),
        }
    }

    /// Looks up an active producer. Every producer with an open transaction is active.
    #[inline]
    pub(super) fn active(&self, producer_id: ProducerId) -> Option<&StateEntry> {
        self.number(producer_id).map(|number| self.at(number))
    }

    /// An active producer's slot number, which is stable until any entry is removed or evicted.
    #[inline]
    pub(super) fn number(&self, producer_id: ProducerId) -> Option<u32> {
        self.numbers.get(&producer_id).copied()
    }

    #[inline]
    pub(super) fn at(&self, number: u32) -> &StateEntry {
        let (_, entry) = &self.slots[number as usize];
        entry
    }

    #[inline]
    pub(super) fn at_mut(&mut self, number: u32) -> &mut StateEntry {
        let (_, entry) = &mut self.slots[number as usize];
        entry
    }

    /// Like [`get`](Self::get), but returns a reference, so an idle producer's whole page stays decoded.
    pub(super) fn view(&self, producer_id: ProducerId) -> Option<ProducerStateEntry<'_>> {
        let entry = self.active(producer_id).or_else(|| {
            let entries = self.idle.page_of(producer_id)?.decoded();
            let index = entries.binary_search_by_key(&producer_id, |(id, _)| *id).ok()?;
            let (_, entry) = &entries[index];
            Some(entry)
        })?;
        Some(ProducerStateEntry { producer_id, entry })
    }

    /// Like [`view`](Self::view), for all producers.
    pub(super) fn views(&self) -> impl Iterator<Item = ProducerStateEntry<'_>> {
        let idle = self.idle.pages().flat_map(Page::decoded);
        self.active_views().chain(idle.map(|(id, entry)| ProducerStateEntry { producer_id: *id, entry }))
    }

    pub(super) fn active_views(&self) -> impl Iterator<Item = ProducerStateEntry<'_>> {
        self.numbers
            .iter()
            .map(|(&producer_id, &number)| ProducerStateEntry { producer_id, entry: self.at(number) })
    }

    /// All producers, by ascending id.
    pub(super) fn snapshot_entries(&self) -> impl Iterator<Item = ProducerEntry> {
        let mut active = Vec::from_iter(self.active_views().map(|entry| entry.to_snapshot()));
        active.sort_unstable_by_key(|entry| entry.producer_id);
        let mut active = active.into_iter().peekable();
        let mut idle = self.idle.pages().flat_map(Page::rows).peekable();
        // Merge the two sorted sequences.
        std::iter::from_fn(move || {
            let next_active_id = active.peek().map(|entry| entry.producer_id);
            match idle.next_if(|row| next_active_id.is_none_or(|id| row.producer_id < id)) {
                Some(row) => Some(row.to_entry().to_snapshot(row.producer_id)),
                None => active.next(),
            }
        })
    }

    /// Like [`insert`](Self::insert), but returns the entry.
    #[inline]
    pub(super) fn get_or_insert(&mut self, producer_id: ProducerId) -> &mut StateEntry {
        let number = self.insert(producer_id);
        self.at_mut(number)
    }

    /// Makes a producer active, with an empty entry if it is unknown, and returns its slot number.
    #[inline]
    pub(super) fn insert(&mut self, producer_id: ProducerId) -> u32 {
        self.number(producer_id).unwrap_or_else(|| self.activate(producer_id))
    }

    /// Replaces the contents with the entries of a snapshot. If an id is repeated, its last entry is used.
    pub(super) fn load(&mut self, mut entries: Vec<&ProducerEntry>) {
        self.clear();
        if !entries.is_sorted_by(|one, next| one.producer_id < next.producer_id) {
            // The sort is stable and `dedup_by_key` keeps the first of equal ids, so reversing makes the last entry
            // win.
            entries.reverse();
            entries.sort_by_cached_key(|entry| entry.producer_id);
            entries.dedup_by_key(|entry| entry.producer_id);
        }

        let are_few = entries.len() <= self.active_min;
        let mut idle = Vec::new();
        for chunk in entries.chunks(LOAD_ENTRIES) {
            for entry in chunk {
                if are_few || entry.current_txn_first_offset.is_some() {
                    *self.get_or_insert(entry.producer_id) = StateEntry::of_snapshot(entry);
                } else {
                    idle.push((entry.producer_id, StateEntry::of_snapshot(entry)));
                }
            }
            self.idle.insert(&idle, self.page_rows());
            idle.clear();
        }
        self.inserted = 0;
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.active_min);
    }

    /// Evicts producers if too many are active. Call this after insertions, once their slot numbers are no longer
    /// needed. The cost is linear in the number of insertions.
    #[inline]
    pub(super) fn evict_if_due(&mut self) {
        // Evict in groups, so that producers with consecutive ids share the rewrite of a page.
        if self.inserted > self.active_min / 4 {
            let inserted = std::mem::take(&mut self.inserted);
            if self.numbers.len() > self.active_min + self.extra_slots {
                // Examine more slots than were filled, so that the number of active producers can fall.
                self.evict(2 * inserted);
            }
        }
    }

    /// Moves the cursor over up to `count` slots, and makes their producers idle unless they have an open transaction.
    #[inline(never)]
    pub(super) fn evict(&mut self, count: usize) {
        let mut evicted = Vec::new();
        for _ in 0..count.min(self.slots.len()) {
            let number = if self.cursor < self.slots.len() { self.cursor as u32 } else { 0 };
            self.cursor = number as usize + 1;
            let (producer_id, entry) = &mut self.slots[number as usize];
            // A free slot still has the id of its last producer. A slot is in use only if the map points to it.
            let can_become_idle = entry.current_txn_first_offset().is_none();
            if can_become_idle && self.numbers.get(producer_id) == Some(&number) {
                self.numbers.remove(producer_id);
                self.free.push(number);
                evicted.push((*producer_id, std::mem::replace(entry, StateEntry::EMPTY)));
            }
        }
        debug_assert_eq!(self.numbers.len() + self.free.len(), self.slots.len(), "a slot is lost or shared");

        evicted.sort_unstable_by_key(|(producer_id, _)| *producer_id);
        self.idle.insert(&evicted, self.page_rows());
    }

    /// Removes the active producers that fail `keep`. Shrinks once three quarters of the slots are unused.
    pub(super) fn retain_active(&mut self, mut keep: impl FnMut(&StateEntry) -> bool) {
        let slots = &mut self.slots;
        let free = &mut self.free;
        self.numbers.retain(|_, number| {
            let (_, entry) = &mut slots[*number as usize];
            let keeps = keep(entry);
            if !keeps {
                *entry = StateEntry::EMPTY;
                free.push(*number);
            }
            keeps
        });
        if self.numbers.len() * 4 < self.slots.len() {
            self.shrink();
        }
    }

    /// The maximum number of rows in a new page. It is small if `active_min` is, so that tests with a few producers
    /// split and merge pages.
    pub(super) fn page_rows(&self) -> usize {
        self.active_min.clamp(2, ROWS_MAX)
    }

    /// Gives a slot to an idle or new producer, and returns its number.
    #[inline(never)]
    fn activate(&mut self, producer_id: ProducerId) -> u32 {
        let returning = self.idle.remove(producer_id);
        let slots_per_return = self.active_min.div_ceil(RETURN_SLOTS_DIVISOR);
        self.extra_slots = match returning {
            Some(_) => (self.extra_slots + slots_per_return).min(RETURNING_FACTOR * self.active_min),
            None => self.extra_slots.saturating_sub(1),
        };

        let number = self.free.pop().unwrap_or_else(|| {
            if self.slots.len() == self.slots.capacity() {
                self.slots.reserve_exact((self.slots.len() / 8).max(4));
            }
            self.slots.push((producer_id, StateEntry::EMPTY));
            u32::try_from(self.slots.len() - 1).expect("4 billion entries do not fit the memory")
        });

        self.slots[number as usize] = (producer_id, returning.unwrap_or(StateEntry::EMPTY));
        self.numbers.insert(producer_id, number);
        self.inserted += 1;
        number
    }

    /// Moves the active producers to a vector without free slots, which changes their slot numbers.
    fn shrink(&mut self) {
        let mut slots = Vec::with_capacity(self.numbers.len());
        for (producer_id, number) in &mut self.numbers {
            let (_, old_entry) = &mut self.slots[*number as usize];
            let entry = std::mem::replace(old_entry, StateEntry::EMPTY);
            *number = u32::try_from(slots.len()).expect("there are fewer than before");
            slots.push((*producer_id, entry));
        }
        self.slots = slots;
        self.free = Vec::new();
        self.numbers.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of producers that are idle after each of `ids` has made an append.
    fn idle_after(ids: impl Iterator<Item = i64>) -> usize {
        let mut table = ProducerTable::new(ACTIVE_PRODUCERS_MIN);
        for id in ids {
            table.insert(ProducerId(id));
            table.evict_if_due();
        }
        table.idle.len()
    }

    #[test]
    #[cfg_attr(miri, ignore = "is too slow there")]
    fn producers_that_keep_writing_stay_active_and_ids_that_are_used_once_become_idle() {
        // The squares scatter the ids, so that each appears twice on average, at random distances.
        let scattered = (0..40_000_i64).map(|n| (n * n % 1_000_003 * n % 1_000_003) % 20_000);
        let idle = idle_after(scattered);
        assert!(idle < 500, "{idle} of 20,000 producers that keep writing are idle");

        let idle = idle_after(0..20_000);
        assert!(idle > 18_500, "only {idle} of 20,000 ids that are used once are idle");
    }

    #[test]
    fn slots_are_reused_and_released() {
        let mut table = ProducerTable::new(ACTIVE_PRODUCERS_MIN);
        let fill = |table: &mut ProducerTable, ids: std::ops::Range<i64>| {
            ids.for_each(|id| table.get_or_insert(ProducerId(id)).last_timestamp = id);
        };
        fill(&mut table, 0..1000);
        table.retain_active(|entry| entry.last_timestamp % 2 == 0);
        fill(&mut table, 2000..2500);
        assert_eq!((table.len(), table.slots.len()), (1000, 1000));
        table.retain_active(|entry| entry.last_timestamp % 100 == 0);
        assert_eq!((table.len(), table.slots.len(), table.free.len()), (15, 15, 0));
        for view in table.views() {
            assert_eq!(view.last_timestamp(), view.producer_id().0);
        }
        fill(&mut table, 5000..5001);
        assert_eq!(table.get(ProducerId(5000)).map(|entry| entry.last_timestamp), Some(5000));
        assert!(table.get(ProducerId(1)).is_none());
    }
}
