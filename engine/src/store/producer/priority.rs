//! Lets a transaction that keeps conflicting run once while the other commits on its topics wait.
//!
//! The user's code runs in that time, and may itself commit or never return. So the priority is a lease: when it expires, the other
//! commits go on, and the transaction is checked like any other.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::holder::Holder;
use super::running::Running;
use crate::machine::sync::Mutex;
use crate::store::commit::admission::{Access, Topics};
use crate::store::commit::queue::{Caller, CommitQueue};
use crate::store::error::{Result, StoreError};
use crate::store::task::oneshot;
use crate::store::topic::catalog::Catalog;
use crate::store::topic::partition::Partition;

/// The producer's next turn, with an exclusive claim on some topics. Dropping it gives both up.
///
/// The turn is taken first. Otherwise a commit of the same producer could come before this one and yet wait for its claim.
pub(super) struct Priority {
    /// Empty once the lease has expired.
    turn: Arc<Mutex<Option<Running>>>,
    topics: Topics,
}

impl Priority {
    /// Waits for the earlier commits of the producer and on the topics. The lease starts after that.
    pub(super) async fn acquire(
        queue: &Arc<CommitQueue>,
        holder: &Arc<Holder>,
        topics: Topics,
        lease: Duration,
    ) -> Result<Self> {
        let context = &queue.requests.catalog.context;
        let mut running = Running::new(Arc::clone(queue), Arc::clone(holder))?;
        let (sender, receiver) = oneshot();
        let queue = Arc::clone(queue);
        // On the store's thread, so that nothing depends on the caller's future being polled.
        context.executor.spawn(async move {
            running.wait_for_turn().await;
            running.claim = Some(queue.admission.claim(Access::Exclusive, topics.clone()).await);
            // These wait for the small commits and the appends that began without a claim. The attempt's commit reports a failure.
            let _ = queue.check(Box::default(), Caller::Async).await;
            let _ = flush_appends(&queue.requests.catalog, &topics);
            let turn = Arc::new(Mutex::new(Some(running)));
            sender.send(Self { turn: Arc::clone(&turn), topics });
            queue.requests.catalog.context.sleep_until(Instant::now() + lease).await;
            give_up(&turn);
        });
        tracing::trace!("gave priority to a transaction");
        receiver.await.ok_or_else(|| context.stopped.get().unwrap_or(StoreError::Closed))
    }

    /// Returns the turn for a commit, unless the lease has expired or the commit needs other topics.
    pub(super) fn into_turn(self, holder: &Arc<Holder>, topics: &Topics) -> Option<Running> {
        let fits = |turn: &mut Running| Arc::ptr_eq(&turn.holder, holder) && topics.is_subset(&self.topics);
        self.turn.lock().take_if(fits)
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        give_up(&self.turn);
    }
}

/// Makes the appends that wait for their sync visible. The attempt would otherwise miss them, and then conflict with them.
fn flush_appends(catalog: &Catalog, topics: &Topics) -> Result<()> {
    let mut partitions = catalog.partitions();
    partitions.retain(|partition| topics.contains(&partition.0.topic_serial));
    let _roles = catalog.context.roles.write();
    partitions.iter().try_for_each(Partition::flush_appends)
}

fn give_up(turn: &Mutex<Option<Running>>) {
    let running = turn.lock().take();
    if let Some(running) = running {
        running.skip();
    }
}
