//! The loop that applies a keyed topic's candidates to a hash table.
//!
//! A plain upsert waits for two cache misses in a row: the table line, then the older key. Order does not matter here, so a
//! run of candidates takes three loops. The first probes lines that it has prefetched, inserts the new keys, and prefetches
//! the older keys of matching tags. The second compares those and updates the slots. The third takes what is left.
//!
//! The older key of a plain record is read in the log. That of a packed record takes a decompression, unless its slot has a
//! *note*, which names a copy of the key in an arena. A slot never changes its key, so a note stays valid.

use std::sync::atomic::{AtomicU64, Ordering};

use super::batches::{BatchCache, Cursor};
use super::candidates::{Candidate, Keys};
use super::location::Location;
use super::segments::Segments;
use crate::batch::known_key;
use crate::error::Error;
use crate::machine::cpu::{BLOCK, Cpu, Work, cold_path};
use crate::machine::lines::WORDS;
use crate::machine::prefetch::prefetch_at;
use crate::replay::index::{Found, ID_BYTES_MAX, Probe, Shape, Words, Writer, has_id};

/// The prefetch distance, in candidates.
const AHEAD: usize = 24;
/// Candidates between updates of the number of entries, which all threads share.
const RUN: usize = 128;
/// The note of a key that is too long for the arena.
const NOT_COPIED: u64 = u64::MAX;

/// What a call of [`Apply`] did.
#[derive(Debug, Default)]
pub(super) struct Applied {
    /// The candidates before the table or the arena became full, or `reads_max` was passed. Some later ones may have been applied too; applying a
    /// candidate twice changes nothing.
    pub(super) candidates: usize,
    /// The change in the number of entries that are tombstones.
    pub(super) tombstones: isize,
    /// The older keys that were read from packed batches.
    pub(super) reads: usize,
    /// An older key could not be read. The table must then be discarded.
    pub(super) error: Option<Error>,
}

pub(super) struct Apply<'a, W> {
    pub(super) shape: Shape,
    pub(super) words: W,
    /// Empty if there is no arena.
    pub(super) notes: &'a [AtomicU64],
    pub(super) arena: Option<Writer<'a>>,
    pub(super) candidates: &'a [Candidate],
    pub(super) keys: Keys<'a>,
    pub(super) segments: &'a Segments,
    pub(super) cache: &'a BatchCache,
    pub(super) reads_max: usize,
    pub(super) applied: Applied,
}

/// A candidate, the first slot with its tag, and the log from that slot's record on.
type Match<'a> = (&'a Candidate, Found, &'a [u8]);

impl<W: Words> Work for Apply<'_, W> {
    type Output = Applied;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> Applied {
        let Self { shape, candidates, .. } = self;
        let mut matches = Vec::new();
        let mut left = Vec::new();
        candidates.iter().take(AHEAD).for_each(|candidate| self.prefetch(candidate));
        while self.applied.candidates < candidates.len() && self.applied.reads <= self.reads_max {
            let rest = &candidates[self.applied.candidates..];
            let space = shape.capacity().saturating_sub(self.words.len());
            if space < rest.len().min(RUN / 4) {
                break;
            }
            let len = rest.len().min(space).min(RUN);
            matches.clear();
            // Moving the state in and out lets a loop keep it in registers.
            self = cpu.call(
                #[inline(always)]
                || self.probe_all(cpu, rest, len, &mut matches, &mut left),
            );
            self.words.count(len - matches.len() - left.len());
            self = cpu.call(
                #[inline(always)]
                || self.update_all(cpu, &matches, &mut left),
            );
            if self.upsert_all(cpu, &mut left).is_none() {
                break;
            }
            self.applied.candidates += len;
        }
        self.applied
    }
}

