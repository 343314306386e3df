//! Keeps apart the commits on one topic that a batch alone cannot order.
//!
//! A small commit appends all its records in one batch, but a large one appends them over time. A transaction that has read
//! must come wholly before or after each other commit, so it never overlaps a large one. Commits are admitted in their order
//! of arrival, so none starves. A small commit that has read nothing comes here only while some claim is exclusive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::machine::sync::{AtomicUsize, Event, Mutex};
use crate::store::task::until;

/// The serial numbers of topics.
pub(crate) type Topics = BTreeSet<usize>;

/// How a commit uses the topics that it reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// A small commit that has read nothing, or an append.
    Small,
    /// A large commit that has read nothing, or a deletion of records.
    Large,
    /// A small commit that has read.
    Checked,
    /// A large commit that has read, or a retry with priority.
    Exclusive,
}

impl Access {
    fn excludes(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Exclusive, _)
                | (_, Self::Exclusive)
                | (Self::Large, Self::Checked)
                | (Self::Checked, Self::Large)
        )
    }

    /// Of any two accesses that exclude each other, at least one is large or exclusive.
    fn is_large_or_exclusive(self) -> bool {
        matches!(self, Self::Large | Self::Exclusive)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Admission {
    claims: Mutex<Claims>,
    released: Event,
    /// The number of exclusive claims, admitted or waiting.
    exclusive_count: AtomicUsize,
}

/// The claims that are admitted or waiting, by their number of arrival.
#[derive(Debug, Default)]
struct Claims {
    /// The large and exclusive claims are kept apart, so that the many short claims need not be compared with each other.
    long: BTreeMap<u64, (Access, Topics)>,
    short: BTreeMap<u64, (Access, Topics)>,
    next_number: u64,
}

impl Claims {
    fn map_for(&mut self, access: Access) -> &mut BTreeMap<u64, (Access, Topics)> {
        if access.is_large_or_exclusive() { &mut self.long } else { &mut self.short }
    }

    fn is_admitted(&self, claim: &Claim) -> bool {
        let is_long = claim.access.is_large_or_exclusive();
        let (_, topics) = if is_long { &self.long[&claim.number] } else { &self.short[&claim.number] };
        let is_rival = |(_, (access, other)): (&u64, &(Access, Topics))| {
            access.excludes(claim.access) && !other.is_disjoint(topics)
        };
        let has_long_rival = self.long.range(..claim.number).any(is_rival);
        let has_short_rival = is_long && self.short.range(..claim.number).any(is_rival);
        !has_long_rival && !has_short_rival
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
    /// Waits until no earlier claim on one of the topics excludes this one. The caller must hold no other claim.
    pub(crate) async fn claim(self: &Arc<Self>, access: Access, topics: Topics) -> Claim {
        let claim = self.enqueue(access, topics);
        until(&self.released, || self.claims.lock().is_admitted(&claim).then_some(())).await;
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
        claims.map_for(access).insert(number, (access, topics));
        if access == Access::Exclusive {
            self.exclusive_count.fetch_add(1, Ordering::AcqRel);
        }
        Claim { admission: Arc::clone(self), number, access }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let admission = &self.admission;
        admission.claims.lock().map_for(self.access).remove(&self.number);
        if self.access == Access::Exclusive {
            admission.exclusive_count.fetch_sub(1, Ordering::AcqRel);
        }
        admission.released.notify(usize::MAX);
    }
}
