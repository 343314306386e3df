//! Parallel work on partitions, with progress reported on the calling thread.

use std::num::NonZero;
use std::time::{Duration, Instant};

use crossbeam::channel::{RecvTimeoutError, unbounded};

use crate::error::Error;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a private thread pool.
pub fn pool(threads: NonZero<usize>) -> Result<rayon::ThreadPool, Error> {
    let threads = threads.get();
    let builder =
        rayon::ThreadPoolBuilder::new().num_threads(threads).thread_name(|n| format!("redrive-work-{n}"));
    builder.build().map_err(|error| Error::Threads { threads, source: std::io::Error::other(error) })
}

/// Maps `items` on a private pool, starting them in order. `progress` receives the number of finished items,
/// periodically and once at the end.
pub fn parallel_map<'a, I: Sync, T: Send>(
    items: &'a [I],
    threads: NonZero<usize>,
    mut progress: impl FnMut(usize),
    work: impl Fn(&'a I) -> T + Sync,
) -> Result<Vec<T>, Error> {
    let pool = pool(threads.min(NonZero::new(items.len()).unwrap_or(NonZero::<usize>::MIN)))?;
    let mut done = Vec::with_capacity(items.len());
    pool.in_place_scope_fifo(|scope| {
        let (sender, receiver) = unbounded();
        for (number, item) in items.iter().enumerate() {
            let sender = sender.clone();
            let work = &work;
            // The receiver is gone only if `progress` panicked.
            scope.spawn_fifo(move |_| drop(sender.send((number, work(item)))));
        }
        drop(sender);
        let mut deadline = Instant::now() + PROGRESS_INTERVAL;
        loop {
            match receiver.recv_deadline(deadline) {
                Ok(result) => done.push(result),
                Err(RecvTimeoutError::Timeout) => {
                    progress(done.len());
                    deadline = Instant::now() + PROGRESS_INTERVAL;
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
    });
    progress(done.len());
    done.sort_unstable_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, result)| result).collect())
}
