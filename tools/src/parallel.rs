//! Thread pools for commands. Rayon's global pool is never used.

use std::num::NonZero;
use std::{io, thread};

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};
use redrive::Error;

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
