//! The [`Cpu`] operations for x86-64 with AVX2: Intel since Haswell, and AMD since Zen. They are the vector operations
//! that hot loops are built from, and `ops.rs` specifies each of them.
#![expect(unsafe_code, reason = "instructions that the build's baseline lacks")]

#[cfg(not(miri))]
use std::arch::asm;
use std::arch::x86_64::*;
use std::mem::transmute;
#[cfg(not(miri))]
use std::sync::atomic::AtomicU64;

use super::loops::Loop;
use super::ops::{BLOCK, Cpu, prefix_mask};
use crate::sys::machine::crc::{self, Padded};

/// Proof that the CPU has the features that [`Loop::avx2`] enables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Avx2(());

impl Avx2 {
    pub(super) fn detect() -> Option<Self> {
        let is_supported = is_x86_feature_detected!("avx2")
            && is_x86_feature_detected!("pclmulqdq")
            && is_x86_feature_detected!("sse4.2")
            && is_x86_feature_detected!("popcnt")
            && is_x86_feature_detected!("lzcnt")
            && is_x86_feature_detected!("movbe")
            && is_x86_feature_detected!("bmi1")
            && is_x86_feature_detected!("bmi2");
        is_supported.then_some(Self(()))
    }
}

#[inline(always)]
fn load(block: &[u8; BLOCK]) -> [__m256i; 2] {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*block) }
}

#[inline(always)]
fn load_words(words: &[u64; 8]) -> [__m256i; 2] {
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute(*words) }
}

/// Writes a block into eight atomic words with two vector stores. The AVX-512 path uses it too.
#[cfg(not(miri))]
#[inline]
#[target_feature(enable = "avx2")]
pub(super) fn store_shared(words: &[AtomicU64; 8], block: &[u8; BLOCK]) {
    let [low, high] = load(block);
    // SAFETY: this writes the 64 bytes of `words`, which are atomics. x86 does not tear an aligned word of a vector
    // store, so eight relaxed stores could have the same effect.
    unsafe {
        asm!("vmovdqu [{2}], {0}", "vmovdqu [{2} + 32], {1}", in(ymm_reg) low, in(ymm_reg) high, in(reg) words, options(nostack, preserves_flags));
    }
}

impl Cpu for Avx2 {
    #[inline(never)]
    fn call<L: Loop, T>(self, _: L, inner: impl FnOnce() -> T) -> T {
        // SAFETY: `detect` found every feature before it created `self`.
        unsafe { L::avx2(inner) }
    }

    #[inline(always)]
    fn crc32c(self, bytes: &[u8]) -> u32 {
        // SAFETY: `self` proves SSE4.2.
        unsafe { crc::scalar::inlined(bytes) }
    }

    #[inline(always)]
    fn crc32c_padded<const N: usize>(self, messages: [Padded<'_>; N], blocks: usize) -> [u32; N] {
        // SAFETY: `self` proves SSE4.2.
        unsafe { crc::scalar::padded_each(messages, blocks) }
    }

    #[inline(always)]
    fn is_like(self, bytes: &[u8; BLOCK], expected: &[u8; BLOCK], mask: &[u8; BLOCK]) -> bool {
        let bytes = load(bytes);
        let expected = load(expected);
        let mask = load(mask);
        // SAFETY: `self` proves AVX2.
        unsafe {
            let low = _mm256_and_si256(_mm256_xor_si256(bytes[0], expected[0]), mask[0]);
            let high = _mm256_and_si256(_mm256_xor_si256(bytes[1], expected[1]), mask[1]);
            let different = _mm256_or_si256(low, high);
            _mm256_testz_si256(different, different) != 0
        }
    }

    /// Adds the first `len` bytes to a keyed NH hash. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh(self, sum: u128, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u128, bool) {
        let block = load(block);
        let mask = load(prefix_mask(len));
        let keys = load_words(keys);
        // SAFETY: `self` proves AVX2 and PCLMULQDQ. Every bit pattern of the result is a valid `u128`.
        unsafe {
            let low = _mm256_and_si256(block[0], mask[0]);
            let high = _mm256_and_si256(block[1], mask[1]);
            let is_ascii = _mm256_movemask_epi8(_mm256_or_si256(low, high)) == 0;
            let low = _mm256_xor_si256(low, keys[0]);
            let high = _mm256_xor_si256(high, keys[1]);
            let a = _mm256_castsi256_si128(low);
            let b = _mm256_extracti128_si256::<1>(low);
            let c = _mm256_castsi256_si128(high);
            let d = _mm256_extracti128_si256::<1>(high);
            let products = _mm_xor_si128(
                _mm_xor_si128(_mm_clmulepi64_si128::<1>(a, a), _mm_clmulepi64_si128::<1>(b, b)),
                _mm_xor_si128(_mm_clmulepi64_si128::<1>(c, c), _mm_clmulepi64_si128::<1>(d, d)),
            );
            (sum ^ transmute::<__m128i, u128>(products), is_ascii)
        }
    }

