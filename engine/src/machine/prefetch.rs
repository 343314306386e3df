//! Prefetch hints. They affect only timing.
#![cfg_attr(not(miri), expect(unsafe_code, reason = "the instructions are intrinsics that take pointers"))]

/// Prefetches the cache line of `address`.
#[inline(always)]
pub(crate) fn prefetch<T>(address: &T) {
    hint::<false>(std::ptr::from_ref(address).cast());
}

/// Prefetches the cache line of element `at`, which may be past the end of the slice.
#[inline(always)]
pub(crate) fn prefetch_at<T>(slice: &[T], at: usize) {
    hint::<false>(slice.as_ptr().wrapping_add(at).cast());
}

/// Prefetches four cache lines from byte `ahead`.
#[inline(always)]
pub(crate) fn prefetch_ahead(bytes: &[u8], ahead: usize) {
    for line in 0..4 {
        prefetch_at(bytes, ahead + 64 * line);
    }
}

/// Prefetches `lines` cache lines from byte `ahead` into the L2 cache only, so that they evict nothing in use.
#[inline(always)]
pub(crate) fn prefetch_far(bytes: &[u8], ahead: usize, lines: usize) {
    for line in 0..lines {
        hint::<true>(bytes.as_ptr().wrapping_add(ahead + 64 * line));
    }
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline(always)]
fn hint<const L2: bool>(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _MM_HINT_T1, _mm_prefetch};
    // SAFETY: prefetching reads nothing the program can see and does not fault, whatever the address.
    unsafe {
        if L2 {
            _mm_prefetch::<_MM_HINT_T1>(address.cast())
        } else {
            _mm_prefetch::<_MM_HINT_T0>(address.cast())
        }
    }
}

#[cfg(all(target_arch = "aarch64", not(miri)))]
#[inline(always)]
fn hint<const L2: bool>(address: *const u8) {
    use std::arch::asm;
    // SAFETY: as above; the instruction touches no register and no memory that the program can see.
    unsafe {
        if L2 {
            asm!("prfm pldl2keep, [{0}]", in(reg) address, options(nostack, preserves_flags, readonly));
        } else {
            asm!("prfm pldl1keep, [{0}]", in(reg) address, options(nostack, preserves_flags, readonly));
        }
    }
}

#[cfg(any(miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
#[inline(always)]
fn hint<const L2: bool>(_: *const u8) {}
