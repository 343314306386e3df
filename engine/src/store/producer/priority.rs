//! Gives *priority* to a transaction that keeps conflicting: it runs once while the other commits on its topics wait.
//!
//! Priority consists of two things:
//!
//! - The *turn*. The commits of one producer run one at a time, and the transaction takes the next place among them.
//!   A `RunningCommit` is such a place, and a `Holder` is the state that the producer's clones share.
//! - An exclusive [claim](crate::store::commit) on the topics, which makes the commits of other producers wait.
//!
//! The user's closure runs while the transaction has both, and the closure may itself commit or never return. So
//! priority lasts only for a limited time, the *lease*. When the lease expires, the other commits continue, and the
//! transaction is checked for conflicts like any other.
//!
//! An async caller needs one more step. When its priority is ready, its task might not be polling the future, for
//! example because the task awaits one of the commits that now wait. A whole lease would then be wasted. So the future
//! first gets an *offer*, a much shorter lease. The real lease starts only if the future is polled during the offer.
//!
//! When an offer expires, a [liveness check](super::liveness) finds out which of the waiting futures are still polled.
//! The others get no offer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::holder::Holder;
use super::liveness::LastAnswer;
use super::running::RunningCommit;
use crate::machine::sync::Mutex;
use crate::store::commit::admission::{Access, Claim, Topics};
use crate::store::commit::queue::{CallMode, CommitQueue};
use crate::store::error::Result;
use crate::store::task::{Promise, oneshot, unless};
use crate::store::topic::partition::Partition;

/// The topics that a priority covers.
#[derive(Clone, Default)]
pub(super) struct Scope {
    pub(super) topics: Topics,
    /// The partitions that the transaction is expected to read, by their serial number.
    pub(super) read_partitions: BTreeMap<usize, Partition>,
}

/// The producer's next turn to commit, together with an exclusive claim on some topics. Dropping it gives both up.
///
/// The turn is taken before the claim. Otherwise an earlier commit of the same producer could wait for the claim, while
/// the claim's holder waits for that commit.
pub(super) struct Priority(Arc<PriorityLease>);

/// Whether a caller got priority, or why it did not.
pub(super) enum PriorityOutcome {
    Acquired(Priority),
    /// The future was not polled before its offer expired.
    MissedOffer,
    /// The future got no offer, because it did not answer a [liveness check](super::liveness).
    MissedLivenessCheck,
}

/// The state that a caller shares with the background task that ends its lease on time. It also serves for an offer.
struct PriorityLease {
    /// The turn, with the claim inside it. `None` before the lease starts, and once it was used or has expired.
    turn: Mutex<Option<RunningCommit>>,
    /// Set when the caller drops its [`Priority`].
    ended: Promise<()>,
}

impl Priority {
    /// Waits for the producer's earlier commits and for the commits on the topics, and then starts the lease. The
    /// caller must block on this future, so it is certain to be polled and needs no offer.
    pub(super) async fn acquire(
        queue: &Arc<CommitQueue>,
        holder: &Arc<Holder>,
        scope: &Scope,
        lease: Duration,
    ) -> Result<Self> {
        let mut running = RunningCommit::new(Arc::clone(queue), Arc::clone(holder))?;
        running.wait_for_turn().await;
        running.claim = Some(exclude_others(queue, scope, CallMode::Blocking).await);
        Ok(Self::start(queue, running, lease))
    }

    /// Like [`acquire`](Self::acquire), for a future that may be dropped or left unpolled. Once the turn and the claim
    /// are ready, the future must be polled within `offer_time`.
    pub(super) async fn acquire_async(
        queue: &Arc<CommitQueue>,
        holder: &Arc<Holder>,
        scope: &Scope,
        offer_time: Duration,
        lease: Duration,
    ) -> Result<PriorityOutcome> {
        let mut running = RunningCommit::new(Arc::clone(queue), Arc::clone(holder))?;
        let last_answer = Arc::new(queue.liveness.register());
        // The offer starts empty. The task below puts the turn into it, and then signals through `sender`.
        let offer = Self::with_turn(None);
        let (sender, receiver) = oneshot();
        let request = PriorityRequest {
            queue: Arc::clone(queue),
            scope: scope.clone(),
            offer: Arc::clone(&offer.0),
            last_answer: Arc::clone(&last_answer),
        };

        // Wait on the store's thread, so that nothing depends on the caller's future being polled.
        queue.requests.catalog.context.executor.spawn(async move {
            running.wait_for_turn().await;
            running.claim = request.claim().await;
            if running.claim.is_none() {
                tracing::trace!("skipped a future that is not polled");
                return running.skip();
            }

            *request.offer.turn.lock() = Some(running);
            sender.send(());
            let was_unused = request.offer.expire_after(offer_time, &request.queue).await;
            if was_unused {
                tracing::trace!("an offer of priority has expired");
                request.queue.liveness.start_check();
            }
        });

        // Wait for the offer, and answer liveness checks during the wait. `keep_answering` never ends, so `unless`
        // always returns the receiver's result. That is `None` if the task has dropped `sender` without making an
        // offer.
        let answering = queue.liveness.keep_answering(&last_answer);
        let has_offer = unless(answering, receiver).await.flatten().is_some();
        if !has_offer {
            return Ok(PriorityOutcome::MissedLivenessCheck);
        }
        // Take the turn out of the offer, unless that has expired, and start the real lease with it.
        match offer.into_turn(holder) {
            Some(running) => Ok(PriorityOutcome::Acquired(Self::start(queue, running, lease))),
            None => Ok(PriorityOutcome::MissedOffer),
        }
    }

