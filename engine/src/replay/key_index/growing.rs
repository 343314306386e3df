//! Grows an index while several threads fill it.
//!
//! The threads insert under a read lock, with atomics. A thread that finds the index full takes the write lock to grow
//! it, and the others help with that instead of queueing for the lock. A thread that is alone inserts under the write
//! lock, without atomics.

use parking_lot::RwLockReadGuard;

use crate::format::error::Error;
use crate::runtime::pieces::{Threads, read_while_helping};
use crate::sys::machine::sync::{Mutex, RwLock};

/// An index that can grow.
pub(crate) trait Growable {
    /// A number that changes whenever the table or the arena grows.
    fn size(&self) -> usize;
}

/// How a thread may insert.
pub(crate) enum InsertAccess<'a, I> {
    Exclusive(&'a mut I),
    Shared(&'a I),
}

/// An index behind the lock that growing it needs.
#[derive(Debug)]
pub(crate) struct Growing<I> {
    index: RwLock<I>,
    threads: Threads,
    /// Held by the thread that is about to change the index.
    changing: Mutex<()>,
}

impl<I: Growable> Growing<I> {
    pub(crate) fn new(index: I, threads: Threads) -> Self {
        Self { index: RwLock::new(index), threads, changing: Mutex::new(()) }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, I> {
        read_while_helping(&self.index, self.threads)
    }

    /// Applies all candidates. `apply` returns how many it has applied before the index was full, and `grow` then makes
    /// space for the rest. `is_alone` is a hint that no other thread is inserting.
    pub(crate) fn apply_all<C>(
        &self,
        mut candidates: &[C],
        is_alone: bool,
        mut apply: impl FnMut(InsertAccess<'_, I>, &[C]) -> Result<usize, Error>,
        grow: impl Fn(&mut I) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while !candidates.is_empty() {
            let (applied, size_when_applied) = if is_alone {
                let mut index = self.index.write();
                (apply(InsertAccess::Exclusive(&mut index), candidates)?, index.size())
            } else {
                let index = self.read();
                (apply(InsertAccess::Shared(&index), candidates)?, index.size())
            };

            candidates = &candidates[applied..];
            if !candidates.is_empty() {
                // The index is full. Grow it, unless another thread has done so since the lock was released.
                self.change(|index| if index.size() == size_when_applied { grow(index) } else { Ok(()) })?;
            }
        }
        Ok(())
    }

    /// Changes the index under the write lock. Does nothing if another thread is about to change it, so callers must
    /// check again.
    pub(crate) fn change(&self, change: impl FnOnce(&mut I) -> Result<(), Error>) -> Result<(), Error> {
        let Some(_changing) = self.changing.try_lock() else {
            std::thread::yield_now();
            return Ok(());
        };
        let mut index = tracing::trace_span!("wait").in_scope(|| self.index.write());
        tracing::trace_span!("grow").in_scope(|| change(&mut index))
    }

    pub(crate) fn into_inner(self) -> I {
        self.index.into_inner()
    }
}
