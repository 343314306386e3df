//! Fills the hash table of one layer from any number of threads, and grows it within the memory budget.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

use parking_lot::{Mutex, RwLock};

use super::apply::{Applied, Apply};
use super::batches::BatchCache;
use super::candidates::{KeyCandidates, Keys};
use super::layer::{Layer, Slots};
use super::segments::Segments;
use crate::error::Error;
use crate::machine::cpu::CpuKind;
use crate::machine::lines::{Line, Lines};
use crate::replay::index::{Arena, Table};
use crate::replay::pieces::read_while_helping;
use crate::replay::scan::Charge;

/// What older keys are read from.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) segments: Arc<Segments>,
    pub(super) cache: Arc<BatchCache>,
    pub(super) cpu: CpuKind,
}

/// A layer while it is filled.
#[derive(Debug)]
pub(super) struct Filler {
    source: Source,
    index: RwLock<Index>,
    /// The entries that are tombstones.
    tombstones: AtomicIsize,
    /// Held by the thread that is about to change the index. The others help it instead of queueing for the write lock.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct Index {
    table: Table,
    /// Copies of packed keys. The table has notes if there is one.
    arena: Option<Arena>,
}

impl Index {
    fn bytes(&self) -> u64 {
        (self.table.bytes() + self.arena.as_ref().map_or(0, Arena::bytes)) as u64
    }

    /// A number that changes whenever the table or the arena grows.
    fn size(&self) -> usize {
        self.table.bytes() + self.arena.as_ref().map_or(0, Arena::reserved)
    }

    /// Sets the partition's share of the budget to the current size.
    fn charge(&self, charge: &Charge<'_>) -> Result<(), Error> {
        charge.set_bytes(self.bytes(), self.table.len())
    }

    /// Makes room for more candidates. After an error the index is unchanged.
    fn grow(&mut self, charge: &Charge<'_>, expected_keys: usize) -> Result<(), Error> {
        let keys = self.table.len();
        if let Some(arena) = self.arena.as_mut().filter(|arena| arena.is_full()) {
            return arena.grow().map_err(|source| charge.allocation_failed(keys, &source));
        }
        // If the estimate exceeds the budget, only double.
        let fits = self.table.bytes_to_grow(expected_keys) as u64 <= charge.budget.free();
        let capacity = if fits { expected_keys } else { 0 };
        charge.add(self.table.bytes_to_grow(capacity) as u64, keys)?;
        let grown = self.table.grow(capacity, charge.threads(), |count| allocate(charge, count));
        grown.map_err(|fault| charge.cannot_grow(keys, &fault))?;
        self.charge(charge)
    }

    fn start_notes(&mut self, charge: &Charge<'_>) -> Result<(), Error> {
        let keys = self.table.len();
        charge.add(self.table.bytes() as u64, keys)?;
        let notes = allocate(charge, self.table.lines().len());
        self.table.replace_notes(notes.map_err(|source| charge.allocation_failed(keys, &source))?);
        self.arena = Some(Arena::default());
        Ok(())
    }
}

fn allocate(charge: &Charge<'_>, lines: usize) -> io::Result<Lines> {
    charge.budget.lines(lines, charge.threads())
}

/// Allocates lines after adding them to the share, so that none above the budget become resident.
fn allocate_charged(charge: &Charge<'_>, lines: usize, refusal: &mut Option<Error>) -> io::Result<Lines> {
    *refusal = charge.add((lines * size_of::<Line>()) as u64, 0).err();
    if refusal.is_some() { Err(io::ErrorKind::OutOfMemory.into()) } else { allocate(charge, lines) }
}

