//! The index of one range of a log.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use super::location::{Location, Lowest};
use crate::machine::cpu::CpuKind;
use crate::machine::sync::Mutex;
use crate::replay::index::{Found, StoredTable, Table};
use crate::types::Offset;

#[derive(Debug)]
pub(super) enum Slots {
    Built(Table),
    /// In a checkpoint.
    Stored(StoredTable),
}

/// The location of the latest record in a range of the log, for each key there. It never changes.
#[derive(Debug)]
pub(super) struct Layer {
    pub(super) slots: Slots,
    /// The number of keys, including deleted ones.
    pub(super) entries: usize,
    pub(super) tombstones: usize,
    /// All its records have lower offsets.
    pub(super) end_offset: Offset,
    /// Found on first use. A merge of the layers below does not change it.
    pub(super) shadowed: OnceLock<Shadowed>,
    /// The last result of [`added_values`](Self::added_values) for a later point than the start.
    added_values: Mutex<Option<(Lowest, isize)>>,
    /// Whether a merge has claimed it.
    pub(super) is_claimed: AtomicBool,
}

/// The records that a layer supersedes: for each of its keys, the latest record in the layers below, if there is one.
#[derive(Debug, Default)]
pub(super) struct Shadowed {
    pub(super) locations: Vec<Location>,
    /// How many of them are not tombstones.
    pub(super) values: usize,
}

impl Layer {
    pub(super) fn new(slots: Slots, entries: usize, tombstones: usize, end_offset: Offset) -> Self {
        Self {
            slots,
            entries,
            tombstones,
            end_offset,
            shadowed: OnceLock::new(),
            added_values: Mutex::default(),
            is_claimed: AtomicBool::new(false),
        }
    }

    /// By how much it changes the number of keys with a value after `lowest`, given what it supersedes.
    pub(super) fn added_values(&self, shadowed: &Shadowed, lowest: Lowest) -> isize {
        if lowest == Lowest::START {
            return (self.entries - self.tombstones) as isize - shadowed.values as isize;
        }
        let mut last = self.added_values.lock();
        if let Some((_, added)) = last.filter(|(point, _)| *point == lowest) {
            return added;
        }
        let values = |locations: &[Location]| {
            locations.iter().filter(|location| !location.is_tombstone() && lowest.admits(**location)).count()
        };
        let mut locations = Vec::new();
        self.push_locations(&mut locations);
        let added = values(&locations) as isize - values(&shadowed.locations) as isize;
        *last = Some((lowest, added));
        added
    }

    /// The first location that matches a hash and that `is_key` accepts.
    #[inline]
    pub(super) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        mut is_key: impl FnMut(Location) -> bool,
    ) -> Option<Location> {
        let is_key: &mut dyn FnMut(Found) -> bool = &mut |slot| is_key(Location(slot.content()));
        let found = match &self.slots {
            Slots::Built(table) => table.find(cpu, hash, is_key),
            Slots::Stored(table) => table.find(cpu, hash, is_key),
        };
        found.map(|slot| Location(slot.content()))
    }

    /// Appends the locations of all entries, in no order.
    pub(super) fn push_locations(&self, locations: &mut Vec<Location>) {
        let is_used = |content: &u64| *content != 0;
        locations.reserve(self.entries);
        match &self.slots {
            Slots::Built(table) => locations.extend(table.contents().filter(is_used).map(Location)),
            Slots::Stored(table) => locations.extend(table.contents().filter(is_used).map(Location)),
        }
    }

    /// The locations of all entries. Those of each kind are in log order.
    pub(super) fn sorted_locations(&self) -> Vec<Location> {
        let mut locations = Vec::new();
        self.push_locations(&mut locations);
        locations.sort_unstable();
        locations
    }

    /// Memory use in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let slots = match &self.slots {
            Slots::Built(table) => table.bytes(),
            Slots::Stored(table) => table.bytes().len(),
        };
        let shadowed = self.shadowed.get().map_or(0, |shadowed| size_of_val(&shadowed.locations[..]));
        (slots + shadowed) as u64
    }
}
