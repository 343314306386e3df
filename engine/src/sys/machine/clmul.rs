//! Carry-less multiplication of 512-bit vectors, the only operation of the AVX-512 path that needs VPCLMULQDQ.
//!
//! Skylake and Cascade Lake have AVX-512 without that instruction. So that tests can run the path there too, a build
//! with debug assertions emulates it with four 128-bit multiplications. In such a build, no caller of [`multiply_lanes`]
//! may enable the feature `vpclmulqdq`. Other builds have no emulation, and no branch for it.
#![expect(unsafe_code, reason = "instructions that the build's baseline lacks")]

use std::arch::x86_64::{__m128i, __m512i, _mm_clmulepi64_si128, _mm512_clmulepi64_epi128};
use std::mem::transmute;

/// Whether [`multiply_lanes`] is one instruction. If not, the code that uses it runs only on request.
#[inline]
pub(super) fn is_native() -> bool {
    is_x86_feature_detected!("vpclmulqdq")
}

/// Whether [`multiply_lanes`] may be called.
pub(super) fn is_available() -> bool {
    let can_emulate = cfg!(debug_assertions) && is_x86_feature_detected!("pclmulqdq");
    is_x86_feature_detected!("avx512f") && (is_native() || can_emulate)
}

/// In each 128-bit lane, multiplies a half of `a` by a half of `b`. Bit 0 of `HALVES` selects the high half of `a`, and
/// bit 4 that of `b`.
///
/// # Safety
/// [`is_available`] holds.
#[inline(always)]
pub(super) unsafe fn multiply_lanes<const HALVES: i32>(a: __m512i, b: __m512i) -> __m512i {
    // SAFETY: by `is_available`, the CPU has VPCLMULQDQ, or else this build emulates it and the CPU has PCLMULQDQ.
    unsafe {
        if cfg!(debug_assertions) && !is_native() {
            emulated::<HALVES>(a, b)
        } else {
            _mm512_clmulepi64_epi128::<HALVES>(a, b)
        }
    }
}

#[target_feature(enable = "avx512f,pclmulqdq")]
fn emulated<const HALVES: i32>(a: __m512i, b: __m512i) -> __m512i {
    // SAFETY: both types are 128 bytes, and every bit pattern is valid.
    let [a, b] = unsafe { transmute::<[__m512i; 2], [[__m128i; 4]; 2]>([a, b]) };
    let products = [
        _mm_clmulepi64_si128::<HALVES>(a[0], b[0]),
        _mm_clmulepi64_si128::<HALVES>(a[1], b[1]),
        _mm_clmulepi64_si128::<HALVES>(a[2], b[2]),
        _mm_clmulepi64_si128::<HALVES>(a[3], b[3]),
    ];
    // SAFETY: both types are 64 bytes, and every bit pattern is valid.
    unsafe { transmute::<[__m128i; 4], __m512i>(products) }
}
