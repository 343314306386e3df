//! The threads of a load. They all end before the load returns.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use parking_lot::Mutex;
use rayon::{ThreadBuilder, ThreadPool, ThreadPoolBuilder};

use crate::error::Error;

/// Calls `run` with a pool whose threads end before this returns.
pub(super) fn with_pool<T>(threads: usize, run: impl FnOnce(&ThreadPool) -> T) -> Result<T, Error> {
    ThreadPoolBuilder::new()
        .num_threads(threads)
        .thread_name(|number| format!("redrive-load-{number}"))
        .build_scoped(ThreadBuilder::run, run)
        .map_err(|error| Error::Threads { threads, source: std::io::Error::other(error) })
}

/// Maps items in order, on this thread and on up to `threads - 1` others. It does not wait for those to start.
pub(super) fn map_on_threads<T: Sync, U: Send>(
    items: &[T],
    threads: usize,
    map: impl Fn(&T) -> U + Sync,
) -> Vec<U> {
    let next = AtomicUsize::new(0);
    let mapped = Mutex::new(Vec::with_capacity(items.len()));
    let work = || {
        while let number = next.fetch_add(1, Ordering::Relaxed)
            && let Some(item) = items.get(number)
        {
            let item = map(item);
            mapped.lock().push((number, item));
        }
    };
    thread::scope(|scope| {
        // The others do the work of one that cannot start.
        (1..threads)
            .for_each(|_| drop(thread::Builder::new().name("redrive-list".into()).spawn_scoped(scope, work)));
        work();
    });
    let mut mapped = mapped.into_inner();
    mapped.sort_unstable_by_key(|(number, _)| *number);
    mapped.into_iter().map(|(_, item)| item).collect()
}
