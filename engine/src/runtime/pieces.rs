//! Spreads the work on a large hash table, such as growing it, over the threads that would otherwise wait for it.
//!
//! The thread that holds the table's write lock splits the work into *pieces* with [`Threads::all`]. The others run
//! those pieces from [`read_while_helping`] until they get the read lock.

use std::ops::Range;
use std::time::Duration;

use parking_lot::RwLockReadGuard;
use rayon::prelude::*;

use crate::runtime::pool::is_pool_thread;
use crate::sys::machine::sync::RwLock;

/// The threads that may work on a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Threads {
    One,
    /// The threads of the current rayon pool, which must be one that the engine has started to load a log.
    Pool,
}

impl Threads {
    /// Splits `0..len` into ranges of length `piece_len`, calls `work` with each, and returns whether all calls
    /// returned true. Any waiting thread may run `work`, so it must take no lock that such a thread can hold.
    pub(crate) fn all(
        self,
        len: usize,
        piece_len: usize,
        work: &(dyn Fn(Range<usize>) -> bool + Sync),
    ) -> bool {
        if self == Self::One || len <= piece_len {
            return work(0..len);
        }

        debug_assert!(is_pool_thread(), "the pieces would run on the caller's pool or the global one");
        // Only loads run pieces, so a filter for `redrive::replay` should select these spans.
        let parent_span = tracing::trace_span!(target: "redrive::replay::pieces", "pieces").entered();
        let parent = parent_span.id();
        (0..len.div_ceil(piece_len)).into_par_iter().with_max_len(1).all(|number| {
            let _span =
                tracing::trace_span!(target: "redrive::replay::pieces", parent: parent.clone(), "piece")
                    .entered();
            let start = number * piece_len;
            let end = len.min((number + 1) * piece_len);
            work(start..end)
        })
    }
}

/// Takes a read lock. While it waits, it runs the pieces of work that the lock's writer hands out.
pub(crate) fn read_while_helping<T>(lock: &RwLock<T>, threads: Threads) -> RwLockReadGuard<'_, T> {
    if threads == Threads::One {
        return lock.read();
    }
    lock.try_read().unwrap_or_else(|| {
        debug_assert!(is_pool_thread(), "the wait would run the caller's tasks");
        let _span = tracing::trace_span!(target: "redrive::replay::pieces", "wait").entered();
        loop {
            // Each `yield_now` runs one of the pool's pending tasks. Try the lock when none is left.
            while rayon::yield_now() == Some(rayon::Yield::Executed) {}
            if let Some(guard) = lock.try_read_for(Duration::from_micros(20)) {
                return guard;
            }
        }
    })
}