    /// A cheaper NH hash of the first `len` bytes, with 32-bit factors. Also returns whether those bytes are ASCII.
    #[inline(always)]
    fn nh32(self, block: &[u8; BLOCK], len: usize, keys: &[u64; 8]) -> (u64, bool) {
        let block = load(block);
        let mask = load(prefix_mask(len));
        let keys = load_words(keys);
        // SAFETY: `self` proves AVX2.
        unsafe {
            let low = _mm256_and_si256(block[0], mask[0]);
            let high = _mm256_and_si256(block[1], mask[1]);
            let is_ascii = _mm256_movemask_epi8(_mm256_or_si256(low, high)) == 0;
            let low = _mm256_add_epi32(low, keys[0]);
            let high = _mm256_add_epi32(high, keys[1]);
            // `four` holds four partial sums, which are then added to `two`, and finally to one.
            let four = _mm256_add_epi64(
                _mm256_mul_epu32(low, _mm256_srli_epi64::<32>(low)),
                _mm256_mul_epu32(high, _mm256_srli_epi64::<32>(high)),
            );
            let two = _mm_add_epi64(_mm256_castsi256_si128(four), _mm256_extracti128_si256::<1>(four));
            (_mm_cvtsi128_si64(_mm_add_epi64(two, _mm_unpackhi_epi64(two, two))).cast_unsigned(), is_ascii)
        }
    }

    #[cfg(not(miri))]
    #[inline(always)]
    fn load_shared(self, words: &[AtomicU64; 8]) -> [u8; BLOCK] {
        #[inline]
        #[target_feature(enable = "avx2")]
        fn load(words: &[AtomicU64; 8]) -> [__m256i; 2] {
            let (low, high);
            // SAFETY: this reads the 64 bytes of `words`. x86 does not tear an aligned word of a vector load, so eight
            // relaxed loads could have the same result.
            unsafe {
                asm!("vmovdqu {0}, [{2}]", "vmovdqu {1}, [{2} + 32]", out(ymm_reg) low, out(ymm_reg) high, in(reg) words, options(nostack, preserves_flags, readonly));
            }
            [low, high]
        }
        // SAFETY: `self` proves AVX2. Both types are 64 bytes, and every bit pattern is valid.
        unsafe { transmute::<[__m256i; 2], [u8; BLOCK]>(load(words)) }
    }

    #[cfg(not(miri))]
    #[inline(always)]
    fn store_shared(self, words: &[AtomicU64; 8], block: &[u8; BLOCK]) {
        // SAFETY: `self` proves AVX2.
        unsafe { store_shared(words, block) }
    }

    /// Returns two bit sets, with a bit for each word: the words whose low half equals `value` under `mask`, and the
    /// words whose low half is zero.
    #[inline(always)]
    fn probe(self, words: &[u64; 8], mask: u32, value: u32) -> (u32, u32) {
        let [low, high] = load_words(words);
        // SAFETY: `self` proves AVX2.
        unsafe {
            // The shuffle gathers the low halves in the order 0 1 4 5 2 3 6 7, and the permutation sorts them.
            let halves = _mm256_shuffle_ps::<0x88>(_mm256_castsi256_ps(low), _mm256_castsi256_ps(high));
            let halves = _mm256_permute4x64_epi64::<0xd8>(_mm256_castps_si256(halves));
            let masked = _mm256_and_si256(halves, _mm256_set1_epi32(mask.cast_signed()));
            let equal = _mm256_cmpeq_epi32(masked, _mm256_set1_epi32(value.cast_signed()));
            let zero = _mm256_cmpeq_epi32(halves, _mm256_setzero_si256());
            (
                _mm256_movemask_ps(_mm256_castsi256_ps(equal)).cast_unsigned(),
                _mm256_movemask_ps(_mm256_castsi256_ps(zero)).cast_unsigned(),
            )
        }
    }
}
