//! Detecting that this process is the child of a `fork`.
//!
//! A child shares its parent's descriptors and file locks. It has none of the parent's other threads, so any mutex that
//! those threads held stays locked. A value that the child has inherited must therefore not write, wait or clean up.
//!
//! The C library reports each `fork`. It does not report a raw `clone` system call.
#![expect(unsafe_code, reason = "pthread_atfork and a conditional drop have no safe form")]

use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{fmt, io};

use nix::libc;

/// A number that is higher in a child than in its parent.
static GENERATION: AtomicU32 = AtomicU32::new(0);
static IS_HANDLER_REGISTERED: AtomicBool = AtomicBool::new(false);

/// Why an inherited value refuses a call, and the remedy.
pub(crate) const FORKED: &str = "this process has inherited the open log directory through fork; use it in the parent, or open it after the fork";

extern "C" fn enter_child() {
    GENERATION.fetch_add(1, Ordering::Relaxed);
}

/// The process in which a value was created.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process {
    generation: u32,
}

impl Process {
    pub(crate) fn current() -> Self {
        // A `Once` could be inherited while it is locked. Two threads may both register the handler, which is harmless.
        if !cfg!(miri) && !IS_HANDLER_REGISTERED.load(Ordering::Acquire) {
            // SAFETY: the handler only changes an atomic, which is allowed in the child of a threaded process.
            if unsafe { libc::pthread_atfork(None, None, Some(enter_child)) } == 0 {
                IS_HANDLER_REGISTERED.store(true, Ordering::Release);
            }
        }
        Self { generation: GENERATION.load(Ordering::Relaxed) }
    }

    /// Whether the caller runs in a child of this process. Cost: one load from memory.
    #[inline]
    pub(crate) fn is_forked(self) -> bool {
        self.generation != GENERATION.load(Ordering::Relaxed)
    }

    /// Fails in a child of this process.
    #[inline]
    pub(crate) fn check(self) -> io::Result<()> {
        if self.is_forked() { Err(io::Error::other(FORKED)) } else { Ok(()) }
    }
}

/// A value that is dropped only in the process that created it. A child leaks its copy.
pub(crate) struct ProcessBound<T> {
    value: ManuallyDrop<T>,
    process: Process,
}

impl<T> ProcessBound<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: ManuallyDrop::new(value), process: Process::current() }
    }
}

impl<T> Deref for ProcessBound<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: fmt::Debug> fmt::Debug for ProcessBound<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        if !self.process.is_forked() {
            // SAFETY: nothing else drops or takes the value, and it is not used again.
            unsafe { ManuallyDrop::drop(&mut self.value) }
        }
    }
}
