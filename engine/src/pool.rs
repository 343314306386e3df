//! Parallel work on partitions, with progress reported on the calling thread.

use std::num::NonZero;
use std::time::{Duration, Instant};

use crossbeam::channel::{RecvTimeoutError, unbounded};
use parking_lot::Mutex;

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
    let results: Vec<Mutex<Option<T>>> = items.iter().map(|_| Mutex::new(None)).collect();
    run_tasks(items.len(), threads, &mut progress, &|number| {
        let result = work(&items[number]);
        *results[number].lock() = Some(result);
    })?;
    Ok(results.into_iter().map(|result| result.into_inner().expect("every task has run")).collect())
}

/// Runs `task` for each number below `count`. It is not generic, so the pool and the channel are compiled only once.
fn run_tasks(
    count: usize,
    threads: NonZero<usize>,
    progress: &mut dyn FnMut(usize),
    task: &(dyn Fn(usize) + Sync),
) -> Result<(), Error> {
    let pool = pool(threads.min(NonZero::new(count).unwrap_or(NonZero::<usize>::MIN)))?;
    let mut finished = 0;
    pool.in_place_scope_fifo(|scope| {
        let (sender, receiver) = unbounded();
        for number in 0..count {
            let sender = sender.clone();
            scope.spawn_fifo(move |_| {
                task(number);
                // The receiver is gone only if `progress` panicked.
                let _ = sender.send(());
            });
        }
        drop(sender);
        let mut deadline = Instant::now() + PROGRESS_INTERVAL;
        loop {
            match receiver.recv_deadline(deadline) {
                Ok(()) => finished += 1,
                Err(RecvTimeoutError::Timeout) => {
                    progress(finished);
                    deadline = Instant::now() + PROGRESS_INTERVAL;
                }
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
    });
    progress(finished);
    Ok(())
}
