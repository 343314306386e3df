//! The [`Cpu`] operations for any CPU: plain Rust, and an indirect call for the CRC. The other implementations use
//! vector instructions for these operations, and `ops.rs` specifies each of them.

use super::loops::Loop;
use super::ops::{BLOCK, Cpu, words};
use crate::sys::machine::crc::Crc;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Portable(pub(super) Crc);

impl Cpu for Portable {
    #[inline(always)]
    fn call<L: Loop, T>(self, _: L, inner: impl FnOnce() -> T) -> T {
        L::portable(inner)
    }

    #[inline(always)]
    fn crc32c(self, bytes: &[u8]) -> u32 {
        self.0.of(bytes)
    }

    #[inline(always)]
    fn is_like(self, bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool {
        is_like(bytes, expected, mask)
    }

    /// Adds the first `len` bytes to a keyed NH hash. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh(self, sum: u128, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u128, bool) {
        let words = words(block, len);
        let factor = |at: usize| u128::from(words[at].wrapping_add(keys[at]));
        let sum = (0..4).fold(sum, |sum, pair| sum.wrapping_add(factor(2 * pair) * factor(2 * pair + 1)));
        let is_ascii = words.iter().fold(0, |all, word| all | word) & 0x8080_8080_8080_8080 == 0;
        (sum, is_ascii)
    }

    /// Returns two bit sets, with a bit for each word: the words whose low half equals `value` under `mask`, and the
    /// words whose low half is zero.
    #[inline(always)]
    fn probe(self, words: &[u64; 8], mask: u32, value: u32) -> (u32, u32) {
        let mut equal = 0;
        let mut zero = 0;
        for (at, word) in words.iter().enumerate() {
            equal |= u32::from(*word as u32 & mask == value) << at;
            zero |= u32::from(*word as u32 == 0) << at;
        }
        (equal, zero)
    }
}

/// Whether `bytes` has the bits of `expected` where `mask` is set. It is [`Cpu::is_like`] for callers outside a
/// [`Work`](super::ops::Work).
#[inline(always)]
pub(crate) fn is_like(bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool {
    let word = |bytes: &[u8; BLOCK], number: usize| u64::from_be_bytes(bytes.as_chunks().0[number]);
    let different = |number| (word(bytes, number) ^ word(expected, number)) & word(mask, number);
    (0..BLOCK / 8).fold(0, |all, number| all | different(number)) == 0
}
