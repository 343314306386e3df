//! The [`Cpu`] operations for x86-64 with AVX-512 and VPCLMULQDQ: Intel servers since Ice Lake, and AMD since Zen 4.
//! They are the vector operations that hot loops are built from, and `ops.rs` specifies each of them.
#![expect(unsafe_code, reason = "instructions that the build's baseline lacks")]

#[cfg(not(miri))]
use std::arch::asm;
use std::arch::x86_64::*;
use std::mem::transmute;
#[cfg(not(miri))]
use std::sync::atomic::AtomicU64;

use super::avx2::Avx2;
use super::loops::Loop;
use super::ops::{BLOCK, Cpu};
use crate::sys::machine::clmul;
use crate::sys::machine::crc::{self, Padded};

/// Proof that the CPU has the features that [`Loop::avx512`] enables, and that [`clmul::is_available`] holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Avx512(());

impl Avx512 {
    pub(super) fn detect() -> Option<Self> {
        let is_supported = Avx2::detect().is_some()
            && is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512dq")
            && is_x86_feature_detected!("avx512vl")
            && clmul::is_available();
        is_supported.then_some(Self(()))
    }
}

#[inline(always)]
fn load(block: &[u8; BLOCK]) -> __m512i {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*block) }
}

#[inline(always)]
fn load_words(words: &[u64; 8]) -> __m512i {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*words) }
}

impl Cpu for Avx512 {
    #[inline(never)]
    fn call<L: Loop, T>(self, _: L, inner: impl FnOnce() -> T) -> T {
        // SAFETY: `detect` found every feature before it created `self`.
        unsafe { L::avx512(inner) }
    }

    #[inline(always)]
    fn crc32c(self, bytes: &[u8]) -> u32 {
        // SAFETY: `self` proves every feature of both kernels.
        unsafe { if bytes.len() < BLOCK { crc::scalar::inlined(bytes) } else { crc::x86::inlined(bytes) } }
    }

    #[inline(always)]
    fn crc32c_padded<const N: usize>(self, messages: [Padded<'_>; N], blocks: usize) -> [u32; N] {
        // SAFETY: `self` proves every feature of the kernel.
        unsafe { crc::x86::padded_each(messages, blocks) }
    }

    #[inline(always)]
    fn is_like(self, bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool {
        // SAFETY: `self` proves AVX-512F.
        unsafe { _mm512_test_epi64_mask(_mm512_xor_si512(load(bytes), load(expected)), load(mask)) == 0 }
    }

    /// Adds the first `len` bytes to a keyed NH hash. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh(self, sum: u128, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u128, bool) {
        // SAFETY: `self` proves AVX-512BW, BMI2 and the multiplication. Every bit pattern is a valid `u128`.
        unsafe {
            let block = _mm512_maskz_mov_epi8(_bzhi_u64(u64::MAX, len.min(BLOCK) as u32), load(block));
            let factors = _mm512_xor_si512(block, load_words(keys));
            // Multiply the two words of each 128-bit lane. Then add the `four` products to `two` sums, and those to
            // `one`.
            let four = clmul::multiply_lanes::<1>(factors, factors);
            let two = _mm256_xor_si256(_mm512_castsi512_si256(four), _mm512_extracti64x4_epi64::<1>(four));
            let one = _mm_xor_si128(_mm256_castsi256_si128(two), _mm256_extracti128_si256::<1>(two));
            (sum ^ transmute::<__m128i, u128>(one), _mm512_movepi8_mask(block) == 0)
        }
    }

    /// A cheaper NH hash of the first `len` bytes, with 32-bit factors. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh32(self, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u64, bool) {
        // SAFETY: `self` proves AVX-512BW and BMI2.
        unsafe {
            let block = _mm512_maskz_mov_epi8(_bzhi_u64(u64::MAX, len.min(BLOCK) as u32), load(block));
            let factors = _mm512_add_epi32(block, load_words(keys));
            let sum = _mm512_reduce_add_epi64(_mm512_mul_epu32(factors, _mm512_srli_epi64::<32>(factors)));
            (sum.cast_unsigned(), _mm512_movepi8_mask(block) == 0)
        }
    }

    #[cfg(not(miri))]
    #[inline(always)]
    fn load_shared(self, words: &[AtomicU64; 8]) -> [u8; BLOCK] {
        #[inline]
        #[target_feature(enable = "avx512f")]
        fn load(words: &[AtomicU64; 8]) -> __m512i {
            let block;
            // SAFETY: this reads the 64 bytes of `words`. x86 does not tear an aligned word of a vector load, so eight
            // relaxed loads could have the same result.
            unsafe {
                asm!("vmovdqu64 {}, [{}]", out(zmm_reg) block, in(reg) words, options(nostack, preserves_flags, readonly))
            };
            block
        }
        // SAFETY: `self` proves AVX-512F. Both types are 64 bytes, and every bit pattern is valid.
        unsafe { transmute::<__m512i, [u8; BLOCK]>(load(words)) }
    }

    #[cfg(not(miri))]
    #[inline(always)]
    fn store_shared(self, words: &[AtomicU64; 8], block: &[u8; BLOCK]) {
        // SAFETY: `self` proves AVX-512F, which includes AVX2.
        unsafe { super::avx2::store_shared(words, block) }
    }

    /// Returns two bit sets, with a bit for each word: the words whose low half equals `value` under `mask`, and the
    /// words whose low half is zero.
    #[inline(always)]
    fn probe(self, words: &[u64; 8], mask: u32, value: u32) -> (u32, u32) {
        let words = load_words(words);
        // SAFETY: `self` proves AVX-512F.
        unsafe {
            let masked = _mm512_and_si512(words, _mm512_set1_epi64(mask.into()));
            let equal = _mm512_cmpeq_epi64_mask(masked, _mm512_set1_epi64(value.into()));
            let zero = _mm512_testn_epi64_mask(words, _mm512_set1_epi64(u32::MAX.into()));
            (equal.into(), zero.into())
        }
    }
}
