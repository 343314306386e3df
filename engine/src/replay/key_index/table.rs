//! The hash table from each key of a log to its newest record. Its buckets are cache lines, it never removes an entry,
//! and it grows without rehashing keys.
//!
//! ```text
//! line: │ slot 0 │ slot 1 │ … │ slot 7 │                8 × 8 bytes
//! slot: │ content 44 bits │ displacement 5 │ tag 15 │   0 = empty; content is never 0
//! ```
//!
//! An entry is in its *home* line, which the hash selects, or is *displaced* to one of the next 31. Lines fill from
//! slot 0 and nothing is removed, so a search, or *probe*, ends at the first empty slot. Two threads that insert the
//! same key race for that slot, and the loser finds the winner's entry.
//!
//! To test whether a slot is empty, a probe reads only its low 32 bits: the tag, the displacement and 12 bits of the
//! content. The tag and the displacement can both be 0, so the low 12 bits of a content must not all be 0.
//!
//! A table of 2^b lines takes the home from the low b bits of the hash. So a larger table needs more bits of the hash.
//! They can be recovered without the key. For example, if the initial table had 2^10 lines, an entry's line minus its
//! displacement gives its home, and with that bits 0 to 9. Its tag is bits 10 to 24. So the table can double 15 times,
//! and each growth is one sequential scan.
//!
//! The same probe runs on plain words for a single thread ([`ExclusiveLines`]) and on atomics for several
//! ([`SharedLines`]).

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::runtime::pieces::Threads;
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};
use crate::sys::machine::lines::{Line, Lines, WORDS};
use crate::sys::machine::prefetch::{prefetch_at, prefetch_for_write};

/// The bits of a slot's content.
pub(crate) const CONTENT_BITS: u32 = 44;

const TAG_BITS: u32 = 15;
const TAG_MASK: u64 = (1 << TAG_BITS) - 1;
const DISPLACEMENT_BITS: u32 = 5;
const DISPLACEMENT_MAX: u64 = (1 << DISPLACEMENT_BITS) - 1;
pub(crate) const CONTENT_SHIFT: u32 = TAG_BITS + DISPLACEMENT_BITS;
/// Displacement and tag of a slot.
const PROBE_MASK: u64 = (1 << CONTENT_SHIFT) - 1;

/// Lines that one thread moves at a time.
const PIECE_LINES: usize = if cfg!(test) { 16 } else { 1 << 10 };

/// Log2 of the minimum number of lines: enough for the largest displacement.
const BITS_MIN: u32 = DISPLACEMENT_BITS;
/// Log2 of the maximum number of lines: 64 TiB.
const BITS_MAX: u32 = 40;

/// The maximum load factor, in sixteenths. Up to here, longer probes cost less than faulting in twice the memory.
const FULL_SIXTEENTHS: usize = 13;

#[derive(Debug)]
pub(crate) struct SlotTable {
    lines: Lines,
    /// The note of each slot, if the table has notes. A note moves with its entry.
    notes: Lines,
    shape: TableShape,
    entries: AtomicUsize,
}

/// Maps hashes to lines and tags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableShape {
    /// The table has 2^bits lines.
    bits: u32,
    /// The initial value of `bits`.
    first_bits: u32,
}

/// A slot and the value that a probe read from it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProbedSlot {
    /// Index of the slot among all words.
    pub(crate) at: usize,
    /// The slot's value. For an empty slot, this is the displacement and tag that the key would have there.
    word: u64,
}

impl ProbedSlot {
    /// The slot's content; 0 if it was empty.
    #[inline(always)]
    pub(crate) fn content(&self) -> u64 {
        self.word >> CONTENT_SHIFT
    }

    /// Raises the slot's content to at least `content` and returns the previous one.
    #[inline(always)]
    pub(crate) fn raise(self, words: &mut impl Words, content: u64) -> u64 {
        // The displacement and tag of a slot never change.
        let word = (content << CONTENT_SHIFT) | (self.word & PROBE_MASK);
        words.raise(self.at / WORDS, self.at % WORDS, word) >> CONTENT_SHIFT
    }

