//! Runs the store's own futures to completion, so that they do not depend on a caller polling them.
//!
//! The executor has no thread of its own. Waking a task puts it in a queue and schedules one background job, which
//! polls the queued tasks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};
use std::thread::{self, ThreadId};

use crossbeam::utils::Backoff;

use super::job::Job;
use super::task::{BoxFuture, block_on, until};
use crate::machine::sync::{AtomicBool, AtomicUsize, Event, Mutex, SegQueue};
use crate::scheduler::{Due, Scheduler};

/// Polls its tasks in [`Job::Commit`], one at a time and in the order in which they were spawned or woken.
pub(crate) struct Executor(Arc<ExecutorState>);

struct ExecutorState {
    scheduler: Scheduler<Job>,
    woken: SegQueue<Arc<Task>>,
    /// Whether the job will look at `woken` again, so that a wake-up need not schedule it.
    is_scheduled: AtomicBool,
    /// The thread of the job, while it runs.
    thread: Mutex<Option<ThreadId>>,
    is_closed: AtomicBool,
    /// The number of tasks that have not ended.
    unfinished: AtomicUsize,
    /// Notified when the last task of a closed executor ends.
    finished: Event,
}

struct Task {
    future: Mutex<Option<(BoxFuture<()>, Unfinished)>>,
    shared: Arc<ExecutorState>,
}

/// Keeps a task counted in `unfinished`. It is dropped together with the task's future.
struct Unfinished(Arc<ExecutorState>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if self.0.unfinished.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.is_closed.load(Ordering::SeqCst) {
            self.0.finished.notify(usize::MAX);
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let shared = &self.shared;
        // If all tasks have ended, this wake-up is late. After the close, nothing would take the task out of the queue.
        // The queue and the task refer to each other, so both would leak.
        if shared.unfinished.load(Ordering::SeqCst) == 0 {
            return;
        }
        shared.woken.push(Arc::clone(&self));
        if !shared.is_scheduled.swap(true, Ordering::SeqCst) {
            shared.scheduler.schedule(&Job::Commit, Due::Now);
        }
    }
}

impl Executor {
    pub(crate) fn new(scheduler: Scheduler<Job>) -> Self {
        Self(Arc::new(ExecutorState {
            scheduler,
            woken: SegQueue::new(),
            is_scheduled: AtomicBool::new(false),
            thread: Mutex::default(),
            is_closed: AtomicBool::new(false),
            unfinished: AtomicUsize::new(0),
            finished: Event::new(),
        }))
    }

    /// Starts a task, and returns true. If the executor is closed, it drops the future and returns false.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> bool {
        // Counted before the check, so that a close either waits for this task or refuses it.
        self.0.unfinished.fetch_add(1, Ordering::SeqCst);
        let unfinished = Unfinished(Arc::clone(&self.0));
        if self.0.is_closed.load(Ordering::SeqCst) {
            return false;
        }
        let future: BoxFuture<()> = Box::pin(future);
        Arc::new(Task { future: Mutex::new(Some((future, unfinished))), shared: Arc::clone(&self.0) }).wake();
        true
    }

    /// Polls tasks until none is woken. A task that panics is dropped, and this can then be called again.
    pub(crate) fn run(&self) {
        let shared = &self.0;
        *shared.thread.lock() = Some(thread::current().id());
        loop {
            while let Some(task) = self.next_soon() {
                let waker = Waker::from(Arc::clone(&task));
                let mut slot = task.future.lock();
                if let Some(mut pending) = slot.take()
                    && pending.0.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
                {
                    *slot = Some(pending);
                }
            }
            shared.is_scheduled.swap(false, Ordering::SeqCst);
            // A task that was woken just before the flag was cleared has not scheduled the job. So look at the queue
            // again, and continue here, unless a later wake-up has already scheduled another run.
            if shared.woken.is_empty() || shared.is_scheduled.swap(true, Ordering::SeqCst) {
                break;
            }
        }
        *shared.thread.lock() = None;
    }

    /// Takes a woken task. It spins briefly, because under load the next commit comes sooner than a thread wakes up.
    fn next_soon(&self) -> Option<Arc<Task>> {
        let backoff = Backoff::new();
        while self.0.woken.is_empty() && !backoff.is_completed() {
            backoff.snooze();
        }
        self.0.woken.pop()
    }

    /// Refuses new tasks, and waits until the running ones have ended. The caller must already have ended whatever
    /// those tasks wait for.
    pub(crate) fn close(&self) {
        let shared = &self.0;
        shared.is_closed.store(true, Ordering::SeqCst);
        // This call may be inside a task, which has dropped the store's last handle. Waiting would then deadlock,
        // because the other tasks run on this thread after that task.
        if *shared.thread.lock() != Some(thread::current().id()) {
            block_on(until(&shared.finished, || {
                (shared.unfinished.load(Ordering::SeqCst) == 0).then_some(())
            }));
            // Drop the ended tasks that a late wake-up has queued.
            while shared.woken.pop().is_some() {}
        }
    }
}
