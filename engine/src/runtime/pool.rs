//! Parallel work, on threads that end before the call returns.
//!
//! The caller may itself be a thread in the application's rayon pool. Whenever such a thread waits inside rayon, it
//! runs that pool's other tasks. One of those tasks may need a lock that the engine holds for the caller, which would
//! deadlock. So no function here lets the calling thread enter rayon, and the engine never uses the global pool.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam::channel::{RecvTimeoutError, unbounded};
use rayon::{ThreadBuilder, ThreadPool, ThreadPoolBuilder};

use crate::format::error::Error;
use crate::sys::io::FileCache;
use crate::sys::machine::sync::Mutex;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The stack of the thread that starts a rayon pool and waits for it.
const WAITING_STACK_BYTES: usize = 128 << 10;
/// The start of the name of each thread in a pool of [`run_on_pool`].
const POOL_THREAD_PREFIX: &str = "redrive-load-";
/// The threads for work that mostly waits for syncs. A disk serves many syncs at once, so there may be more than cores.
const SYNC_THREADS: usize = 32;
/// The descriptors that each of those threads must find free. Closing a log, for example, opens five files at once.
const DESCRIPTORS_PER_SYNC_THREAD: usize = 16;

/// The threads for work that mostly waits for syncs, where `threads` are configured for work that computes. One thread
/// stays one, so that a caller can still ask for a fixed order.
pub(crate) fn threads_for_syncs(threads: usize) -> usize {
    if threads <= 1 {
        return 1;
    }
    // The logs keep up to half of the process's descriptors, which leaves as many for these threads.
    let affordable = FileCache::default_limit().get() / DESCRIPTORS_PER_SYNC_THREAD;
    threads.max(SYNC_THREADS.min(affordable))
}

/// Starts a rayon pool for one of the command-line programs.
pub fn pool(threads: NonZero<usize>) -> Result<ThreadPool, Error> {
    let threads = threads.get();
    let builder = ThreadPoolBuilder::new().num_threads(threads).thread_name(|n| format!("redrive-work-{n}"));
    builder.build().map_err(|error| Error::Threads { threads, source: io::Error::other(error) })
}

/// Runs `work` inside a new rayon pool, and `on_caller` on this thread at the same time. If the pool cannot start,
/// `work` is dropped without being called.
pub(crate) fn run_on_pool(
    threads: usize,
    work: Box<dyn FnOnce() + Send + '_>,
    on_caller: &mut dyn FnMut(),
) -> Result<(), Error> {
    let run_pool = move || {
        ThreadPoolBuilder::new()
            .num_threads(threads)
            .thread_name(|number| format!("{POOL_THREAD_PREFIX}{number}"))
            .build_scoped(ThreadBuilder::run, |pool| pool.install(work))
            .map_err(io::Error::other)
    };
    let result = thread::scope(|scope| {
        let builder = thread::Builder::new().name("redrive-pool".to_owned()).stack_size(WAITING_STACK_BYTES);
        let waiting = builder.spawn_scoped(scope, run_pool)?;
        on_caller();
        waiting.join().unwrap_or_else(|panic| resume_unwind(panic))
    });
    result.map_err(|source| Error::Threads { threads, source })
}

/// Whether this thread belongs to a pool of [`run_on_pool`], and so may call rayon.
pub(crate) fn is_pool_thread() -> bool {
    thread::current().name().is_some_and(|name| name.starts_with(POOL_THREAD_PREFIX))
}

/// Maps `items` on this thread and on up to `threads - 1` others, starting them in order.
///
/// The calling thread starts on the items at once, and can finish them alone. So this also suits work of less than a
/// millisecond.
pub(crate) fn map_on_threads<T: Sync, U: Send>(
    items: &[T],
    threads: usize,
    map: impl Fn(&T) -> U + Sync,
) -> Vec<U> {
    let results = TaskResults::new(items.len());
    for_each_on_threads(items.len(), threads, &|number| results.set(number, map(&items[number])));
    results.into_vec()
}

/// Calls `task` with each number below `count`, on this thread and on up to `threads - 1` others.
pub(crate) fn for_each_on_threads(count: usize, threads: usize, task: &(dyn Fn(usize) + Sync)) {
    let run_tasks = shared_task_loop(count, task);
    thread::scope(|scope| {
        for number in 1..threads.min(count) {
            // If a thread cannot start, the others do its share.
            let _ = worker_builder(number).spawn_scoped(scope, &run_tasks);
        }
        run_tasks();
    });
}

/// Maps `items` on other threads, starting them in order. `progress` receives the number of finished items,
/// periodically and once at the end. If no thread can start, this thread does the work.
pub fn map_with_progress<'a, I: Sync, T: Send>(
    items: &'a [I],
    threads: NonZero<usize>,
    mut progress: impl FnMut(usize),
    work: impl Fn(&'a I) -> T + Sync,
) -> Vec<T> {
    let results = TaskResults::new(items.len());
    run_with_progress(items.len(), threads, &mut progress, &|number| {
        results.set(number, work(&items[number]))
    });
    results.into_vec()
}

/// Runs `task` for each number below `count`. It is not generic, so the threads and the channel are compiled only once.
fn run_with_progress(
    count: usize,
    threads: NonZero<usize>,
    progress: &mut dyn FnMut(usize),
    task: &(dyn Fn(usize) + Sync),
) {
    let threads = threads.get().min(count);
    let finished = AtomicUsize::new(0);
    let counted_task = |number| {
        task(number);
        finished.fetch_add(1, Ordering::Relaxed);
    };
    let run_tasks = &shared_task_loop(count, &counted_task);

    thread::scope(|scope| {
        // Nothing is sent. The channel closes when the last worker has dropped its sender.
        let (running, all_ended) = unbounded::<()>();
        let mut workers = Vec::with_capacity(threads);
        for number in 0..threads {
            let running = running.clone();
            let run = move || {
                run_tasks();
                drop(running);
            };
            match worker_builder(number).spawn_scoped(scope, run) {
                Ok(worker) => workers.push(worker),
                // The threads that have started do all the work.
                Err(_) => break,
            }
        }
        drop(running);

        if workers.is_empty() {
            run_tasks();
        }
        while all_ended.recv_deadline(Instant::now() + PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            progress(finished.load(Ordering::Relaxed));
        }
        for worker in workers {
            worker.join().unwrap_or_else(|panic| resume_unwind(panic));
        }
    });
    progress(count);
}

fn worker_builder(number: usize) -> thread::Builder {
    thread::Builder::new().name(format!("redrive-work-{number}"))
}

/// Returns a loop that any number of threads may run. Together they call `task` once with each number below `count`.
fn shared_task_loop(count: usize, task: &(dyn Fn(usize) + Sync)) -> impl Fn() + Sync {
    let next = AtomicUsize::new(0);
    move || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            task(number);
        }
    }
}

/// The results of numbered tasks, which finish in any order.
struct TaskResults<T>(Vec<Mutex<Option<T>>>);

impl<T> TaskResults<T> {
    fn new(count: usize) -> Self {
        Self((0..count).map(|_| Mutex::new(None)).collect())
    }

    fn set(&self, number: usize, result: T) {
        *self.0[number].lock() = Some(result);
    }

    fn into_vec(self) -> Vec<T> {
        self.0.into_iter().map(|result| result.into_inner().expect("every task has run")).collect()
    }
}
