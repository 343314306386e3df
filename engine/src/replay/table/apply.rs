//! Connects a table's index to the shared [upsert loop](crate::replay::key_index::Upsert): how keys are compared, and which
//! record is newer.
//!
//! The index stores no keys, so a new key must be compared with that of the slot's older record. An in-place record is
//! read from the log. A compressed record takes a decompression, unless its slot has a note that points to a copy of
//! the key. A slot never changes its key, so a note stays valid.

use std::sync::atomic::{AtomicU64, Ordering};

use super::batches::{BatchCache, RecordCursor};
use super::candidates::{KeyBuffers, KeyCandidate};
use super::location::KeyLocation;
use super::segments::Segments;
use crate::format::batch::known_key;
use crate::format::error::Error;
use crate::replay::key_index::{
    ArenaWriter, ID_BYTES_MAX, Insertion, ProbedSlot, UpsertRules, Words, has_id,
};
use crate::sys::machine::cpu::{BLOCK, Cpu};
use crate::sys::machine::lines::WORDS;
use crate::sys::machine::mapping::Pattern;
use crate::sys::machine::prefetch::prefetch_at;

/// The value of a slot's note while the slot has none.
const NO_NOTE: u64 = 0;
/// The note of a key that is too long for the arena.
const NOT_COPIED: u64 = u64::MAX;

/// Whether a note points to a copy in the arena. Every value between `NO_NOTE` and `NOT_COPIED` does.
#[inline(always)]
fn points_to_copy(note: u64) -> bool {
    (1..NOT_COPIED).contains(&note)
}

/// What the loop did, besides changing slots.
#[derive(Debug, Default)]
pub(super) struct UpsertOutcome {
    /// The change in the number of entries that are tombstones.
    pub(super) tombstones: isize,
    /// The number of older keys that were read from compressed batches.
    pub(super) reads: usize,
    /// An older key could not be read. The table must then be discarded.
    pub(super) error: Option<Error>,
}

/// The rules for one call of the upsert loop.
pub(super) struct KeyRules<'a> {
    /// The note of each slot. Empty if there is no arena.
    pub(super) notes: &'a [AtomicU64],
    /// The copies of compressed keys. `None` until copying has started.
    pub(super) arena: Option<ArenaWriter<'a>>,
    /// The buffers that hold the candidates' keys.
    pub(super) keys: KeyBuffers<'a>,
    pub(super) segments: &'a Segments,
    pub(super) cache: &'a BatchCache,
    /// The access pattern, sequential or random, with which older keys are read from the log.
    pub(super) pattern: Pattern,
    /// The loop stops once it has read more than this many older keys from compressed batches, so that the caller can
    /// start copying keys.
    pub(super) reads_max: usize,
    pub(super) outcome: &'a mut UpsertOutcome,
}

impl<'a> UpsertRules for KeyRules<'a> {
    type Candidate = KeyCandidate;
    /// The bytes of the log from the slot's record on. They are empty if that record cannot be read in place.
    type Located = &'a [u8];

    #[inline(always)]
    fn hash(candidate: &KeyCandidate) -> u64 {
        candidate.hash
    }

    /// Prefetches the notes for one line of the hash table, which is a cache line of slots.
    #[inline(always)]
    fn prefetch(&self, line: usize) {
        if !self.notes.is_empty() {
            prefetch_at(self.notes, line * WORDS);
        }
    }

    /// Prefetches the older key for the comparison: in the log if its record is in place, or else in the arena.
    #[inline(always)]
    fn locate(&self, slot: ProbedSlot, _: &KeyCandidate) -> &'a [u8] {
        let older = KeyLocation(slot.content());
        if !older.is_compressed() {
            let record = self.segments.mapped_from(older.number(), self.pattern);
            prefetch_at(record, 0);
            prefetch_at(record, BLOCK);
            // A whole block is loaded from the start of the key.
            prefetch_at(record, BLOCK + 8);
            return record;
        }

