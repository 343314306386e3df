//! Keeps a held request from acting on a later transaction than the one that it found on arrival.
//!
//! A client that has lost its connection sends its request again, and goes on once one copy is answered. The other copy may
//! still be held. Before transaction version 2, nothing in a request tells the client's transactions apart, and nothing in
//! InitProducerId tells a retry from a new producer. So a request notes how far the log was acknowledged when it arrived,
//! and is refused once its id has passed a [`Boundary`] after that.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use super::ids::DecodedId;
use crate::format::transaction_log::TransactionState::{self, Empty, Ongoing};
use crate::format::types::Offset;
use crate::replay::canonical;
use crate::sys::machine::sync::Mutex;

/// The kind of record that makes a held request outdated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Boundary {
    /// A new producer has taken the id, or a transaction has begun.
    Beginning,
    /// A transaction was decided. This is for a request that may itself begin the transaction.
    Decision,
}

/// When a request has arrived, and until when it may act.
#[derive(Clone, Debug)]
pub(crate) struct Arrival {
    /// The coordinator's epoch, or `None` if this broker was not the coordinator.
    pub(crate) epoch: Option<i32>,
    /// No client had been told of a record at or after this offset.
    pub(crate) acknowledged_to: Offset,
    pub(crate) until: Boundary,
    /// Keeps the request's id among the [`PinnedIds`].
    pub(crate) _pin: Arc<[u8]>,
}

/// The ids that have a request with an [`Arrival`], and so must not be evicted.
///
/// Only a decoded id knows its boundaries. After an eviction its latest record would count as one, so the completion that
/// a request has waited for would make that request outdated.
#[derive(Default)]
pub(crate) struct PinnedIds(Mutex<Vec<Weak<[u8]>>>);

impl PinnedIds {
    /// Pins an id until the result is dropped.
    pub(crate) fn pin(&self, id: &[u8]) -> Arc<[u8]> {
        let pin = Arc::from(&*canonical(id));
        let mut pins = self.0.lock();
        if pins.len() == pins.capacity() {
            // Drop the pins that have ended. Space for as many new pins as remain keeps the amortized cost constant.
            pins.retain(|pin| pin.strong_count() > 0);
            let remaining = pins.len();
            pins.reserve(remaining);
        }
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// The ids that are pinned now, in canonical form.
    pub(super) fn current(&self) -> HashSet<Arc<[u8]>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Arrival {
    /// Whether the request is outdated under a coordinator of this epoch. `id` is `None` for an unknown id.
    pub(super) fn is_outdated(&self, epoch: i32, id: Option<&DecodedId>) -> bool {
        // Under another coordinator, the log may have been truncated and the id may have gone on.
        self.epoch != Some(epoch) || id.is_some_and(|id| id.last_boundary(self.until) >= self.acknowledged_to)
    }
}

impl DecodedId {
    /// Notes that the record at `offset` is acknowledged, and has taken the id from the state `before` to its current one.
    pub(super) fn set_acknowledged(&mut self, offset: Offset, before: TransactionState) {
        let state = self.transaction.state();
        let step = u32::try_from(offset.0 - self.offset.0).unwrap_or(u32::MAX);
        let is_beginning = state == Empty || (state == Ongoing && before != Ongoing);
        self.since_beginning = if is_beginning { 0 } else { self.since_beginning.saturating_add(step) };
        self.since_decision =
            if state.is_pending_completion() { 0 } else { self.since_decision.saturating_add(step) };
        self.offset = offset;
    }

    /// The offset of the id's last boundary of a kind, or a higher one if that is not known.
    fn last_boundary(&self, boundary: Boundary) -> Offset {
        let distance = match boundary {
            Boundary::Beginning => self.since_beginning,
            Boundary::Decision => self.since_decision,
        };
        Offset(self.offset.0 - i64::from(distance))
    }
}
