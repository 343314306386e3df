//! Admission control: a fair lock on sets of topics, for the commits that must not overlap.
//!
//! A small commit appends all its records at once, so the commit queue alone orders it. A large commit appends its
//! records over time, and so does every commit of a replicated store. It must not overlap another commit on the same
//! topic, or each could win for some of their keys. A commit that has read must not overlap a deletion of records.
//!
//! Such commits first take a [`Claim`] on their topics. Claims are admitted in their order of arrival, so none starves.
//! The usual commit, which is small and has read nothing, needs a claim only while an exclusive claim exists. `Access`
//! lists the kinds of claims.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};

use crate::sys::machine::sync::{AtomicUsize, Mutex};

/// A set of topics, each named by the serial number that the store has given it.
pub(crate) type Topics = BTreeSet<usize>;

/// How a commit uses the topics that it reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// A small commit that has read nothing, or an append.
    Small,
    /// A deletion of records.
    Deletion,
    /// A small commit that has read, and whose reads must therefore be checked.
    Checked,
    /// A commit that appends over time, or a transaction that is retried with priority after conflicts.
    Exclusive,
}

impl Access {
    fn excludes(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Exclusive, _)
                | (_, Self::Exclusive)
                | (Self::Deletion, Self::Checked)
                | (Self::Checked, Self::Deletion)
        )
    }

    /// Whether a claim with this access is *long*. Of any two accesses that exclude each other, at least one is long.
    fn is_long(self) -> bool {
        matches!(self, Self::Deletion | Self::Exclusive)
    }
}

/// The claims of one store.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    claims: Mutex<Claims>,
    /// The number of exclusive claims, admitted or waiting.
    exclusive_count: AtomicUsize,
}

/// The claims that are admitted or waiting, by their number of arrival.
#[derive(Debug, Default)]
struct Claims {
    /// The deletions and the exclusive claims. They have their own map, so that the many short claims need not be compared with
    /// each other.
    long: BTreeMap<u64, ClaimEntry>,
    /// All other claims.
    short: BTreeMap<u64, ClaimEntry>,
    /// The claims that are not admitted, each with the waker of its task.
    waiting: BTreeMap<u64, Waker>,
    next_number: u64,
}

#[derive(Debug)]
struct ClaimEntry {
    access: Access,
    topics: Topics,
}

impl Claims {
    fn map_for(&mut self, access: Access) -> &mut BTreeMap<u64, ClaimEntry> {
        if access.is_long() { &mut self.long } else { &mut self.short }
    }

    /// Whether a claim must wait for a *rival*: a claim that excludes it and shares a topic with it.
    ///
    /// Every earlier claim can be a rival. A later claim counts only if it is already admitted. For example, claim 1
    /// has topic A, and claim 2 is admitted for topic B. If claim 1 is then [widened](Claim::widen) to B, it must wait.
    fn has_rival(&self, number: u64) -> bool {
        let ClaimEntry { access, topics } = self.long.get(&number).unwrap_or_else(|| &self.short[&number]);
        let has_precedence = |other_number: u64| {
            let is_earlier = other_number < number;
            let is_later = other_number > number;
            is_earlier || (is_later && !self.waiting.contains_key(&other_number))
        };
        let is_rival = |(other_number, other): (&u64, &ClaimEntry)| {
            other.access.excludes(*access)
                && !other.topics.is_disjoint(topics)
                && has_precedence(*other_number)
        };

        if self.long.iter().any(is_rival) {
            return true;
        }
        // Two short claims never exclude each other, so only a long claim is compared with the short ones.
        access.is_long() && self.short.iter().any(is_rival)
    }

    /// Admits the waiting claims that have no rival. The caller wakes their tasks once it has released the lock.
    #[must_use]
    fn admit(&mut self) -> Vec<Waker> {
        let admitted = Vec::from_iter(self.waiting.keys().copied().filter(|number| !self.has_rival(*number)));
        admitted.iter().filter_map(|number| self.waiting.remove(number)).collect()
    }
}

/// Holds back the later claims that it excludes, until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    admission: Arc<Admission>,
    number: u64,
    access: Access,
}

impl Admission {
    /// Returns a claim on the topics, once no earlier claim excludes it. The caller must hold no other claim.
    pub(crate) async fn claim(self: &Arc<Self>, access: Access, topics: Topics) -> Claim {
        let claim = self.enqueue(access, topics);
        claim.admitted().await;
        claim
    }

    /// Whether [`Access::Small`] needs a claim now.
    #[inline]
    pub(crate) fn has_exclusive(&self) -> bool {
        self.exclusive_count.load(Ordering::Acquire) > 0
    }

    fn enqueue(self: &Arc<Self>, access: Access, topics: Topics) -> Claim {
        let mut claims = self.claims.lock();
        let number = claims.next_number;
        claims.next_number += 1;
        claims.map_for(access).insert(number, ClaimEntry { access, topics });

        if claims.has_rival(number) {
            // The first poll in `Claim::admitted` replaces this waker.
            claims.waiting.insert(number, Waker::noop().clone());
        }
        if access == Access::Exclusive {
            self.exclusive_count.fetch_add(1, Ordering::AcqRel);
        }

        Claim { admission: Arc::clone(self), number, access }
    }
}

impl Claim {
    /// Adds topics to an admitted claim, and waits for its rivals on those topics. Later claims on its old topics keep
    /// waiting.
    ///
    /// The claim counts as waiting again. So if two claims need each other's topics, the earlier claim proceeds, and
    /// they cannot deadlock.
    pub(crate) async fn widen(self, topics: Topics) -> Self {
        let wakers = {
            let mut claims = self.admission.claims.lock();
            let entry = claims.map_for(self.access).get_mut(&self.number).expect("a claim has an entry");
            if topics.is_subset(&entry.topics) {
                drop(claims);
                return self;
            }

            entry.topics.extend(topics);
            claims.waiting.insert(self.number, Waker::noop().clone());
            claims.admit()
        };

        tracing::trace!("widened a claim");
        wakers.into_iter().for_each(Waker::wake);
        self.admitted().await;
        self
    }

    async fn admitted(&self) {
        poll_fn(|context| match self.admission.claims.lock().waiting.get_mut(&self.number) {
            Some(waker) => {
                waker.clone_from(context.waker());
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let admission = &self.admission;
        let mut claims = admission.claims.lock();
        claims.map_for(self.access).remove(&self.number);
        claims.waiting.remove(&self.number);
        let wakers = claims.admit();
        drop(claims);

        if self.access == Access::Exclusive {
            admission.exclusive_count.fetch_sub(1, Ordering::AcqRel);
        }
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Checked, Deletion, Exclusive, Small};
    use super::*;

    #[test]
    fn a_claim_waits_only_for_an_earlier_one_that_excludes_it_on_the_same_topic() {
        let all = [Small, Deletion, Checked, Exclusive];
        for (earlier, excluded) in [
            (Small, &[Exclusive][..]),
            (Deletion, &[Checked, Exclusive]),
            (Checked, &[Deletion, Exclusive]),
            (Exclusive, &all),
        ] {
            let admission = Arc::new(Admission::default());
            let _held = admission.enqueue(earlier, Topics::from([1]));
            let has_to_wait = |access, topic| {
                let claim = admission.enqueue(access, Topics::from([topic]));
                admission.claims.lock().waiting.contains_key(&claim.number)
            };
            for later in all {
                assert_eq!(has_to_wait(later, 1), excluded.contains(&later), "{later:?} after {earlier:?}");
                assert!(!has_to_wait(later, 2), "{later:?} after {earlier:?} on another topic");
            }
        }
    }
}
