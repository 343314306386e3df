//! Runs the commits of one transactional id one at a time, in call order.
//!
//! Each commit bumps the producer epoch. So the commits form a chain, in which each waits for the producer id and epoch
//! that the previous commit leaves.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::admission::Claim;
use super::buffer::Placed;
use super::commit::{self, Buffered, CommitOutcome};
use super::queue::{CallMode, CommitQueue};
use crate::store::context::holder::{Holder, NextIdentity};
use crate::store::error::{Result, StoreError};
use crate::store::partition::deletion_gate::Pass;
use crate::store::task::Promise;

/// A commit in flight, which the id's next commit and a closing store wait for. It stops the producer if it is dropped
/// without an outcome.
pub(crate) struct RunningCommit {
    queue: Arc<CommitQueue>,
    pub(super) holder: Arc<Holder>,
    /// The producer id and epoch that the previous commit leaves for this one.
    previous: NextIdentity,
    /// The producer id and epoch that this commit leaves for the next one.
    next: NextIdentity,
    /// While these are held, the topics in which the commit sets positions cannot be deleted.
    pub(crate) passes: Vec<Pass>,
    /// For a transaction with priority, the claim that makes other commits on its topics wait.
    pub(super) claim: Option<Claim>,
}

impl RunningCommit {
    pub(crate) fn new(queue: Arc<CommitQueue>, holder: Arc<Holder>) -> Result<Self> {
        let next = Arc::new(Promise::new());
        let previous = std::mem::replace(&mut *holder.latest.lock(), Arc::clone(&next));
        // Count the commit before the check, so that a closing store either waits for it or refuses it.
        queue.requests.catalog.context.commits.fetch_add(1, Ordering::AcqRel);
        let running = Self { queue, holder, previous, next, passes: Vec::new(), claim: None };
        running.queue.requests.catalog.context.check_accepting()?;
        Ok(running)
    }

    /// Waits until the id's earlier commits have ended.
    pub(super) async fn wait_for_turn(&self) {
        let _ = self.previous.wait().await;
    }

    /// Hands the id on to its next commit, without committing anything. Call it only after
    /// [`wait_for_turn`](Self::wait_for_turn).
    pub(super) fn skip(self) {
        self.next.set(self.previous.get().expect("the previous commit has ended"));
    }

    /// Waits for the id's previous commit, and then commits. Returns the partition and the offsets of each batch.
    pub(crate) async fn run(mut self, buffered: Buffered, caller: CallMode) -> Result<Placed> {
        let passes = std::mem::take(&mut self.passes);
        let claim = self.claim.take();
        let outcome = match self.previous.wait().await {
            Ok(producer) => {
                commit::commit(&self.queue, &self.holder, producer, buffered, passes, claim, caller).await
            }
            Err(error) => Err(error),
        };

        let CommitOutcome { result, next } = outcome.unwrap_or_else(CommitOutcome::fatal);
        self.next.set(next);
        result
    }
}

impl Drop for RunningCommit {
    fn drop(&mut self) {
        let context = &self.queue.requests.catalog.context;
        // This has no effect if `run` or `skip` has already set the result.
        self.next.set(Err(context.stopped.get().unwrap_or(StoreError::Closed)));
        context.commits.fetch_sub(1, Ordering::AcqRel);
    }
}
