//! The loop that applies candidates to a table: it inserts each new key, and keeps the newer record of each known key.
//!
//! A matching tag must be confirmed by comparing the key of the slot's record. So a plain upsert waits for two cache
//! misses in a row: the table line, and then that key. But the order of the candidates does not matter. So they pass in
//! groups through three loops, of which the first two prefetch far ahead:
//!
//! 1. `probe_all` searches each candidate's line. It inserts the new keys, and lists the slots whose tag matches.
//! 2. `update_all` compares the keys of those slots, and updates them.
//! 3. `upsert_all` handles the few *leftovers* of the first two loops, with plain upserts.
//!
//! A slot never changes its key, so the comparison in step 2 is valid even if the slot was updated after step 1. Each
//! of the first two loops is compiled as a function of its own, so that it has all registers to itself.

use std::hint::cold_path;

use super::table::{ProbeResult, ProbedSlot, TableShape, Words};
use crate::sys::machine::cpu::{Cpu, Work, loops};

/// The prefetch distance, in candidates.
const AHEAD: usize = 32;
/// The candidates in a group. The number of entries, which all threads share, is updated once per group.
const GROUP: usize = 256;

/// The result of filling a vacant slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Insertion {
    /// Another thread took the slot first.
    LostRace,
    Inserted,
    /// Nothing was changed, because the arena must grow before it can take this key.
    ArenaFull,
}

impl Insertion {
    #[inline(always)]
    pub(crate) fn of_claim(is_claimed: bool) -> Self {
        if is_claimed { Self::Inserted } else { Self::LostRace }
    }
}

/// How the records of one kind of log compare their keys, and which of two is newer.
pub(crate) trait UpsertRules {
    /// A record that may be the newest of its key.
    type Candidate;
    /// Where the key of a slot is.
    type Located: Copy + Default;

    fn hash(candidate: &Self::Candidate) -> u64;

    /// Prefetches what [`locate`](Self::locate) reads for the slots of a line.
    fn prefetch(&self, line: usize);

    /// Locates the key of a slot and prefetches it.
    fn locate(&self, slot: ProbedSlot, candidate: &Self::Candidate) -> Self::Located;

    /// A fast comparison for usual keys. True means that the keys are equal. After false, [`is_key`](Self::is_key)
    /// decides.
    fn is_common_key(
        &self,
        cpu: impl Cpu,
        candidate: &Self::Candidate,
        slot: ProbedSlot,
        located: Self::Located,
    ) -> bool;

    /// Whether the slot has the candidate's key.
    fn is_key(&mut self, cpu: impl Cpu, candidate: &Self::Candidate, slot: ProbedSlot) -> bool;

    /// Fills a vacant slot by passing its content to `claim`, which returns whether the slot was still empty.
    fn insert(
        &mut self,
        cpu: impl Cpu,
        candidate: &Self::Candidate,
        slot: ProbedSlot,
        claim: impl FnOnce(u64) -> bool,
    ) -> Insertion;

    /// Keeps the newer of a candidate and the record in its key's slot. `None` if the arena must grow.
    fn update(&mut self, words: &mut impl Words, candidate: &Self::Candidate, slot: ProbedSlot)
    -> Option<()>;

    /// Whether the loop must return before its next group, so that the caller can change an index that is not yet full.
    #[inline(always)]
    fn must_stop(&self) -> bool {
        false
    }
}

/// The work of applying candidates. Running it stops early if the table or the arena must grow, or if the rules ask for
/// that. It returns the number of candidates in the completed groups, and the caller continues from there. Some later
/// candidates may have been applied too, but applying a candidate twice changes nothing.
pub(crate) struct Upsert<'a, W, E: UpsertRules> {
    /// The table's mapping from hashes to lines.
    pub(crate) shape: TableShape,
    /// Access to the table's slots.
    pub(crate) words: W,
    pub(crate) candidates: &'a [E::Candidate],
    pub(crate) rules: E,
}

/// The candidates of a group whose tag matched, each with its slot.
struct Probed<'a, C> {
    items: [(&'a C, ProbedSlot); GROUP],
    len: usize,
}

impl<W: Words, E: UpsertRules> Work for Upsert<'_, W, E> {
    type Output = usize;
    type Loop = loops::Upsert;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> usize {
        let Self { shape, candidates, .. } = self;
        let Some(first) = candidates.first() else { return 0 };
        // `first` only fills the unused items.
        let mut matches = Probed { items: [(first, ProbedSlot::default()); GROUP], len: 0 };
        let mut leftovers = Vec::new();
        let mut done = 0;
        candidates.iter().take(AHEAD).for_each(|candidate| self.prefetch(candidate));

        while done < candidates.len() && !self.rules.must_stop() {
            // Stop for the table to grow if it has no space for a group of a useful length.
            let rest = &candidates[done..];
            let space = shape.capacity().saturating_sub(self.words.len());
            if space < rest.len().min(GROUP / 4) {
                break;
            }
            let len = rest.len().min(space).min(GROUP);

            // Each loop takes `self` by value and returns it, which lets the loop keep the state in registers.
            self = cpu.call(
                loops::ProbeIndex,
                #[inline(always)]
                || self.probe_all(cpu, rest, len, &mut matches, &mut leftovers),
            );
            // The candidates that are in neither list have been inserted.
            self.words.count(len - matches.len - leftovers.len());
            self = cpu.call(
                loops::UpdateIndex,
                #[inline(always)]
                || self.update_all(cpu, &matches.items[..matches.len], &mut leftovers),
            );
            let must_grow = self.upsert_all(cpu, &mut leftovers).is_none();
            if must_grow {
                break;
            }
            done += len;
        }
        done
    }
}

