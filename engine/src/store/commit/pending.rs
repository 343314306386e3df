//! The writes of the commits in flight, so that the next update of a hot key can share their sync.
//!
//! An update that reads only durable values has to wait for the sync of the one before it. So an attempt of
//! [`Producer::transact`](crate::store::Producer::transact) announces its writes here when it commits, and later attempts read
//! them. That is only a prediction of what the key will hold. The [check](super::check) compares the value with the real one,
//! so a wrong entry here can cause a retry, but no wrong result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::io::Region;
use crate::machine::sync::{AtomicBool, Mutex};
use crate::store::task::Promise;

/// An announced commit.
#[derive(Debug)]
pub(crate) struct PendingCommit {
    /// Set once it has its place in the commit queue, or has ended without one.
    pub(crate) queued: Promise<()>,
    /// Whether it has failed, or has read from a commit that has.
    has_failed: AtomicBool,
}

impl PendingCommit {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { queued: Promise::new(), has_failed: AtomicBool::new(false) })
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }
}

/// The latest announced record of a key.
#[derive(Clone, Debug)]
pub(crate) struct PendingWrite {
    pub(crate) commit: Arc<PendingCommit>,
    pub(crate) partition: i32,
    pub(crate) value: Option<Region>,
}

/// A key, after the serial number of its topic.
pub(crate) type TopicKey = (usize, Arc<[u8]>);

#[derive(Debug, Default)]
pub(crate) struct PendingWrites {
    /// By the serial number of the topic.
    topics: BTreeMap<usize, BTreeMap<Arc<[u8]>, PendingWrite>>,
    /// By the order of their announcements, in which each follows its sources.
    commits: BTreeMap<u64, Announced>,
    next_number: u64,
}

#[derive(Debug)]
struct Announced {
    commit: Arc<PendingCommit>,
    /// The commits whose writes it has read.
    sources: Vec<Arc<PendingCommit>>,
    keys: Vec<TopicKey>,
}

impl PendingWrites {
    pub(crate) fn get(&self, topic: usize, key: &[u8]) -> Option<&PendingWrite> {
        self.topics.get(&topic)?.get(key)
    }

    /// Adds the writes of `commit`, and returns its number for an [`Announcement`].
    pub(crate) fn add(
        &mut self,
        commit: &Arc<PendingCommit>,
        sources: Vec<Arc<PendingCommit>>,
        writes: Vec<(TopicKey, PendingWrite)>,
    ) -> u64 {
        let mut keys = Vec::with_capacity(writes.len());
        for ((topic, key), write) in writes {
            self.topics.entry(topic).or_default().insert(Arc::clone(&key), write);
            keys.push((topic, key));
        }
        let number = self.next_number;
        self.next_number += 1;
        self.commits.insert(number, Announced { commit: Arc::clone(commit), sources, keys });
        number
    }

    /// Removes a commit's writes, unless later ones have replaced them.
    fn remove(&mut self, number: u64) {
        let Some(Announced { commit, keys, .. }) = self.commits.remove(&number) else { return };
        for (topic, key) in keys {
            let Some(writes) = self.topics.get_mut(&topic) else { continue };
            if writes.get(&key).is_some_and(|write| Arc::ptr_eq(&write.commit, &commit)) {
                writes.remove(&key);
            }
            if writes.is_empty() {
                self.topics.remove(&topic);
            }
        }
    }

    /// Also removes the commits that build on a failed one. Otherwise each retry would read from another that is bound to fail.
    fn remove_failed(&mut self, number: u64) {
        let Some(first) = self.commits.get(&number) else { return };
        first.commit.has_failed.store(true, Ordering::Relaxed);
        let mut failed = Vec::new();
        for (number, Announced { commit, sources, .. }) in self.commits.range(number..) {
            if commit.has_failed() || sources.iter().any(|source| source.has_failed()) {
                commit.has_failed.store(true, Ordering::Relaxed);
                failed.push(*number);
            }
        }
        failed.into_iter().for_each(|number| self.remove(number));
    }
}

/// Keeps a commit's writes pending until it is dropped, when the tables show them or the commit has failed.
#[derive(Debug)]
pub(crate) struct Announcement {
    pub(crate) pending: Arc<Mutex<PendingWrites>>,
    pub(crate) commit: Arc<PendingCommit>,
    pub(crate) number: u64,
    pub(crate) is_committed: bool,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        let mut pending = self.pending.lock();
        if self.is_committed {
            pending.remove(self.number);
        } else {
            pending.remove_failed(self.number);
        }
        drop(pending);
        self.commit.queued.set(());
    }
}