    /// Returns the turn for a commit, unless the lease has expired.
    pub(super) fn into_turn(self, holder: &Arc<Holder>) -> Option<RunningCommit> {
        // The closure may have replaced its transaction with one of another producer, which cannot use this turn.
        self.0.turn.lock().take_if(|turn| Arc::ptr_eq(&turn.holder, holder))
    }

    fn with_turn(turn: Option<RunningCommit>) -> Self {
        Self(Arc::new(PriorityLease { turn: Mutex::new(turn), ended: Promise::new() }))
    }

    /// Starts a lease, and a background task that ends it after `time`.
    fn start(queue: &Arc<CommitQueue>, running: RunningCommit, time: Duration) -> Self {
        tracing::trace!("gave priority to a transaction");
        let priority = Self::with_turn(Some(running));
        let lease = Arc::clone(&priority.0);
        let executor = &queue.requests.catalog.context.executor;
        let queue = Arc::clone(queue);
        executor.spawn(async move {
            lease.expire_after(time, &queue).await;
        });
        priority
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        self.0.give_up();
        self.0.ended.set(());
    }
}

impl PriorityLease {
    /// Gives the turn up after `time`, or once the caller has dropped its [`Priority`]. Returns whether the turn was
    /// still unused.
    async fn expire_after(&self, time: Duration, queue: &CommitQueue) -> bool {
        let expiry = queue.requests.catalog.context.sleep_until(Instant::now() + time);
        unless(self.ended.wait(), expiry).await;
        self.give_up()
    }

    /// Passes the turn on to the producer's next commit. Returns whether the lease still had the turn.
    fn give_up(&self) -> bool {
        let Some(running) = self.turn.lock().take() else { return false };
        running.skip();
        true
    }
}

/// A future's request for priority, as the store's thread sees it.
struct PriorityRequest {
    queue: Arc<CommitQueue>,
    scope: Scope,
    offer: Arc<PriorityLease>,
    last_answer: Arc<LastAnswer>,
}

impl PriorityRequest {
    /// Takes the exclusive claim. Returns `None` if the future was dropped or is not being polled.
    async fn claim(&self) -> Option<Claim> {
        let claiming = exclude_others(&self.queue, &self.scope, CallMode::Async);
        // Stop waiting if the caller drops its future, which ends the offer.
        let claim = unless(self.offer.ended.wait(), claiming).await?;
        if self.queue.liveness.has_missed_check(&self.last_answer) { None } else { Some(claim) }
    }
}

/// Returns an exclusive claim, once all earlier commits and appends on the topics are visible.
async fn exclude_others(queue: &Arc<CommitQueue>, scope: &Scope, caller: CallMode) -> Claim {
    let claim = queue.admission.claim(Access::Exclusive, scope.topics.clone()).await;

    // Small commits and appends may have begun without a claim. Wait for them, or the transaction would miss their
    // records and then conflict with them. Errors are ignored here, because the transaction's commit reports them.
    //
    // First wait for the commits. A check of an empty set of reads returns only after all commits that are queued now.
    let _ = queue.check(Box::default(), caller).await;

    // Then wait for the appends. Each append holds the store-wide `roles` lock shared while it writes, so taking that
    // lock exclusively waits for them. The flush makes their records visible.
    let _roles = queue.requests.catalog.context.roles.write();
    let _ = scope.read_partitions.values().try_for_each(Partition::flush_appends);
    claim
}
