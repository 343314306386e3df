//! The [`Cpu`] operations for AArch64 with the CRC and PMULL extensions. They are the vector operations that hot loops
//! are built from, and `ops.rs` specifies each of them.
#![expect(unsafe_code, reason = "instructions that the build's baseline lacks")]

use std::arch::aarch64::*;
use std::arch::is_aarch64_feature_detected;
use std::mem::transmute;

use super::loops::Loop;
use super::ops::{BLOCK, Cpu, prefix_mask};
use crate::sys::machine::crc::{self, Padded};

/// Proof that the CPU has the features that [`Loop::neon`] enables. Rust's `aes` feature includes PMULL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Neon(());

impl Neon {
    pub(super) fn detect() -> Option<Self> {
        (is_aarch64_feature_detected!("crc") && is_aarch64_feature_detected!("aes")).then_some(Self(()))
    }
}

#[inline(always)]
fn load(block: &[u8; BLOCK]) -> [uint8x16_t; 4] {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*block) }
}

#[inline(always)]
fn load_words(words: &[u64; 8]) -> [uint32x4_t; 4] {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*words) }
}

/// The carry-less product of a vector's two halves. It is a separate function because the intrinsic can only be inlined
/// into a function that enables its feature.
#[inline]
#[target_feature(enable = "neon,aes")]
fn multiply_halves(pair: uint64x2_t) -> u128 {
    vmull_p64(vgetq_lane_u64::<0>(pair), vgetq_lane_u64::<1>(pair))
}

impl Cpu for Neon {
    #[inline(never)]
    fn call<L: Loop, T>(self, _: L, inner: impl FnOnce() -> T) -> T {
        // SAFETY: `detect` found both extensions before it created `self`, and NEON is part of the baseline.
        unsafe { L::neon(inner) }
    }

    #[inline(always)]
    fn crc32c(self, bytes: &[u8]) -> u32 {
        // SAFETY: `self` proves the CRC extension.
        unsafe { crc::scalar::inlined(bytes) }
    }

    #[inline(always)]
    fn crc32c_padded<const N: usize>(self, messages: [Padded<'_>; N], blocks: usize) -> [u32; N] {
        // SAFETY: `self` proves the CRC extension.
        unsafe { crc::scalar::padded_each(messages, blocks) }
    }

    #[inline(always)]
    fn is_like(self, bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool {
        let bytes = load(bytes);
        let expected = load(expected);
        let mask = load(mask);
        // SAFETY: NEON is part of the baseline.
        unsafe {
            let mut different = vdupq_n_u8(0);
            for at in 0..4 {
                different = vorrq_u8(different, vandq_u8(veorq_u8(bytes[at], expected[at]), mask[at]));
            }
            vmaxvq_u32(vreinterpretq_u32_u8(different)) == 0
        }
    }

    /// Adds the first `len` bytes to a keyed NH hash. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh(self, mut sum: u128, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u128, bool) {
        let block = load(block);
        let mask = load(prefix_mask(len));
        let keys = load_words(keys);
        // SAFETY: `self` proves PMULL.
        unsafe {
            let mut all_bits = vdupq_n_u8(0);
            for at in 0..4 {
                let bytes = vandq_u8(block[at], mask[at]);
                let pair = veorq_u64(vreinterpretq_u64_u8(bytes), vreinterpretq_u64_u32(keys[at]));
                sum ^= multiply_halves(pair);
                all_bits = vorrq_u8(all_bits, bytes);
            }
            (sum, vmaxvq_u8(all_bits) < 0x80)
        }
    }

    /// A cheaper NH hash of the first `len` bytes, with 32-bit factors. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh32(self, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u64, bool) {
        let block = load(block);
        let mask = load(prefix_mask(len));
        let keys = load_words(keys);
        // SAFETY: NEON is part of the baseline.
        unsafe {
            let mut sums = vdupq_n_u64(0);
            let mut all_bits = vdupq_n_u8(0);
            for at in 0..4 {
                let bytes = vandq_u8(block[at], mask[at]);
                let factors = vreinterpretq_u64_u32(vaddq_u32(vreinterpretq_u32_u8(bytes), keys[at]));
                sums = vmlal_u32(sums, vmovn_u64(factors), vshrn_n_u64::<32>(factors));
                all_bits = vorrq_u8(all_bits, bytes);
            }
            (vaddvq_u64(sums), vmaxvq_u8(all_bits) < 0x80)
        }
    }

    /// Returns two bit sets, with a bit for each word: the words whose low half equals `value` under `mask`, and the
    /// words whose low half is zero.
    #[inline(always)]
    fn probe(self, words: &[u64; 8], mask: u32, value: u32) -> (u32, u32) {
        let words = load_words(words);
        // SAFETY: NEON is part of the baseline. Every bit pattern is a valid vector.
        unsafe {
            // NEON has no movemask. Instead, a lane that matches keeps its own bit: one of bits 0 to 7 if it is equal,
            // and one of bits 8 to 15 if it is zero. One horizontal sum then gathers all these bits.
            let bits = transmute::<[u32; 8], [uint32x4_t; 2]>([1, 2, 4, 8, 16, 32, 64, 128]);
            let mut sets = vdupq_n_u32(0);
            for (at, bits) in bits.into_iter().enumerate() {
                let halves = vuzp1q_u32(words[2 * at], words[2 * at + 1]);
                let equal = vceqq_u32(vandq_u32(halves, vdupq_n_u32(mask)), vdupq_n_u32(value));
                sets = vorrq_u32(sets, vandq_u32(equal, bits));
                sets = vorrq_u32(sets, vandq_u32(vceqzq_u32(halves), vshlq_n_u32::<8>(bits)));
            }
            let sets = vaddvq_u32(sets);
            (sets & 0xff, sets >> 8)
        }
    }
}
