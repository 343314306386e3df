//! How the index decides whether a slot belongs to the id of a candidate.
//!
//! A slot has only 15 bits of the id's hash, so a match must be confirmed. There are two ways:
//!
//! - [`InLog`] compares the id with the key of the slot's record, in the log.
//! - [`Noted`] uses the slot's note, which either points into the arena or is a [`Digest`] of the id.
//!
//! Each has a fast comparison for *common* (usual) ids, which may fail to decide, and an exact one. A candidate holds
//! the first block of its id, and `long_ids` holds the ids that are longer.

use std::sync::atomic::{AtomicU64, Ordering};

use super::candidate::IdCandidate;
use super::entry::NewestRecord;
use super::side::Side;
use crate::format::batch::{HEADER_LEN, first_key_position};
use crate::replay::key_index::arena::{self, ArenaWriter};
use crate::replay::key_index::{Insertion, ProbedSlot};
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::{BLOCK, Cpu, prefix_mask};
use crate::sys::machine::lines::WORDS;
use crate::sys::machine::prefetch::{prefetch, prefetch_at};

/// The position in the usual batch of the byte after the record's length, which takes two bytes.
const AFTER_LENGTH_AT: usize = HEADER_LEN + 2;
/// The position of the id in the usual batch. The eight bytes before it are drawn at `InLog::is_common_key`.
const ID_AT: usize = AFTER_LENGTH_AT + 8;
/// The usual batch has an id shorter than this, so that the length of its key takes one byte.
const COMMON_ID_LIMIT: u64 = 60;

/// The start of the usual batch, up to and including the first block of its id.
pub(crate) type BatchHead = [u8; ID_AT + BLOCK];

/// The log, for comparing ids with older records.
pub(crate) trait LogKeys {
    /// The log from an address on. Empty if that part is not in memory.
    fn from(&self, address: u64) -> &[u8];

    /// The first bytes of [`from`](Self::from), if there are enough.
    #[inline(always)]
    fn head(&self, address: u64) -> Option<&BatchHead> {
        self.from(address).first_chunk()
    }

    /// Whether the record at an address has this id, as Kafka decodes it.
    fn is(&self, address: u64, id: &[u8]) -> bool;
}

/// A way to compare ids.
pub(super) trait IdComparison {
    /// The location of a slot's id.
    type Location: Copy + Default;

    /// Prefetches what [`locate`](Self::locate) reads for the slots in one cache line of the table.
    #[inline(always)]
    fn prefetch(&self, _line: usize) {}

    /// Locates the id of a slot and prefetches it.
    fn locate(&self, slot: ProbedSlot, candidate: &IdCandidate) -> Self::Location;

    /// A fast comparison. True means that the ids are equal. After false, [`is_key`](Self::is_key) decides.
    fn is_common_key(&self, cpu: impl Cpu, candidate: &IdCandidate, location: Self::Location) -> bool;

    /// Whether the slot has the candidate's id.
    fn is_key(&mut self, cpu: impl Cpu, candidate: &IdCandidate, slot: ProbedSlot) -> bool;

    /// Fills a vacant slot by calling `claim`, which returns whether the slot was still empty.
    #[inline(always)]
    fn insert(
        &mut self,
        _: impl Cpu,
        _: &IdCandidate,
        _: ProbedSlot,
        claim: impl FnOnce() -> bool,
    ) -> Insertion {
        Insertion::of_claim(claim())
    }
}

/// Compares ids with the keys of older records.
pub(super) struct InLog<'a, K> {
    pub(super) long_ids: &'a [u8],
    pub(super) keys: &'a K,
    /// The ids of records in compressed and multi-record batches, whose keys cannot be read from an address alone.
    pub(super) side: &'a Side,
}

impl<'a, K: LogKeys> IdComparison for InLog<'a, K> {
    type Location = Option<&'a BatchHead>;

    #[inline(always)]
    fn locate(&self, slot: ProbedSlot, candidate: &IdCandidate) -> Self::Location {
        let older = NewestRecord(slot.content());
        let head = self.keys.head(older.address())?;
        // The address of a side entry is not that of a batch.
        if older.is_side() {
            return None;
        }

        // Prefetch every cache line of the bytes that `is_common_key` reads, and more of them for a long id.
        prefetch_at(head, AFTER_LENGTH_AT);
        prefetch_at(head, AFTER_LENGTH_AT + BLOCK);
        prefetch_at(head, ID_AT + BLOCK - 1);
        if candidate.id_len > BLOCK as u32 {
            (2..5).for_each(|line| prefetch_at(head, ID_AT + BLOCK * line));
        }
        Some(head)
    }

