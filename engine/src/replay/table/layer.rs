//! One layer of a table's index. A later layer [shadows](super::shadows) the entries of earlier ones.
//!
//! Its hash table was either built by a scan or is stored in a checkpoint. If a stored table turns out to be damaged,
//! each method here falls back to a table that is rebuilt from the log: `slots.read` returns `None`, and the method
//! continues with `slots.rebuilt()`.
//!
//! The content of each slot of its hash table is a location, or 0 if the slot is empty.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::location::{KeyLocation, LowerBound};
use super::stored_slots::StoredSlots;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::replay::key_index::{ProbedSlot, SlotTable, StoredTable, TableShape};
use crate::sys::machine::cpu::CpuKind;
use crate::sys::machine::sync::Mutex;

/// Reading this many bytes of a stored index in sequence takes about as long as one random read, even on a fast disk.
const BYTES_PER_RANDOM_READ: usize = 32 << 10;

#[derive(Debug)]
pub(super) enum Slots {
    Built(SlotTable),
    /// In a checkpoint.
    Stored(StoredSlots),
}

/// The location of the latest record in a range of the log, for each key there. It never changes.
#[derive(Debug)]
pub(super) struct TableLayer {
    pub(super) slots: Slots,
    /// The number of keys, including deleted ones.
    pub(super) entries: usize,
    pub(super) tombstones: usize,
    /// All records of the layer are below this offset.
    pub(super) end_offset: Offset,
    /// The entries that this layer supersedes, found on first use. A merge of the layers below does not change them.
    pub(super) shadowed: OnceLock<Shadowed>,
    /// The last `start_bound` that was passed to [`added_values`](Self::added_values), and the result for it.
    added_values_cache: Mutex<Option<(LowerBound, isize)>>,
    /// Whether a running merge has reserved the layer, so that no other merge takes it.
    pub(super) is_claimed: AtomicBool,
}

/// The records that a layer supersedes: for each of its keys, the latest record in the layers below, if there is one.
#[derive(Debug, Default)]
pub(super) struct Shadowed {
    pub(super) locations: Vec<KeyLocation>,
    /// How many of them are not tombstones.
    pub(super) values: usize,
}

impl TableLayer {
    pub(super) fn new(slots: Slots, entries: usize, tombstones: usize, end_offset: Offset) -> Self {
        Self {
            slots,
            entries,
            tombstones,
            end_offset,
            shadowed: OnceLock::new(),
            added_values_cache: Mutex::default(),
            is_claimed: AtomicBool::new(false),
        }
    }

    /// By how much the layer changes the number of keys with a value: its own values, minus the values that it
    /// supersedes. Records before `start_bound`, the point at which the log now starts, do not count.
    pub(super) fn added_values(&self, shadowed: &Shadowed, start_bound: LowerBound) -> Result<isize, Error> {
        if start_bound == LowerBound::START {
            return Ok((self.entries - self.tombstones) as isize - shadowed.values as isize);
        }

        let mut cache = self.added_values_cache.lock();
        if let Some((cached_bound, added)) = *cache
            && cached_bound == start_bound
        {
            return Ok(added);
        }
        let count_values = |locations: &[KeyLocation]| {
            locations
                .iter()
                .filter(|location| !location.is_tombstone() && start_bound.admits(**location))
                .count()
        };
        let mut locations = Vec::new();
        self.push_locations(&mut locations)?;
        let added = count_values(&locations) as isize - count_values(&shadowed.locations) as isize;
        *cache = Some((start_bound, added));
        Ok(added)
    }

