//! Fills the hash table of one layer, from any number of threads. It grows the table within the memory budget.
//!
//! The table stores no keys. So if a candidate's hash matches a slot, the key of the slot's older record must be read
//! from the log and compared. Two mechanisms keep that cheap:
//!
//! - *Copying keys.* Reading the key of a compressed record takes a decompression. Copies of the keys avoid that, but
//!   take several times the memory of the table, and a compacted log has few updates that would need them. So at first
//!   an older compressed key is read from its batch. Once that is frequent, all compressed keys so far are copied into
//!   an arena, and later keys are copied as they arrive.
//! - *Deferring updates.* If the log is not in the page cache, reading an older uncompressed key is a random read from
//!   disk. Once that is observed, such updates are collected instead of applied. They are
//!   [applied later](super::deferred) in the order of their older records, so that the log is read sequentially.
//!
//! A `Charge` is the partition's share of the memory budget.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};

use super::apply::{KeyRules, UpsertOutcome, make_note};
use super::batches::{BatchCache, NO_CACHE, RecordCursor};
use super::candidates::{KeyBuffers, KeyCandidate, KeyCandidates};
use super::deferred::{Deferred, DeferredUpdate};
use super::layer::{Slots, TableLayer};
use super::location::KeyLocation;
use super::segments::Segments;
use crate::format::error::Error;
use crate::replay::key_index::{
    Arena, ArenaExtent, GrowError, Growable, Growing, InsertAccess, SlotTable, Upsert,
};
use crate::replay::scan::Charge;
use crate::sys::machine::cpu::{BLOCK, CpuKind};
use crate::sys::machine::lines::{Line, Lines};
use crate::sys::machine::mapping::Pattern;
use crate::sys::threshold::Threshold;

/// Copying starts after this many older keys were read from compressed batches, plus one for every `BATCHES_PER_READ`
/// scanned batches.
const READS_MAX: Threshold<usize> = Threshold::new(64, &[0, 2]);
const BATCHES_PER_READ: usize = 8;
/// Keys that are copied between checks of the budget.
const COPIES_PER_CHARGE: Threshold<usize> = Threshold::new(1 << 10, &[2]);
/// A table of up to this many lines, 64 KiB, is allocated on the heap. The system calls for a mapping would cost more
/// than filling so small a table.
const HEAP_LINES_MAX: Threshold<usize> = Threshold::new(1 << 10, &[0]);

/// The segments and the batch cache from which older keys are read.
#[derive(Clone, Debug)]
pub(super) struct KeySource {
    pub(super) segments: Arc<Segments>,
    pub(super) cache: Arc<BatchCache>,
    pub(super) cpu: CpuKind,
}

/// A layer while it is filled.
#[derive(Debug)]
pub(super) struct Filler {
    source: KeySource,
    index: Growing<KeyIndex>,
    /// The number of entries that are tombstones.
    tombstones: AtomicIsize,
    /// The number of compressed batches that were scanned so far.
    compressed_batches: AtomicUsize,
    /// The number of older keys that were read from compressed batches.
    compressed_key_reads: AtomicUsize,
    deferred: Deferred,
    /// The access pattern, sequential or random, with which older keys are read from the log.
    pattern: Pattern,
    /// False for the copy of a finished layer, which may have dropped the hash bits that growing needs.
    can_grow: bool,
    /// Set once a table that cannot grow is full.
    has_overflowed: AtomicBool,
}

#[derive(Debug)]
struct KeyIndex {
    table: SlotTable,
    /// The copies of compressed keys, once copying has started. The slots' notes point to them.
    arena: Option<Arena>,
}

impl Growable for KeyIndex {
    fn size(&self) -> usize {
        self.table.bytes() + self.arena.as_ref().map_or(0, Arena::reserved)
    }
}

impl KeyIndex {
    fn bytes(&self) -> u64 {
        (self.table.bytes() + self.arena.as_ref().map_or(0, Arena::bytes)) as u64
    }

