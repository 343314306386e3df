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
use crate::runtime::scheduler::{Due, Scheduler};
use crate::store::task::{BoxFuture, block_on, until};
use crate::sys::machine::sync::{AtomicBool, AtomicUsize, Event, Mutex, SegQueue};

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
    /// `None` once the task has ended.
    future: Mutex<Option<UnfinishedTask>>,
    shared: Arc<ExecutorState>,
}

struct UnfinishedTask {
    future: BoxFuture<()>,
    _count: Unfinished,
}

/// Keeps a task counted in `unfinished`. It is dropped together with the task's future.
struct Unfinished(Arc<ExecutorState>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        let shared = &self.0;
        let was_last = shared.unfinished.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last && shared.is_closed.load(Ordering::SeqCst) {
            shared.finished.notify(usize::MAX);
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let shared = &self.shared;
        // If all tasks have ended, this wake-up is late, and the executor may be closed. Nothing would then take the
        // task out of the queue. The queue and the task refer to each other, so both would leak.
        if shared.unfinished.load(Ordering::SeqCst) == 0 {
            return;
        }
        shared.woken.push(Arc::clone(&self));
        let was_scheduled = shared.is_scheduled.swap(true, Ordering::SeqCst);
        if !was_scheduled {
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
        let task = UnfinishedTask { future: Box::pin(future), _count: unfinished };
        Arc::new(Task { future: Mutex::new(Some(task)), shared: Arc::clone(&self.0) }).wake();
        true
    }

    /// Polls tasks until none is woken. A task that panics is dropped, and this can then be called again.
    pub(crate) fn run(&self) {
        let shared = &self.0;
        *shared.thread.lock() = Some(thread::current().id());
        loop {
            while let Some(task) = self.next_woken() {
                let waker = Waker::from(Arc::clone(&task));
                let mut slot = task.future.lock();
                // Take the future out of the task, so that it is dropped if it is ready or panics.
                let Some(mut unfinished) = slot.take() else { continue };
                let poll = unfinished.future.as_mut().poll(&mut Context::from_waker(&waker));
                if poll.is_pending() {
                    *slot = Some(unfinished);
                }
            }
            shared.is_scheduled.swap(false, Ordering::SeqCst);
            // A task that was woken just before the flag was cleared has not scheduled the job. So look at the queue
            // again, and continue here, unless a later wake-up has already scheduled another run.
            if shared.woken.is_empty() {
                break;
            }
            let is_another_run_scheduled = shared.is_scheduled.swap(true, Ordering::SeqCst);
            if is_another_run_scheduled {
                break;
            }
        }
        *shared.thread.lock() = None;
    }

    /// Takes a woken task. It spins briefly, because under load the next commit comes sooner than a thread wakes up.
    fn next_woken(&self) -> Option<Arc<Task>> {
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
        let is_inside_task = *shared.thread.lock() == Some(thread::current().id());
        if !is_inside_task {
            block_on(until(&shared.finished, || {
                (shared.unfinished.load(Ordering::SeqCst) == 0).then_some(())
            }));
            // Drop the ended tasks that a late wake-up has queued.
            while shared.woken.pop().is_some() {}
        }
    }
}
