//! The candidates that a thread has not yet applied to the index, with copies of their ids.
//!
//! The copies are packed closely, so they stay in the CPU cache. They also let the scan reuse its read buffer at once.

use super::entry::NewestRecord;
use crate::sys::machine::cpu::{BLOCK, padded_block};

/// A record that may be the newest of its id.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(32))]
pub(crate) struct IdCandidate {
    /// The first 64 bytes of the id. If the id is shorter, the rest is arbitrary.
    pub(crate) head: [u8; BLOCK],
    pub(crate) hash: u64,
    /// The record's position in the log, and its state.
    pub(crate) newest: NewestRecord,
    /// The id's length. It needs 32 bits, because replacement characters can make a malformed id three times as long as
    /// its key.
    pub(crate) id_len: u32,
    /// The position in [`CandidateList::long_ids`] of an id that is longer than the head.
    long_at: u32,
}

impl IdCandidate {
    const NONE: Self = Self { head: [0; _], hash: 0, newest: NewestRecord(0), id_len: 0, long_at: 0 };

    /// The id, followed by at least enough arbitrary bytes to fill its last block of 64.
    #[inline(always)]
    pub(crate) fn blocks<'a>(&'a self, long_ids: &'a [u8]) -> &'a [u8] {
        if self.id_len as usize <= BLOCK { &self.head } else { &long_ids[self.long_at as usize..] }
    }

    #[inline(always)]
    pub(crate) fn id<'a>(&'a self, long_ids: &'a [u8]) -> &'a [u8] {
        &self.blocks(long_ids)[..self.id_len as usize]
    }
}

/// One thread's candidates.
#[derive(Debug, Default)]
pub(crate) struct CandidateList {
    /// The first `len` are the candidates. The vector never shrinks, so the fast path can write past `len` without
    /// initializing a slot first.
    pub(crate) slots: Vec<IdCandidate>,
    pub(crate) len: usize,
    /// The whole ids that are longer than a candidate's head, each padded to whole blocks.
    pub(crate) long_ids: Vec<u8>,
    /// Whether a record may have been merged into an earlier candidate. If not, the candidates are in log order.
    pub(crate) may_have_merged: bool,
}

/// How much a [`CandidateList`] holds at some moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ListSize {
    pub(crate) candidates: usize,
    long_id_bytes: usize,
}

impl CandidateList {
    pub(crate) fn candidates(&self) -> &[IdCandidate] {
        &self.slots[..self.len]
    }

    /// The current size, to which a later [`truncate`](Self::truncate) can return.
    pub(crate) fn size(&self) -> ListSize {
        ListSize { candidates: self.len, long_id_bytes: self.long_ids.len() }
    }

    pub(crate) fn truncate(&mut self, size: ListSize) {
        self.len = size.candidates;
        self.long_ids.truncate(size.long_id_bytes);
    }

    pub(crate) fn clear(&mut self) {
        self.truncate(ListSize::default());
        self.may_have_merged = false;
    }

    /// Makes space for more candidates.
    #[inline(always)]
    pub(crate) fn reserve(&mut self, more: usize) {
        if self.slots.len() < self.len + more {
            self.slots.resize(self.len + more, IdCandidate::NONE);
        }
    }

    /// Adds a candidate whose id is the first `len` of `bytes`. It is faster if `bytes` has a whole block. Returns
    /// `None` if the long ids would exceed 4 GiB.
    #[inline(always)]
    pub(crate) fn push(&mut self, bytes: &[u8], len: usize, hash: u64, newest: NewestRecord) -> Option<()> {
        let long_at = self.long_ids.len();
        let head = bytes.first_chunk().copied().unwrap_or_else(|| padded_block(bytes));
        if len > BLOCK {
            let padded_len = len.next_multiple_of(BLOCK);
            let end = u32::try_from(long_at + padded_len).ok()?;
            self.long_ids.extend_from_slice(&bytes[..padded_len.min(bytes.len())]);
            self.long_ids.resize(end as usize, 0);
        }
        self.reserve(1);
        self.slots[self.len] =
            IdCandidate { head, hash, newest, id_len: len as u32, long_at: long_at as u32 };
        self.len += 1;
        Some(())
    }
}
