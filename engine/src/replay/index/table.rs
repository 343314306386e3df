//! The hash table of the index: cache-line buckets, no removal, and growth without rehashing keys.
//!
//! ```text
//! line, exact:     │ slot 0 │ slot 1 │ … │ slot 7 │               8 × 8 bytes
//! line, identity:  │ slot 0 │ … │ slot 3 │ hash 0 │ … │ hash 3 │  4 × (8 + 8) bytes
//! slot:            │ content 44 bits │ displacement 5 │ tag 15 │  0 = empty; content is never 0
//! ```
//!
//! An entry is in its home line, which the hash selects, or is displaced to one of the next 31. Lines fill from slot 0
//! and nothing is removed, so a probe ends at the first empty slot. Two threads that insert the same id race for that
//! slot, and the loser finds the winner's entry. A probe tests only the low 32 bits for emptiness, so the low 12 bits
//! of a content must not all be 0.
//!
//! A table of 2^b lines takes the home from b hash bits. The bits that the initial table used follow from an entry's
//! position and displacement. Each doubling takes one more from the tag or the stored hash, so growth is one sequential
//! scan of the table.
//!
//! The same probe runs on plain words for a single thread ([`Exclusive`]) and on atomics for several ([`Shared`]).

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::hash::IdHash;
use crate::machine::cpu::{Cpu, CpuKind, Work};
use crate::machine::lines::{Line, Lines, WORDS};
use crate::machine::prefetch::prefetch_at;

/// Payload bits of a slot.
pub(crate) const CONTENT_BITS: u32 = 44;

const TAG_BITS: u32 = 15;
const TAG_MASK: u64 = (1 << TAG_BITS) - 1;
const DISPLACEMENT_BITS: u32 = 5;
const DISPLACEMENT_MAX: u64 = (1 << DISPLACEMENT_BITS) - 1;
pub(super) const CONTENT_SHIFT: u32 = TAG_BITS + DISPLACEMENT_BITS;
/// Displacement and tag of a slot.
pub(super) const PROBE_MASK: u64 = (1 << CONTENT_SHIFT) - 1;

/// Slots of a line in a table whose entries are compared by their keys.
pub(crate) const EXACT: usize = 8;
/// Slots of a line in a table whose entries are compared by hash.
pub(crate) const BY_HASH: usize = 4;

/// Log2 of the minimum number of lines: enough for the largest displacement.
const BITS_MIN: u32 = DISPLACEMENT_BITS;
/// Log2 of the maximum number of lines: 64 TiB.
const BITS_MAX: u32 = 40;

/// The maximum load factor, in sixteenths. Up to here, longer probes cost less than faulting in twice the memory.
const FULL_SIXTEENTHS: usize = 13;

/// A table with `SLOTS` slots a line: [`EXACT`] or [`BY_HASH`].
#[derive(Debug)]
pub(crate) struct Table<const SLOTS: usize> {
    lines: Lines,
    shape: Shape<SLOTS>,
    entries: AtomicUsize,
}

/// Maps hashes to lines and tags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape<const SLOTS: usize> {
    /// The table has 2^bits lines.
    bits: u32,
    /// The initial value of `bits`.
    first_bits: u32,
}

/// A slot and the value that a probe read from it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Found {
    /// Index of the slot among all words.
    at: usize,
    word: u64,
}

impl Found {
    /// The slot's content; 0 if it was empty.
    #[inline(always)]
    pub(crate) fn content(&self) -> u64 {
        self.word >> CONTENT_SHIFT
    }

    /// Raises the slot's content to at least `content` and returns the previous one.
    #[inline(always)]
    pub(crate) fn raise(self, words: &mut impl Words, content: u64) -> u64 {
        // The displacement and tag of a slot never change.
        let word = content << CONTENT_SHIFT | self.word & PROBE_MASK;
        words.raise(self.at / WORDS, self.at % WORDS, word) >> CONTENT_SHIFT
    }
}

/// The result of a search.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Probe {
    /// The key's slot.
    Found(Found),
    /// The key is absent, and belongs in this empty slot.
    Vacant(Found),
    /// The key is absent, and all lines in reach of its home are full.
    Full,
}

/// Why a table cannot grow.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GrowError {
    /// The allocation failed.
    #[error("cannot allocate {bytes} bytes: {source}; load fewer partitions")]
    Memory { bytes: usize, source: io::Error },
    /// All stored hash bits are in use.
    #[error("the table has reached its limit of {0} doublings")]
    Exhausted(u32),
}

/// Exclusive or shared access to the lines of a table.
pub(crate) trait Words {
    /// Whether other threads may be writing.
    const IS_SHARED: bool;

