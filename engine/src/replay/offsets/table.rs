//! The hash table from the keys of `__consumer_offsets` to their newest values and tombstones.
//!
//! A bucket is a cache line of eight [slots](super::slot). A slot points to a [`row`], and each of the row's columns to
//! a [`cell`].
//!
//! Rows and cells are appended to the arena. Faulting in its fresh pages is the largest cost of loading a compacted
//! log. Nothing is freed, but the unused space is bounded: a row moves at most once, and a cell moves only to grow by
//! at least half.

use std::io;
use std::sync::atomic::Ordering;

use super::cell::{self, Cell, Full, ValueBuffer};
use super::fast_apply::{FastPathTable, VIEW};
use super::fields::{OffsetRank, UNIT};
use super::row::{self, COLUMNS, NO_CELL, OffsetRow};
use super::slot::{self, bucket, position, tag};
use super::update::{Effect, RecordBuffers, Update};
use crate::sys::machine::lines::{Lines, WORDS};
use crate::sys::machine::pages::Pages;
use crate::sys::machine::prefetch::prefetch_at;

/// The table doubles when it has this many rows for each bucket.
const ROWS_PER_BUCKET: usize = 5;
/// The arena starts with this many zeros. So position 0 reads as an empty cell, or as a row that matches no key.
const RESERVED_BYTES: usize = row::size(u8::MAX as usize, COLUMNS);

/// The count and size of the keys that have a committed offset.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Live {
    pub(super) offsets: u64,
    /// The size of those keys and their values.
    pub(super) bytes: u64,
}

impl Live {
    /// Notes that a key's value has changed from one length to another. `None` is no value.
    #[inline(always)]
    fn change(&mut self, key: &[u8], before: Option<usize>, after: Option<usize>) {
        if row::is_offset_key(key) {
            let bytes = |value_len: Option<usize>| value_len.map_or(0, |len| (key.len() + len) as u64);
            self.offsets = self.offsets + u64::from(after.is_some()) - u64::from(before.is_some());
            self.bytes = self.bytes + bytes(after) - bytes(before);
        }
    }
}

/// Positions in the arena: a key's row, and its pointer in that row.
#[derive(Clone, Copy)]
struct KeyPlace {
    row: usize,
    pointer: usize,
}

/// The result of searching the buckets for a row.
struct RowSearch {
    /// The index of the row's slot. If there is no such row, this is the free slot in which it belongs.
    slot_index: usize,
    /// The position of the row in the arena, if it exists.
    row_at: Option<usize>,
}

/// A hash table with the keys of one partition. If the partition has several tables, they divide its keys by hash.
#[derive(Debug)]
pub(super) struct OffsetTable {
    buckets: Lines,
    arena: Pages,
    /// Bytes of `arena` in use.
    used: usize,
    rows: usize,
    cells: usize,
    live: Live,
}