    /// The first location that matches a hash and that `is_key` accepts. `is_key` may be offered a location twice.
    #[inline]
    pub(super) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        mut is_key: impl FnMut(KeyLocation) -> bool,
    ) -> Result<Option<KeyLocation>, Error> {
        let is_key: &mut dyn FnMut(ProbedSlot) -> bool = &mut |slot| is_key(KeyLocation(slot.content()));
        let table = match &self.slots {
            Slots::Built(table) => table,
            Slots::Stored(slots) => match slots.read(|table| table.find(cpu, hash, is_key)) {
                Some(found) => return Ok(found.map(|slot| KeyLocation(slot.content()))),
                None => slots.rebuilt()?,
            },
        };
        Ok(table.find(cpu, hash, is_key).map(|slot| KeyLocation(slot.content())))
    }

    /// Brings a whole stored index into the page cache, if reading it in sequence is faster than the random reads of
    /// `count` searches.
    pub(super) fn prepare_searches(&self, count: usize) {
        if let Slots::Stored(slots) = &self.slots
            && count >= slots.bytes() / BYTES_PER_RANDOM_READ
        {
            slots.read(|table| table.visit_lines(|_| {}));
        }
    }

    /// Appends the locations of all entries, in no order.
    pub(super) fn push_locations(&self, locations: &mut Vec<KeyLocation>) -> Result<(), Error> {
        let len_before = locations.len();
        locations.reserve(self.entries);
        let table = match &self.slots {
            Slots::Built(table) => table,
            Slots::Stored(slots) => {
                let push = |content| {
                    if content != 0 {
                        locations.push(KeyLocation(content));
                    }
                };
                if slots.read(|table| table.visit_contents(push)).is_some() {
                    return Ok(());
                }
                // The stored table is damaged. Drop the locations that were read from it.
                locations.truncate(len_before);
                slots.rebuilt()?
            }
        };
        locations.extend(table.contents().filter(|content| *content != 0).map(KeyLocation));
        Ok(())
    }

    /// The locations of all entries, sorted. That puts the in-place records in log order among themselves, and the
    /// compressed ones among themselves.
    pub(super) fn sorted_locations(&self) -> Result<Vec<KeyLocation>, Error> {
        let mut locations = Vec::new();
        self.push_locations(&mut locations)?;
        locations.sort_unstable();
        Ok(locations)
    }

    /// Copies the layer's hash table into an empty one, which `allocate` supplies for a given shape.
    pub(super) fn copy(
        &self,
        allocate: impl Fn(TableShape) -> Result<SlotTable, Error>,
    ) -> Result<SlotTable, Error> {
        let table = match &self.slots {
            Slots::Built(table) => table,
            Slots::Stored(slots) => {
                let copy = allocate(slots.shape())?;
                if slots.read(|table| table.copy_into(&copy)).is_some() {
                    return Ok(copy);
                }
                slots.rebuilt()?
            }
        };
        let copy = allocate(table.shape())?;
        for (word, slot) in table.lines().flat().iter().zip(copy.lines().flat()) {
            slot.store(word.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        Ok(copy)
    }

    /// The hash table as a checkpoint stores it, in a vector with capacity for `extra_bytes` more.
    pub(super) fn encode(&self, extra_bytes: usize) -> Result<(TableShape, Vec<u8>), Error> {
        let mut lines = Vec::new();
        let table = match &self.slots {
            Slots::Built(table) => table,
            Slots::Stored(slots) => {
                let copy = |table: &StoredTable| {
                    lines.reserve_exact(table.bytes() + extra_bytes);
                    table.visit_lines(|piece| lines.extend_from_slice(piece)).map(|()| table.shape())
                };
                if let Some(shape) = slots.read(copy) {
                    return Ok((shape, lines));
                }
                lines.clear();
                slots.rebuilt()?
            }
        };
        lines.reserve_exact(table.bytes() + extra_bytes);
        StoredTable::encode(table, &mut lines);
        Ok((table.shape(), lines))
    }

    /// Memory use in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let slots = match &self.slots {
            Slots::Built(table) => table.bytes(),
            Slots::Stored(slots) => slots.bytes(),
        };
        let shadowed = self.shadowed.get().map_or(0, |shadowed| size_of_val(&shadowed.locations[..]));
        (slots + shadowed) as u64
    }
}
