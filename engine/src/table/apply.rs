//! Connects a table's index to the shared [upsert loop](crate::key_index::Upsert): how keys are compared, and which
//! record is newer.
//!
//! The index stores no keys, so a new key must be compared with that of the slot's older record. A *plain* record is
//! read in place in the log. A *packed* record, in a compressed batch, takes a decompression, unless its slot has a
//! *note* that points to a copy of the key in an arena. A slot never changes its key, so a note stays valid.
//!
//! A *candidate* is a scanned record that may be the latest of its key. A record's *location* is its *address*, a byte
//! position, if it is plain. If it is packed, the location is its *ordinal*, a number that stands for its offset.

use std::sync::atomic::{AtomicU64, Ordering};

use super::batches::{BatchCache, RecordCursor};
use super::candidates::{KeyBuffers, KeyCandidate};
use super::location::KeyLocation;
use super::segments::Segments;
use crate::batch::known_key;
use crate::error::Error;
use crate::key_index::{ArenaWriter, ID_BYTES_MAX, Insertion, ProbedSlot, UpsertRules, Words, has_id};
use crate::machine::cpu::{BLOCK, Cpu};
use crate::machine::lines::WORDS;
use crate::machine::mapping::Pattern;
use crate::machine::prefetch::prefetch_at;

/// The note of a key that is too long for the arena. A slot without a note has 0, and any other value names a copy.
const NOT_COPIED: u64 = u64::MAX;

/// What the loop did, besides changing slots.
#[derive(Debug, Default)]
pub(super) struct UpsertOutcome {
    /// The change in the number of entries that are tombstones.
    pub(super) tombstones: isize,
    /// The number of older keys that were read from packed batches.
    pub(super) reads: usize,
    /// An older key could not be read. The table must then be discarded.
    pub(super) error: Option<Error>,
}

/// The rules for one call of the upsert loop.
pub(super) struct KeyRules<'a> {
    /// The note of each slot. Empty if there is no arena.
    pub(super) notes: &'a [AtomicU64],
    pub(super) arena: Option<ArenaWriter<'a>>,
    pub(super) keys: KeyBuffers<'a>,
    pub(super) segments: &'a Segments,
    pub(super) cache: &'a BatchCache,
    /// The access pattern, sequential or random, with which older keys are read from the log.
    pub(super) pattern: Pattern,
    /// The loop stops once it has read more than this many older keys from packed batches, so that the caller can start
    /// copying keys.
    pub(super) reads_max: usize,
    pub(super) applied: &'a mut UpsertOutcome,
}

impl<'a> UpsertRules for KeyRules<'a> {
    type Candidate = KeyCandidate;
    /// The log from the slot's record on, or nothing if the key must be compared elsewhere.
    type Located = &'a [u8];

    #[inline(always)]
    fn hash(candidate: &KeyCandidate) -> u64 {
        candidate.hash
    }

    #[inline(always)]
    fn prefetch(&self, line: usize) {
        if !self.notes.is_empty() {
            prefetch_at(self.notes, line * WORDS);
        }
    }

