//! The transport for markers, which the embedder supplies, and the route by which its responses return.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use crate::coordinator::services::Notify;
use crate::format::types::TopicPartition;
use crate::log_dir::EndedTransaction;
use crate::sys::machine::sync::SegQueue;

/// The leader of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionLeader {
    /// The broker with this id.
    Broker(i32),
    /// No leader is reachable. Markers are retried.
    Unknown,
    /// The partition was deleted and needs no marker.
    Deleted,
}

/// Whether cluster metadata confirms this broker as leader of a `__transaction_state` partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// This broker leads it under the given epoch.
    Confirmed,
    /// Not yet known: a restarted broker may have stale metadata.
    Unconfirmed,
    /// Another broker leads it, or this one does under a newer epoch.
    Superseded,
}

/// The transport for markers. Implementations must not call back into the coordinator.
pub trait MarkerSender: Send + Sync {
    /// Returns the current leader of a partition. While a marker waits, the coordinator asks again every 100 ms.
    ///
    /// Return [`Deleted`](PartitionLeader::Deleted) only if the metadata shows the deletion, and not if it is merely
    /// incomplete, because the marker is then never sent.
    fn leader(&self, partition: &TopicPartition) -> PartitionLeader;

    /// Checks that this broker leads a `__transaction_state` partition under `epoch`. No marker is sent until this is
    /// confirmed.
    fn ownership(&self, partition: i32, epoch: i32) -> Ownership {
        let _ = (partition, epoch);
        Ownership::Confirmed
    }

    /// Whether the next request delivers each [`transaction_version`](EndedTransaction::transaction_version) to its
    /// leader. WriteTxnMarkers has that field from version 2 (KIP-1228), which Kafka 4.1 lacks. The default is false.
    ///
    /// When a partition moves while its marker is in flight, the new leader gets the marker at once. If this is true, a
    /// transaction of version 2 then completes without the former leader's response. Otherwise it waits until that
    /// response is answered or dropped. **A wrong `true` lets a late marker end the producer's next transaction.**
    fn delivers_transaction_version(&self) -> bool {
        false
    }

    /// Sends a WriteTxnMarkers request. Each broker has at most one in flight. `response` may be answered immediately
    /// or from any thread; dropping it reports the broker as unreachable.
    fn send(&self, broker: i32, transactions: &[EndedTransaction], response: MarkerResponse);
}

/// The completion handle of a WriteTxnMarkers request.
#[must_use = "dropping it reports the broker as unreachable"]
pub struct MarkerResponse {
    /// `Answers` is only a queue and a notification, so a panic cannot leave it inconsistent.
    answers: AssertUnwindSafe<Arc<Answers>>,
    request: MarkerRequestId,
    is_answered: bool,
}

impl fmt::Debug for MarkerResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MarkerResponse").field(&self.request).finish()
    }
}

impl MarkerResponse {
    pub(super) fn new(answers: &Arc<Answers>, request: MarkerRequestId) -> Self {
        Self { answers: AssertUnwindSafe(Arc::clone(answers)), request, is_answered: false }
    }

    /// Completes the request with Kafka's error code for each partition of each transaction, in request order. 0 means
    /// written.
    pub fn answer(mut self, codes: Vec<Vec<i16>>) {
        self.is_answered = true;
        self.answers.push(self.request, Some(codes));
    }
}

impl Drop for MarkerResponse {
    fn drop(&mut self) {
        if !self.is_answered {
            self.answers.push(self.request, None);
        }
    }
}

/// Identifies a request, so that a response that arrives after its timeout can be ignored.
#[derive(Clone, Copy, Debug)]
pub(super) struct MarkerRequestId {
    pub(super) broker: i32,
    pub(super) number: u64,
}

/// Error codes by transaction and partition, or `None` if the broker was unreachable.
pub(super) type Codes = Option<Vec<Vec<i16>>>;

/// The responses that the coordinator has not processed yet. Any thread may add one.
pub(super) struct Answers {
    pub(super) new: SegQueue<(MarkerRequestId, Codes)>,
    pub(super) wake: Notify,
}

impl Answers {
    fn push(&self, request: MarkerRequestId, codes: Codes) {
        self.new.push((request, codes));
        (self.wake)();
    }
}