    /// Sets the partition's share of the budget to the current size.
    fn charge(&self, charge: &Charge<'_>) -> Result<(), Error> {
        charge.set_bytes(self.bytes(), self.table.len())
    }

    /// Grows the arena if it is full, and otherwise the table. After an error the index is unchanged.
    fn grow(&mut self, charge: &Charge<'_>, expected_keys: usize) -> Result<(), Error> {
        let keys = self.table.len();
        if let Some(arena) = self.arena.as_mut().filter(|arena| arena.is_full()) {
            return arena.grow().map_err(|source| charge.allocation_failed(keys, &source));
        }
        // Grow straight to the expected number of keys if the budget allows it. If not, ask for a capacity of 0, for
        // which the table takes its smallest step and doubles.
        let fits = self.table.bytes_to_grow(expected_keys) as u64 <= charge.budget.free();
        let capacity = if fits { expected_keys } else { 0 };
        charge.add(self.table.bytes_to_grow(capacity) as u64, keys)?;
        let grown = self.table.grow(capacity, charge.threads(), |count| allocate(charge, count));
        grown.map_err(|fault| charge.cannot_grow(keys, &fault))?;
        self.charge(charge)
    }

    /// Adds notes and an arena, and copies the keys of all compressed entries. If an error leaves an entry without a
    /// note, its key is still compared in its batch.
    fn copy_keys(&mut self, charge: &Charge<'_>, source: &KeySource) -> Result<(), Error> {
        let keys = self.table.len();
        let failed = |source| charge.allocation_failed(keys, &source);
        let sorted_bytes = (keys * size_of::<(KeyLocation, usize)>()) as u64;
        charge.add(self.table.bytes() as u64 + sorted_bytes, keys)?;
        self.table.replace_notes(allocate(charge, self.table.lines().len()).map_err(failed)?);
        let arena = self.arena.insert(Arena::default());

        // List the compressed entries with their slot numbers, in log order, so that each batch is decompressed once.
        let slots = self.table.contents().map(KeyLocation).zip(0..);
        let mut compressed: Vec<(KeyLocation, usize)> =
            slots.filter(|(location, _)| location.is_compressed()).collect();
        compressed.sort_unstable();
        let (_, notes) = self.table.shared();
        let mut cursor = RecordCursor::default();
        let mut extent = ArenaExtent::default();
        let mut padded = Vec::new();

        for (done, (location, slot)) in compressed.into_iter().enumerate() {
            let key = cursor.key(&source.segments, NO_CACHE, location)?;
            padded.clear();
            padded.extend_from_slice(key);
            padded.extend_from_slice(&[0; BLOCK]);
            let note = loop {
                match make_note(&mut arena.writer(&mut extent), &padded, key.len()) {
                    Some(note) => break note,
                    None => arena.grow().map_err(failed)?,
                }
            };
            notes[slot].store(note, Ordering::Release);
            if done % COPIES_PER_CHARGE.get() == 0 {
                charge.set_bytes((self.table.bytes() + arena.bytes()) as u64 + sorted_bytes, keys)?;
            }
        }
        self.charge(charge)
    }
}

fn allocate(charge: &Charge<'_>, lines: usize) -> io::Result<Lines> {
    if lines <= HEAP_LINES_MAX.get() {
        Ok(Lines::on_heap(lines))
    } else {
        charge.budget.lines(lines, charge.threads())
    }
}

/// Charges lines to the budget before allocating them, so that memory above the budget never becomes resident. If the
/// budget refuses, its error is stored in `refusal`, because the `io::Error` that is returned lacks the details.
fn allocate_charged(charge: &Charge<'_>, lines: usize, refusal: &mut Option<Error>) -> io::Result<Lines> {
    let keys_to_report = 0;
    *refusal = charge.add((lines * size_of::<Line>()) as u64, keys_to_report).err();
    if refusal.is_some() { Err(io::ErrorKind::OutOfMemory.into()) } else { allocate(charge, lines) }
}

