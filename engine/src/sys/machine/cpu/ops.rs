//! The vector operations that hot loops are built from. Each CPU path implements them in [`Cpu`], and a loop is written
//! once as a [`Work`].

use super::loops::Loop;
use crate::sys::machine::crc::Padded;
use std::sync::atomic::{AtomicU64, Ordering};

/// A loop that is compiled for every CPU path. `run` and everything in its inner loop must be `#[inline(always)]`:
/// only inlined code gets the path's instructions.
pub(crate) trait Work {
    type Output;
    /// The loop's name in a profile.
    type Loop: Loop;

    fn run<C: Cpu>(self, cpu: C) -> Self::Output;
}

/// Size of a block in bytes: one cache line.
pub(crate) const BLOCK: usize = 64;

/// A CPU path. A value of the type proves that the CPU supports it. A `len` above [`BLOCK`] means the whole block.
pub(crate) trait Cpu: Copy {
    /// Runs `inner`, which must be `#[inline(always)]`, in a function of its own that is compiled for this path and
    /// named after `name`. Because that function is not inlined, a loop in `inner` has all registers to itself.
    fn call<L: Loop, T>(self, name: L, inner: impl FnOnce() -> T) -> T;

    /// CRC-32C of `bytes`.
    fn crc32c(self, bytes: &[u8]) -> u32;

    /// CRC-32C of each message. A message starts after its padding, and all messages end at byte `32 * blocks` of their
    /// buffers, with `blocks` from 1 to 16. The branches depend only on `blocks`, so a caller can make them predictable
    /// by sorting its input.
    #[inline(always)]
    fn crc32c_padded<const N: usize>(self, messages: [Padded<'_>; N], blocks: usize) -> [u32; N] {
        messages.map(|Padded { bytes, padding }| self.crc32c(&bytes[padding..32 * blocks]))
    }

    /// Whether `bytes` has the bits of `expected` where `mask` is set.
    fn is_like(self, bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool;

    /// Adds the first `len` bytes of a block, zero-padded, to an NH hash (the universal hash of UMAC). Returns the new
    /// sum, and whether those bytes are ASCII.
    ///
    /// Each of the eight little-endian words is added to its key, and the products of the four pairs are added to
    /// `sum`. Vector paths use carry-less arithmetic (CLNH), the portable path integers. With random keys, the results
    /// for two different blocks have any given difference with probability at most 2⁻⁶⁴.
    fn nh(self, sum: u128, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u128, bool);

    /// A cheaper NH hash, with the same result on every path. It splits each word and its key into 32-bit halves, adds
    /// each half of the key to that half of the word, and multiplies the two sums. The hash is the sum of the eight
    /// products, and its collision bound is 2⁻³². Also returns whether the bytes are ASCII.
    #[inline(always)]
    fn nh32(self, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u64, bool) {
        let mut sum = 0_u64;
        let mut all = 0;
        for (word, key) in words(block, len).into_iter().zip(keys) {
            let half = |shift: u32| u64::from(((word >> shift) as u32).wrapping_add((key >> shift) as u32));
            sum = sum.wrapping_add(half(0) * half(32));
            all |= word;
        }
        (sum, all & 0x8080_8080_8080_8080 == 0)
    }

    /// Eight relaxed loads, as bytes in memory order.
    #[inline(always)]
    #[expect(clippy::host_endian_bytes, reason = "bytes that are stored as words")]
    fn load_shared(self, words: &[AtomicU64; 8]) -> [u8; BLOCK] {
        let mut block = [0; BLOCK];
        for (bytes, word) in block.as_chunks_mut().0.iter_mut().zip(words) {
            *bytes = word.load(Ordering::Relaxed).to_ne_bytes();
        }
        block
    }

    /// Eight relaxed stores: the inverse of [`load_shared`](Self::load_shared).
    #[inline(always)]
    #[expect(clippy::host_endian_bytes, reason = "bytes that are stored as words")]
    fn store_shared(self, words: &[AtomicU64; 8], block: &[u8; BLOCK]) {
        for (word, bytes) in words.iter().zip(block.as_chunks().0) {
            word.store(u64::from_ne_bytes(*bytes), Ordering::Relaxed);
        }
    }

    /// Searches the low 32 bits of eight words. Returns two bit sets: the words that equal `value` under `mask`, and
    /// the words whose low 32 bits are zero.
    fn probe(self, words: &[u64; 8], mask: u32, value: u32) -> (u32, u32);

    /// Whether two byte strings start with the same `len` bytes. Branches once per block, not per byte.
    #[inline(always)]
    fn is_same_start(self, mut one: &[u8], mut other: &[u8], mut len: usize) -> bool {
        while let (Some(left), Some(right)) = (one.first_chunk(), other.first_chunk()) {
            if !self.is_like(left, right, prefix_mask(len)) {
                return false;
            }
            if len <= BLOCK {
                return true;
            }
            one = &one[BLOCK..];
            other = &other[BLOCK..];
            len -= BLOCK;
        }
        // One of the strings has less than a block left.
        one.get(..len).is_some_and(|one| other.starts_with(one))
    }
}

/// A block with 0xff in its first `len` bytes and zero in the others.
#[inline(always)]
pub(crate) fn prefix_mask(len: usize) -> &'static [u8; BLOCK] {
    static EDGE: [[u8; BLOCK]; 2] = [[0xff; BLOCK], [0; BLOCK]];
    // The mask is a 64-byte window that starts `len` bytes before the first zero.
    EDGE.as_flattened()[BLOCK - len.min(BLOCK)..].first_chunk().unwrap_or(&EDGE[0])
}

/// A zero-padded copy of the first block of `bytes`, for input that ends too early for a whole vector load.
#[cold]
pub(crate) fn padded_block(bytes: &[u8]) -> [u8; BLOCK] {
    let mut block = [0; BLOCK];
    let len = bytes.len().min(BLOCK);
    block[..len].copy_from_slice(&bytes[..len]);
    block
}

/// The first `len` bytes of a block, zero-padded, as little-endian words.
#[inline(always)]
#[expect(clippy::little_endian_bytes, reason = "the order of vector lanes, not a field of a log")]
pub(crate) fn words(block: &[u8; BLOCK], len: usize) -> [u64; 8] {
    let block = block.as_chunks().0;
    let mask = prefix_mask(len).as_chunks().0;
    let mut words = [0; 8];
    for (at, word) in words.iter_mut().enumerate() {
        *word = u64::from_le_bytes(block[at]) & u64::from_le_bytes(mask[at]);
    }
    words
}