    /// Accepts the usual record, whose length takes two bytes. The eight bytes after that length are then known:
    ///
    /// ```text
    /// attributes │ timestamp delta │ offset delta │ key length    │ key version │ id length
    /// 00         │ 00              │ 00           │ 2 × (len + 4) │ 00 00       │ 00 len
    /// ```
    ///
    /// If the record's length had any other width, the same bytes would mean an empty key. A load never accepts such a
    /// record, so a match also proves the width.
    #[inline(always)]
    fn is_common_key(&self, cpu: impl Cpu, candidate: &IdCandidate, head: Self::Location) -> bool {
        let Some(head) = head else { return false };
        let len = u64::from(candidate.id_len);
        if len >= COMMON_ID_LIMIT {
            return false;
        }

        let (before_id, older_id) = head[AFTER_LENGTH_AT..].split_at(8);
        // The shift by 33 doubles the key length and puts it in the fourth byte.
        let expected = (len + 4) << 33 | len;
        u64::from_be_bytes(before_id.as_chunks().0[0]) == expected
            && cpu.is_like(&older_id.as_chunks().0[0], &candidate.head, prefix_mask(len as usize))
    }

    #[inline(always)]
    fn is_key(&mut self, cpu: impl Cpu, candidate: &IdCandidate, slot: ProbedSlot) -> bool {
        let older = NewestRecord(slot.content());
        let len = candidate.id_len as usize;
        if older.is_side() {
            return self.side.is(older.address(), candidate.id(self.long_ids));
        }

        let batch = self.keys.from(older.address());
        // A key is version 0 and the id's length, two bytes each, then the id. So its first four bytes, read as one
        // number, are the id's length.
        if let Some(at) = first_key_position(batch)
            && let Some((head, id)) = batch[at..].split_first_chunk()
            && u32::from_be_bytes(*head) as usize == len
            && cpu.is_same_start(id, candidate.blocks(self.long_ids), len)
        {
            return true;
        }
        // Different bytes can still decode to the same id.
        self.keys.is(older.address(), candidate.id(self.long_ids))
    }
}

/// A kind of note. A note is never 0, and every `id` is padded to whole blocks.
pub(super) trait Note {
    type Location: Copy;

    /// Creates the note of an id. Returns `None` if the arena must grow.
    fn make(&mut self, cpu: impl Cpu, id: &[u8], len: usize) -> Option<u64>;

    /// Locates and prefetches what the comparison reads.
    fn locate(&self, note: u64, len: usize) -> Option<Self::Location>;

    /// A fast comparison. True means that the note is of this id. After false, [`is_of`](Self::is_of) decides.
    fn is_common(&self, cpu: impl Cpu, location: Self::Location, id: &[u8; BLOCK], len: usize) -> bool;

    /// Whether the note is of this id.
    fn is_of(&self, cpu: impl Cpu, note: u64, id: &[u8], len: usize) -> bool;
}

/// The note is the position and length of a copy of the id in the arena.
impl<'a> Note for ArenaWriter<'a> {
    type Location = &'a [AtomicU64; WORDS];

    #[inline(always)]
    fn make(&mut self, _: impl Cpu, id: &[u8], len: usize) -> Option<u64> {
        self.add(id, len)
    }

    #[inline(always)]
    fn locate(&self, note: u64, len: usize) -> Option<Self::Location> {
        let head: &[_; WORDS] = self.entry(note).first_chunk()?;
        prefetch(&head[0]);
        prefetch(&head[WORDS - 1]);
        if len > BLOCK {
            // A long id has no fast comparison. Prefetch more of it for `is_of`.
            (2..4).for_each(|line| prefetch_at(head, line * WORDS - 1));
            return None;
        }
        arena::has_len(note, len).then_some(head)
    }

    #[inline(always)]
    fn is_common(&self, cpu: impl Cpu, head: Self::Location, id: &[u8; BLOCK], len: usize) -> bool {
        cpu.is_like(&cpu.load_shared(head), id, prefix_mask(len))
    }

    #[inline(always)]
    fn is_of(&self, cpu: impl Cpu, note: u64, id: &[u8], len: usize) -> bool {
        arena::has_id(cpu, note, self.entry(note), id, len)
    }
}