        let note = self.note_of(slot);
        if let Some(arena) = &self.arena
            && points_to_copy(note)
        {
            prefetch_at(arena.entry(note), 0);
            prefetch_at(arena.entry(note), WORDS - 1);
        }
        &[]
    }

    /// The fast path of `is_key`, which uses only the bytes that `locate` has prefetched. It also returns false if
    /// those bytes cannot tell.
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

    /// Whether the slot holds the candidate's key. Unless the slot's note tells, this reads the slot's record.
    #[inline(always)]
    fn is_key(&mut self, cpu: impl Cpu, candidate: &KeyCandidate, slot: ProbedSlot) -> bool {
        let no_record = &[];
        if let Some(is_key) = self.compare(cpu, candidate, slot, no_record) {
            return is_key;
        }
        let key = &self.keys.starting_at_key(candidate)[..candidate.key_len as usize];
        has_key(self.segments, self.cache, self.pattern, KeyLocation(slot.content()), key, self.outcome)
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
        let needs_note = location.is_compressed() && self.arena.is_some();
        let note = if needs_note { self.make_note(candidate) } else { Some(NO_NOTE) };
        let Some(note) = note else { return Insertion::ArenaFull };
        if !claim(location.0) {
            return Insertion::LostRace;
        }
        if note != NO_NOTE {
            self.notes[slot.at].store(note, Ordering::Release);
        }
        self.outcome.tombstones += isize::from(location.is_tombstone());
        Insertion::Inserted
    }

    /// Points the slot of the candidate's key at the candidate, if that is the newer record. Returns `None` if the
    /// arena must grow first.
    #[inline(always)]
    fn update(&mut self, words: &mut impl Words, candidate: &KeyCandidate, slot: ProbedSlot) -> Option<()> {
        let location = candidate.location;
        // If keys are being copied, a slot that may get a compressed record needs a note.
        if location.is_compressed()
            && self.notes.get(slot.at).is_some_and(|note| note.load(Ordering::Acquire) == NO_NOTE)
        {
            let note = self.make_note(candidate)?;
            self.notes[slot.at].store(note, Ordering::Release);
        }

        let segments = self.segments;
        let replaced = slot.replace_if(
            words,
            location.0,
            #[inline(always)]
            |current| {
                let current = KeyLocation(current);
                // Two in-place or two compressed locations compare directly. An address cannot be compared with an
                // ordinal, so a mixed pair is compared through the candidate's rank.
                if current.is_compressed() == location.is_compressed() {
                    current < location
                } else {
                    offset_or_address(segments, current) < candidate.rank
                }
            },
        );

        if let Some(older) = replaced {
            self.outcome.tombstones += isize::from(location.is_tombstone());
            self.outcome.tombstones -= isize::from(KeyLocation(older).is_tombstone());
        }
        Some(())
    }

    #[inline(always)]
    fn must_stop(&self) -> bool {
        self.outcome.reads > self.reads_max
    }
}

/// Copies a key, which is the first `len` bytes of `key`, and returns its note. `key` must be padded to whole blocks.
/// Returns `None` if the arena must grow.
#[inline(always)]
pub(super) fn make_note(arena: &mut ArenaWriter<'_>, key: &[u8], len: usize) -> Option<u64> {
    if len <= ID_BYTES_MAX { arena.add(key, len) } else { Some(NOT_COPIED) }
}

impl KeyRules<'_> {
    #[inline(always)]
    fn note_of(&self, slot: ProbedSlot) -> u64 {
        self.notes.get(slot.at).map_or(NO_NOTE, |note| note.load(Ordering::Acquire))
    }

    /// The note for a compressed candidate; `None` if the arena must grow.
    #[inline(always)]
    fn make_note(&mut self, candidate: &KeyCandidate) -> Option<u64> {
        // The key of a compressed candidate is a copy, so it can be read in whole blocks.
        make_note(self.arena.as_mut()?, self.keys.starting_at_key(candidate), candidate.key_len as usize)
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
        let key = self.keys.starting_at_key(candidate);
        let len = candidate.key_len as usize;
        if KeyLocation(slot.content()).is_compressed() {
            // The note is also missing while the thread that claimed the slot is about to write it.
            let note = self.note_of(slot);
            // The comparison loads whole blocks, so the candidate's buffer must extend to the end of the last one.
            let can_use_copy = points_to_copy(note) && key.len() >= len.next_multiple_of(BLOCK);
            let arena = self.arena.as_ref()?;
            if !can_use_copy {
                return None;
            }
            return Some(len <= ID_BYTES_MAX && has_id(cpu, note, arena.entry(note), key, len));
        }
        let (older_at, older_len) = known_key(record)?;
        Some(older_len == len && cpu.is_same_start(&record[older_at..], key, len))
    }
}

/// Whether the record at a location has this `key`. A compressed record is decompressed. If the record cannot be read,
/// the error is stored in `outcome`, and the result is false.
#[inline(never)]
fn has_key(
    segments: &Segments,
    cache: &BatchCache,
    pattern: Pattern,
    location: KeyLocation,
    key: &[u8],
    outcome: &mut UpsertOutcome,
) -> bool {
    outcome.reads += usize::from(location.is_compressed());
    match RecordCursor::new(pattern).has_key(segments, Some(cache), location, key) {
        Ok(has_key) => has_key,
        Err(fault) => {
            outcome.error = Some(fault);
            false
        }
    }
}

/// The offset of a compressed record, or the address of an in-place one.
///
/// It is compared with the [rank](KeyCandidate::rank) of a candidate of the other kind. An in-place candidate's rank is
/// its offset, and a compressed candidate's rank is the address of its batch, so both sides have the same unit.
#[inline(never)]
fn offset_or_address(segments: &Segments, location: KeyLocation) -> u64 {
    let number = location.number();
    if location.is_compressed() {
        segments.part_of_ordinal(number).offset_of(number).0 as u64
    } else {
        number
    }
}
