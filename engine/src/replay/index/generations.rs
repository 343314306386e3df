//! Relocating entries under concurrent readers.
//!
//! An entry is an address, and a generation resolves addresses. Relocation has three steps:
//!
//! | | published generation | entries |
//! |---|---|---|
//! | 1 | resolves old and new addresses | old |
//! | 2 | | moved by compare-and-swap, unless superseded |
//! | 3 | resolves new addresses only | new |
//!
//! So a generation that was current throughout a read resolves every entry that the read saw. The reader can keep it
//! without blocking the writer. When its last reference is dropped, its resources are freed and its addresses can be
//! reused.
//!
//! A loom test compiles this file again and explores its interleavings.

use super::primitives::{Arc, ArcSwap, AtomicU64, Ordering, fence};

/// Holds the current generation.
#[derive(Debug)]
pub(crate) struct Generations<G> {
    current: ArcSwap<G>,
}

impl<G> Generations<G> {
    pub(crate) fn new(first: G) -> Self {
        Self { current: ArcSwap::from_pointee(first) }
    }

    /// The current generation.
    pub(crate) fn current(&self) -> Arc<G> {
        self.current.load_full()
    }

    /// Returns the result of `load` and the generation that it is valid for. `load` may find entries that its generation
    /// resolves wrongly or not at all; it is then called again.
    pub(crate) fn read<T>(&self, mut load: impl FnMut(&G) -> T) -> (Arc<G>, T) {
        let mut generation = self.current();
        loop {
            let loaded = load(&generation);
            // A reader that saw a moved entry also sees the generation published before the move.
            fence(Ordering::Acquire);
            let now = self.current();
            if Arc::ptr_eq(&now, &generation) {
                return (generation, loaded);
            }
            generation = now;
        }
    }

    /// Switches to `next`. `both` resolves the current and the next addresses, and `move_all` must [`renew`] every
    /// entry. Only one thread may call this at a time.
    pub(crate) fn advance(&self, both: G, next: G, move_all: impl FnOnce(&G)) {
        let both = Arc::new(both);
        self.current.store(Arc::clone(&both));
        move_all(&both);
        self.current.store(Arc::new(next));
    }
}

/// Atomically replaces an entry with `next(entry)`, and retries if it changes concurrently.
pub(crate) fn renew(entry: &AtomicU64, next: impl Fn(u64) -> u64) {
    let mut old = entry.load(Ordering::Acquire);
    loop {
        let new = next(old);
        if new == old {
            return;
        }
        match entry.compare_exchange_weak(old, new, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => return,
            Err(now) => old = now,
        }
    }
}
