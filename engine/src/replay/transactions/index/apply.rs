//! The loop that applies candidates to a table.
//!
//! A plain upsert waits for two cache misses in a row: the table line, then the older key. Order does not matter here,
//! so a run of candidates takes short loops, each of which prefetches for itself or the next: probe the lines and insert the
//! new ids; compare the keys of the matching tags, and update the slots. A slot never changes its id, so the comparison
//! is valid even if the slot was updated in between. Each loop is a function, and so has all registers.

use super::candidate::Candidate;
use super::entry::Newest;
use super::identity::Identity;
use super::side::Side;
use crate::machine::cpu::cold_path;
use crate::machine::cpu::{Cpu, Work};
use crate::replay::index::{Found, Probe, Shape, Words};

/// The prefetch distance, in candidates.
const AHEAD: usize = 32;
/// Candidates between updates of the number of entries, which all threads share.
const RUN: usize = 256;

/// By [`Mark::code`](super::Mark::code), the change in the number of entries. It wraps below zero.
pub(super) type Changes = [usize; 16];

/// Returns how many candidates were applied before the table became full. Some later ones may have been applied too;
/// applying a candidate twice changes nothing.
pub(super) struct Apply<'a, W, I> {
    pub(super) shape: Shape,
    pub(super) words: W,
    pub(super) candidates: &'a [Candidate],
    pub(super) side: &'a Side,
    pub(super) identity: I,
    pub(super) changes: &'a mut Changes,
}

/// Candidates of a run, each with a slot.
struct Probed<'a> {
    items: [(&'a Candidate, Found); RUN],
    len: usize,
}

impl<W: Words, I: Identity> Work for Apply<'_, W, I> {
    type Output = usize;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> usize {
        let Self { shape, candidates, .. } = self;
        let Some(first) = candidates.first() else { return 0 };
        let mut matches = Probed { items: [(first, Found::default()); RUN], len: 0 };
        let mut left = Vec::new();
        let mut done = 0;
        candidates.iter().take(AHEAD).for_each(|candidate| self.prefetch(candidate));
        while done < candidates.len() {
            let rest = &candidates[done..];
            let space = shape.capacity().saturating_sub(self.words.len());
            if space < rest.len().min(RUN / 4) {
                break;
            }
            let len = rest.len().min(space).min(RUN);
            // Moving the state in and out lets a loop keep it in registers.
            self = cpu.call(
                #[inline(always)]
                || self.probe_all(cpu, rest, len, &mut matches, &mut left),
            );
            self.words.count(len - matches.len - left.len());
            self = cpu.call(
                #[inline(always)]
                || self.update_all(cpu, &matches.items[..matches.len], &mut left),
            );
            if self.upsert_all(cpu, &mut left).is_none() {
                break;
            }
            done += len;
        }
        done
    }
}

impl<'a, W: Words, I: Identity> Apply<'a, W, I> {
    /// Probes for the first `len` candidates, and inserts the new ids.
    #[inline(always)]
    fn probe_all(
        mut self,
        cpu: impl Cpu,
        candidates: &'a [Candidate],
        len: usize,
        matches: &mut Probed<'a>,
        left: &mut Vec<&'a Candidate>,
    ) -> Self {
        let mut matched = 0;
        let mut later = candidates.get(AHEAD..).unwrap_or_default().iter();
        for candidate in &candidates[..len] {
            if let Some(later) = later.next() {
                self.prefetch(later);
            }
            match self.shape.probe(cpu, &mut self.words, candidate.hash, |_| true) {
                Probe::Found(slot) => {
                    matches.items[matched % RUN] = (candidate, slot);
                    matched += 1;
                }
                Probe::Vacant(slot) if self.insert(cpu, slot, candidate) == Some(true) => {}
                _ => {
                    cold_path();
                    left.push(candidate);
                }
            }
        }
        matches.len = matched;
        self
    }

    #[inline(always)]
    fn update_all(
        mut self,
        cpu: impl Cpu,
        matches: &[(&'a Candidate, Found)],
        left: &mut Vec<&'a Candidate>,
    ) -> Self {
        let mut locations = [I::Location::default(); AHEAD];
        for (location, (candidate, slot)) in locations.iter_mut().zip(matches) {
            *location = self.identity.locate(*slot, candidate);
        }
        for (number, &(candidate, slot)) in matches.iter().enumerate() {
            let location = locations[number % AHEAD];
            if let Some((candidate, slot)) = matches.get(number + AHEAD) {
                locations[number % AHEAD] = self.identity.locate(*slot, candidate);
            }
            if self.identity.is_common_key(cpu, candidate, location) {
                self.update(candidate, slot);
            } else {
                cold_path();
                left.push(candidate);
            }
        }
        self
    }

    #[inline(always)]
    fn prefetch(&self, candidate: &Candidate) {
        let line = self.shape.home(candidate.hash);
        self.words.prefetch(line);
        self.identity.prefetch(line);
    }

    /// False if another thread took the slot, and `None` if the arena must grow.
    #[inline(always)]
    fn insert(&mut self, cpu: impl Cpu, slot: Found, candidate: &Candidate) -> Option<bool> {
        let Self { shape, words, identity, changes, .. } = self;
        let is_inserted =
            identity.insert(cpu, candidate, slot, || shape.insert(words, slot, candidate.newest.0))?;
        let count = &mut changes[candidate.newest.code()];
        *count = count.wrapping_add(is_inserted.into());
        Some(is_inserted)
    }

    #[inline(always)]
    fn update(&mut self, candidate: &Candidate, slot: Found) {
        let older = Newest(slot.raise(&mut self.words, candidate.newest.0));
        self.side.supersede(older, candidate.newest);
        for (entry, change) in [(older, -1), (older.max(candidate.newest), 1)] {
            self.changes[entry.code()] = self.changes[entry.code()].wrapping_add_signed(change);
        }
    }

    /// Plain upserts, for long ids, tag collisions and lost races. `None` if the table or the arena must grow.
    #[inline(always)]
    fn upsert_all(&mut self, cpu: impl Cpu, candidates: &mut Vec<&Candidate>) -> Option<()> {
        while let Some(&candidate) = candidates.last() {
            let identity = &mut self.identity;
            match self.shape.probe(
                cpu,
                &mut self.words,
                candidate.hash,
                #[inline(always)]
                |slot| identity.is_key(cpu, candidate, slot),
            ) {
                Probe::Found(slot) => self.update(candidate, slot),
                Probe::Vacant(slot) if self.insert(cpu, slot, candidate)? => self.words.count(1),
                Probe::Vacant(_) => continue,
                Probe::Full => return None,
            }
            candidates.pop();
        }
        Some(())
    }
}
