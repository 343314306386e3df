//! An array that one thread appends to while any number of threads read, without a lock on either side. A segment keeps
//! its in-memory indexes in such arrays.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::sys::machine::sync::{AtomicUsize, OnceLock};

/// A cell for a value that is stored once and read by other threads afterwards.
pub(super) trait AtomicSlot: Default {
    /// The stored type.
    type Value: Copy;

    fn store(&self, value: Self::Value);

    fn load(&self) -> Self::Value;
}

/// Values in the order in which they were pushed.
///
/// The slots are divided into *blocks*, each twice as large as the one before, so the array grows without moving a
/// value. A block consists of *chunks* of at most 4096 slots: the block of 64 slots is one chunk, and the block of 8192
/// slots is two. Each chunk is allocated on first use, and a [prefix](Self::prefix) shares the full chunks.
#[derive(Debug)]
pub(super) struct AppendOnlyVec<S> {
    blocks: [OnceLock<Box<[SlotChunk<S>]>>; BLOCKS],
    /// The writer increments the length after it has stored a value, so readers see only complete values.
    len: AtomicUsize,
}

/// The cell for one chunk. It is empty until a value is stored in that chunk.
type SlotChunk<S> = OnceLock<Arc<[S]>>;

/// Maximum slots of a chunk.
const CHUNK: usize = 4096;
/// Slots of the first block.
const FIRST_BLOCK: usize = 64;
/// Enough for 2^30 values.
const BLOCKS: usize = 24;

impl<S: AtomicSlot> Default for AppendOnlyVec<S> {
    fn default() -> Self {
        Self { blocks: [const { OnceLock::new() }; BLOCKS], len: AtomicUsize::new(0) }
    }
}

impl<S: AtomicSlot> AppendOnlyVec<S> {
    pub(super) fn len(&self) -> usize {
        self.len.load(Ordering::Acquire)
    }

    /// A vector of `len` values that are not known yet. Each must be [set](Self::set) before it is read or searched.
    pub(super) fn unset(len: usize) -> Self {
        Self { len: AtomicUsize::new(len), ..Self::default() }
    }

    /// Appends a value. Only one thread may do so at a time.
    pub(super) fn push(&self, value: S::Value) {
        let index = self.len.load(Ordering::Relaxed);
        self.set(index, value);
        self.len.store(index + 1, Ordering::Release);
    }

    /// Stores a value that no other thread reads yet.
    pub(super) fn set(&self, index: usize, value: S::Value) {
        let (block, index_in_block) = locate(index);
        let new_chunk = || (0..CHUNK.min(FIRST_BLOCK << block)).map(|_| S::default()).collect();
        self.cell(index).get_or_init(new_chunk)[index_in_block % CHUNK].store(value);
    }

    /// The value at an index, `None` at [`len`](Self::len) and after.
    pub(super) fn get(&self, index: usize) -> Option<S::Value> {
        if index >= self.len() {
            return None;
        }
        let (start, chunk) = self.chunk(index)?;
        Some(chunk.get(index - start)?.load())
    }

    /// A copy of the first `len` values. Full chunks never change, so they are shared, and only the rest is copied.
    pub(super) fn prefix(&self, len: usize) -> Self {
        let prefix = Self::default();
        let len = len.min(self.len());

        // Share each chunk that ends within the prefix.
        while let Some((start, chunk)) = self.chunk(prefix.len())
            && start + chunk.len() <= len
        {
            prefix.cell(start).get_or_init(|| Arc::clone(chunk));
            prefix.len.store(start + chunk.len(), Ordering::Relaxed);
        }

        // Copy the values of the last, partial chunk.
        (prefix.len()..len).map_while(|index| self.get(index)).for_each(|value| prefix.push(value));
        prefix
    }

    /// The index of the first slot of the chunk that holds `index`, and that chunk. `None` if it is not allocated.
    #[inline]
    fn chunk(&self, index: usize) -> Option<(usize, &Arc<[S]>)> {
        let (block, index_in_block) = locate(index);
        let chunk_start = index - index_in_block % CHUNK;
        let cells = self.blocks[block].get()?;
        let chunk = cells.get(index_in_block / CHUNK)?.get()?;
        Some((chunk_start, chunk))
    }