impl OffsetTable {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            buckets: Lines::zeroed(64)?,
            arena: Pages::zeroed(64 << 10)?,
            used: RESERVED_BYTES,
            rows: 0,
            cells: 0,
            live: Live::default(),
        })
    }

    /// The number of keys with a committed value or a tombstone.
    pub(super) fn len(&self) -> usize {
        self.cells
    }

    pub(super) fn live(&self) -> Live {
        self.live
    }

    /// Memory in use.
    pub(super) fn bytes(&self) -> usize {
        self.buckets.bytes() + self.used
    }

    /// The cell of a key, if the table has its row.
    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<Cell<'_>> {
        Some(self.row_of(hash, key)?.cell(row::column(*key.last()?)))
    }

    pub(super) fn row_of(&self, hash: u64, key: &[u8]) -> Option<OffsetRow<'_>> {
        let search = self.find(tag(hash), |at| self.row(at).is_for(key));
        search.row_at.map(|at| self.row(at))
    }

    /// All rows, in the order of their memory.
    pub(super) fn rows(&self) -> impl Iterator<Item = OffsetRow<'_>> {
        let mut slots = self.used_slots();
        // The position is a slot's upper half, so this sorts by position.
        slots.sort_unstable();
        slots.into_iter().map(|slot| self.row(position(slot)))
    }

    /// A slot for each row.
    pub(super) fn used_slots(&self) -> Vec<u64> {
        let slots = self.buckets.flat().iter().map(|slot| slot.load(Ordering::Relaxed));
        let mut used = Vec::with_capacity(self.rows);
        used.extend(slots.filter(|slot| *slot != 0));
        used
    }

    /// Prefetches the start of a row's key.
    pub(super) fn prefetch_key(&self, at: usize) {
        prefetch_at(&self.arena[..], at);
        prefetch_at(&self.arena[..], at + 2 * UNIT);
    }

    pub(super) fn prefetch_cells(&self, row_at: usize) {
        let row = self.row(row_at);
        for column in 0..row.width() {
            let pointer_at = row_at + row::pointer_at(row.key().len(), column);
            prefetch_at(&self.arena[..], row::read_pointer(&self.arena, pointer_at));
        }
    }

    /// Prefetches the first row that has this tag.
    pub(super) fn prefetch_likely_row(&self, tag: u32) {
        if let Some(at) = self.find(tag, |_| true).row_at {
            self.prefetch_key(at);
        }
    }

    #[inline(always)]
    pub(super) fn row(&self, at: usize) -> OffsetRow<'_> {
        OffsetRow::new(&self.arena, at)
    }

    /// Searches for a row by linear probing. `is_row` is called with the position of each row that has the tag.
    fn find(&self, tag: u32, is_row: impl Fn(usize) -> bool) -> RowSearch {
        let slots = self.buckets.flat();
        let mut slot_index = bucket(tag, self.buckets.len()) * WORDS;
        loop {
            let slot = slots[slot_index].load(Ordering::Relaxed);
            if slot == 0 {
                return RowSearch { slot_index, row_at: None };
            }
            let slot_tag = slot as u32;
            if slot_tag == tag && is_row(position(slot)) {
                return RowSearch { slot_index, row_at: Some(position(slot)) };
            }
            slot_index = (slot_index + 1) & (slots.len() - 1);
        }
    }

    /// Lends the table to the [fast path](super::fast_apply).
    #[inline(always)]
    pub(super) fn with_fast_path<T>(&mut self, work: impl FnOnce(&mut FastPathTable<'_>) -> T) -> T {
        let mut lent = FastPathTable {
            buckets: &mut self.buckets,
            arena: &mut self.arena,
            used: self.used,
            added_bytes: 0,
        };
        let result = work(&mut lent);
        // The fast path adds only compact cells of `UNIT` bytes, each for a new key with a committed offset.
        let added = (lent.used - self.used) / UNIT;
        self.used = lent.used;
        self.cells += added;
        self.live.offsets += added as u64;
        self.live.bytes += lent.added_bytes as u64;
        result
    }

    /// Finds, widens or creates the row for the key of the first update, and returns its position. A new row is made
    /// wide enough for the updates that follow directly.
    #[inline(never)]
    pub(super) fn prepare_row(
        &mut self,
        updates: &[Update],
        buffers: &RecordBuffers<'_>,
    ) -> io::Result<usize> {
        let update = &updates[0];
        let new_width = || {
            let same_row = updates.iter().take(COLUMNS).take_while(|next| next.hash == update.hash);
            same_row.map(|next| row::column(next.last_byte) + 1).fold(0, usize::max)
        };
        self.row_with_column(tag(update.hash), update.key(buffers), row::column(update.last_byte), new_width)
    }

    /// Finds, widens or creates the row of a key, so that it has `column`, and returns its position.
    #[inline(always)]
    fn row_with_column(
        &mut self,
        tag: u32,
        key: &[u8],
        column: usize,
        new_width: impl FnOnce() -> usize,
    ) -> io::Result<usize> {
        if self.rows >= ROWS_PER_BUCKET * self.buckets.len() {
            self.grow()?;
        }

        let RowSearch { slot_index, row_at } = self.find(tag, |at| self.row(at).is_for(key));
        let at = match row_at {
            Some(at) if column < self.row(at).width() => return Ok(at),
            Some(at) => self.widen(at)?,
            None => {
                let at = self.allocate(row::size(key.len(), new_width()))?;
                row::write_new(&mut self.arena[at..self.used], key);
                self.rows += 1;
                at
            }
        };

        self.buckets.flat()[slot_index].store(slot::new(tag, at), Ordering::Relaxed);
        Ok(at)
    }

    /// Moves a row to a new position with space for all columns, and returns that position.
    fn widen(&mut self, at: usize) -> io::Result<usize> {
        let key_len = self.row(at).key().len();
        let end = at + row::pointer_at(key_len, self.row(at).width());
        let new = self.allocate(row::size(key_len, COLUMNS))?;
        self.arena.copy_within(at..end, new);
        row::fill_width(&mut self.arena[new..self.used]);
        // The fast path may already have looked up the old position. Make that copy refuse its updates.
        row::mark_moved(&mut self.arena[at..]);
        Ok(new)
    }

    /// Applies any update to a row that has a place for its key.
    #[inline(never)]
    pub(super) fn update(
        &mut self,
        row: usize,
        update: &Update,
        buffers: &RecordBuffers<'_>,
    ) -> io::Result<()> {
        let place = KeyPlace { row, pointer: row + row::pointer_of(update) };
        let key = update.key(buffers);
        let rank = OffsetRank::of(update.offset);
        // Count each value once. A `LateCommit` was already counted while its transaction was open.
        if matches!(update.effect, Effect::Commit | Effect::Uncommitted) {
            row::count_values(&mut self.arena[row..], 1);
        }
        match update.effect {
            Effect::Commit | Effect::LateCommit => self.commit(place, key, rank, update.value(buffers))?,
            Effect::Uncommitted => row::note_uncommitted(&mut self.arena[row..], rank),
            Effect::Superseded => row::count_values(&mut self.arena[row..], update.value_len.into()),
            Effect::Delete => self.delete(place, key, rank)?,
            // A copy of this update waits for its transaction's marker.
            Effect::Removed => {}
        }
        Ok(())
    }

    /// Has the effect of all updates that another table has applied to one of its rows.
    pub(super) fn merge_row(&mut self, tag: u32, other: OffsetRow<'_>) -> io::Result<()> {
        let key = other.key();
        let is_used = |column: &usize| other.cell(*column).size() > 0;
        let last_column = (0..other.width()).rfind(is_used).unwrap_or(0);
        let row = self.row_with_column(tag, key, last_column, || last_column + 1)?;
        self.prefetch_cells(row);
        row::count_values(&mut self.arena[row..], other.value_count());
        row::note_uncommitted(&mut self.arena[row..], other.uncommitted_rank());

        let scratch = &mut ValueBuffer::default();
        for column in 0..=last_column {
            let cell = other.cell(column);
            let place = KeyPlace { row, pointer: row + row::pointer_at(key.len(), column) };
            if cell.tombstone_rank() > OffsetRank::NONE {
                self.delete(place, key, cell.tombstone_rank())?;
            }

            // Of a deleted value only the rank is left. Its tombstone is already in place, so no bytes are needed.
            if cell.value_rank() > self.cell(place).1.value_rank() {
                let value = cell.live(scratch).map_or(&[][..], |(_, value)| value);
                self.commit(place, key, cell.value_rank(), value)?;
            }
        }
        Ok(())
    }

    /// The position of a key's cell, or `NO_CELL`, and the cell.
    #[inline(always)]
    fn cell(&self, place: KeyPlace) -> (usize, Cell<'_>) {
        let at = row::read_pointer(&self.arena, place.pointer);
        (at, self.row(place.row).cell_at(at))
    }

    /// Stores a committed value, unless the key has a later one.
    fn commit(&mut self, place: KeyPlace, key: &[u8], rank: OffsetRank, value: &[u8]) -> io::Result<()> {
        // The first value with a suffix gives the row its suffix.
        if let Some((_, Some(suffix))) = cell::split(value) {
            row::offer_suffix(&mut self.arena[place.row..], suffix);
        }
        let (at, cell) = self.cell(place);
        if rank <= cell.value_rank() {
            return Ok(());
        }

        let len_before = cell.live_len();
        let tombstone_rank = cell.tombstone_rank();
        match self.row(place.row).head_of(value) {
            // Write a compact cell only if the key has no cell or a compact one. A full cell must stay full, because a
            // compact one could record neither its larger size nor its tombstone.
            Some(head) if at == NO_CELL || cell.is_compact() => {
                let at = if at == NO_CELL { self.new_cell(place, UNIT)? } else { at };
                cell::write_compact(&mut self.arena[at..], rank, head, value.len());
            }
            _ => self.write_full(place, Full { value_rank: rank, tombstone_rank, value })?,
        }
        let len_after = (rank > tombstone_rank).then_some(value.len());
        self.live.change(key, len_before, len_after);
        Ok(())
    }

    /// Records a tombstone, unless the key has a later one.
    fn delete(&mut self, place: KeyPlace, key: &[u8], rank: OffsetRank) -> io::Result<()> {
        let (at, cell) = self.cell(place);
        if rank <= cell.tombstone_rank() {
            return Ok(());
        }

        let value_rank = cell.value_rank();
        let len_before = cell.live_len();
        // The value survives if it is later in the log than the tombstone, although it was applied first.
        let len_after = if value_rank > rank { len_before } else { None };
        if at == NO_CELL || cell.is_compact() {
            // Only a full cell can record a tombstone. Write one, with the value if it survives.
            let surviving_value = if len_after.is_some() {
                cell.live(&mut ValueBuffer::default()).map(|(_, value)| value.to_vec())
            } else {
                None
            };
            let value = surviving_value.as_deref().unwrap_or_default();
            self.write_full(place, Full { value_rank, tombstone_rank: rank, value })?;
        } else {
            cell::set_tombstone(&mut self.arena[at..], rank);
        }
        self.live.change(key, len_before, len_after);
        Ok(())
    }

    /// Replaces a key's cell, in its place if there is space.
    fn write_full(&mut self, place: KeyPlace, full: Full<'_>) -> io::Result<()> {
        let (mut at, cell) = self.cell(place);
        let mut size = cell.size();
        let needed = cell::full_size(full.value.len());
        if needed > size {
            // Growing by half bounds the space of all abandoned copies to twice the cell's.
            size = needed.max((size + size / 2).next_multiple_of(UNIT));
            let had_cell = at != NO_CELL;
            at = self.new_cell(place, size)?;
            // `new_cell` has counted a new key. Undo that if the key only moved to a larger cell.
            self.cells -= usize::from(had_cell);
        }
        full.write(&mut self.arena[at..at + size]);
        Ok(())
    }

    /// Points a key to a new cell, and returns its position.
    #[inline(always)]
    fn new_cell(&mut self, place: KeyPlace, size: usize) -> io::Result<usize> {
        let at = self.allocate(size)?;
        row::write_pointer(&mut self.arena, place.pointer, at);
        self.cells += 1;
        Ok(at)
    }

    /// Returns the position of new, zeroed bytes.
    #[inline(always)]
    fn allocate(&mut self, size: usize) -> io::Result<usize> {
        debug_assert!(size.is_multiple_of(UNIT));
        let end = self.used + size;
        // The fast path reads `VIEW` bytes from the start of any row or cell, so keep that many spare.
        if end + VIEW > self.arena.len() {
            self.grow_arena(end + VIEW)?;
        }
        Ok(std::mem::replace(&mut self.used, end))
    }

    #[cold]
    fn grow_arena(&mut self, bytes: usize) -> io::Result<()> {
        let doubled = bytes.next_power_of_two();
        // Every position must fit 32 bits when counted in units.
        u32::try_from(doubled / UNIT - 1).map_err(|_| io::ErrorKind::OutOfMemory)?;
        // A limit on the process's memory also counts the pages that are never touched.
        self.arena.grow(doubled).or_else(|_| self.arena.grow(doubled.min(bytes + bytes / 8)))
    }

    /// Doubles the number of buckets.
    fn grow(&mut self) -> io::Result<()> {
        let larger = Lines::populated(2 * self.buckets.len())?;
        let old = std::mem::replace(&mut self.buckets, larger);
        for slot in old.flat().iter().map(|slot| slot.load(Ordering::Relaxed)).filter(|slot| *slot != 0) {
            // The search accepts no row, so it ends at the first free slot for this tag.
            let slot_tag = slot as u32;
            let free_slot = self.find(slot_tag, |_| false).slot_index;
            self.buckets.flat()[free_slot].store(slot, Ordering::Relaxed);
        }
        Ok(())
    }
}
