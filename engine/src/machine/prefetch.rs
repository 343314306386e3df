//! Prefetch hints. They affect only timing.
#![cfg_attr(not(miri), expect(unsafe_code, reason = "the instructions are intrinsics that take pointers"))]

/// Prefetches the cache line of `place`.
#[inline(always)]
pub(crate) fn prefetch<T>(place: &T) {
    hint(std::ptr::from_ref(place).cast());
}

/// Prefetches the cache line of element `at`, which may be past the end of the slice.
#[inline(always)]
pub(crate) fn prefetch_at<T>(slice: &[T], at: usize) {
    hint(slice.as_ptr().wrapping_add(at).cast());
}

/// Prefetches four cache lines from byte `ahead`.
#[inline(always)]
pub(crate) fn prefetch_ahead(bytes: &[u8], ahead: usize) {
    for line in 0..4 {
        prefetch_at(bytes, ahead + 64 * line);
    }
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline(always)]
fn hint(place: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: prefetching reads nothing the program can see and does not fault, whatever the address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(place.cast()) };
}

#[cfg(all(target_arch = "aarch64", not(miri)))]
#[inline(always)]
fn hint(place: *const u8) {
    // SAFETY: as above; the instruction touches no register and no memory that the program can see.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) place, options(nostack, preserves_flags, readonly));
    }
}

#[cfg(any(miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
#[inline(always)]
fn hint(_: *const u8) {}