/// The note is a keyed hash of the id. Its lowest bit is set, so that it is never 0.
pub(super) struct Digest<'a>(pub(super) &'a IdHasher);

impl Note for Digest<'_> {
    type Location = u64;

    #[inline(always)]
    fn locate(&self, note: u64, _: usize) -> Option<u64> {
        Some(note)
    }

    #[inline(always)]
    fn is_common(&self, cpu: impl Cpu, note: u64, id: &[u8; BLOCK], len: usize) -> bool {
        len <= BLOCK && self.is_of(cpu, note, id, len)
    }

    #[inline(always)]
    fn make(&mut self, cpu: impl Cpu, id: &[u8], len: usize) -> Option<u64> {
        Some(self.0.digest(cpu, id, len) | 1)
    }

    #[inline(always)]
    fn is_of(&self, cpu: impl Cpu, note: u64, id: &[u8], len: usize) -> bool {
        self.0.digest(cpu, id, len) | 1 == note
    }
}

/// Compares ids with the notes of their slots.
pub(super) struct Noted<'a, K, N> {
    pub(super) notes: &'a [AtomicU64],
    /// The kind of note, which says how notes are made and compared.
    pub(super) kind: N,
    pub(super) log: InLog<'a, K>,
    /// Whether the index had entries before it got notes. Such an entry is compared in the log once, and then gets a
    /// note.
    pub(super) has_unnoted_entries: bool,
}

impl<'a, K, N> Noted<'a, K, N> {
    /// The candidate's id, padded to whole blocks, and its real length.
    #[inline(always)]
    fn id<'c>(&self, candidate: &'c IdCandidate) -> (&'c [u8], usize)
    where
        'a: 'c,
    {
        (candidate.blocks(self.log.long_ids), candidate.id_len as usize)
    }
}

impl<K: LogKeys, N: Note> IdComparison for Noted<'_, K, N> {
    type Location = Option<N::Location>;

    #[inline(always)]
    fn prefetch(&self, line: usize) {
        prefetch_at(self.notes, line * WORDS);
    }

    #[inline(always)]
    fn locate(&self, slot: ProbedSlot, candidate: &IdCandidate) -> Self::Location {
        let note = self.notes[slot.at].load(Ordering::Acquire);
        if note == 0 {
            std::hint::cold_path();
            // The slot has no note yet, so prefetch its key in the log for `is_key`.
            self.log.locate(slot, candidate);
            return None;
        }
        self.kind.locate(note, candidate.id_len as usize)
    }

    #[inline(always)]
    fn is_common_key(&self, cpu: impl Cpu, candidate: &IdCandidate, location: Self::Location) -> bool {
        let Some(location) = location else { return false };
        self.kind.is_common(cpu, location, &candidate.head, candidate.id_len as usize)
    }

    #[inline(always)]
    fn is_key(&mut self, cpu: impl Cpu, candidate: &IdCandidate, slot: ProbedSlot) -> bool {
        let (id, len) = self.id(candidate);
        loop {
            match self.notes[slot.at].load(Ordering::Acquire) {
                // The entry may be older than the notes, so compare in the log.
                0 if self.has_unnoted_entries => break,
                // The thread that claimed the slot is about to write its note.
                0 => std::thread::yield_now(),
                note => return self.kind.is_of(cpu, note, id, len),
            }
        }

        let is_key = self.log.is_key(cpu, candidate, slot);
        // If there is no space for a note, the id is compared in the log again next time.
        if is_key && let Some(note) = self.kind.make(cpu, id, len) {
            self.notes[slot.at].store(note, Ordering::Release);
        }
        is_key
    }

    #[inline(always)]
    fn insert(
        &mut self,
        cpu: impl Cpu,
        candidate: &IdCandidate,
        slot: ProbedSlot,
        claim: impl FnOnce() -> bool,
    ) -> Insertion {
        let (id, len) = self.id(candidate);
        // Make the note before claiming the slot. Other threads wait for the note of a claimed slot, so making the note
        // must not fail after the claim.
        let Some(note) = self.kind.make(cpu, id, len) else { return Insertion::ArenaFull };
        let is_claimed = claim();
        if is_claimed {
            self.notes[slot.at].store(note, Ordering::Release);
        }
        Insertion::of_claim(is_claimed)
    }
}