/// Resets `charge` to zero, and builds a table with `make`. `make` gets an allocator that adds to `charge`.
fn charged_table(
    charge: &Charge<'_>,
    make: impl FnOnce(&mut dyn FnMut(usize) -> io::Result<Lines>) -> Result<SlotTable, GrowError>,
) -> Result<SlotTable, Error> {
    charge.release();
    let mut refusal = None;
    let table = make(&mut |lines| allocate_charged(charge, lines, &mut refusal));
    let keys_to_report = 0;
    table.map_err(|fault| refusal.unwrap_or_else(|| charge.cannot_grow(keys_to_report, &fault)))
}

impl Filler {
    /// An empty layer with capacity for `capacity` keys. Any bytes that `charge` already holds are released, so that it
    /// afterwards holds only the new table.
    pub(super) fn new(source: KeySource, capacity: usize, charge: &Charge<'_>) -> Result<Self, Error> {
        let table = charged_table(charge, |allocate| SlotTable::with_capacity(capacity, allocate))?;
        Ok(Self::with_table(table, source, charge))
    }

    /// A copy of a layer, for a merge. Its older keys will be read in this `pattern`. The copy cannot grow: once it is
    /// full, `apply` fails and [`has_overflowed`](Self::has_overflowed) is true.
    pub(super) fn copy_of(
        layer: &TableLayer,
        source: KeySource,
        pattern: Pattern,
        charge: &Charge<'_>,
    ) -> Result<Self, Error> {
        let table = layer.copy(|shape| {
            charged_table(charge, |allocate| SlotTable::with_shape(shape, layer.entries, allocate))
        })?;
        let tombstones = AtomicIsize::new(layer.tombstones as isize);
        Ok(Self { tombstones, pattern, can_grow: false, ..Self::with_table(table, source, charge) })
    }