    /// The cell for the chunk of an index, after allocating its block.
    fn cell(&self, index: usize) -> &SlotChunk<S> {
        let (block, index_in_block) = locate(index);
        let new_cells = || (0..(FIRST_BLOCK << block).div_ceil(CHUNK)).map(|_| OnceLock::new()).collect();
        &self.blocks[block].get_or_init(new_cells)[index_in_block / CHUNK]
    }

    /// The last value.
    pub(super) fn last(&self) -> Option<S::Value> {
        self.get(self.len().checked_sub(1)?)
    }

    /// Iterates over the values that have been pushed so far.
    pub(super) fn iter(&self) -> impl Iterator<Item = S::Value> {
        (0..self.len()).map_while(|index| self.get(index))
    }

    /// The number of leading values for which `is_before` is true, like [`slice::partition_point`].
    pub(super) fn partition_point(&self, is_before: impl Fn(S::Value) -> bool) -> usize {
        self.partition_point_from(0, is_before)
    }

    /// Like [`partition_point`](Self::partition_point), but assumes that `is_before` is true below index `from`, and
    /// does not read there.
    pub(super) fn partition_point_from(
        &self,
        mut from: usize,
        is_before: impl Fn(S::Value) -> bool,
    ) -> usize {
        let mut to = self.len();
        // Bisect by whole chunks, and then search within the chunk that has the boundary.
        while from < to
            && let Some((chunk_start, chunk)) = self.chunk(from.midpoint(to))
        {
            // `slots` is the part of this chunk that is within `from..to`.
            let start = chunk_start.max(from);
            let slots = &chunk[start - chunk_start..chunk.len().min(to - chunk_start)];
            if is_before(slots[slots.len() - 1].load()) {
                from = start + slots.len();
            } else if is_before(slots[0].load()) {
                return start + slots.partition_point(|slot| is_before(slot.load()));
            } else {
                to = start;
            }
        }
        from
    }
}

/// The block that holds an index, and the position in that block. Block n starts at index `FIRST_BLOCK * (2^n - 1)`.
fn locate(index: usize) -> (usize, usize) {
    let block = (index / FIRST_BLOCK + 1).ilog2() as usize;
    (block, index - FIRST_BLOCK * ((1 << block) - 1))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    impl AtomicSlot for AtomicU64 {
        type Value = u64;

        fn store(&self, value: u64) {
            AtomicU64::store(self, value, Ordering::Relaxed);
        }

        fn load(&self) -> u64 {
            AtomicU64::load(self, Ordering::Relaxed)
        }
    }

    #[test]
    fn pushed_values_are_visible_to_concurrent_readers() {
        let many = if cfg!(miri) { 200 } else { 100_000u64 };
        let array = AppendOnlyVec::<AtomicU64>::default();
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let mut seen = 0;
                    while seen < many as usize {
                        let len = array.len();
                        assert!(len >= seen);
                        seen = len;
                        if let Some(last) = len.checked_sub(1) {
                            assert_eq!(array.get(last), Some(last as u64 * 3));
                        }
                        std::thread::yield_now();
                    }
                });
            }
            (0..many).for_each(|value| array.push(value * 3));
        });
        assert!(array.iter().eq((0..many).map(|value| value * 3)));
        assert_eq!(array.get(many as usize), None);
        assert_eq!(array.last(), Some((many - 1) * 3));
        for value in [0, 1, 2, 3, 100, 383, many * 3] {
            let expected = (0..many).filter(|other| other * 3 < value).count();
            assert_eq!(array.partition_point(|other| other < value), expected, "{value}");
        }
    }

    #[test]
    fn a_prefix_and_its_source_grow_independently() {
        let many = if cfg!(miri) { 200 } else { 13_000 };
        let array = AppendOnlyVec::<AtomicU64>::default();
        (0..many).for_each(|value| array.push(value));
        for len in [0, 1, 63, 64, 65, 8127, 8128, 12_224, 12_225, many].map(|len| len.min(many)) {
            let prefix = array.prefix(len as usize);
            prefix.push(u64::MAX);
            assert!(prefix.iter().eq((0..len).chain([u64::MAX])), "{len}");
            assert_eq!(array.partition_point(|value| value < len), len as usize);
        }
        assert!(array.iter().eq(0..many));
    }

    #[test]
    fn consecutive_indexes_have_consecutive_positions() {
        let mut expected = Vec::new();
        for block in 0..4 {
            expected.extend((0..FIRST_BLOCK << block).map(|at| (block, at)));
        }
        assert!((0..expected.len()).map(locate).eq(expected));
    }
}