    /// Replaces the slot's current content if `is_older` says so, and returns what was replaced.
    #[inline(always)]
    pub(crate) fn replace_if(
        self,
        words: &mut impl Words,
        content: u64,
        is_older: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let new = (content << CONTENT_SHIFT) | (self.word & PROBE_MASK);
        loop {
            let old = words.word(self.at / WORDS, self.at % WORDS);
            if !is_older(old >> CONTENT_SHIFT) {
                return None;
            }
            if words.replace(self.at / WORDS, self.at % WORDS, old, new) {
                return Some(old >> CONTENT_SHIFT);
            }
        }
    }
}

/// The result of a search.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProbeResult {
    /// The key's slot.
    Found(ProbedSlot),
    /// The key is absent, and belongs in this empty slot.
    Vacant(ProbedSlot),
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

/// Read access to the lines of a table.
pub(crate) trait ReadWords {
    /// Whether other threads may be writing.
    const IS_SHARED: bool;

    /// Loads a line.
    fn line(&mut self, line: usize) -> [u64; WORDS];

    /// Loads a word.
    fn word(&mut self, line: usize, word: usize) -> u64;
}

/// Exclusive or shared access to the lines of a table.
pub(crate) trait Words: ReadWords {
    /// Prefetches a line.
    fn prefetch(&self, line: usize);

    /// Writes a word that was read as `old`; false if it has changed since.
    fn replace(&mut self, line: usize, word: usize, old: u64, new: u64) -> bool;

    /// Writes an empty word; false if it is no longer empty.
    #[inline(always)]
    fn claim(&mut self, line: usize, word: usize, value: u64) -> bool {
        self.replace(line, word, 0, value)
    }

    /// Raises a word to at least `value` and returns the previous value.
    fn raise(&mut self, line: usize, word: usize, value: u64) -> u64;

    /// Adds to the number of entries.
    fn count(&mut self, added: usize);

    /// Number of entries.
    fn len(&self) -> usize;
}

/// Exclusive access.
pub(crate) struct ExclusiveLines<'t> {
    lines: &'t mut [Line],
    entries: &'t mut usize,
}

/// Concurrent access.
pub(crate) struct SharedLines<'t> {
    lines: &'t [Line],
    entries: &'t AtomicUsize,
}

impl ReadWords for ExclusiveLines<'_> {
    const IS_SHARED: bool = false;

    #[inline(always)]
    fn line(&mut self, line: usize) -> [u64; WORDS] {
        *self.lines[line].words()
    }

    #[inline(always)]
    fn word(&mut self, line: usize, word: usize) -> u64 {
        self.lines[line].words()[word]
    }
}

impl Words for ExclusiveLines<'_> {
    #[inline(always)]
    fn prefetch(&self, line: usize) {
        prefetch_at(self.lines, line);
    }

    #[inline(always)]
    fn replace(&mut self, line: usize, word: usize, _old: u64, new: u64) -> bool {
        self.lines[line].words()[word] = new;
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

impl ReadWords for SharedLines<'_> {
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
}

impl Words for SharedLines<'_> {
    #[inline(always)]
    fn prefetch(&self, line: usize) {
        prefetch_for_write(self.lines, line);
    }

    #[inline(always)]
    fn replace(&mut self, line: usize, word: usize, old: u64, new: u64) -> bool {
        self.lines[line].0[word].compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire).is_ok()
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

impl TableShape {
    /// The inverse of [`to_bytes`](Self::to_bytes); `None` if no table has this shape.
    pub(crate) fn from_bytes([bits, first_bits]: [u8; 2]) -> Option<Self> {
        let bits = u32::from(bits);
        let first_bits = u32::from(first_bits);
        let range = BITS_MIN..=BITS_MAX;
        let is_valid = range.contains(&bits) && range.contains(&first_bits) && bits <= first_bits + TAG_BITS;
        is_valid.then_some(Self { bits, first_bits })
    }

    /// Log2 of the number of lines, and of the initial number.
    pub(crate) fn to_bytes(self) -> [u8; 2] {
        [self.bits as u8, self.first_bits as u8]
    }

    pub(crate) fn lines(self) -> usize {
        1 << self.bits
    }

