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

use super::admission::{Access, Claim, Topics};
use super::liveness::LastAnswer;
use super::queue::{CallMode, CommitQueue};
use super::running::RunningCommit;
use crate::store::context::holder::Holder;
use crate::store::error::Result;
use crate::store::partition::partition::Partition;
use crate::store::task::{Promise, Sender, oneshot, unless};
use crate::sys::machine::sync::Mutex;

/// The topics that a priority covers.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    pub(crate) topics: Topics,
    /// The partitions that the transaction is expected to read, by their serial number.
    pub(crate) read_partitions: BTreeMap<usize, Partition>,
}

/// The producer's next turn to commit, together with an exclusive claim on some topics. Dropping it gives both up.
///
/// The turn is taken before the claim. Otherwise an earlier commit of the same producer could wait for the claim, while
/// the claim's holder waits for that commit.
pub(crate) struct Priority {
    lease: Arc<PriorityLease>,
}

/// The future's side of an offer. It is empty until a [`PriorityRequest`] fills it. Dropping it withdraws that request.
struct Offer {
    lease: Arc<PriorityLease>,
}

/// Whether a caller got priority, or why it did not.
pub(crate) enum PriorityOutcome {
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
    /// Set when the caller drops its [`Priority`] or [`Offer`].
    ended: Promise<()>,
}

impl Priority {
    /// Waits for the producer's earlier commits and for the commits on the topics, and then starts the lease. The
    /// caller must block on this future, so it is certain to be polled and needs no offer.
    pub(crate) async fn acquire(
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
    pub(crate) async fn acquire_async(
        queue: &Arc<CommitQueue>,
        holder: &Arc<Holder>,
        scope: &Scope,
        offer_time: Duration,
        lease: Duration,
    ) -> Result<PriorityOutcome> {
        let running = RunningCommit::new(Arc::clone(queue), Arc::clone(holder))?;
        let last_answer = Arc::new(queue.liveness.register());
        let offer = Offer { lease: PriorityLease::new(None) };
        let (sender, receiver) = oneshot();
        let request = PriorityRequest {
            queue: Arc::clone(queue),
            scope: scope.clone(),
            offer: Arc::clone(&offer.lease),
            last_answer: Arc::clone(&last_answer),
        };
        request.spawn(running, sender, offer_time);

        // Wait for the offer, and answer liveness checks during the wait. `unless` would stop the wait if its first
        // future ended, but `keep_answering` never does. The receiver returns `None` if the task has dropped `sender`
        // without making an offer.
        let answering = queue.liveness.keep_answering(&last_answer);
        let has_offer = unless(answering, receiver).await.flatten().is_some();
        if !has_offer {
            return Ok(PriorityOutcome::MissedLivenessCheck);
        }

        match offer.accept(holder) {
            Some(running) => Ok(PriorityOutcome::Acquired(Self::start(queue, running, lease))),
            None => Ok(PriorityOutcome::MissedOffer),
        }
    }

    /// Returns the turn for a commit, unless the lease has expired.
    pub(crate) fn into_turn(self, holder: &Arc<Holder>) -> Option<RunningCommit> {
        // The closure may have replaced its transaction with one of another producer, which cannot use this turn.
        self.lease.take_turn_of(holder)
    }

    /// Starts a lease, and a background task that ends it after `time`.
    fn start(queue: &Arc<CommitQueue>, running: RunningCommit, time: Duration) -> Self {
        tracing::trace!("gave priority to a transaction");
        let priority = Self { lease: PriorityLease::new(Some(running)) };
        let lease = Arc::clone(&priority.lease);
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
        self.lease.end();
    }
}

impl Offer {
    /// Returns the turn with which to start the real lease, unless the offer has expired.
    fn accept(self, holder: &Arc<Holder>) -> Option<RunningCommit> {
        self.lease.take_turn_of(holder)
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        self.lease.end();
    }
}

impl PriorityLease {
    fn new(turn: Option<RunningCommit>) -> Arc<Self> {
        Arc::new(Self { turn: Mutex::new(turn), ended: Promise::new() })
    }

    fn fill(&self, turn: RunningCommit) {
        *self.turn.lock() = Some(turn);
    }

    fn take_turn_of(&self, holder: &Arc<Holder>) -> Option<RunningCommit> {
        self.turn.lock().take_if(|turn| Arc::ptr_eq(&turn.holder, holder))
    }

    /// Ends the lease from the caller's side, and wakes the background task.
    fn end(&self) {
        self.give_up();
        self.ended.set(());
    }

    /// Gives the turn up after `time`, or once the caller has ended the lease. Returns whether the turn was still
    /// unused.
    async fn expire_after(&self, time: Duration, queue: &CommitQueue) -> bool {
        let expiry = queue.requests.catalog.context.sleep_until(Instant::now() + time);
        let interruption = self.ended.wait();
        unless(interruption, expiry).await;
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
    /// Starts a task that waits for the turn and the claim, fills the offer with them, and signals that through
    /// `sender`. It runs on the store's thread, so that nothing depends on the caller's future being polled.
    fn spawn(self, mut running: RunningCommit, sender: Sender<()>, offer_time: Duration) {
        let queue = Arc::clone(&self.queue);
        queue.requests.catalog.context.executor.spawn(async move {
            running.wait_for_turn().await;
            running.claim = self.claim().await;
            if running.claim.is_none() {
                tracing::trace!("skipped a future that is not polled");
                return running.skip();
            }

            self.offer.fill(running);
            sender.send(());
            let was_unused = self.offer.expire_after(offer_time, &self.queue).await;
            if was_unused {
                tracing::trace!("an offer of priority has expired");
                self.queue.liveness.start_check();
            }
        });
    }

    /// Takes the exclusive claim. Returns `None` if the future was dropped or is not being polled.
    async fn claim(&self) -> Option<Claim> {
        let claiming = exclude_others(&self.queue, &self.scope, CallMode::Async);
        // Stop waiting if the caller drops its future, which ends the offer.
        let interruption = self.offer.ended.wait();
        let claim = unless(interruption, claiming).await?;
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
