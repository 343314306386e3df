//! The index's `Listed` form: copies of ids in log order, which are found by the address of their record.
//!
//! With notes, the index can compare ids without the log. But writing a note costs every new id a second cache miss,
//! and in a compacted log it is hardly ever read: only a chance match of a tag leads to a comparison.
//!
//! So a load at first only appends its copies to the arena, and searches them for those few comparisons. Once the
//! searches have cost as much as the notes would, each slot gets the note of its copy.
//!
//! Each copy is an *entry* of 64-bit words:
//!
//! ```text
//! entry   │ address, length of the id │ hash │ id, padded to words │
//! ```
//!
//! One call of [`IdList::add`] makes a *part* of the list, which is divided into *runs* of up to 16 entries. A search
//! finds the part, then the run, and then reads that run's entries.

use std::collections::BTreeMap;
use std::hint::cold_path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::candidate::IdCandidate;
use super::entry::NewestRecord;
use super::identity::LogKeys;
use crate::replay::key_index::arena::{self, Arena, LEN_BITS};
use crate::replay::key_index::{ProbeResult, SlotTable, Words};
use crate::runtime::pieces::Threads;
use crate::sys::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops};
use crate::sys::machine::lines::WORDS;
use crate::sys::machine::prefetch::prefetch_at;
use crate::sys::machine::sync::RwLock;

/// The words of an entry before its id.
const HEADER_WORDS: usize = 2;
/// The most entries of a [`ListedRun`].
const RUN_ENTRIES: usize = 16;
/// The prefetch distance in the arena.
const AHEAD_WORDS: usize = 2 * RUN_ENTRIES * WORDS;
/// A search takes about as long as writing this many notes.
const NOTES_PER_SEARCH: usize = 32;
/// A thread writes the notes of this many parts as one [piece](crate::runtime::pieces) of work. A part has some thousand ids.
const PARTS_PER_PIECE: usize = 2;

/// An index of the entries in an arena, by address. It points to sorted runs of a few entries each.
#[derive(Debug, Default)]
pub(super) struct IdList {
    /// The runs of each part, by the address of its last record. The address ranges of two parts do not overlap.
    parts: RwLock<BTreeMap<u64, Vec<ListedRun>>>,
    /// The number of runs in `parts`.
    runs: AtomicUsize,
    /// The work that notes would have saved, as the number of notes that could be written in that time.
    cost: AtomicUsize,
}

/// Consecutive entries, which are searched one by one.
#[derive(Debug)]
struct ListedRun {
    first_address: u64,
    /// The index in the arena of the run's first word.
    at: usize,
    /// The number of entries.
    len: usize,
}

/// An entry of the list, as read from the arena.
struct ListEntry {
    address: u64,
    hash: u64,
    /// The index of the id's first word.
    id_at: usize,
    id_len: usize,
}

impl ListedRun {
    #[inline(always)]
    fn entries(&self, words: &[AtomicU64]) -> impl Iterator<Item = ListEntry> {
        let mut at = self.at;
        (0..self.len).map(move |_| {
            let address_and_len = words[at].load(Ordering::Relaxed);
            let entry = ListEntry {
                address: address_and_len >> LEN_BITS,
                hash: words[at + 1].load(Ordering::Relaxed),
                id_at: at + HEADER_WORDS,
                id_len: address_and_len as usize % (1 << LEN_BITS),
            };
            at += entry_words(entry.id_len);
            entry
        })
    }
}

#[inline(always)]
fn entry_words(id_len: usize) -> usize {
    HEADER_WORDS + id_len.div_ceil(8)
}

impl IdList {
    /// Copies candidates that are in log order, before they are applied. `None` if the arena must grow.
    #[inline(always)]
    fn add(&self, cpu: impl Cpu, arena: &Arena, candidates: &[IdCandidate], long_ids: &[u8]) -> Option<()> {
        debug_assert!(candidates.is_sorted_by_key(|candidate| candidate.newest));
        let Some(last) = candidates.last() else { return Some(()) };
        // After the table has grown, the remaining candidates of a call are applied again. They are listed already.
        if self.parts.read().contains_key(&last.newest.address()) {
            return Some(());
        }

        let total_words = candidates.iter().map(|candidate| entry_words(candidate.id_len as usize)).sum();
        let mut at = arena.allocate(total_words)?;
        let words = arena.words();
        let mut runs = Vec::with_capacity(candidates.len().div_ceil(RUN_ENTRIES));
        for run in candidates.chunks(RUN_ENTRIES) {
            runs.push(ListedRun { first_address: run[0].newest.address(), at, len: run.len() });
            for candidate in run {
                let id_len = candidate.id_len as usize;
                let [address_and_len, hash, head @ ..]: &[_; HEADER_WORDS + WORDS] =
                    words[at..].first_chunk().expect("it was allocated");
                prefetch_at(words, at + AHEAD_WORDS);
                address_and_len
                    .store(candidate.newest.address() << LEN_BITS | id_len as u64, Ordering::Relaxed);
                hash.store(candidate.hash, Ordering::Relaxed);
                // Store a whole block of 64 bytes. What follows a shorter id is overwritten by the next entry, or
                // unused.
                cpu.store_shared(head, &candidate.head);
                if id_len > BLOCK {
                    cold_path();
                    arena::copy_id(words, at + HEADER_WORDS, candidate.blocks(long_ids), id_len);
                }
                at += entry_words(id_len);
            }
        }

        self.runs.fetch_add(runs.len(), Ordering::Relaxed);
        // The lock also publishes the entries to the threads that find their addresses in the table.
        self.parts.write().insert(last.newest.address(), runs);
        Some(())
    }

