//! The loop that applies candidates to a table.
//!
//! A plain upsert waits for two cache misses in a row: the table line, then the older key. Order does not matter here,
//! so each group of candidates takes four short passes: prefetch the lines; probe them and insert new ids; prefetch the
//! key of each matching tag; compare those keys and update the slots. A slot never changes its id, so the comparison is
//! valid even if the slot was updated in between.

use std::io;

use super::entry::Candidate;
use super::identity::Identity;
use super::side::Side;
use super::table::{Found, Probe, Shape, Words};
use crate::machine::cpu::{Cpu, Work};

const GROUP: usize = 64;
/// A table with no more entries stays in the L2 cache, and needs no prefetching.
const CACHED_ENTRIES: usize = 8192;

/// Returns how many candidates were applied before the table became full. Some later ones may have been applied too;
/// applying a candidate twice changes nothing.
pub(super) struct Apply<'a, const SLOTS: usize, W, I> {
    pub(super) shape: Shape<SLOTS>,
    pub(super) words: W,
    pub(super) candidates: &'a [Candidate],
    pub(super) side: &'a Side,
    pub(super) identity: I,
}

impl<const SLOTS: usize, W: Words, I: Identity> Work for Apply<'_, SLOTS, W, I> {
    type Output = io::Result<usize>;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> io::Result<usize> {
        let Self { shape, candidates, .. } = self;
        let Some(first) = candidates.first() else { return Ok(0) };
        let mut matches = [(first, Found::default(), I::Location::default()); GROUP];
        let (mut left, mut done) = ([first; GROUP], 0);
        for group in candidates.chunks(GROUP) {
            if shape.is_full(self.words.len() + group.len()) {
                break;
            }
            if self.words.len() > CACHED_ENTRIES {
                for candidate in candidates[done..].iter().take(2 * GROUP).skip(done.min(GROUP)) {
                    self.words.prefetch(shape.home(candidate.hash));
                }
            }
            let (mut matched, mut deferred) = (0, 0);
            for candidate in group {
                match shape.probe(cpu, &mut self.words, candidate.hash, |_| true) {
                    Probe::Found(found) => {
                        (matches[matched % GROUP].0, matches[matched % GROUP].1) = (candidate, found);
                        matched += 1;
                    }
                    Probe::Vacant(slot) if self.insert(slot, candidate)? => {}
                    _ => (left[deferred % GROUP], deferred) = (candidate, deferred + 1),
                }
            }
            self.words.count(group.len() - matched - deferred);
            for (candidate, found, location) in &mut matches[..matched] {
                *location = self.identity.locate(found.content(), candidate);
            }
            for &(candidate, found, location) in &matches[..matched] {
                if self.identity.is_common_key(cpu, candidate, location)
                    || self.identity.is_key(cpu, candidate, found.content())
                {
                    self.update(candidate, found, location);
                } else {
                    (left[deferred % GROUP], deferred) = (candidate, deferred + 1);
                }
            }
            for candidate in &left[..deferred] {
                if !self.upsert(cpu, candidate)? {
                    return Ok(done);
                }
            }
            done += group.len();
        }
        Ok(done)
    }
}

impl<const SLOTS: usize, W: Words, I: Identity> Apply<'_, SLOTS, W, I> {
    /// False if another thread took the slot.
    #[inline(always)]
    fn insert(&mut self, slot: Found, candidate: &Candidate) -> io::Result<bool> {
        let content = self.identity.make(candidate)?;
        Ok(self.shape.insert(&mut self.words, slot, candidate.hash, content))
    }

    #[inline(always)]
    fn update(&mut self, candidate: &Candidate, found: Found, location: I::Location) {
        let older = I::raise(&mut self.words, found, location, candidate.newest);
        self.side.supersede(older, candidate.newest);
    }

    /// The plain upsert, for a tag collision or a lost race. False if the table is full.
    #[inline(always)]
    fn upsert(&mut self, cpu: impl Cpu, candidate: &Candidate) -> io::Result<bool> {
        loop {
            let identity = &self.identity;
            match self.shape.probe(
                cpu,
                &mut self.words,
                candidate.hash,
                #[inline(always)]
                |content| identity.is_key(cpu, candidate, content),
            ) {
                Probe::Found(found) => {
                    self.update(candidate, found, identity.locate(found.content(), candidate))
                }
                Probe::Vacant(slot) if self.insert(slot, candidate)? => self.words.count(1),
                Probe::Vacant(_) => continue,
                Probe::Full => return Ok(false),
            }
            return Ok(true);
        }
    }
}
