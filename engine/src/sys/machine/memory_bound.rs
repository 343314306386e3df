//! A bound on the anonymous memory of the whole process.
//!
//! The kernel enforces it. `RLIMIT_DATA` covers the heap with its free lists, anonymous mappings, thread stacks and the
//! allocations of C libraries, so no code has to account for anything. It counts reserved pages, which are never fewer
//! than the resident ones. Mapped files are not counted, because the kernel can evict them.
//!
//! Rust aborts when an allocation fails. [`BoundedAllocator`] calls a function of the program instead, the *refusal*,
//! which cleans up, explains the failure and exits.
#![expect(unsafe_code, reason = "an allocator and a hook between fork and exec cannot be written without it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The part of the bound for what `RLIMIT_DATA` does not count: the main thread's stack and relocated constants.
const UNCOUNTED_BYTES: u64 = 3 << 20;
/// The part of the bound that only a refusal may use.
const REFUSAL_BYTES: u64 = 1 << 20;

static BOUND: OnceLock<Bound> = OnceLock::new();
/// Whether an allocation has failed at the bound, so that some thread is running the refusal.
static IS_EXHAUSTED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this thread is running the refusal. It is constant and has no destructor, so using it does not allocate.
    static IS_REFUSING: Cell<bool> = const { Cell::new(false) };
}

#[derive(Debug)]
struct Bound {
    /// The soft `RLIMIT_DATA`, in bytes.
    limit: u64,
    /// The limits that the process was started with.
    inherited_soft: u64,
    inherited_hard: u64,
    refuse: fn() -> !,
}

/// Keeps the anonymous memory of this process within `bytes`, from Linux 4.7 on.
///
/// With [`BoundedAllocator`] as the global allocator, the first allocation that does not fit calls `refuse`, which must
/// end the process. `refuse` may allocate a little. Other threads stop at their next allocation with their locks held,
/// so `refuse` must not wait for a lock indefinitely. Anonymous mappings and new threads fail with ordinary errors.
///
/// # Errors
/// The process already has a bound, or may not change its limits.
pub fn bound_memory(bytes: u64, refuse: fn() -> !) -> io::Result<()> {
    let (inherited_soft, inherited_hard) = getrlimit(Resource::RLIMIT_DATA)?;
    // Linux treats a limit of 0 as no limit.
    let limit = bytes.saturating_sub(UNCOUNTED_BYTES + REFUSAL_BYTES).min(inherited_soft).max(1);
    let bound = Bound { limit, inherited_soft, inherited_hard, refuse };
    BOUND.set(bound).map_err(|_| io::ErrorKind::AlreadyExists)?;
    Ok(setrlimit(Resource::RLIMIT_DATA, limit, inherited_hard)?)
}

/// The bytes that can still be reserved within the [bound](bound_memory), if there is one. Costs a read from `/proc`.
pub fn memory_headroom() -> Option<u64> {
    let limit = BOUND.get()?.limit;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    Some(limit.saturating_sub(reserved_bytes(&status).unwrap_or(0)))
}

/// The figure in `/proc/self/status` that `RLIMIT_DATA` limits.
fn reserved_bytes(status: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix("VmData:"))?;
    let kib: u64 = value.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib << 10)
}

/// Keeps a child process from inheriting the [bound](bound_memory).
pub fn lift_memory_bound(command: &mut Command) -> &mut Command {
    let Some(&Bound { inherited_soft, inherited_hard, .. }) = BOUND.get() else { return command };
    let restore = move || Ok(setrlimit(Resource::RLIMIT_DATA, inherited_soft, inherited_hard)?);
    // SAFETY: the hook makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(restore) }
}

/// Reports an allocation that failed outside the global allocator. Returns only if the process has no
/// [bound](bound_memory), or if this thread is already refusing.
#[cold]
pub fn refuse_if_bounded() {
    let Some(bound) = BOUND.get() else { return };
    // Only the first thread that fails runs the refusal.
    let was_exhausted = IS_EXHAUSTED.swap(true, Ordering::Relaxed);
    if was_exhausted {
        return stop_unless_refusing();
    }
    IS_REFUSING.set(true);
    let raised = bound.limit.saturating_add(REFUSAL_BYTES).min(bound.inherited_hard);
    // If this fails, the refusal may still fit in what is left.
    let _ = setrlimit(Resource::RLIMIT_DATA, raised, bound.inherited_hard);
    (bound.refuse)()
}

/// Blocks every thread but the refusing one forever. The others must not use up the refusal's memory, or create files
/// while it deletes them.
#[cold]
fn stop_unless_refusing() {
    while !IS_REFUSING.get() {
        thread::sleep(Duration::from_secs(1));
    }
}

/// The system's allocator, which ends the process in an orderly way at the [bound](bound_memory). It adds two
/// predictable branches to an allocation.
#[derive(Clone, Copy, Debug)]
pub struct BoundedAllocator;

#[inline(always)]
fn checked(allocate: impl FnOnce() -> *mut u8) -> *mut u8 {
    if IS_EXHAUSTED.load(Ordering::Relaxed) {
        stop_unless_refusing();
    }
    let pointer = allocate();
    if pointer.is_null() {
        refuse_if_bounded();
    }
    pointer
}

// SAFETY: each method passes its arguments to `System` and returns the result unchanged. A refusal ends the process
// without unwinding.
unsafe impl GlobalAlloc for BoundedAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's obligations are the same.
        checked(|| unsafe { System.alloc(layout) })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's obligations are the same.
        checked(|| unsafe { System.alloc_zeroed(layout) })
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller's obligations are the same, and `System` made the allocation.
        checked(|| unsafe { System.realloc(pointer, layout, new_size) })
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller's obligations are the same, and `System` made the allocation.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_memory_is_read_from_the_process_status() {
        assert_eq!(reserved_bytes("RssAnon:\t  4 kB\nVmData:\t    2048 kB\nVmStk:\t132 kB\n"), Some(2 << 20));
        assert_eq!(reserved_bytes("Name:\tredrive\n"), None);
    }
}
