//! Connects the index of transactional ids to the shared [upsert loop](crate::replay::key_index::Upsert).
//!
//! Of two records of one id, the one that is later in the log wins. Comparing ids is left to the `IdComparison` that
//! the index currently uses.
//!
//! This file also counts the ids by state as they change, so that a load needs no final pass over the table.

use super::candidate::IdCandidate;
use super::entry::NewestRecord;
use super::identity::IdComparison;
use super::side::Side;
use crate::replay::key_index::{Insertion, ProbedSlot, UpsertRules, Words};
use crate::sys::machine::cpu::Cpu;

/// The change in the number of entries, for each [`RecordKind::code`](super::RecordKind::code). A code stands for a
/// transaction's state, or for another kind of record such as a tombstone. A decrease wraps below zero.
pub(super) type CountChanges = [usize; 16];

/// The rules for one call of the upsert loop.
pub(super) struct IdRules<'a, I> {
    /// The extra entries that locate records in compressed and multi-record batches.
    pub(super) side: &'a Side,
    /// The way in which ids are compared.
    pub(super) identity: I,
    pub(super) changes: &'a mut CountChanges,
}

impl<I: IdComparison> UpsertRules for IdRules<'_, I> {
    type Candidate = IdCandidate;
    type Located = I::Location;

    #[inline(always)]
    fn hash(candidate: &IdCandidate) -> u64 {
        candidate.hash
    }

    #[inline(always)]
    fn prefetch(&self, line: usize) {
        self.identity.prefetch(line);
    }

    #[inline(always)]
    fn locate(&self, slot: ProbedSlot, candidate: &IdCandidate) -> I::Location {
        self.identity.locate(slot, candidate)
    }

    /// A fast comparison for the usual kind of id. True means that the ids are equal. After false, `is_key` decides.
    #[inline(always)]
    fn is_common_key(
        &self,
        cpu: impl Cpu,
        candidate: &IdCandidate,
        _: ProbedSlot,
        located: I::Location,
    ) -> bool {
        self.identity.is_common_key(cpu, candidate, located)
    }

    #[inline(always)]
    fn is_key(&mut self, cpu: impl Cpu, candidate: &IdCandidate, slot: ProbedSlot) -> bool {
        self.identity.is_key(cpu, candidate, slot)
    }

    #[inline(always)]
    fn insert(
        &mut self,
        cpu: impl Cpu,
        candidate: &IdCandidate,
        slot: ProbedSlot,
        claim: impl FnOnce(u64) -> bool,
    ) -> Insertion {
        // `claim` writes the record into the slot, and returns false if another thread has filled the slot first.
        let insertion = self.identity.insert(cpu, candidate, slot, || claim(candidate.newest.0));
        let count = &mut self.changes[candidate.newest.code()];
        // Count the id only if it was inserted, without a branch.
        *count = count.wrapping_add(usize::from(insertion == Insertion::Inserted));
        insertion
    }

    #[inline(always)]
    fn update(&mut self, words: &mut impl Words, candidate: &IdCandidate, slot: ProbedSlot) -> Option<()> {
        // `raise` stores the later of the two records, and returns the one that the slot had before.
        let former = NewestRecord(slot.raise(words, candidate.newest.0));
        // Free the side entry of the older of the two records, if it has one.
        self.side.supersede(former, candidate.newest);
        // Move the id from the count of the slot's former record to the count of the record that won.
        let winner = former.max(candidate.newest);
        for (entry, change) in [(former, -1), (winner, 1)] {
            self.changes[entry.code()] = self.changes[entry.code()].wrapping_add_signed(change);
        }
        Some(())
    }
}