    pub(super) fn bytes(&self) -> usize {
        self.runs.load(Ordering::Relaxed) * size_of::<ListedRun>()
    }

    pub(super) fn cost(&self) -> usize {
        self.cost.load(Ordering::Relaxed)
    }

    pub(super) fn add_cost(&self, notes: usize) {
        self.cost.fetch_add(notes, Ordering::Relaxed);
    }
}

/// A list with the arena that has its entries.
#[derive(Clone, Copy)]
pub(super) struct ListWithArena<'a> {
    pub(super) list: &'a IdList,
    pub(super) arena: &'a Arena,
}

impl LogKeys for ListWithArena<'_> {
    /// The list has no log bytes, so every comparison goes to `is`.
    #[inline(always)]
    fn from(&self, _: u64) -> &[u8] {
        &[]
    }

    #[cold]
    #[expect(clippy::host_endian_bytes, reason = "bytes that are stored as words")]
    fn is(&self, address: u64, id: &[u8]) -> bool {
        self.list.add_cost(NOTES_PER_SEARCH);
        let words = self.arena.words();
        // Find the part that covers the address, then its run, then the entry in that run.
        let entry = self.list.parts.read().range(address..).next().and_then(|(_, runs)| {
            let run = runs[..runs.partition_point(|run| run.first_address <= address)].last()?;
            run.entries(words).find(|entry| entry.address == address)
        });
        let entry = entry.expect("a candidate is listed before it is applied");

        let stored = words[entry.id_at..].iter().map(|word| word.load(Ordering::Relaxed).to_ne_bytes());
        entry.id_len == id.len() && stored.zip(id.chunks(8)).all(|(stored, part)| stored.starts_with(part))
    }
}

/// [`IdList::add`], in the form that is compiled for each CPU path.
pub(super) struct AddToList<'a> {
    pub(super) ids: ListWithArena<'a>,
    pub(super) candidates: &'a [IdCandidate],
    pub(super) long_ids: &'a [u8],
}

impl Work for AddToList<'_> {
    type Output = Option<()>;
    type Loop = loops::ListIds;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Option<()> {
        self.ids.list.add(cpu, self.ids.arena, self.candidates, self.long_ids)
    }
}

impl ListWithArena<'_> {
    /// Gives each slot of a table the note of the listed id at its address. No two ids have the same slot, so the threads
    /// never write the same note.
    pub(super) fn write_notes(self, cpu: CpuKind, table: &SlotTable, threads: Threads) {
        let parts = self.list.parts.read();
        let parts = Vec::from_iter(parts.values());
        threads.all(parts.len(), PARTS_PER_PIECE, &|piece| {
            parts[piece].iter().for_each(|runs| cpu.run(WriteNotes { runs, arena: self.arena, table }));
            true
        });
    }
}

/// [`ListWithArena::write_notes`] for some runs.
struct WriteNotes<'a> {
    runs: &'a [ListedRun],
    arena: &'a Arena,
    table: &'a SlotTable,
}

impl Work for WriteNotes<'_> {
    type Output = ();
    type Loop = loops::WriteNotes;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) {
        let shape = self.table.shape();
        let (mut slots, notes) = self.table.shared();
        let words = self.arena.words();
        for run in self.runs {
            // Prefetch the slots and notes of the whole run before writing any. `home` is the cache line of the table
            // at which the search for a hash starts.
            for entry in run.entries(words) {
                prefetch_at(words, entry.id_at + AHEAD_WORDS);
                slots.prefetch(shape.home(entry.hash));
                prefetch_at(notes, shape.home(entry.hash) * WORDS);
            }
            for entry in run.entries(words) {
                // A superseded entry has no slot.
                let probe = shape.probe(cpu, &mut slots, entry.hash, |slot| {
                    NewestRecord(slot.content()).address() == entry.address
                });
                if let ProbeResult::Found(slot) = probe {
                    notes[slot.at].store(arena::note(entry.id_at, entry.id_len), Ordering::Relaxed);
                }
            }
        }
    }
}
