//! Locks, atomics and other shared cells at which the simulation can switch threads. The simulation is a test that runs
//! the engine's threads one at a time, in an order that a seed decides.
//!
//! Each type wraps the standard or `parking_lot` type of the same name, and dereferences to it. With debug assertions,
//! each dereference first calls the simulation's hook, if one is set. Without them, the wrapper compiles to the plain
//! type. Releasing a lock needs no hook, because other threads cannot observe a thread's progress between two uses of
//! shared state.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{self, Ordering};

use arc_swap::{ArcSwapAny, RefCnt};

pub(crate) type ArcSwap<T> = Preemptible<arc_swap::ArcSwap<T>>;
pub(crate) type ArcSwapOption<T> = Preemptible<arc_swap::ArcSwapOption<T>>;
pub(crate) type Condvar = Preemptible<parking_lot::Condvar>;
pub(crate) type Event = Preemptible<event_listener::Event>;
pub(crate) type Mutex<T> = Preemptible<parking_lot::Mutex<T>>;
pub(crate) type OnceLock<T> = Preemptible<std::sync::OnceLock<T>>;
pub(crate) type PoisoningMutex<T> = Preemptible<std::sync::Mutex<T>>;
pub(crate) type RecursiveRwLock<T> = Preemptible<parking_lot::RecursiveRwLock<T>>;
pub(crate) type ReentrantMutex<T> = Preemptible<parking_lot::ReentrantMutex<T>>;
pub(crate) type RwLock<T> = Preemptible<parking_lot::RwLock<T>>;
pub(crate) type SegQueue<T> = Preemptible<crossbeam::queue::SegQueue<T>>;

static HOOK: std::sync::OnceLock<fn(&'static Location<'static>)> = std::sync::OnceLock::new();

/// Makes every thread call `hook` with its source location before it uses shared state.
///
/// Only the first call has an effect, and only with debug assertions.
pub fn set_preemption_hook(hook: fn(&'static Location<'static>)) {
    let _ = HOOK.set(hook);
}

#[track_caller]
#[inline(never)]
fn call_hook() {
    if let Some(hook) = HOOK.get() {
        hook(Location::caller());
    }
}

/// Shared state whose every use is a preemption point.
#[derive(Clone, Default)]
#[repr(transparent)]
pub(crate) struct Preemptible<T>(pub(crate) T);

impl<T> Deref for Preemptible<T> {
    type Target = T;

    #[inline(always)]
    #[cfg_attr(debug_assertions, track_caller)]
    fn deref(&self) -> &T {
        if cfg!(debug_assertions) {
            call_hook();
        }
        &self.0
    }
}

impl<T> DerefMut for Preemptible<T> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for Preemptible<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! atomics {
    ($($name:ident($value:ty)),*) => {$(
        pub(crate) type $name = Preemptible<atomic::$name>;

        #[allow(dead_code, reason = "not every width needs every method")]
        impl $name {
            #[inline]
            pub(crate) const fn new(value: $value) -> Self {
                Self(atomic::$name::new(value))
            }

            /// Puts the preemption point after the evaluation of `value`. Through `Deref` it would come before, and the
            /// simulation could never switch threads between the two accesses of `count.store(count.load() + 1)`.
            #[inline(always)]
            #[cfg_attr(debug_assertions, track_caller)]
            pub(crate) fn store(&self, value: $value, order: Ordering) {
                self.deref().store(value, order);
            }
        }

        impl From<$value> for $name {
            fn from(value: $value) -> Self {
                Self::new(value)
            }
        }
    )*};
}

atomics!(AtomicBool(bool), AtomicI32(i32), AtomicI64(i64));
atomics!(AtomicU8(u8), AtomicU32(u32), AtomicU64(u64), AtomicUsize(usize));

impl<T: RefCnt> Preemptible<ArcSwapAny<T>> {
    pub(crate) fn new(value: T) -> Self {
        Self(ArcSwapAny::new(value))
    }

    /// Puts the preemption point after the evaluation of `value`, like the `store` of an atomic.
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn store(&self, value: T) {
        self.deref().store(value);
    }
}

impl<T> ArcSwap<T> {
    pub(crate) fn from_pointee(value: T) -> Self {
        Self::new(Arc::new(value))
    }
}

impl<T> ArcSwapOption<T> {
    pub(crate) fn empty() -> Self {
        Self::new(None)
    }
}

impl Condvar {
    pub(crate) fn new() -> Self {
        Self::default()
    }
}

impl Event {
    #[inline]
    pub(crate) fn new() -> Self {
        Self::default()
    }
}

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

impl<T> From<T> for Mutex<T> {
    fn from(value: T) -> Self {
        Self::new(value)
    }
}

impl<T> OnceLock<T> {
    pub(crate) const fn new() -> Self {
        Self(std::sync::OnceLock::new())
    }
}

impl<T> PoisoningMutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }
}

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

impl<T> SegQueue<T> {
    pub(crate) fn new() -> Self {
        Self::default()
    }
}