    /// Loads a line.
    fn line(&mut self, line: usize) -> [u64; WORDS];

    /// Loads a word.
    fn word(&mut self, line: usize, word: usize) -> u64;

    /// Prefetches a line.
    fn prefetch(&self, line: usize);

    /// Writes an empty word; false if it is no longer empty.
    fn claim(&mut self, line: usize, word: usize, value: u64) -> bool;

    /// Raises a word to at least `value` and returns the previous value.
    fn raise(&mut self, line: usize, word: usize, value: u64) -> u64;

    /// Adds to the number of entries.
    fn count(&mut self, added: usize);

    /// Number of entries.
    fn len(&self) -> usize;
}

/// Exclusive access.
pub(crate) struct Exclusive<'t> {
    lines: &'t mut [Line],
    entries: &'t mut usize,
}

/// Concurrent access.
pub(crate) struct Shared<'t> {
    lines: &'t [Line],
    entries: &'t AtomicUsize,
}

impl Words for Exclusive<'_> {
    const IS_SHARED: bool = false;

    #[inline(always)]
    fn line(&mut self, line: usize) -> [u64; WORDS] {
        *self.lines[line].words()
    }

    #[inline(always)]
    fn word(&mut self, line: usize, word: usize) -> u64 {
        self.lines[line].words()[word]
    }

    #[inline(always)]
    fn prefetch(&self, line: usize) {
        prefetch_at(self.lines, line);
    }

    #[inline(always)]
    fn claim(&mut self, line: usize, word: usize, value: u64) -> bool {
        self.lines[line].words()[word] = value;
        true
    }

    #[inline(always)]
    fn raise(&mut self, line: usize, word: usize, value: u64) -> u64 {
        let slot = &mut self.lines[line].words()[word];
        let old = *slot;
        *slot = old.max(value);
        old
    }

    #[inline(always)]
    fn count(&mut self, added: usize) {
        *self.entries += added;
    }

    #[inline(always)]
    fn len(&self) -> usize {
        *self.entries
    }
}

impl Words for Shared<'_> {
    const IS_SHARED: bool = true;

    #[inline(always)]
    fn line(&mut self, line: usize) -> [u64; WORDS] {
        let line = &self.lines[line].0;
        std::array::from_fn(|word| line[word].load(Ordering::Acquire))
    }

    #[inline(always)]
    fn word(&mut self, line: usize, word: usize) -> u64 {
        self.lines[line].0[word].load(Ordering::Acquire)
    }

    #[inline(always)]
    fn prefetch(&self, line: usize) {
        prefetch_at(self.lines, line);
    }

    #[inline(always)]
    fn claim(&mut self, line: usize, word: usize, value: u64) -> bool {
        self.lines[line].0[word].compare_exchange(0, value, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    #[inline(always)]
    fn raise(&mut self, line: usize, word: usize, value: u64) -> u64 {
        self.lines[line].0[word].fetch_max(value, Ordering::AcqRel)
    }

    #[inline(always)]
    fn count(&mut self, added: usize) {
        self.entries.fetch_add(added, Ordering::Relaxed);
    }

    #[inline(always)]
    fn len(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }
}

impl<const SLOTS: usize> Shape<SLOTS> {
    /// Whether `entries` would exceed the maximum load factor.
    #[inline(always)]
    pub(crate) fn is_full(self, entries: usize) -> bool {
        entries > ((1usize << self.bits) * SLOTS / 16) * FULL_SIXTEENTHS
    }

    /// The line where the search for a key begins.
    #[inline(always)]
    pub(crate) fn home(self, hash: IdHash) -> usize {
        let bits = match SLOTS {
            BY_HASH => hash.position & mask(self.first_bits) | hash.identity >> 1 << self.first_bits,
            // The tag is the bits after the first ones, and a table never outgrows it.
            _ => hash.position,
        };
        (bits & mask(self.bits)) as usize
    }

    #[inline(always)]
    fn tag(self, hash: IdHash) -> u64 {
        hash.position >> self.first_bits & TAG_MASK
    }

    /// Searches from the key's home to the first empty slot. `is_key` decides on each content whose tag matches.
    #[inline(always)]
    pub(crate) fn probe<W: Words>(
        self,
        cpu: impl Cpu,
        words: &mut W,
        hash: IdHash,
        mut is_key: impl FnMut(u64) -> bool,
    ) -> Probe {
        let (mut line, mut probe) = (self.home(hash), self.tag(hash));
        loop {
            let (equal, empty) = if SLOTS == BY_HASH {
                let (equal, empty) = cpu.probe(&words.line(line), u32::MAX, hash.identity as u32 | 1);
                (equal >> SLOTS, empty >> SLOTS)
            } else {
                cpu.probe(&words.line(line), PROBE_MASK as u32, probe as u32)
            };
            // An empty slot looks like tag 0 in its home.
            let mut matches = equal & !empty;
            while matches != 0 {
                let slot = matches.trailing_zeros() as usize % SLOTS;
                matches &= matches - 1;
                let mut word = words.word(line, slot);
                if SLOTS == BY_HASH {
                    // The thread that claimed the hash may not have written the slot yet.
                    while word == 0 {
                        std::hint::spin_loop();
                        word = words.word(line, slot);
                    }
                    if word & PROBE_MASK != probe || words.word(line, SLOTS + slot) != hash.identity | 1 {
                        continue;
                    }
                }
                loop {
                    if is_key(word >> CONTENT_SHIFT) {
                        return Probe::Found(Found { at: line * WORDS + slot, word });
                    }
                    // Another thread may have superseded the content and released its key.
                    if !W::IS_SHARED || std::mem::replace(&mut word, words.word(line, slot)) == word {
                        break;
                    }
                }
            }
            if empty != 0 {
                return Probe::Vacant(Found {
                    at: line * WORDS + empty.trailing_zeros() as usize % SLOTS,
                    word: probe,
                });
            }
            (line, probe) = ((line + 1) & mask(self.bits) as usize, probe + (1 << TAG_BITS));
            if probe > PROBE_MASK {
                return Probe::Full;
            }
        }
    }

    /// Fills a vacant slot; false if another thread took it first. The caller counts the entry.
    #[inline(always)]
    pub(crate) fn insert(self, words: &mut impl Words, vacant: Found, hash: IdHash, content: u64) -> bool {
        if SLOTS == EXACT {
            return words.claim(vacant.at / WORDS, vacant.at % WORDS, content << CONTENT_SHIFT | vacant.word);
        }
        let is_claimed = words.claim(vacant.at / WORDS, SLOTS + vacant.at % WORDS, hash.identity | 1);
        if is_claimed {
            vacant.raise(words, content);
        }
        is_claimed
    }
}

struct Find<'t, const SLOTS: usize, F>(&'t Table<SLOTS>, IdHash, F);