    /// Prefetches the older key for the comparison: in the log if its record is plain, or else in the arena.
    #[inline(always)]
    fn locate(&self, slot: ProbedSlot, _: &KeyCandidate) -> &'a [u8] {
        let older = KeyLocation(slot.content());
        if !older.is_packed() {
            let record = self.segments.mapped_from(older.number(), self.pattern);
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

    /// The fast path of `is_key`, which uses only the bytes that `locate` has prefetched. False may also mean unknown.
    #[inline(always)]
    fn is_common_key(
        &self,
        cpu: impl Cpu,
        candidate: &KeyCandidate,
        slot: ProbedSlot,
        record: &'a [u8],
    ) -> bool {
        self.compare(cpu, candidate, slot, record) == Some(true)
    }

    #[inline(always)]
    fn is_key(&mut self, cpu: impl Cpu, candidate: &KeyCandidate, slot: ProbedSlot) -> bool {
        if let Some(is_key) = self.compare(cpu, candidate, slot, &[]) {
            return is_key;
        }
        let key = &self.keys.from(candidate)[..candidate.key_len as usize];
        has_key(self.segments, self.cache, self.pattern, KeyLocation(slot.content()), key, self.applied)
    }

    /// Tries to `claim` an empty slot for a new key. The key is copied first, so that a full arena changes no slot.
    #[inline(always)]
    fn insert(
        &mut self,
        _: impl Cpu,
        candidate: &KeyCandidate,
        slot: ProbedSlot,
        claim: impl FnOnce(u64) -> bool,
    ) -> Insertion {
        let location = candidate.location;
        let needs_note = location.is_packed() && self.arena.is_some();
        let note = if needs_note { self.make_note(candidate) } else { Some(0) };
        let Some(note) = note else { return Insertion::ArenaFull };
        if !claim(location.0) {
            return Insertion::LostRace;
        }
        if note != 0 {
            self.notes[slot.at].store(note, Ordering::Release);
        }
        self.applied.tombstones += isize::from(location.is_tombstone());
        Insertion::Inserted
    }

    /// Points the slot of the candidate's key at the candidate, if that is the newer record. Returns `None` if the
    /// arena must grow first.
    #[inline(always)]
    fn update(&mut self, words: &mut impl Words, candidate: &KeyCandidate, slot: ProbedSlot) -> Option<()> {
        let location = candidate.location;
        if location.is_packed()
            && self.notes.get(slot.at).is_some_and(|note| note.load(Ordering::Acquire) == 0)
        {
            let note = self.make_note(candidate)?;
            self.notes[slot.at].store(note, Ordering::Release);
        }

        let segments = self.segments;
        let replaced = slot.replace_if(
            words,
            location.0,
            #[inline(always)]
            |current| match KeyLocation(current) {
                // Two plain or two packed locations compare directly. An address cannot be compared with an ordinal,
                // so a mixed pair is compared through the candidate's rank.
                current if current.is_packed() == location.is_packed() => current < location,
                current => rank(segments, current) < candidate.rank,
            },
        );

        if let Some(older) = replaced {
            self.applied.tombstones += isize::from(location.is_tombstone());
            self.applied.tombstones -= isize::from(KeyLocation(older).is_tombstone());
        }
        Some(())
    }

    #[inline(always)]
    fn must_stop(&self) -> bool {
        self.applied.reads > self.reads_max
    }
}

/// Copies a key, which is the first `len` bytes of `key`, and returns its note. `key` must be padded to whole blocks.
/// Returns `None` if the arena must grow.
#[inline(always)]
pub(super) fn make_note(arena: &mut ArenaWriter<'_>, key: &[u8], len: usize) -> Option<u64> {
    if len <= ID_BYTES_MAX { arena.add(key, len) } else { Some(NOT_COPIED) }
}

impl KeyRules<'_> {
    /// The note for a packed candidate; `None` if the arena must grow.
    #[inline(always)]
    fn make_note(&mut self, candidate: &KeyCandidate) -> Option<u64> {
        // The key of a packed candidate is a copy, so it can be read in whole blocks.
        make_note(self.arena.as_mut()?, self.keys.from(candidate), candidate.key_len as usize)
    }

    /// Compares a candidate's key with a slot's, using only the slot's note or the bytes of its `record`. Returns
    /// `None` if those cannot tell.
    #[inline(always)]
    fn compare(
        &self,
        cpu: impl Cpu,
        candidate: &KeyCandidate,
        slot: ProbedSlot,
        record: &[u8],
    ) -> Option<bool> {
        let key = self.keys.from(candidate);
        let len = candidate.key_len as usize;
        if KeyLocation(slot.content()).is_packed() {
            // A note is also 0 while the thread that claimed the slot is about to write it.
            let note = self.notes.get(slot.at).map_or(0, |note| note.load(Ordering::Acquire));
            let is_at_hand = (1..NOT_COPIED).contains(&note) && key.len() >= len.next_multiple_of(BLOCK);
            let arena = self.arena.as_ref().filter(|_| is_at_hand)?;
            return Some(len <= ID_BYTES_MAX && has_id(cpu, note, arena.entry(note), key, len));
        }
        let (older_at, older_len) = known_key(record)?;
        Some(older_len == len && cpu.is_same_start(&record[older_at..], key, len))
    }
}

/// Whether the record at a location has a key, decompressing it if necessary. If it cannot be read, records the error
/// and returns false.
#[inline(never)]
fn has_key(
    segments: &Segments,
    cache: &BatchCache,
    pattern: Pattern,
    location: KeyLocation,
    key: &[u8],
    applied: &mut UpsertOutcome,
) -> bool {
    applied.reads += usize::from(location.is_packed());
    match RecordCursor::new(pattern).key(segments, Some(cache), location) {
        Ok(older) => older == key,
        Err(fault) => {
            applied.error = Some(fault);
            false
        }
    }
}

/// The offset of a packed record, or the address of a plain one.
///
/// It is compared with the [rank](KeyCandidate::rank) of a candidate of the other kind. A plain candidate's rank is its
/// offset, and a packed candidate's rank is the address of its batch, so both sides have the same unit.
#[inline(never)]
fn rank(segments: &Segments, location: KeyLocation) -> u64 {
    let number = location.number();
    if location.is_packed() { segments.part_of_ordinal(number).offset_of(number).0 as u64 } else { number }
}
