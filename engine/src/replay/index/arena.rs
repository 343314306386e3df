//! Copies of ids, for loads that do not keep the log mapped.
//!
//! ```text
//! entry: │ content 44 bits │ id length 20 │ id, zero-padded to 8-byte words │ …
//! ```
//!
//! The first word only increases; the others are immutable once their slot is published. An entry's address is the
//! index of its first word. Blocks double in size, so an address gives its block without a search.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::table::CONTENT_SHIFT;
use crate::machine::cpu::{BLOCK, padded_block, words};
use crate::machine::lines::{Lines, WORDS};

/// The id length in an entry's first word.
const LEN_MASK: u64 = (1 << CONTENT_SHIFT) - 1;

/// Words of the first block: 64 KiB.
const FIRST_WORDS: usize = 1 << 13;
/// Blocks that an arena can have; the last would hold 16 TiB.
const BLOCKS: usize = 28;
/// Words that a worker takes at once.
const EXTENT_WORDS: usize = 1 << 10;

/// Ids with their newest records.
#[derive(Debug)]
pub(crate) struct Arena {
    blocks: [OnceLock<Lines>; BLOCKS],
    /// Words allocated.
    used: AtomicUsize,
}

/// The unused part of a worker's allocation.
#[derive(Debug, Default)]
pub(crate) struct Extent {
    next: usize,
    end: usize,
}

impl Default for Arena {
    fn default() -> Self {
        Self { blocks: [const { OnceLock::new() }; BLOCKS], used: AtomicUsize::new(0) }
    }
}

impl Arena {
    /// Bytes allocated to extents. The rest of a new block is untouched and not resident.
    pub(crate) fn bytes(&self) -> usize {
        self.used.load(Ordering::Relaxed) * 8
    }

    /// Removes all entries and keeps the memory.
    pub(crate) fn clear(&mut self) {
        *self.used.get_mut() = 0;
    }

    /// Adds an entry for the first `len` bytes of `id` and returns its address.
    ///
    /// # Errors
    /// The system has no memory.
    #[inline(always)]
    pub(super) fn add(&self, extent: &mut Extent, content: u64, id: &[u8], len: usize) -> io::Result<u64> {
        // Ids are written and compared in whole blocks, which may extend past the entry but not past the extent.
        let count = 1 + len.div_ceil(8);
        if extent.end - extent.next < count + WORDS {
            *extent = self.take(EXTENT_WORDS.max(count + WORDS))?;
        }
        let address = extent.next as u64;
        extent.next += count;
        let entry = self.entry(address);
        entry[0].store(content << CONTENT_SHIFT | len as u64, Ordering::Relaxed);
        for block in 0..len.div_ceil(BLOCK) {
            let stored = &entry[1 + block * WORDS..][..WORDS];
            stored
                .iter()
                .zip(id_words(id, len, block))
                .for_each(|(to, word)| to.store(word, Ordering::Relaxed));
        }
        Ok(address)
    }

    /// Allocates `count` words in one block.
    #[cold]
    fn take(&self, count: usize) -> io::Result<Extent> {
        loop {
            let next = self.used.fetch_add(count, Ordering::Relaxed);
            let (first, last) = (locate(next).0, locate(next + count - 1).0);
            let Some(blocks) = self.blocks.get(first..=last) else {
                return Err(io::ErrorKind::OutOfMemory.into());
            };
            for (block, number) in blocks.iter().zip(first..) {
                if block.get().is_none() {
                    let lines = Lines::zeroed((FIRST_WORDS << number) / WORDS)?;
                    // If another thread won the race, its block is used.
                    let _ = block.set(lines);
                }
            }
            // An extent must not span two blocks, so one that does is discarded.
            if first == last {
                return Ok(Extent { next, end: next + count });
            }
        }
    }

    /// The words from an address that [`add`](Self::add) returned: at least nine.
    #[inline(always)]
    pub(super) fn entry(&self, address: u64) -> &[AtomicU64] {
        let (block, at) = locate(address as usize);
        self.blocks[block].get().map_or(&[], |lines| &lines.flat()[at..])
    }
}

/// Raises the content of an entry to at least `content` and returns the previous one.
#[inline(always)]
pub(super) fn raise(entry: &[AtomicU64], content: u64, is_shared: bool) -> u64 {
    let word = entry[0].load(Ordering::Relaxed);
    let raised = content << CONTENT_SHIFT | word & LEN_MASK;
    if is_shared {
        return entry[0].fetch_max(raised, Ordering::Relaxed) >> CONTENT_SHIFT;
    }
    entry[0].store(word.max(raised), Ordering::Relaxed);
    word >> CONTENT_SHIFT
}

/// Whether an entry's id is the first `len` bytes of `id`.
#[inline(always)]
pub(super) fn has_id(entry: &[AtomicU64], id: &[u8], len: usize) -> bool {
    if entry[0].load(Ordering::Relaxed) & LEN_MASK != len as u64 {
        return false;
    }
    let mut different = 0;
    for block in 0..len.div_ceil(BLOCK) {
        let stored = &entry[1 + block * WORDS..][..WORDS];
        let (id, mask) = (id_words(id, len, block), words(&[0xff; BLOCK], len - block * BLOCK));
        for at in 0..WORDS {
            different |= (stored[at].load(Ordering::Relaxed) & mask[at]) ^ id[at];
        }
    }
    different == 0
}

/// One block of the first `len` bytes of `id`.
#[inline(always)]
fn id_words(id: &[u8], len: usize, block: usize) -> [u64; WORDS] {
    let (rest, len) = (&id[block * BLOCK..], len - block * BLOCK);
    match rest.first_chunk() {
        Some(block) => words(block, len),
        None => words(&padded_block(rest), len),
    }
}

/// The block of a word, and its number there.
#[inline(always)]
fn locate(number: usize) -> (usize, usize) {
    // Block b begins at FIRST_WORDS * (2^b − 1).
    let shifted = number + FIRST_WORDS;
    let block = (shifted / FIRST_WORDS).ilog2() as usize;
    (block, shifted - (FIRST_WORDS << block))
}