impl<const SLOTS: usize, F: FnMut(u64) -> bool> Work for Find<'_, SLOTS, F> {
    type Output = Probe;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Probe {
        let Self(table, hash, is_key) = self;
        table.shape.probe(cpu, &mut table.shared(), hash, is_key)
    }
}

impl<const SLOTS: usize> Table<SLOTS> {
    /// An empty table with capacity for `entries`.
    pub(crate) fn with_capacity(
        entries: usize,
        allocate: impl FnOnce(usize) -> io::Result<Lines>,
    ) -> Result<Self, GrowError> {
        let bits = bits_for::<SLOTS>(entries);
        let shape = Shape { bits, first_bits: bits };
        Ok(Self { lines: lines(bits, allocate)?, shape, entries: AtomicUsize::new(0) })
    }

    /// Number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// Lines.
    pub(crate) fn lines(&self) -> &Lines {
        &self.lines
    }

    /// Memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.lines.bytes()
    }

    /// The mapping from hashes to lines.
    pub(crate) fn shape(&self) -> Shape<SLOTS> {
        self.shape
    }

    /// Exclusive access.
    pub(crate) fn exclusive(&mut self) -> Exclusive<'_> {
        Exclusive { lines: &mut self.lines, entries: self.entries.get_mut() }
    }

    /// Concurrent access.
    pub(crate) fn shared(&self) -> Shared<'_> {
        Shared { lines: &self.lines, entries: &self.entries }
    }

    /// The slot of a key.
    pub(crate) fn find(&self, cpu: CpuKind, hash: IdHash, is_key: impl FnMut(u64) -> bool) -> Option<Found> {
        match cpu.run(Find(self, hash, is_key)) {
            Probe::Found(found) => Some(found),
            Probe::Vacant(_) | Probe::Full => None,
        }
    }

    /// Calls `visit` with the slots of each line.
    #[inline(always)]
    pub(crate) fn for_each_line(&self, mut visit: impl FnMut(&[AtomicU64])) {
        for line in self.lines.iter() {
            visit(&line.0[..SLOTS]);
        }
    }

    /// Moves the entries to the smallest table that holds them, and returns the old lines. This can drop hash bits, so
    /// the table must not grow afterwards.
    pub(crate) fn shrink(&mut self, mut allocate: impl FnMut(usize) -> io::Result<Lines>) -> Option<Lines> {
        let bits = Some(bits_for::<SLOTS>(self.len())).filter(|bits| *bits < self.shape.bits)?;
        let resized = self.resized(bits, &mut allocate).ok()??;
        Some(std::mem::replace(self, resized).lines)
    }

    /// Number of lines that [`grow`](Self::grow) would allocate.
    pub(crate) fn lines_to_grow(&self, entries: usize) -> usize {
        1 << self.bits_to_grow(entries)
    }

    fn bits_to_grow(&self, entries: usize) -> u32 {
        bits_for::<SLOTS>(entries).max(self.shape.bits + 1).min(BITS_MAX)
    }

    /// Grows to hold `entries`, and at least doubles, in one pass. Returns the old lines.
    ///
    /// # Errors
    /// [`GrowError`]. The table is then unchanged.
    pub(crate) fn grow(
        &mut self,
        entries: usize,
        mut allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<Lines, GrowError> {
        let mut bits = self.bits_to_grow(entries).min(self.shape.first_bits + Self::STORED_BITS);
        while bits > self.shape.bits && bits <= BITS_MAX {
            // Very rarely an entry exceeds the maximum displacement, and the table must double again.
            if let Some(resized) = self.resized(bits, &mut allocate)? {
                return Ok(std::mem::replace(self, resized).lines);
            }
            bits += 1;
            if bits > self.shape.first_bits + Self::STORED_BITS {
                break;
            }
        }
        Err(GrowError::Exhausted(self.shape.bits - self.shape.first_bits))
    }

    /// Hash bits available for growth.
    const STORED_BITS: u32 = if SLOTS == BY_HASH { u64::BITS - 1 } else { TAG_BITS };

    /// The same entries in 2^bits lines; `None` if one exceeds the maximum displacement.
    fn resized(
        &self,
        bits: u32,
        allocate: &mut impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<Option<Self>, GrowError> {
        let Shape { bits: old_bits, first_bits } = self.shape;
        let shape = Shape { bits, first_bits };
        let mut resized =
            Self { lines: lines(bits, allocate)?, shape, entries: AtomicUsize::new(self.len()) };
        let mut words = self.shared();
        let mut into = resized.exclusive();
        for number in 0..self.lines.len() {
            let line = words.line(number);
            for slot in 0..SLOTS {
                let word = line[slot];
                if word == 0 {
                    break;
                }
                let displacement = word >> TAG_BITS & DISPLACEMENT_MAX;
                let old_home = (number as u64).wrapping_sub(displacement) & mask(old_bits);
                let identity = if SLOTS == BY_HASH { line[SLOTS + slot] } else { 0 };
                let more = if SLOTS == BY_HASH { identity >> 1 } else { word & TAG_MASK };
                let home = (old_home & mask(first_bits) | more << first_bits) & mask(bits);
                if !reinsert(&mut into, shape, home, word, identity) {
                    return Ok(None);
                }
            }
        }
        Ok(Some(resized))
    }
}

/// Puts a word into the first empty slot from a line on.
fn reinsert<const SLOTS: usize>(
    into: &mut Exclusive<'_>,
    shape: Shape<SLOTS>,
    home: u64,
    word: u64,
    identity: u64,
) -> bool {
    for displacement in 0..=DISPLACEMENT_MAX {
        let line = into.lines[((home + displacement) & mask(shape.bits)) as usize].words();
        // Lines fill from slot 0, so counting finds the first empty slot without a branch.
        let slot = line[..SLOTS].iter().filter(|word| **word != 0).count();
        if slot < SLOTS {
            line[slot] = word & !(DISPLACEMENT_MAX << TAG_BITS) | displacement << TAG_BITS;
            if SLOTS == BY_HASH {
                line[SLOTS + slot] = identity;
            }
            return true;
        }
    }
    false
}

const fn mask(bits: u32) -> u64 {
    (1 << bits) - 1
}

/// Log2 of the number of lines needed for `entries`.
fn bits_for<const SLOTS: usize>(entries: usize) -> u32 {
    let lines = entries.saturating_mul(16).div_ceil(SLOTS * FULL_SIXTEENTHS).next_power_of_two();
    lines.trailing_zeros().clamp(BITS_MIN, BITS_MAX)
}

fn lines(bits: u32, allocate: impl FnOnce(usize) -> io::Result<Lines>) -> Result<Lines, GrowError> {
    let count = 1usize << bits;
    let memory = |source| GrowError::Memory { bytes: count.saturating_mul(size_of::<Line>()), source };
    allocate(count).map_err(memory)
}
