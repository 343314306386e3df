//! How each form of the index compares ids and stores the newest record.

use std::io;
use std::sync::atomic::AtomicU64;

use super::arena::{self, Arena, Extent};
use super::entry::{Candidate, IdBytes, Mark, Newest};
use super::side::Side;
use super::table::{Found, Words};
use crate::batch::{HEADER_LEN, first_key_position};
use crate::machine::cpu::{BLOCK, Cpu, prefix_mask};
use crate::machine::prefetch::{prefetch, prefetch_at};

/// The start of a batch, including a short id.
pub(crate) type BatchHead = [u8; HEADER_LEN + 10 + BLOCK];

/// The log, for comparing ids with older records.
pub(crate) trait Keys {
    /// The log from an address onward, or nothing if it is not in memory.
    fn from(&self, address: u64) -> &[u8];

    /// The first bytes of [`from`](Self::from), if there are enough.
    #[inline(always)]
    fn head(&self, address: u64) -> Option<&BatchHead> {
        self.from(address).first_chunk()
    }

    /// Whether the record at an address has this id, as Kafka decodes it.
    fn is(&self, address: u64, id: &[u8]) -> bool;
}

/// One form of the index. The defaults keep the newest record in the slot.
pub(super) trait Identity {
    /// The location of a slot's id.
    type Location: Copy + Default;

    /// Locates the id of a slot's content and prefetches it.
    fn locate(&self, content: u64, candidate: &Candidate) -> Self::Location;

    /// A fast comparison. True means that the ids are equal; false decides nothing.
    fn is_common_key(&self, cpu: impl Cpu, candidate: &Candidate, location: Self::Location) -> bool;

    /// Whether the content has the candidate's id.
    #[inline(always)]
    fn is_key(&self, cpu: impl Cpu, candidate: &Candidate, content: u64) -> bool {
        self.is_common_key(cpu, candidate, self.locate(content, candidate))
    }

    /// The content of a new slot.
    #[inline(always)]
    fn make(&mut self, candidate: &Candidate) -> io::Result<u64> {
        Ok(candidate.newest.0)
    }

    /// Stores `newest` unless the id has a newer record, and returns the previous record.
    #[inline(always)]
    fn raise<W: Words>(words: &mut W, found: Found, _: Self::Location, newest: Newest) -> Newest {
        Newest(found.raise(words, newest.0))
    }
}

pub(super) struct InLog<'a, K> {
    pub(super) ids: IdBytes<'a>,
    pub(super) keys: &'a K,
    pub(super) side: &'a Side,
}

impl<'a, K: Keys> Identity for InLog<'a, K> {
    type Location = Option<&'a BatchHead>;

    #[inline(always)]
    fn locate(&self, content: u64, candidate: &Candidate) -> Self::Location {
        let head = self.keys.head(Newest(content).address()).filter(|_| !Newest(content).is_side())?;
        prefetch_at(head, HEADER_LEN + 2);
        prefetch_at(head, HEADER_LEN + 66);
        prefetch_at(head, HEADER_LEN + 74);
        if candidate.id.0 > 64 {
            (2..5).for_each(|line| prefetch_at(head, HEADER_LEN + 10 + 64 * line));
        }
        Some(head)
    }

    /// After a two-byte record length come three zeros, the key length, the key version and the id length. With a record
    /// length of any other width, these bytes would mean an empty key, which is never loaded.
    #[inline(always)]
    fn is_common_key(&self, cpu: impl Cpu, candidate: &Candidate, head: Self::Location) -> bool {
        let (at, len) = (candidate.id_at as usize, u64::from(candidate.id.0));
        let (Some(head), ..60, Some(id)) = (head, len, self.ids.window.get(at..at + BLOCK)) else {
            return false;
        };
        let (lead, older) = head[HEADER_LEN + 2..].split_at(8);
        u64::from_be_bytes(lead.as_chunks().0[0]) == (len + 4) << 33 | len
            && cpu.is_like(&older.as_chunks().0[0], &id.as_chunks().0[0], prefix_mask(len as usize))
    }

    #[inline(always)]
    fn is_key(&self, cpu: impl Cpu, candidate: &Candidate, content: u64) -> bool {
        let (older, len) = (Newest(content), candidate.id.len());
        if older.is_side() {
            return self.side.is(older.address(), self.ids.id(candidate));
        }
        let batch = self.keys.from(older.address());
        // A key is version 0 and the id's length, two bytes each, then the id.
        if let Some(at) = first_key_position(batch)
            && let Some((head, id)) = batch[at..].split_first_chunk()
            && u32::from_be_bytes(*head) as usize == len
            && cpu.is_same_start(id, self.ids.from(candidate), len)
        {
            return true;
        }
        // Different bytes can still decode to the same id.
        self.keys.is(older.address(), self.ids.id(candidate))
    }
}

pub(super) struct InArena<'a> {
    pub(super) ids: IdBytes<'a>,
    pub(super) arena: &'a Arena,
    pub(super) extent: &'a mut Extent,
}

impl<'a> Identity for InArena<'a> {
    type Location = &'a [AtomicU64];

    #[inline(always)]
    fn locate(&self, content: u64, _: &Candidate) -> Self::Location {
        let entry = self.arena.entry(Newest(content).address());
        prefetch(&entry[8]);
        prefetch(&entry[0]);
        entry
    }

    #[inline(always)]
    fn is_common_key(&self, _: impl Cpu, candidate: &Candidate, entry: Self::Location) -> bool {
        arena::has_id(entry, self.ids.from(candidate), candidate.id.len())
    }

    #[inline(always)]
    fn make(&mut self, candidate: &Candidate) -> io::Result<u64> {
        let (id, len) = (self.ids.from(candidate), candidate.id.len());
        // The mark only keeps the content from being 0.
        Ok(Newest::new(self.arena.add(self.extent, candidate.newest.0, id, len)?, Mark::Tombstone).0)
    }

    #[inline(always)]
    fn raise<W: Words>(_: &mut W, _: Found, entry: Self::Location, newest: Newest) -> Newest {
        Newest(arena::raise(entry, newest.0, W::IS_SHARED))
    }
}

/// The table has already compared the hash.
pub(super) struct ByHash;

impl Identity for ByHash {
    type Location = ();

    #[inline(always)]
    fn locate(&self, _: u64, _: &Candidate) {}

    #[inline(always)]
    fn is_common_key(&self, _: impl Cpu, _: &Candidate, (): ()) -> bool {
        true
    }
}
