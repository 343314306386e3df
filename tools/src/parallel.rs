//! Thread pools for commands. Rayon's global pool is never used.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};
use redrive::Error;

use crate::progress::Bar;

/// Returns the value of `--threads`, or the number of available cores.
pub(crate) fn threads_or_cores(threads: Option<NonZero<usize>>) -> NonZero<usize> {
    threads.or_else(|| thread::available_parallelism().ok()).unwrap_or(NonZero::<usize>::MIN)
}

/// Starts a thread pool.
pub(crate) fn pool(threads: NonZero<usize>) -> Result<ThreadPool, Error> {
    let threads = threads.get();
    let builder = ThreadPoolBuilder::new().num_threads(threads).thread_name(|n| format!("redrive-work-{n}"));
    builder.build().map_err(|error| Error::Threads { threads, source: io::Error::other(error) })
}

/// Applies `work` to each item on up to `threads` threads, and returns the results in the order of the items.
pub(crate) fn parallel_map<T: Sync, R: Send>(
    items: &[T],
    threads: NonZero<usize>,
    work: impl Fn(&T) -> R + Sync,
) -> Result<Vec<R>, Error> {
    let Some(len) = NonZero::new(items.len()) else { return Ok(Vec::new()) };
    // One task per item, because partitions differ widely in size.
    Ok(pool(threads.min(len))?.install(|| items.par_iter().with_max_len(1).map(&work).collect()))
}

/// [`parallel_map`] over partitions, with a progress bar.
pub(crate) fn look_at_each<T: Sync, R: Send>(
    partitions: &[T],
    threads: NonZero<usize>,
    shows_progress: bool,
    work: impl Fn(&T) -> R + Sync,
) -> Result<Vec<R>, Error> {
    let (bar, done) = (Bar::new("reading", shows_progress), AtomicUsize::new(0));
    parallel_map(partitions, threads, |partition| {
        let result = work(partition);
        bar.partitions(done.fetch_add(1, Ordering::Relaxed) + 1, partitions.len());
        result
    })
}
