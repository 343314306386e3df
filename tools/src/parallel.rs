//! Thread pools for commands. Rayon's global pool is never used.

use std::num::NonZero;
use std::thread;

pub(crate) use redrive::internals::pool;

use crate::failure::Failure;
use crate::process::memory::cap_threads;

/// Returns the value of `--threads`, or the number of available cores, as far as the memory bound allows.
pub(crate) fn threads_or_cores(threads: Option<NonZero<usize>>) -> NonZero<usize> {
    cap_threads(threads.or_else(|| thread::available_parallelism().ok()).unwrap_or(NonZero::<usize>::MIN))
}

/// Applies `work` to each item on up to `threads` threads, and returns the results in the order of the items.
pub(crate) fn parallel_map<T: Sync, R: Send>(
    items: &[T],
    threads: NonZero<usize>,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    redrive::internals::map_with_progress(items, threads, |_| {}, work)
}

/// Starts a thread in `scope`. Unlike `Scope::spawn`, it does not panic if the system refuses one.
pub(crate) fn spawn<'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    work: impl FnOnce() + Send + 'scope,
) -> Result<(), Failure> {
    let spawned = thread::Builder::new().spawn_scoped(scope, work);
    spawned.map(drop).map_err(|error| Failure::Input(format!("cannot start a thread: {error}")))
}
