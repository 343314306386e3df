//! The threads of a load. They all end before the load returns.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use rayon::{ThreadBuilder, ThreadPool, ThreadPoolBuilder};

use crate::error::Error;
use crate::machine::sync::Mutex;

/// Calls `run` with a pool whose threads end before this returns.
pub(super) fn with_pool(
    threads: usize,
    run: &mut dyn FnMut(&ThreadPool) -> Result<(), Error>,
) -> Result<(), Error> {
    ThreadPoolBuilder::new()
        .num_threads(threads)
        .thread_name(|number| format!("redrive-load-{number}"))
        .build_scoped(ThreadBuilder::run, run)
        .map_err(|error| Error::Threads { threads, source: std::io::Error::other(error) })?
}

/// Calls `work` with each number below `count`, on the threads of a pool.
pub(super) fn for_each_on_pool(pool: &ThreadPool, count: usize, work: &(dyn Fn(usize) + Sync)) {
    let take_turns = numbers_below(count, work);
    pool.broadcast(|_| take_turns());
}

/// Maps items in order, on this thread and on up to `threads - 1` others.
///
/// Unlike a pool, it neither waits for those to start nor needs them, so it suits work of less than a millisecond.
pub(super) fn map_on_threads<T: Sync, U: Send>(
    items: &[T],
    threads: usize,
    map: impl Fn(&T) -> U + Sync,
) -> Vec<U> {
    let slots: Vec<Mutex<Option<U>>> = items.iter().map(|_| Mutex::new(None)).collect();
    for_each_on_threads(threads, items.len(), &|number| {
        let mapped = map(&items[number]);
        *slots[number].lock() = Some(mapped);
    });
    slots.into_iter().filter_map(Mutex::into_inner).collect()
}

fn for_each_on_threads(threads: usize, count: usize, work: &(dyn Fn(usize) + Sync)) {
    let take_turns = numbers_below(count, work);
    thread::scope(|scope| {
        for _ in 1..threads {
            // The others do the work of one that cannot start.
            let _ = thread::Builder::new().name("redrive-list".into()).spawn_scoped(scope, &take_turns);
        }
        take_turns();
    });
}

/// A loop for any number of threads, which together call `work` once with each number below `count`.
fn numbers_below(count: usize, work: &(dyn Fn(usize) + Sync)) -> impl Fn() + Sync {
    let next = AtomicUsize::new(0);
    move || {
        while let number = next.fetch_add(1, Ordering::Relaxed)
            && number < count
        {
            work(number);
        }
    }
}
