//! The loop that applies candidates to a table.
//!
//! A plain upsert waits for two cache misses in a row: the table line, then the older key. Order does not matter here,
//! so each group of candidates takes two passes. The first probes prefetched lines, inserts new ids and prefetches the
//! key of each matching tag. The second compares those keys and updates the slots. A slot never changes its id, so the
//! comparison is valid even if the slot was updated in between.

use std::io;

use super::entry::Candidate;
use super::identity::Identity;
use super::side::Side;
use super::table::{Found, Probe, Shape, Words};
use crate::machine::cpu::{Cpu, Work};

const GROUP: usize = 64;
/// Prefetch distance for table lines, in candidates.
const AHEAD: usize = 24;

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
        for candidate in candidates.iter().take(AHEAD) {
            self.words.prefetch(shape.home(candidate.hash));
        }
        let mut matches = [(first, Found::default(), I::Place::default()); GROUP];
        let mut done = 0;
        for group in candidates.chunks(GROUP) {
            if shape.is_full(self.words.len() + group.len()) {
                break;
            }
            let (mut matched, mut inserted, mut has_room) = (0, 0, true);
            for (number, candidate) in group.iter().enumerate() {
                if let Some(next) = candidates.get(done + number + AHEAD) {
                    self.words.prefetch(shape.home(next.hash));
                }
                match shape.probe(cpu, &mut self.words, candidate.hash, |_| true) {
                    Probe::Found(found) => {
                        let place = self.identity.locate(found.content(), candidate);
                        matches[matched % GROUP] = (candidate, found, place);
                        matched += 1;
                    }
                    Probe::Vacant(slot) if self.insert(slot, candidate)? => inserted += 1,
                    _ => has_room &= self.upsert(cpu, candidate)?,
                }
            }
            self.words.count(inserted);
            for &(candidate, found, place) in &matches[..matched] {
                if self.identity.is_key(cpu, candidate, found.content(), place) {
                    self.update(candidate, found, place);
                } else {
                    has_room &= self.upsert(cpu, candidate)?;
                }
            }
            if !has_room {
                break;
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
    fn update(&mut self, candidate: &Candidate, found: Found, place: I::Place) {
        let older = I::raise(&mut self.words, found, place, candidate.newest);
        self.side.supersede(older, candidate.newest);
    }

    /// The plain upsert, after a tag collision or a lost race. False if the table is full.
    #[cold]
    #[inline(never)]
    fn upsert(&mut self, cpu: impl Cpu, candidate: &Candidate) -> io::Result<bool> {
        loop {
            let (identity, mut place) = (&self.identity, I::Place::default());
            let is_key = |content| {
                place = identity.locate(content, candidate);
                identity.is_key(cpu, candidate, content, place)
            };
            match self.shape.probe(cpu, &mut self.words, candidate.hash, is_key) {
                Probe::Found(found) => self.update(candidate, found, place),
                Probe::Vacant(slot) if self.insert(slot, candidate)? => self.words.count(1),
                Probe::Vacant(_) => continue,
                Probe::Full => return Ok(false),
            }
            return Ok(true);
        }
    }
}