    /// The entries at the maximum load factor.
    #[inline(always)]
    pub(crate) fn capacity(self) -> usize {
        ((1usize << self.bits) * WORDS / 16) * FULL_SIXTEENTHS
    }

    /// The line where the search for a key begins.
    #[inline(always)]
    pub(crate) fn home(self, hash: u64) -> usize {
        (hash & mask(self.bits)) as usize
    }

    /// The tag: the 15 hash bits above those that the initial table used for the home. Each doubling of the table adds
    /// one of these bits to the home.
    #[inline(always)]
    fn tag(self, hash: u64) -> u64 {
        (hash >> self.first_bits) & TAG_MASK
    }

    /// Searches from the key's home to the first empty slot. `is_key` decides on each slot whose tag matches.
    #[inline(always)]
    pub(crate) fn probe<W: ReadWords>(
        self,
        cpu: impl Cpu,
        words: &mut W,
        hash: u64,
        mut is_key: impl FnMut(ProbedSlot) -> bool,
    ) -> ProbeResult {
        let mut line = self.home(hash);
        // The displacement and tag that the key's slot would have in this line.
        let mut wanted = self.tag(hash);
        loop {
            // Each result has one bit for each slot of the line.
            let (equal, empty) = cpu.probe(&words.line(line), PROBE_MASK as u32, wanted as u32);
            // Exclude the empty slots, which look like tag 0 with no displacement.
            let mut matches = equal & !empty;
            while matches != 0 {
                // Take the lowest bit out of `matches`.
                let slot = matches.trailing_zeros() as usize % WORDS;
                matches &= matches - 1;
                let mut word = words.word(line, slot);
                loop {
                    let found = ProbedSlot { at: line * WORDS + slot, word };
                    if is_key(found) {
                        return ProbeResult::Found(found);
                    }
                    if !W::IS_SHARED {
                        break;
                    }
                    // Another thread may have replaced the content and freed the old key during the comparison. So read
                    // the slot again, and repeat the comparison if it has changed.
                    let current = words.word(line, slot);
                    if current == word {
                        break;
                    }
                    word = current;
                }
            }

            if empty != 0 {
                return ProbeResult::Vacant(ProbedSlot {
                    at: line * WORDS + empty.trailing_zeros() as usize % WORDS,
                    word: wanted,
                });
            }

            line = (line + 1) & mask(self.bits) as usize;
            // Add one to the displacement. It overflows the mask after the last line in reach.
            wanted += 1 << TAG_BITS;
            if wanted > PROBE_MASK {
                return ProbeResult::Full;
            }
        }
    }

    /// Fills a vacant slot; false if another thread took it first. The caller counts the entry.
    #[inline(always)]
    pub(crate) fn insert(self, words: &mut impl Words, vacant: ProbedSlot, content: u64) -> bool {
        words.claim(vacant.at / WORDS, vacant.at % WORDS, content << CONTENT_SHIFT | vacant.word)
    }
}

/// A search for a hash with a key comparison, in the form that [`CpuKind::run`] compiles for each CPU path.
struct FindSlot<'t, F> {
    table: &'t SlotTable,
    hash: u64,
    is_key: F,
}

impl<F: FnMut(ProbedSlot) -> bool> Work for FindSlot<'_, F> {
    type Output = ProbeResult;
    type Loop = loops::SearchIndex;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> ProbeResult {
        let Self { table, hash, is_key } = self;
        let (mut words, _notes) = table.shared();
        table.shape.probe(cpu, &mut words, hash, is_key)
    }
}

impl SlotTable {
    /// An empty table with capacity for `entries`.
    pub(crate) fn with_capacity(
        entries: usize,
        allocate: impl FnOnce(usize) -> io::Result<Lines>,
    ) -> Result<Self, GrowError> {
        let bits = bits_for(entries);
        let initial_entries = 0;
        Self::with_shape(TableShape { bits, first_bits: bits }, initial_entries, allocate)
    }

    /// A table with empty lines. The caller copies into them the lines of another table, which has this shape and
    /// `entries` entries.
    pub(crate) fn with_shape(
        shape: TableShape,
        entries: usize,
        allocate: impl FnOnce(usize) -> io::Result<Lines>,
    ) -> Result<Self, GrowError> {
        Ok(Self {
            lines: allocate_lines(shape.bits, allocate)?,
            notes: Lines::default(),
            shape,
            entries: entries.into(),
        })
    }

