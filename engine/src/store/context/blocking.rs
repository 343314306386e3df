//! Runs the steps of a [`Broker`](crate::store::Broker)'s futures that may sync, so that no poll blocks a runtime's worker.
//!
//! Most appends only write to the page cache, and run in the poll itself. The others are *handed over* to a queue here.
//! Each partition always uses the same queue, and while it has an append there, its later ones follow. So they keep the
//! order of their first polls, on which a producer's sequence numbers rely. A request's markers use the queue of only one of
//! their partitions, and so have no order in the others.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::job::{BLOCKING_QUEUES, Job};
use crate::runtime::scheduler::{Due, Scheduler};
use crate::store::task::{is_in_block_on, oneshot};
use crate::sys::machine::sync::Mutex;

type Call = Box<dyn FnOnce() + Send>;

/// The calls that wait for their [`Job::Blocking`]. A call must hold no handle that keeps the store open.
pub(crate) struct BlockingCalls {
    scheduler: Scheduler<Job>,
    /// Each is `None` once the store has closed.
    queues: [Mutex<Option<VecDeque<Call>>>; BLOCKING_QUEUES],
}

impl BlockingCalls {
    pub(super) fn new(scheduler: Scheduler<Job>) -> Self {
        Self { scheduler, queues: std::array::from_fn(|_| Mutex::new(Some(VecDeque::new()))) }
    }

    /// Runs a call that belongs to no partition. A thread that is blocked in any case runs it itself.
    pub(crate) async fn run<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> T {
        if is_in_block_on() { call() } else { self.start(0, call).await }
    }

    /// Queues a call, which runs even if the future is dropped. The future repeats its panic.
    pub(crate) fn start<T, F>(&self, queue: usize, call: F) -> impl Future<Output = T> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (sender, receiver) = oneshot();
        let call: Call = Box::new(move || sender.send(catch_unwind(AssertUnwindSafe(call))));

        let mut calls = self.queues[queue].lock();
        if let Some(open) = &mut *calls {
            open.push_back(call);
            drop(calls);
            self.scheduler.schedule(&Job::Blocking(queue), Due::Now);
        } else {
            // The store has closed, so the call fails at once.
            drop(calls);
            call();
        }
        async { receiver.await.expect("every call runs").unwrap_or_else(|panic| resume_unwind(panic)) }
    }

    /// Runs the calls of a queue in order, until it is empty.
    pub(crate) fn run_queue(&self, queue: usize) {
        let next = || self.queues[queue].lock().as_mut()?.pop_front();
        while let Some(call) = next() {
            call();
        }
    }

    /// Runs the calls that are left on this thread. The store has stopped, so each fails at once.
    pub(crate) fn close(&self) {
        for queue in &self.queues {
            let left = queue.lock().take();
            left.into_iter().flatten().for_each(|call| call());
        }
    }
}