impl<'a, W: Words, E: UpsertRules> Upsert<'a, W, E> {
    /// Probes for the first `len` candidates, and inserts the new keys. A candidate whose tag matches goes to
    /// `matches`, and one that could not be inserted goes to `leftovers`.
    #[inline(always)]
    fn probe_all(
        mut self,
        cpu: impl Cpu,
        candidates: &'a [E::Candidate],
        len: usize,
        matches: &mut Probed<'a, E::Candidate>,
        leftovers: &mut Vec<&'a E::Candidate>,
    ) -> Self {
        let mut matched = 0;
        let mut later = candidates.get(AHEAD..).unwrap_or_default().iter();
        for candidate in &candidates[..len] {
            if let Some(later) = later.next() {
                self.prefetch(later);
            }
            // Accept the first slot whose tag matches. `update_all` compares its key.
            match self.shape.probe(cpu, &mut self.words, E::hash(candidate), |_| true) {
                ProbeResult::Found(slot) => {
                    // `matched` is always below `GROUP`. The modulo only saves the bounds check.
                    matches.items[matched % GROUP] = (candidate, slot);
                    matched += 1;
                }
                // The guard makes the insertion. If that fails, the candidate is a leftover, like one whose lines are
                // full.
                ProbeResult::Vacant(slot) if self.insert(cpu, slot, candidate) == Insertion::Inserted => {}
                ProbeResult::Vacant(_) | ProbeResult::Full => {
                    cold_path();
                    leftovers.push(candidate);
                }
            }
        }
        matches.len = matched;
        self
    }

    /// Updates the slots whose key is the candidate's. Any other candidate goes to `leftovers`.
    #[inline(always)]
    fn update_all(
        mut self,
        cpu: impl Cpu,
        matches: &[(&'a E::Candidate, ProbedSlot)],
        leftovers: &mut Vec<&'a E::Candidate>,
    ) -> Self {
        // A ring of the key locations of the next `AHEAD` matches. Locating a key also prefetches it.
        let mut locations = [E::Located::default(); AHEAD];
        for (location, (candidate, slot)) in locations.iter_mut().zip(matches) {
            *location = self.rules.locate(*slot, candidate);
        }

        for (number, &(candidate, slot)) in matches.iter().enumerate() {
            let location = locations[number % AHEAD];
            if let Some((later_candidate, later_slot)) = matches.get(number + AHEAD) {
                locations[number % AHEAD] = self.rules.locate(*later_slot, later_candidate);
            }
            let is_key = self.rules.is_common_key(cpu, candidate, slot, location);
            let is_updated = is_key && self.rules.update(&mut self.words, candidate, slot).is_some();
            if !is_updated {
                cold_path();
                leftovers.push(candidate);
            }
        }
        self
    }

    #[inline(always)]
    fn prefetch(&self, candidate: &E::Candidate) {
        let line = self.shape.home(E::hash(candidate));
        self.words.prefetch(line);
        self.rules.prefetch(line);
    }

    #[inline(always)]
    fn insert(&mut self, cpu: impl Cpu, slot: ProbedSlot, candidate: &E::Candidate) -> Insertion {
        let Self { shape, words, rules, .. } = self;
        rules.insert(
            cpu,
            candidate,
            slot,
            #[inline(always)]
            |content| shape.insert(words, slot, content),
        )
    }

    /// Plain upserts, for keys that are long or not in memory, tag collisions and lost races. Returns `None` if the
    /// table or the arena must grow.
    #[inline(always)]
    fn upsert_all(&mut self, cpu: impl Cpu, candidates: &mut Vec<&E::Candidate>) -> Option<()> {
        while let Some(&candidate) = candidates.last() {
            let rules = &mut self.rules;
            match self.shape.probe(
                cpu,
                &mut self.words,
                E::hash(candidate),
                #[inline(always)]
                |slot| rules.is_key(cpu, candidate, slot),
            ) {
                ProbeResult::Found(slot) => self.rules.update(&mut self.words, candidate, slot)?,
                ProbeResult::Vacant(slot) => match self.insert(cpu, slot, candidate) {
                    Insertion::Inserted => self.words.count(1),
                    Insertion::LostRace => continue,
                    Insertion::ArenaFull => return None,
                },
                ProbeResult::Full => return None,
            }
            candidates.pop();
        }
        Some(())
    }
}
