//! An arena with copies of record keys, so that the index can compare them without reading the log. As in
//! [`hash`](crate::sys::hash), the code calls them ids.
//!
//! An entry is an id, padded to 8-byte words, and immutable once it is published. Its note has the position of the
//! entry's first word and the length of the id. Each thread reserves an *extent* of the arena and fills it alone.
//!
//! Ids are copied and compared in whole blocks of `WORDS` words. So callers pass slices that are padded to whole
//! blocks, and each allocation has one spare block at its end.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use crate::sys::machine::cpu::{BLOCK, Cpu, prefix_mask};
use crate::sys::machine::lines::{Lines, WORDS};
use crate::sys::machine::prefetch::prefetch_at;

/// The low bits of a note: the length of the id plus one, so that a note is never 0.
pub(crate) const LEN_BITS: u32 = 20;
/// The longest id that an arena can hold.
pub(crate) const ID_BYTES_MAX: usize = (1 << LEN_BITS) - 2;

/// The arena's first size, in cache lines: 256 KiB.
const FIRST_LINES: usize = if cfg!(test) { 1 << 8 } else { 1 << 12 };
/// The words in an extent.
const EXTENT_WORDS: usize = 1 << 10;

/// Copies of ids.
#[derive(Debug, Default)]
pub(crate) struct Arena {
    lines: Lines,
    /// Words allocated.
    used: AtomicUsize,
    /// Whether a request was refused since it last grew.
    is_full: AtomicBool,
}

/// The unused part of a thread's extent, as word positions.
#[derive(Debug, Default)]
pub(crate) struct ArenaExtent {
    next: usize,
    end: usize,
}

impl Arena {
    /// Bytes allocated to extents. The rest is untouched and not resident.
    pub(crate) fn bytes(&self) -> usize {
        self.used.load(Ordering::Relaxed) * 8
    }

    /// Creates an empty arena in `lines`, which need not be zeroed.
    pub(crate) fn new(lines: Lines) -> Self {
        Self { lines, ..Self::default() }
    }

    /// The memory, for another arena.
    pub(crate) fn into_lines(self) -> Lines {
        self.lines
    }

    /// Bytes of address space.
    pub(crate) fn reserved(&self) -> usize {
        self.lines.bytes()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Doubles the address space. Entries and extents stay valid.
    pub(crate) fn grow(&mut self) -> io::Result<()> {
        self.lines.grow(FIRST_LINES.max(2 * self.lines.len()))?;
        *self.is_full.get_mut() = false;
        Ok(())
    }

    pub(crate) fn writer<'a>(&'a self, extent: &'a mut ArenaExtent) -> ArenaWriter<'a> {
        ArenaWriter { words: self.lines.flat(), arena: self, extent }
    }

    pub(crate) fn words(&self) -> &[AtomicU64] {
        self.lines.flat()
    }

    /// Allocates words that the caller fills with [`copy_id`], and returns the index of the first. `None` if the arena
    /// must grow.
    pub(crate) fn allocate(&self, count: usize) -> Option<usize> {
        self.take(count + WORDS).map(|extent| extent.next)
    }

    /// Allocates `count` words, unless the arena must grow.
    #[cold]
    fn take(&self, count: usize) -> Option<ArenaExtent> {
        let add_if_fits = |used: usize| Some(used + count).filter(|end| *end <= self.lines.flat().len());
        let Ok(start) = self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, add_if_fits) else {
            self.is_full.store(true, Ordering::Relaxed);
            return None;
        };
        Some(ArenaExtent { next: start, end: start + count })
    }
}

/// One thread's access to an arena.
pub(crate) struct ArenaWriter<'a> {
    words: &'a [AtomicU64],
    arena: &'a Arena,
    extent: &'a mut ArenaExtent,
}

impl<'a> ArenaWriter<'a> {
    /// Adds an entry for the first `len` bytes of `id`, and returns its note. `id` must be padded to whole blocks.
    /// Returns `None` if the arena must grow.
    #[inline(always)]
    pub(crate) fn add(&mut self, id: &[u8], len: usize) -> Option<u64> {
        // Ids are written and compared in whole blocks, which may extend past the entry but not past the extent.
        let count = len.div_ceil(8);
        if self.extent.next + count + WORDS > self.extent.end {
            *self.extent = self.arena.take(EXTENT_WORDS.max(count + WORDS))?;
        }
        let at = self.extent.next;
        self.extent.next += count;
        copy_id(self.words, at, id, len);
        Some(note(at, len))
    }

    /// The arena's words, starting at a note's entry. There are at least eight, so a whole block can be loaded.
    #[inline(always)]
    pub(crate) fn entry(&self, note: u64) -> &'a [AtomicU64] {
        &self.words[(note >> LEN_BITS) as usize..]
    }
}

/// Copies the first `len` bytes of `id` to word `at`, rounded up to whole blocks.
#[inline(always)]
#[expect(clippy::host_endian_bytes, reason = "bytes that are stored as words")]
pub(crate) fn copy_id(words: &[AtomicU64], at: usize, id: &[u8], len: usize) {
    // The arena is filled in order, so prefetch the memory for later ids, 32 cache lines ahead.
    prefetch_at(words, at + 32 * WORDS);
    let mut done = 0;
    while done < len.div_ceil(8) {
        let stored = &words[at + done..at + done + WORDS];
        let block = &id[8 * done..][..BLOCK];
        for (to, word) in stored.iter().zip(block.as_chunks().0) {
            to.store(u64::from_ne_bytes(*word), Ordering::Relaxed);
        }
        done += WORDS;
    }
}

/// The note of an entry that starts at word `at`.
#[inline(always)]
pub(crate) fn note(at: usize, len: usize) -> u64 {
    (at as u64) << LEN_BITS | (len as u64 + 1)
}

/// Whether an entry's id equals the first `len` bytes of `id`, which must be padded to whole blocks.
#[inline(always)]
pub(crate) fn has_id(cpu: impl Cpu, note: u64, entry: &[AtomicU64], id: &[u8], len: usize) -> bool {
    if !has_len(note, len) {
        return false;
    }
    let stored = entry.as_chunks().0;
    let blocks = id.as_chunks().0;
    // This is a loop because `Iterator::all` is not always inlined, and each vector instruction then becomes a call.
    for number in 0..len.div_ceil(BLOCK) {
        let mask = prefix_mask(len - number * BLOCK);
        if !cpu.is_like(&cpu.load_shared(&stored[number]), &blocks[number], mask) {
            return false;
        }
    }
    true
}

/// Whether the id of a note has this length.
#[inline(always)]
pub(crate) fn has_len(note: u64, len: usize) -> bool {
    note % (1 << LEN_BITS) == len as u64 + 1
}