impl<'a, W: Words> Apply<'a, W> {
    /// Probes for the first `len` candidates, and inserts the new keys.
    #[inline(always)]
    fn probe_all(
        mut self,
        cpu: impl Cpu,
        candidates: &'a [Candidate],
        len: usize,
        matches: &mut Vec<Match<'a>>,
        left: &mut Vec<&'a Candidate>,
    ) -> Self {
        let mut later = candidates.get(AHEAD..).unwrap_or_default().iter();
        for candidate in &candidates[..len] {
            if let Some(later) = later.next() {
                self.prefetch(later);
            }
            match self.shape.probe(cpu, &mut self.words, candidate.hash, |_| true) {
                Probe::Found(slot) => matches.push((candidate, slot, self.prefetch_older_key(slot))),
                Probe::Vacant(slot) if self.insert(slot, candidate) == Some(true) => {}
                _ => {
                    cold_path();
                    left.push(candidate);
                }
            }
        }
        self
    }

    #[inline(always)]
    fn update_all(mut self, cpu: impl Cpu, matches: &[Match<'a>], left: &mut Vec<&'a Candidate>) -> Self {
        for &(candidate, slot, older) in matches {
            let is_key = self.compare(cpu, candidate, slot, older) == Some(true);
            if !is_key || self.update(candidate, slot).is_none() {
                cold_path();
                left.push(candidate);
            }
        }
        self
    }

    /// Plain upserts, for tag collisions, lost races and keys that were not at hand. `None` if the table or the arena must
    /// grow.
    #[inline(always)]
    fn upsert_all(&mut self, cpu: impl Cpu, candidates: &mut Vec<&Candidate>) -> Option<()> {
        while let Some(&candidate) = candidates.last() {
            let Self { shape, words, notes, arena, keys, segments, cache, applied, .. } = self;
            let older = OlderKeys { notes, arena: arena.as_ref(), keys: *keys };
            let probe = shape.probe(
                cpu,
                words,
                candidate.hash,
                #[inline(always)]
                |slot| {
                    older.compare(cpu, candidate, slot, &[]).unwrap_or_else(|| {
                        let key = &keys.from(candidate)[..candidate.key_len as usize];
                        has_key(segments, cache, Location(slot.content()), key, applied)
                    })
                },
            );
            match probe {
                Probe::Found(slot) => self.update(candidate, slot)?,
                Probe::Vacant(slot) if self.insert(slot, candidate)? => self.words.count(1),
                Probe::Vacant(_) => continue,
                Probe::Full => return None,
            }
            candidates.pop();
        }
        Some(())
    }

    #[inline(always)]
    fn prefetch(&self, candidate: &Candidate) {
        let line = self.shape.home(candidate.hash);
        self.words.prefetch(line);
        if !self.notes.is_empty() {
            prefetch_at(self.notes, line * WORDS);
        }
    }

    /// Prefetches the key of a slot. Returns the log from its record on, if that is where the key is compared.
    #[inline(always)]
    fn prefetch_older_key(&self, slot: Found) -> &'a [u8] {
        let older = Location(slot.content());
        if !older.is_packed() {
            let record = self.segments.mapped_from(older.number());
            prefetch_at(record, 0);
            prefetch_at(record, BLOCK);
            // A whole block is loaded from the start of the key.
            prefetch_at(record, BLOCK + 8);
            return record;
        }
        let note = self.notes.get(slot.at).map_or(0, |note| note.load(Ordering::Acquire));
        if let Some(arena) = self.arena.as_ref().filter(|_| (1..NOT_COPIED).contains(&note)) {
            prefetch_at(arena.entry(note), 0);
            prefetch_at(arena.entry(note), WORDS - 1);
        }
        &[]
    }

    #[inline(always)]
    fn compare(&self, cpu: impl Cpu, candidate: &Candidate, slot: Found, record: &[u8]) -> Option<bool> {
        let older = OlderKeys { notes: self.notes, arena: self.arena.as_ref(), keys: self.keys };
        older.compare(cpu, candidate, slot, record)
    }

    /// The note for a packed candidate; `None` if the arena must grow.
    #[inline(always)]
    fn make_note(&mut self, candidate: &Candidate) -> Option<u64> {
        // The key of a packed candidate is a copy, so it can be read in whole blocks.
        make_note(self.arena.as_mut()?, self.keys.from(candidate), candidate.key_len as usize)
    }