impl Filler {
    /// An empty layer with room for `capacity` keys. It replaces whatever `charge` was for.
    pub(super) fn new(source: Source, capacity: usize, charge: &Charge<'_>) -> Result<Self, Error> {
        charge.release();
        let mut refusal = None;
        let table = Table::with_capacity(capacity, |lines| allocate_charged(charge, lines, &mut refusal));
        let table = table.map_err(|fault| refusal.unwrap_or_else(|| charge.cannot_grow(0, &fault)))?;
        let index = RwLock::new(Index { table, arena: None });
        Ok(Self { source, index, tombstones: AtomicIsize::new(0), changing: Mutex::new(()) })
    }

    pub(super) fn segments(&self) -> &Segments {
        &self.source.segments
    }

    /// Applies candidates with their final locations, and returns the number of keys. `expected_keys` estimates the final
    /// number from the current one.
    pub(super) fn apply(
        &self,
        found: &mut KeyCandidates,
        step: Step<'_>,
        charge: &Charge<'_>,
        expected_keys: &dyn Fn(usize) -> usize,
    ) -> Result<usize, Error> {
        let read = || read_while_helping(&self.index, charge.threads());
        while step.has_packed && read().arena.is_none() {
            self.change(|index| if index.arena.is_none() { index.start_notes(charge) } else { Ok(()) })?;
        }
        found.pad();
        let keys = Keys([step.window, &found.copied]);
        let Source { segments, cache, cpu } = &self.source;
        let mut candidates = &found.list[..];
        while !candidates.is_empty() {
            // The two branches differ only in the type of `words`.
            macro_rules! apply {
                ($index:expr, $access:ident) => {{
                    let size = $index.size();
                    let Index { table, arena } = $index;
                    let shape = table.shape();
                    let (words, notes) = table.$access();
                    let arena = arena.as_ref().map(|arena| arena.writer(&mut found.extent));
                    let applied = Applied::default();
                    (
                        cpu.run(Apply {
                            shape,
                            words,
                            notes,
                            arena,
                            candidates,
                            keys,
                            segments,
                            cache,
                            applied,
                        }),
                        size,
                    )
                }};
            }
            let (applied, size) = if step.is_alone {
                let index = &mut *self.index.write();
                apply!(index, exclusive)
            } else {
                let index = &*read();
                apply!(index, shared)
            };
            applied.error.map_or(Ok(()), Err)?;
            self.tombstones.fetch_add(applied.tombstones, Ordering::Relaxed);
            candidates = &candidates[applied.candidates..];
            if !candidates.is_empty() {
                // Another thread may have grown the index already.
                self.change(|index| match index.size() == size {
                    true => index.grow(charge, expected_keys(index.table.len())),
                    false => Ok(()),
                })?;
            }
        }
        let index = read();
        index.charge(charge)?;
        Ok(index.table.len())
    }

    /// Changes the index, unless another thread is about to.
    fn change(&self, change: impl FnOnce(&mut Index) -> Result<(), Error>) -> Result<(), Error> {
        let Some(_changing) = self.changing.try_lock() else {
            std::thread::yield_now();
            return Ok(());
        };
        change(&mut self.index.write())
    }

    /// Reduces the index to what lookups need: no copies of keys, and no spare capacity.
    pub(super) fn finish(self, charge: &Charge<'_>) -> Result<Layer, Error> {
        let mut index = self.index.into_inner();
        index.arena = None;
        index.table.replace_notes(Lines::default());
        index.charge(charge)?;
        // Without the memory for a smaller table, the larger one stays.
        index.table.shrink(charge.threads(), |lines| allocate_charged(charge, lines, &mut None));
        index.charge(charge)?;
        let entries = index.table.len();
        let tombstones = self.tombstones.into_inner() as usize;
        debug_assert!(tombstones <= entries, "each tombstone is an entry");
        Ok(Layer::new(Slots::Built(index.table), entries, tombstones, self.source.segments.end_offset))
    }
}

/// The circumstances of some candidates.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    /// The bytes that their keys are in, unless they are copies.
    pub(super) window: &'a [u8],
    /// Whether any may be packed.
    pub(super) has_packed: bool,
    /// Whether no other thread works on the layer. It is only a hint.
    pub(super) is_alone: bool,
}
