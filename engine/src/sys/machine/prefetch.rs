//! Hints that ask the CPU to load memory before a loop needs it. They never change a result, and never fault.
#![cfg_attr(not(miri), expect(unsafe_code, reason = "the instructions are intrinsics that take pointers"))]

// The values for the parameter of `hint`, which selects the cache that receives the line.
const TO_L1: bool = false;
const TO_L2: bool = true;

/// Prefetches the cache line of `address`.
#[inline(always)]
pub(crate) fn prefetch<T>(address: &T) {
    hint::<TO_L1>(std::ptr::from_ref(address).cast());
}

/// Prefetches the cache line of element `at`, which may be past the end of the slice.
#[inline(always)]
pub(crate) fn prefetch_at<T>(slice: &[T], at: usize) {
    hint::<TO_L1>(slice.as_ptr().wrapping_add(at).cast());
}

/// Like [`prefetch_at`], for a line that will be written. If another core holds the line, this saves a second request
/// for ownership.
#[inline(always)]
pub(crate) fn prefetch_for_write<T>(slice: &[T], at: usize) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: it changes nothing that the program can see, and does not fault. Older x86-64 CPUs take it as a no-op.
    unsafe {
        let address = slice.as_ptr().wrapping_add(at);
        std::arch::asm!("prefetchw [{}]", in(reg) address, options(nostack, preserves_flags, readonly));
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    prefetch_at(slice, at);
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
        hint::<TO_L2>(bytes.as_ptr().wrapping_add(ahead + 64 * line));
    }
}

/// Touches a mapped file ahead of byte `at` to take its page faults early. A prefetch cannot do that, because the CPU
/// drops it for an unmapped page. Call it at least every 64 KiB, which is the least that one fault maps.
#[inline(always)]
pub(crate) fn fault_ahead(bytes: &[u8], at: usize) {
    const FAULT_BYTES: usize = 64 << 10;
    // Touch the same byte for all positions in a 64 KiB block, so that the touch misses the cache at most once.
    let start = bytes.as_ptr().addr();
    let ahead = (start + at + 2 * FAULT_BYTES).next_multiple_of(FAULT_BYTES) - start;
    std::hint::black_box(bytes.get(ahead).copied());
    // Also prefetch the byte that will be touched for the next block.
    prefetch_far(bytes, ahead + FAULT_BYTES, 1);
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
