//! The markers that wait to be sent to one broker, and their division into requests.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::coordinator::shard::{DecidedTransaction, Shard};
use crate::format::types::TopicPartition;
use crate::sys::machine::sync::{AtomicBool, Mutex};

/// A backlog is divided one *window* at a time, which has this many times `markers_max` markers. That bounds the
/// memory and the time that a division takes.
const WINDOW_FACTOR: usize = 10;

/// The marker of a transaction for some of its partitions.
pub(super) struct Markers {
    pub(super) transaction: Arc<MarkedTransaction>,
    pub(super) partitions: Vec<TopicPartition>,
    /// The number of failed attempts, which determines the backoff.
    pub(super) failures: u32,
    pub(super) rejection: Option<Rejection>,
}

/// A broker has answered with an error that is unlikely to go away soon. It gets the markers again only at `until_ms`.
#[derive(Clone, Copy)]
pub(super) struct Rejection {
    pub(super) broker: i32,
    pub(super) until_ms: i64,
}

/// A decided transaction, and the shard to tell when its markers are written.
pub(super) struct MarkedTransaction {
    pub(super) shard: Arc<Shard>,
    pub(super) decided: DecidedTransaction,
    pub(super) overtaken: Mutex<Overtaken>,
    /// Whether a log knows a newer coordinator. It forgets that once the producer has expired, and a retry could then end
    /// the producer's next transaction.
    pub(super) is_fenced: AtomicBool,
}

/// Keeps a transaction from completing while a former leader may still get its marker. If the broker were elected
/// again, that marker could end the producer's next transaction, unless it arrives with transaction version 2.
#[derive(Default)]
pub(super) struct Overtaken {
    /// The number of such requests in flight.
    pub(super) requests: usize,
    /// The partitions whose markers were written since, which the shard does not know yet.
    pub(super) written: Vec<TopicPartition>,
}

#[derive(Default)]
pub(super) struct Backlog {
    /// The next requests, if there were too many markers for one.
    requests: VecDeque<Vec<Markers>>,
    /// The partitions for which those requests were made.
    partitions: Vec<TopicPartition>,
    /// The later markers, in the order of their arrival.
    pub(super) arrivals: Vec<Markers>,
    /// Whether the last request had new markers that went ahead of older ones.
    has_let_pass: bool,
}

/// The markers of one partition, while a backlog is divided.
#[derive(Default)]
struct PartitionShare {
    /// The number of markers that are in no request yet.
    left: usize,
    /// The request that has space reserved for the next `reserved` of them.
    request: usize,
    reserved: usize,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.arrivals.is_empty()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Markers> + use<> {
        let Self { requests, arrivals, .. } = std::mem::take(self);
        requests.into_iter().flatten().chain(arrivals)
    }

    /// Takes the markers whose leaders must be looked up again. The requests stay unless one of their partitions
    /// `has_moved`, because dividing a large backlog again takes longer than the time between two lookups.
    pub(super) fn take_for_routing(&mut self, has_moved: impl Fn(&TopicPartition) -> bool) -> Vec<Markers> {
        match self.partitions.iter().any(has_moved) {
            true => self.take_all().collect(),
            false => std::mem::take(&mut self.arrivals),
        }
    }

    /// Takes whole transactions with up to `markers_max` markers. The first transaction is taken even if it has more.
    pub(super) fn take_transactions(&mut self, markers_max: usize) -> Vec<Markers> {
        self.arrivals.drain(..self.arrivals_within(markers_max)).collect()
    }

    /// The number of the first arrivals that have up to `markers_max` markers together. It is 0 only without arrivals.
    fn arrivals_within(&self, markers_max: usize) -> usize {
        let mut marker_count = 0;
        let fits = |markers: &&Markers| {
            marker_count += markers.partitions.len();
            marker_count <= markers_max
        };
        self.arrivals.iter().take_while(fits).count().max(1).min(self.arrivals.len())
    }

    /// Takes up to `markers_max` markers, and keeps those of a partition together, so that its leader syncs it once.
    /// `is_collecting` says that the next poll collects more of some shard's decided transactions.
    pub(super) fn take_partitions(&mut self, markers_max: usize, is_collecting: bool) -> Vec<Markers> {
        // If that shard has markers here, they wait for the rest, or until a whole window has arrived.
        let window_markers = markers_max.saturating_mul(WINDOW_FACTOR);
        let is_growing = is_collecting
            && self.arrivals_within(window_markers) == self.arrivals.len()
            && self.arrivals.iter().any(|markers| markers.transaction.shard.has_decided());
        if is_growing {
            return self.requests.pop_front().unwrap_or_default();
        }
        if self.requests.is_empty() && fit_in_request(&self.arrivals, markers_max) {
            return std::mem::take(&mut self.arrivals);
        }

        // A request for a stalled partition takes the leader's whole wait, and a healthy commit must not wait for several
        // of those. So new markers go ahead, but only in every second request, which starves no older one.
        let is_new = |markers: &Markers| markers.failures == 0;
        let mut new = Vec::new();
        if fit_in_request(self.arrivals.iter().filter(|markers| is_new(markers)), markers_max) {
            new.extend(self.arrivals.extract_if(.., |markers| is_new(markers)));
        }
        self.has_let_pass = !self.has_let_pass && !new.is_empty();
        if self.has_let_pass {
            return new;
        }

        // The new markers stay out of the division, which would put them behind all others.
        if self.requests.is_empty() {
            self.divide(self.arrivals_within(window_markers), markers_max);
        }
        self.arrivals.append(&mut new);
        self.requests.pop_front().unwrap_or_default()
    }

    /// Moves `count` arrivals into requests. The partition of the oldest marker comes first, so retries starve no other.
    fn divide(&mut self, count: usize, markers_max: usize) {
        let mut shares = HashMap::<TopicPartition, PartitionShare>::new();
        for partition in self.arrivals[..count].iter().flat_map(|markers| &markers.partitions) {
            shares.entry(partition.clone()).or_default().left += 1;
        }

        let mut unreserved = 0;
        for Markers { transaction, partitions, failures, rejection } in self.arrivals.drain(..count) {
            for partition in partitions {
                let share = shares.get_mut(&partition).expect("every partition was counted");
                if share.reserved == 0 {
                    share.reserved = share.left.min(markers_max);
                    if share.reserved > unreserved {
                        self.requests.push_back(Vec::new());
                        unreserved = markers_max;
                    }
                    unreserved -= share.reserved;
                    share.request = self.requests.len() - 1;
                }
                share.reserved -= 1;
                share.left -= 1;

                let request = &mut self.requests[share.request];
                match request.last_mut().filter(|last| Arc::ptr_eq(&last.transaction, &transaction)) {
                    Some(last) => last.partitions.push(partition),
                    None => {
                        let transaction = Arc::clone(&transaction);
                        request.push(Markers {
                            transaction,
                            partitions: vec![partition],
                            failures,
                            rejection,
                        });
                    }
                }
            }
        }
        self.partitions = shares.into_keys().collect();
    }
}

fn fit_in_request<'m>(all: impl IntoIterator<Item = &'m Markers>, markers_max: usize) -> bool {
    let take = |space: usize, markers: &Markers| space.checked_sub(markers.partitions.len());
    all.into_iter().try_fold(markers_max, take).is_some()
}