    /// False if another thread took the slot, and `None` if the arena must grow.
    #[inline(always)]
    fn insert(&mut self, slot: Found, candidate: &Candidate) -> Option<bool> {
        let location = candidate.location;
        let note = if location.is_packed() && self.arena.is_some() { self.make_note(candidate)? } else { 0 };
        if !self.shape.insert(&mut self.words, slot, location.0) {
            return Some(false);
        }
        if note != 0 {
            self.notes[slot.at].store(note, Ordering::Release);
        }
        self.applied.tombstones += isize::from(location.is_tombstone());
        Some(true)
    }

    /// Keeps the later of a candidate and the record in its key's slot. `None` if the arena must grow.
    #[inline(always)]
    fn update(&mut self, candidate: &Candidate, slot: Found) -> Option<()> {
        let location = candidate.location;
        if location.is_packed()
            && self.notes.get(slot.at).is_some_and(|note| note.load(Ordering::Acquire) == 0)
        {
            let note = self.make_note(candidate)?;
            self.notes[slot.at].store(note, Ordering::Release);
        }
        let segments = self.segments;
        let replaced = slot.replace_if(
            &mut self.words,
            location.0,
            #[inline(always)]
            |current| match Location(current) {
                current if current.is_packed() == location.is_packed() => current < location,
                current => rank(segments, current) < candidate.rank,
            },
        );
        if let Some(older) = replaced {
            self.applied.tombstones += isize::from(location.is_tombstone());
            self.applied.tombstones -= isize::from(Location(older).is_tombstone());
        }
        Some(())
    }
}

/// Copies the first `len` of some bytes, which have whole blocks, and returns their note. `None` if the arena must grow.
#[inline(always)]
pub(super) fn make_note(arena: &mut Writer<'_>, key: &[u8], len: usize) -> Option<u64> {
    if len <= ID_BYTES_MAX { arena.add(key, len) } else { Some(NOT_COPIED) }
}

/// What the keys of a table's slots are compared through.
struct OlderKeys<'a, 'w> {
    notes: &'a [AtomicU64],
    arena: Option<&'a Writer<'w>>,
    keys: Keys<'a>,
}

impl OlderKeys<'_, '_> {
    /// Whether a slot has a candidate's key, as far as its note or the log from its `record` on can tell.
    #[inline(always)]
    fn compare(&self, cpu: impl Cpu, candidate: &Candidate, slot: Found, record: &[u8]) -> Option<bool> {
        let key = self.keys.from(candidate);
        let len = candidate.key_len as usize;
        if Location(slot.content()).is_packed() {
            // A note is also 0 while the thread that claimed the slot is about to write it.
            let note = self.notes.get(slot.at).map_or(0, |note| note.load(Ordering::Acquire));
            let is_at_hand = (1..NOT_COPIED).contains(&note) && key.len() >= len.next_multiple_of(BLOCK);
            let arena = self.arena.filter(|_| is_at_hand)?;
            return Some(len <= ID_BYTES_MAX && has_id(cpu, note, arena.entry(note), key, len));
        }
        let (older_at, older_len) = known_key(record)?;
        Some(older_len == len && cpu.is_same_start(&record[older_at..], key, len))
    }
}

/// Whether the record at a location has a key, wherever it is. False, with an error noted, if it cannot be read.
#[inline(never)]
fn has_key(
    segments: &Segments,
    cache: &BatchCache,
    location: Location,
    key: &[u8],
    applied: &mut Applied,
) -> bool {
    applied.reads += usize::from(location.is_packed());
    match Cursor::default().key(segments, Some(cache), location) {
        Ok(older) => older == key,
        Err(fault) => {
            applied.error = Some(fault);
            false
        }
    }
}

/// What the [rank](Candidate::rank) of a candidate of the other kind is compared with.
#[inline(never)]
fn rank(segments: &Segments, location: Location) -> u64 {
    let number = location.number();
    if location.is_packed() { segments.part_of_ordinal(number).offset_of(number).0 as u64 } else { number }
}