    /// A filler that starts with `table`, may grow it, and neither copies keys nor defers updates yet.
    fn with_table(table: SlotTable, source: KeySource, charge: &Charge<'_>) -> Self {
        Self {
            source,
            index: Growing::new(KeyIndex { table, arena: None }, charge.threads()),
            tombstones: AtomicIsize::new(0),
            compressed_batches: AtomicUsize::new(0),
            compressed_key_reads: AtomicUsize::new(0),
            deferred: Deferred::default(),
            pattern: Pattern::Scan,
            can_grow: true,
            has_overflowed: AtomicBool::new(false),
        }
    }

    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed.load(Ordering::Relaxed)
    }

    /// Starts deferring updates now. By default, deferring starts only after reads were seen to miss the page cache.
    pub(super) fn defer_all_updates(&self) {
        self.deferred.turn_on();
    }

    pub(super) fn segments(&self) -> &Segments {
        &self.source.segments
    }

    /// Applies or defers the candidates of one chunk of the log. Returns the number of keys in the table.
    ///
    /// The candidates must have their final locations. `expected_keys` estimates the final number of keys from the
    /// current one, for when the table must grow. With `unknown_key_count`, the table doubles.
    pub(super) fn apply(
        &self,
        found: &mut KeyCandidates,
        chunk: CandidateChunk<'_>,
        charge: &Charge<'_>,
        expected_keys: &dyn Fn(usize) -> usize,
    ) -> Result<usize, Error> {
        self.compressed_batches.fetch_add(chunk.compressed_batches, Ordering::Relaxed);
        found.pad();
        let KeyCandidates { list, copied, extent, .. } = found;
        let keys = KeyBuffers::new(chunk.window, copied);
        let mut work = FillerContext { extent, is_alone: chunk.is_alone, charge, expected_keys };

        if self.deferred.is_on() {
            let others = self.defer_updates(list, keys, charge);
            self.apply_now(&others, keys, &mut work)?;
            self.join_sweep(&mut work)?;
        } else {
            // Apply all candidates now. If that has to wait for the disk, later chunks are deferred.
            self.deferred.measure_misses(list.len(), || self.apply_now(list, keys, &mut work))?;
        }

        let index = self.index.read();
        index.charge(charge)?;
        Ok(index.table.len())
    }

    /// Defers each uncompressed candidate that would be compared with an uncompressed record. Returns the other
    /// candidates, which the caller must apply. It does not read the log.
    fn defer_updates(
        &self,
        candidates: &[KeyCandidate],
        keys: KeyBuffers<'_>,
        charge: &Charge<'_>,
    ) -> Vec<KeyCandidate> {
        let mut updates = Vec::new();
        let mut others = Vec::new();
        let index = self.index.read();
        for candidate in candidates {
            // Take the first slot whose stored hash bits match. Without comparing keys, that is only probably the
            // record that the candidate replaces. A wrong guess affects only the order of the sweep.
            let first_match = index.table.find(self.source.cpu, candidate.hash, |_| true);
            match first_match.map(|slot| KeyLocation(slot.content())) {
                Some(older) if !older.is_compressed() && !candidate.location.is_compressed() => {
                    updates.push(DeferredUpdate { older, candidate: *candidate })
                }
                _ => others.push(*candidate),
            }
        }

        let index_bytes = index.bytes();
        drop(index);
        let refused = self.deferred.add(&updates, keys, index_bytes, charge.budget.free());
        others.extend(refused.iter().map(|update| update.candidate));
        others
    }

    /// Applies pieces of the running sweep, if there is one, until threads have taken all its updates.
    fn join_sweep(&self, work: &mut FillerContext<'_, '_>) -> Result<(), Error> {
        while let Some(sweep) = self.deferred.running() {
            self.apply_now(&sweep.take(), sweep.keys(), work)?;
        }
        Ok(())
    }

    /// Applies all deferred updates. No other thread may work on the layer.
    pub(super) fn apply_deferred(&self, charge: &Charge<'_>) -> Result<(), Error> {
        if !self.deferred.is_on() {
            return Ok(());
        }
        debug_assert!(self.deferred.running().is_none(), "a thread that starts a sweep finishes it");
        self.deferred.start_sweep();
        self.join_sweep(&mut FillerContext {
            extent: &mut ArenaExtent::default(),
            is_alone: true,
            charge,
            expected_keys: &unknown_key_count,
        })
    }

    /// Applies candidates without deferring them. It grows the index, or starts copying keys, when that is needed.
    fn apply_now(
        &self,
        candidates: &[KeyCandidate],
        keys: KeyBuffers<'_>,
        work: &mut FillerContext<'_, '_>,
    ) -> Result<(), Error> {
        let FillerContext { is_alone, charge, expected_keys, .. } = *work;
        let reads_max = READS_MAX.get() + self.compressed_batches.load(Ordering::Relaxed) / BATCHES_PER_READ;

        // `apply_all` repeats the upsert loop until all candidates are in the table. Each time the loop stops early,
        // the second closure removes the cause: too many compressed keys were read, or the table or the arena is full.
        self.index.apply_all(
            candidates,
            is_alone,
            |access, remaining| self.run_upsert_loop(access, remaining, keys, reads_max, work),
            |index| {
                if index.arena.is_none() && self.reads_left(reads_max) == 0 {
                    index.copy_keys(charge, &self.source)
                } else if self.can_grow || index.arena.as_ref().is_some_and(Arena::is_full) {
                    index.grow(charge, expected_keys(index.table.len()))
                } else {
                    self.has_overflowed.store(true, Ordering::Relaxed);
                    // The error only stops the threads. The merge sees the flag, and builds a larger index.
                    Err(Error::Cancelled)
                }
            },
        )?;

        // The reads may also have run out without stopping the loop.
        if self.reads_left(reads_max) == 0 {
            self.copy_keys(charge)?;
        }
        Ok(())
    }

    /// How many more older keys may be read from compressed batches. Copying keys starts when this reaches 0.
    #[inline]
    fn reads_left(&self, reads_max: usize) -> usize {
        reads_max.saturating_sub(self.compressed_key_reads.load(Ordering::Relaxed))
    }

    /// Runs the upsert loop once, and returns the number of candidates that it has applied before it stopped.
    #[inline]
    fn run_upsert_loop(
        &self,
        access: InsertAccess<'_, KeyIndex>,
        candidates: &[KeyCandidate],
        keys: KeyBuffers<'_>,
        reads_max: usize,
        work: &mut FillerContext<'_, '_>,
    ) -> Result<usize, Error> {
        let KeySource { segments, cache, cpu } = &self.source;
        let pattern = self.pattern;
        let mut outcome = UpsertOutcome::default();

        // A thread has the table either to itself or shared with others, and `words`, the table's slots, has a
        // different type in each case. The macro writes the same code for both types.
        macro_rules! upsert {
            ($index:ident, $access:ident) => {{
                let shape = $index.table.shape();
                let (words, notes) = $index.table.$access();
                let arena = $index.arena.as_ref().map(|arena| arena.writer(work.extent));
                // Once keys are being copied, there is no reason to stop the loop for its reads.
                let reads_left = if arena.is_some() { usize::MAX } else { self.reads_left(reads_max) };
                let rules = KeyRules {
                    notes,
                    arena,
                    keys,
                    segments,
                    cache,
                    pattern,
                    reads_max: reads_left,
                    outcome: &mut outcome,
                };
                cpu.run(Upsert { shape, words, candidates, rules })
            }};
        }
        let count = match access {
            InsertAccess::Exclusive(index) => upsert!(index, exclusive),
            InsertAccess::Shared(index) => upsert!(index, shared),
        };

        self.tombstones.fetch_add(outcome.tombstones, Ordering::Relaxed);
        self.compressed_key_reads.fetch_add(outcome.reads, Ordering::Relaxed);
        outcome.error.map_or(Ok(count), Err)
    }

    /// Copies the keys of all compressed entries, and makes later ones be copied as they arrive. Does nothing if
    /// copying has already started.
    pub(super) fn copy_keys(&self, charge: &Charge<'_>) -> Result<(), Error> {
        while self.index.read().arena.is_none() {
            self.index.change(|index| {
                if index.arena.is_none() { index.copy_keys(charge, &self.source) } else { Ok(()) }
            })?;
        }
        Ok(())
    }

    /// Reduces the index to what lookups need: no copies of keys, and no spare capacity.
    pub(super) fn finish(self, charge: &Charge<'_>) -> Result<TableLayer, Error> {
        self.apply_deferred(charge)?;
        let mut index = self.index.into_inner();
        index.arena = None;
        index.table.replace_notes(Lines::default());
        index.charge(charge)?;
        // Shrinking needs memory for the smaller table. If the budget refuses that, the larger table stays.
        let mut ignored_refusal = None;
        index.table.shrink(charge.threads(), |lines| allocate_charged(charge, lines, &mut ignored_refusal));
        index.charge(charge)?;

        let entries = index.table.len();
        let tombstones = self.tombstones.into_inner() as usize;
        debug_assert!(tombstones <= entries, "each tombstone is an entry");
        Ok(TableLayer::new(Slots::Built(index.table), entries, tombstones, self.source.segments.end_offset))
    }
}

/// The `expected_keys` of a caller that has no estimate. A full table then doubles.
pub(super) fn unknown_key_count(_keys_so_far: usize) -> usize {
    0
}

/// The state of one thread that applies candidates.
struct FillerContext<'a, 'b> {
    /// Its space in the arena.
    extent: &'a mut ArenaExtent,
    /// Whether no other thread works on the layer. It is only a hint.
    is_alone: bool,
    charge: &'a Charge<'b>,
    /// Estimates the final number of keys from the current one.
    expected_keys: &'a dyn Fn(usize) -> usize,
}

/// The chunk of the log in which the candidates were found.
#[derive(Clone, Copy)]
pub(super) struct CandidateChunk<'a> {
    /// The bytes that their keys are in, unless they are copies.
    pub(super) window: &'a [u8],
    /// The number of compressed batches that they come from.
    pub(super) compressed_batches: usize,
    /// Whether no other thread works on the layer. It is only a hint.
    pub(super) is_alone: bool,
}