    /// Number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// The table's memory.
    pub(crate) fn lines(&self) -> &Lines {
        &self.lines
    }

    /// Memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.lines.bytes() + self.notes.bytes()
    }

    /// Replaces the notes, and returns the old ones. `notes` is either empty or as many zeroed lines as the table has.
    pub(crate) fn replace_notes(&mut self, notes: Lines) -> Lines {
        std::mem::replace(&mut self.notes, notes)
    }

    /// The mapping from hashes to lines.
    pub(crate) fn shape(&self) -> TableShape {
        self.shape
    }

    /// Exclusive access, and the notes.
    pub(crate) fn exclusive(&mut self) -> (ExclusiveLines<'_>, &[AtomicU64]) {
        (ExclusiveLines { lines: &mut self.lines, entries: self.entries.get_mut() }, self.notes.flat())
    }

    /// Concurrent access, and the notes.
    pub(crate) fn shared(&self) -> (SharedLines<'_>, &[AtomicU64]) {
        (SharedLines { lines: &self.lines, entries: &self.entries }, self.notes.flat())
    }

    /// The slot of a key.
    pub(crate) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        is_key: impl FnMut(ProbedSlot) -> bool,
    ) -> Option<ProbedSlot> {
        match cpu.run(FindSlot { table: self, hash, is_key }) {
            ProbeResult::Found(found) => Some(found),
            ProbeResult::Vacant(_) | ProbeResult::Full => None,
        }
    }

    /// The content of each slot, which is 0 if it is empty.
    pub(crate) fn contents(&self) -> impl Iterator<Item = u64> {
        self.lines.flat().iter().map(|word| word.load(Ordering::Acquire) >> CONTENT_SHIFT)
    }

    /// Calls `visit` with the slots of each line.
    #[inline(always)]
    pub(crate) fn for_each_line(&self, mut visit: impl FnMut(&[AtomicU64])) {
        for line in self.lines.iter() {
            visit(&line.0);
        }
    }

    /// Moves the entries to the smallest table that holds them, and returns the old lines. Returns `None` and changes
    /// nothing if there is no smaller table, it cannot be allocated, or an entry does not fit into it.
    ///
    /// Shrinking can lose hash bits that growth needs, so the table must not grow afterwards.
    pub(crate) fn shrink(
        &mut self,
        threads: Threads,
        mut allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Option<Lines> {
        let bits = bits_for(self.len());
        if bits >= self.shape.bits {
            return None;
        }
        let Ok(Some(resized)) = self.resized(bits, threads, &mut allocate) else { return None };
        Some(std::mem::replace(self, resized).lines)
    }

    /// Bytes that [`grow`](Self::grow) would allocate.
    pub(crate) fn bytes_to_grow(&self, entries: usize) -> usize {
        self.bytes() << (self.bits_to_grow(entries) - self.shape.bits)
    }

    fn bits_to_grow(&self, entries: usize) -> u32 {
        bits_for(entries).max(self.shape.bits + 1).min(BITS_MAX)
    }

    /// Grows to hold `entries`, and at least doubles, in one pass. Returns the old lines and notes.
    ///
    /// # Errors
    /// [`GrowError`]. The table is then unchanged.
    pub(crate) fn grow(
        &mut self,
        entries: usize,
        threads: Threads,
        mut allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<[Lines; 2], GrowError> {
        // Each doubling uses one bit of the tag, which limits the size. If the table is already at that limit,
        // `bits_min` exceeds `bits_max`, and the loop does not run.
        let bits_max = BITS_MAX.min(self.shape.first_bits + TAG_BITS);
        let bits_min = self.bits_to_grow(entries).min(bits_max).max(self.shape.bits + 1);

        // Very rarely an entry exceeds the maximum displacement, and the table must double again.
        for bits in bits_min..=bits_max {
            if let Some(resized) = self.resized(bits, threads, &mut allocate)? {
                let Self { lines, notes, .. } = std::mem::replace(self, resized);
                return Ok([lines, notes]);
            }
        }
        Err(GrowError::Exhausted(self.shape.bits - self.shape.first_bits))
    }

    /// A copy of the table with 2^bits lines, or `None` if an entry would exceed the maximum displacement.
    fn resized(
        &self,
        bits: u32,
        threads: Threads,
        allocate: &mut impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<Option<Self>, GrowError> {
        let shape = TableShape { bits, ..self.shape };
        let notes =
            if self.notes.is_empty() { Lines::default() } else { allocate_lines(bits, &mut *allocate)? };
        let mut resized =
            Self { lines: allocate_lines(bits, allocate)?, notes, shape, entries: self.len().into() };

        // The threads of a pool divide a large table among them, in pieces of `PIECE_LINES` lines.
        let count = self.lines.len();
        let fits = match threads {
            Threads::Pool if count > 4 * PIECE_LINES => {
                threads.all(count, PIECE_LINES, &|piece| self.move_lines(piece, shape, resized.shared()))
            }
            _ => self.move_lines(0..count, shape, resized.exclusive()),
        };
        Ok(fits.then_some(resized))
    }

    /// Copies the entries of some lines, with their notes, to a table of the shape `to`. The last argument is the
    /// access to that table. Returns `false` if an entry does not fit.
    fn move_lines(
        &self,
        numbers: Range<usize>,
        to: TableShape,
        (mut into, notes): (impl Words, &[AtomicU64]),
    ) -> bool {
        let TableShape { bits, first_bits } = self.shape;
        let (mut words, old_notes) = self.shared();
        for number in numbers {
            for (slot, word) in words.line(number).into_iter().take_while(|word| *word != 0).enumerate() {
                // Recover the hash bits: the low ones from the entry's home line, and the others from its tag.
                let displacement = (word >> TAG_BITS) & DISPLACEMENT_MAX;
                let old_home = (number as u64).wrapping_sub(displacement) & mask(bits);
                let hash = (old_home & mask(first_bits)) | ((word & TAG_MASK) << first_bits);
                let Some(at) = reinsert(&mut into, to, hash, word) else { return false };
                if let Some(note) = old_notes.get(number * WORDS + slot) {
                    notes[at].store(note.load(Ordering::Relaxed), Ordering::Relaxed);
                }
            }
        }
        true
    }
}

/// Puts a word into the first empty slot from its home on, with its new displacement, and returns that slot. Returns
/// `None` if all lines in reach are full.
#[inline(always)]
fn reinsert(into: &mut impl Words, shape: TableShape, hash: u64, word: u64) -> Option<usize> {
    let mut displacement = 0;
    while displacement <= DISPLACEMENT_MAX {
        let line = shape.home(hash + displacement);
        // `used` has a bit for each used slot. Lines fill from slot 0, so this finds the first empty slot without a
        // branch.
        let used =
            (0..WORDS).fold(0_u32, |used, slot| used | (u32::from(into.word(line, slot) != 0) << slot));
        let slot = used.trailing_ones() as usize;
        if slot == WORDS {
            displacement += 1;
            continue;
        }

        let displaced_word = (word & !(DISPLACEMENT_MAX << TAG_BITS)) | (displacement << TAG_BITS);
        // If another thread has taken the slot first, the loop tries the same line again.
        let is_claimed = into.claim(line, slot, displaced_word);
        if is_claimed {
            return Some(line * WORDS + slot);
        }
    }
    None
}

const fn mask(bits: u32) -> u64 {
    (1 << bits) - 1
}

/// Log2 of the number of lines needed for `entries`.
fn bits_for(entries: usize) -> u32 {
    let lines = entries.saturating_mul(16).div_ceil(WORDS * FULL_SIXTEENTHS).next_power_of_two();
    lines.trailing_zeros().clamp(BITS_MIN, BITS_MAX)
}

fn allocate_lines(bits: u32, allocate: impl FnOnce(usize) -> io::Result<Lines>) -> Result<Lines, GrowError> {
    let count = 1usize << bits;
    let memory = |source| GrowError::Memory { bytes: count.saturating_mul(size_of::<Line>()), source };
    allocate(count).map_err(memory)
}
