//! Tracks which [`Producer`](crate::store::Producer) of this process holds each transactional id, and fences the
//! earlier holders.
//!
//! The coordinator fences older producers too, but it forgets them when the id expires.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use crate::coordinator::{CoordinatorError, ProducerIdAndEpoch};
use crate::store::error::Result;
use crate::store::task::Promise;
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::{AtomicBool, AtomicUsize, Mutex};

/// The producer id and epoch that a commit leaves for the next commit, or why the producer cannot continue.
pub(crate) type NextIdentity = Arc<Promise<Result<ProducerIdAndEpoch>>>;

/// The holders of each id, oldest first. The last one is the current holder. The others are fenced, but may still have
/// a commit in flight.
pub(crate) type Holders = Mutex<HashMap<Arc<[u8]>, Vec<Weak<Holder>>>>;

/// The state that a producer's clones share.
pub(crate) struct Holder {
    holders: Arc<Holders>,
    pub(crate) id: Arc<[u8]>,
    /// The producer id and epoch that the holder started with.
    first: ProducerIdAndEpoch,
    /// The result of the latest commit, which may still be in flight.
    pub(crate) latest: Mutex<NextIdentity>,
    is_replaced: AtomicBool,
    /// The number of *challengers*: requests in flight that are taking the id away from this holder.
    challengers: AtomicUsize,
    process: Process,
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

/// Takes a transactional id for a new producer: runs `init`, the InitProducerId request, and fences the previous holder
/// for good. Returns once the commits of all earlier holders have ended, and so are visible.
pub(crate) async fn take(
    holders: &Arc<Holders>,
    id: &[u8],
    init: impl Future<Output = Result<ProducerIdAndEpoch>>,
) -> Result<Arc<Holder>> {
    let first = replace(holders, id, init).await?;

    let latest = Arc::new(Promise::new());
    latest.set(Ok(first));
    let holder = Holder {
        holders: Arc::clone(holders),
        id: id.into(),
        first,
        latest: Mutex::new(latest),
        is_replaced: AtomicBool::new(false),
        challengers: AtomicUsize::new(0),
        process: Process::current(),
    };
    let holder = Arc::new(holder);

    // Wait for the commits of all earlier holders. It is not enough to wait for the previous holder, which may not have
    // waited for its own predecessors: it may still be in this loop itself, or its request may have been cancelled.
    for commit in register(&holder) {
        let _ = commit.wait().await;
    }
    Ok(holder)
}

/// Makes `holder` the latest holder of its id, and returns the commits that earlier holders have in flight. If the id
/// already has a newer holder, `holder` is fenced instead.
fn register(holder: &Arc<Holder>) -> Vec<NextIdentity> {
    let mut holders = holder.holders.lock();
    let holders_of_id = holders.entry(Arc::clone(&holder.id)).or_default();
    let earlier = Vec::from_iter(holders_of_id.iter().filter_map(Weak::upgrade));
    let mut in_flight = Vec::new();

    // Concurrent calls can arrive out of the order of their epochs, so the new holder may be the one that is fenced.
    let is_newest = match earlier.last() {
        Some(current) => current.fence_if_older_than(holder.first),
        None => true,
    };
    if is_newest {
        // Of the earlier holders, keep only those with a commit in flight.
        holders_of_id.clear();
        for fenced in &earlier {
            // Only the latest commit needs a wait. A commit that starts after this finds its holder fenced.
            let commit = Arc::clone(&fenced.latest.lock());
            if commit.get().is_none() {
                in_flight.push(commit);
                holders_of_id.push(Arc::downgrade(fenced));
            }
        }
        holders_of_id.push(Arc::downgrade(holder));
    } else {
        holder.is_replaced.store(true, Ordering::Release);
    }

    // Unlock before `earlier` is dropped, because dropping a holder locks the map.
    drop(holders);
    in_flight
}

/// Runs `init`, and if it succeeds fences the id's holder.
pub(crate) async fn replace(
    holders: &Holders,
    id: &[u8],
    init: impl Future<Output = Result<ProducerIdAndEpoch>>,
) -> Result<ProducerIdAndEpoch> {
    let previous = holders.lock().get(id).and_then(|holders_of_id| holders_of_id.last()?.upgrade());
    // While `init` runs, the previous holder counts as challenged, which keeps it from renewing its id. The challenge
    // lasts until that holder is fenced, so it cannot take the id back between `init` and the fencing.
    let challenge = previous.as_deref().map(Challenge::new);

    let producer = init.await?;
    if let Some(previous) = &previous {
        previous.fence_if_older_than(producer);
    }
    drop(challenge);
    Ok(producer)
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

    /// Fences this holder if it is older than `other`, and returns whether it is. A holder with another producer id
    /// counts as older.
    fn fence_if_older_than(&self, other: ProducerIdAndEpoch) -> bool {
        let is_older =
            self.first.producer_id != other.producer_id || self.first.producer_epoch < other.producer_epoch;
        self.is_replaced.fetch_or(is_older, Ordering::AcqRel);
        is_older
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // In a forked child, the lock may belong to a thread of the parent, which would never release it.
        if self.process.is_forked() {
            return;
        }
        let mut holders = self.holders.lock();
        let are_all_dropped = holders
            .get(&self.id)
            .is_some_and(|holders_of_id| holders_of_id.iter().all(|holder| holder.strong_count() == 0));
        if are_all_dropped {
            holders.remove(&self.id);
        }
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(&self.id).fmt(f)
    }
}
