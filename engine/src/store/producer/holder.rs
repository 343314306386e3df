//! Which [`Producer`](crate::store::Producer) of this process holds a transactional id. The coordinator fences older
//! producers too, but forgets them when the id expires.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::coordinator::{CoordinatorError, ProducerIdAndEpoch};
use crate::store::error::Result;
use crate::store::task::Promise;

/// The identity that a commit leaves for the next one, or why the producer cannot continue.
pub(crate) type Next = Arc<Promise<Result<ProducerIdAndEpoch>>>;

/// The latest holder of each id, while it exists.
pub(crate) type Holders = Mutex<HashMap<Arc<[u8]>, Weak<Holder>>>;

/// The state that a producer's clones share.
pub(crate) struct Holder {
    holders: Arc<Holders>,
    pub(crate) id: Arc<[u8]>,
    /// The identity that it started with.
    first: ProducerIdAndEpoch,
    /// Of the latest commit.
    pub(crate) latest: Mutex<Next>,
    is_replaced: AtomicBool,
    /// The number of requests that are taking the id.
    challengers: AtomicUsize,
}

/// Counts as one of a holder's challengers until it is dropped, which also covers a request that is cancelled.
struct Challenge<'a>(&'a Holder);

impl<'a> Challenge<'a> {
    fn new(holder: &'a Holder) -> Self {
        holder.challengers.fetch_add(1, Ordering::AcqRel);
        Self(holder)
    }
}

impl Drop for Challenge<'_> {
    fn drop(&mut self) {
        self.0.challengers.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Runs `init` for a new producer, and fences the previous holder for good. Returns once that one's commits have ended,
/// and so are visible.
pub(crate) async fn take(
    holders: &Arc<Holders>,
    id: &[u8],
    init: impl Future<Output = Result<ProducerIdAndEpoch>>,
) -> Result<Arc<Holder>> {
    let (first, previous) = replace(holders, id, init).await?;
    let latest = Arc::new(Promise::new());
    latest.set(Ok(first));
    let holder = Holder {
        holders: Arc::clone(holders),
        id: id.into(),
        first,
        latest: Mutex::new(latest),
        is_replaced: AtomicBool::new(false),
        challengers: AtomicUsize::new(0),
    };
    let holder = Arc::new(holder);
    let rival = {
        let mut holders = holders.lock();
        let rival = holders.get(id).and_then(Weak::upgrade);
        // Concurrent calls can get here in another order than they got their epochs.
        if rival.as_ref().is_some_and(|rival| !rival.fence_for(first)) {
            holder.is_replaced.store(true, Ordering::Release);
        } else {
            holders.insert(Arc::clone(&holder.id), Arc::downgrade(&holder));
        }
        rival
    };
    // With the map unlocked, because dropping a holder locks it.
    drop(rival);
    if let Some(latest) = previous.map(|previous| Arc::clone(&previous.latest.lock())) {
        let _ = latest.wait().await;
    }
    Ok(holder)
}

/// Runs `init`, and if it succeeds fences and returns the id's holder.
pub(crate) async fn replace(
    holders: &Holders,
    id: &[u8],
    init: impl Future<Output = Result<ProducerIdAndEpoch>>,
) -> Result<(ProducerIdAndEpoch, Option<Arc<Holder>>)> {
    let previous = holders.lock().get(id).and_then(Weak::upgrade);
    // It lasts until the holder is fenced, which leaves that no moment in which to take the id back.
    let challenge = previous.as_deref().map(Challenge::new);
    let producer = init.await?;
    let is_fenced = previous.as_ref().is_some_and(|previous| previous.fence_for(producer));
    drop(challenge);
    Ok((producer, previous.filter(|_| is_fenced)))
}

impl Holder {
    /// Fails once a newer producer has had the id.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_replaced.load(Ordering::Acquire) {
            Err(CoordinatorError::ProducerFenced.into())
        } else {
            Ok(())
        }
    }

    /// Like [`check`](Self::check), but also fails while a newer producer is taking the id.
    pub(crate) fn check_unchallenged(&self) -> Result<()> {
        if self.challengers.load(Ordering::Acquire) > 0 {
            Err(CoordinatorError::ProducerFenced.into())
        } else {
            self.check()
        }
    }

    /// Fences this holder unless it is newer than `other`, and returns whether it did.
    fn fence_for(&self, other: ProducerIdAndEpoch) -> bool {
        let is_older =
            self.first.producer_id != other.producer_id || self.first.producer_epoch < other.producer_epoch;
        self.is_replaced.fetch_or(is_older, Ordering::AcqRel);
        is_older
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let mut holders = self.holders.lock();
        if holders.get(&self.id).is_some_and(|latest| latest.strong_count() == 0) {
            holders.remove(&self.id);
        }
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(&self.id).fmt(f)
    }
}
