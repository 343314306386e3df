//! Commit batching: which commits share a [`CommitBatch`], and which thread runs it.
//!
//! One batch runs at a time. A blocking commit that finds no batch running runs alone, on its own thread. All other
//! commits wait here, and the store's `commit` thread runs them together as the next batch.

use std::collections::VecDeque;
use std::sync::Arc;

use super::admission::Admission;
use super::batch::{CommitBatch, CommitVerdict, Submission};
use super::liveness::LivenessChecks;
use super::reads::TransactionReads;
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::store::task::{Sender, oneshot};
use crate::sys::lock_order::{OrderedMutex, RunningBatch};
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// A batch takes no more commits once it has this many bytes of records.
const BATCH_BYTES: Threshold<usize> = Threshold::new(1 << 20, &[1, 400]);

/// How a commit was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallMode {
    /// Its thread may block for a sync.
    Blocking,
    Async,
}

/// The result of checking a transaction's reads.
pub(crate) enum ReadCheck {
    /// The reads still hold, and the caller gets them back.
    Unchanged(Box<TransactionReads>),
    /// A read is outdated, or could not be checked.
    Failed(StoreError),
}

/// The queue through which all commits of a store pass.
pub(crate) struct CommitQueue {
    pub(crate) requests: Requests,
    /// The claims that commits have on topics.
    pub(crate) admission: Arc<Admission>,
    /// Finds out which of the transactions that wait for an exclusive claim are still being polled.
    pub(crate) liveness: LivenessChecks,
    waiting: Mutex<WaitingCommits>,
    /// Held while a batch has transactions open in the logs.
    running: OrderedMutex<RunningBatch, ()>,
}

#[derive(Default)]
struct WaitingCommits {
    commits: VecDeque<(Submission, Sender<CommitVerdict>)>,
    /// Whether a batch is running or scheduled. If not, `commits` is empty.
    is_busy: bool,
}

impl CommitQueue {
    pub(crate) fn new(requests: Requests) -> Self {
        Self {
            requests,
            admission: Arc::default(),
            liveness: LivenessChecks::default(),
            waiting: Mutex::default(),
            running: OrderedMutex::default(),
        }
    }

    /// Runs a commit in the next batch.
    ///
    /// # Errors
    /// The store has stopped, and the outcome is unknown.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        commit: Submission,
        caller: CallMode,
    ) -> Result<CommitVerdict> {
        let receiver = {
            let mut waiting = self.waiting.lock();
            // While a commit holds an exclusive admission claim, all other commits need claims too. Test for that under
            // the lock. A commit without a claim is then either sent back, or queued before everything that the holder
            // of the exclusive claim submits.
            let commit = match commit {
                Submission::Small { commit, has_claim: false, .. } if self.admission.has_exclusive() => {
                    return Ok(CommitVerdict::NeedsClaim(Box::new(commit)));
                }
                commit => commit,
            };

            let was_idle = !waiting.is_busy;
            waiting.is_busy = true;
            if was_idle && caller == CallMode::Blocking {
                drop(waiting);
                let _guard = BatchGuard(self);
                return Ok(self.run(vec![commit])?.pop().expect("each commit has a verdict"));
            }

            let (sender, receiver) = oneshot();
            waiting.commits.push_back((commit, sender));
            drop(waiting);
            if was_idle {
                self.schedule_next();
            }
            receiver
        };

        let stopped = &self.requests.catalog.context.stopped;
        receiver.await.ok_or_else(|| stopped.get().unwrap_or(StoreError::Closed))
    }

    /// Checks reads after all the commits that are queued now.
    ///
    /// # Errors
    /// The store has stopped.
    pub(crate) async fn check(
        self: &Arc<Self>,
        reads: Box<TransactionReads>,
        caller: CallMode,
    ) -> Result<ReadCheck> {
        match self.submit(Submission::Check(reads), caller).await? {
            CommitVerdict::Checked(reads, Ok(())) => Ok(ReadCheck::Unchanged(reads)),
            CommitVerdict::Checked(_, Err(error)) => Ok(ReadCheck::Failed(error)),
            _ => unreachable!("a check takes no step"),
        }
    }

    /// Waits until the commits that are queued now are in their logs.
    ///
    /// # Errors
    /// The store has stopped.
    pub(crate) async fn wait_for_queued(self: &Arc<Self>, caller: CallMode) -> Result<()> {
        let is_busy = self.waiting.lock().is_busy;
        if is_busy {
            let no_reads = Box::default();
            self.check(no_reads, caller).await?;
        }
        Ok(())
    }

    /// Waits for the batch that is running now, if any.
    pub(crate) fn wait_for_running(&self) {
        drop(self.running.lock());
    }

    fn run(&self, commits: Vec<Submission>) -> Result<Vec<CommitVerdict>> {
        let context = &self.requests.catalog.context;
        let batch = context.stop_on_panic(|| CommitBatch::new(&self.requests))?;
        // Hold the lock until any failure has stopped the store, so that an append which waits for this batch sees the
        // failure.
        let _running = self.running.lock();
        context.stop_on_panic(|| batch.run(commits))
    }

    /// Has the store's `commit` thread run the waiting commits, or marks the queue as idle if there are none.
    fn schedule_next(self: &Arc<Self>) {
        let mut waiting = self.waiting.lock();
        if waiting.commits.is_empty() {
            waiting.is_busy = false;
            return;
        }

        drop(waiting);
        let queue = Arc::clone(self);
        let is_spawned = self.requests.catalog.context.executor.spawn(async move { queue.run_waiting() });
        if !is_spawned {
            // The store is closed. Dropping the senders makes the waiting commits fail.
            *self.waiting.lock() = WaitingCommits::default();
        }
    }

    fn run_waiting(self: &Arc<Self>) {
        let _guard = BatchGuard(self);
        let (commits, senders) = self.take_batch();
        // An error has stopped the store. The senders are then dropped, and each commit returns the store's error.
        if let Ok(verdicts) = self.run(commits) {
            senders.into_iter().zip(verdicts).for_each(|(sender, verdict)| sender.send(verdict));
        }
    }

    fn take_batch(&self) -> (Vec<Submission>, Vec<Sender<CommitVerdict>>) {
        let mut waiting = self.waiting.lock();
        let mut count = 0;
        let mut bytes = 0;
        while bytes < BATCH_BYTES.get()
            && let Some((commit, _)) = waiting.commits.get(count)
        {
            count += 1;
            bytes += commit.bytes();
        }

        if count > 1 {
            tracing::trace!("batched several commits");
        }
        waiting.commits.drain(..count).unzip()
    }
}

/// Held by the thread that runs a batch, so that the next one is scheduled even after a panic.
struct BatchGuard<'a>(&'a Arc<CommitQueue>);

impl Drop for BatchGuard<'_> {
    fn drop(&mut self) {
        self.0.schedule_next();
    }
}
