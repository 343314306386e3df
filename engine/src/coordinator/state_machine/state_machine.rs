//! The fields of a transactional id's state, and their getters. The sibling files add the transitions.

use super::{PartitionSet, TransactionVersion};
use crate::format::transaction_log::TransactionState;
use crate::format::types::ProducerId;
use crate::sys::threshold::Threshold;

pub(super) const NO_EPOCH: i16 = -1;

/// The last epoch that a client gets. The next one is reserved for fencing that client.
pub(super) const EPOCH_EXHAUSTED: Threshold<i16> = Threshold::new(i16::MAX - 1, &[6]);

/// The epoch after which a transactional id gets a new producer id.
pub fn exhausted_epoch() -> i16 {
    EPOCH_EXHAUSTED.get()
}

/// A producer id and its epoch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProducerIdAndEpoch {
    /// The id, −1 for none.
    pub producer_id: ProducerId,
    /// The epoch, −1 for none.
    pub producer_epoch: i16,
}

impl ProducerIdAndEpoch {
    /// No producer. In a response, it means that the client keeps its id and epoch.
    pub const NONE: Self = Self { producer_id: ProducerId::NONE, producer_epoch: NO_EPOCH };

    /// A new producer id at epoch 0. This is also the response to InitProducerId without a transactional id, for which
    /// no state is kept.
    pub const fn first(producer_id: ProducerId) -> Self {
        Self { producer_id, producer_epoch: 0 }
    }
}

/// The state of a transactional id (Kafka's TransactionMetadata): its latest acknowledged record and any pending
/// transition. It takes 72 bytes, plus one allocation for the partitions of an open transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionStateMachine {
    pub(super) producer_id: ProducerId,
    /// The producer id before the last transition. If that transition changed the producer id, a retry carries this
    /// one.
    pub(super) previous_producer_id: ProducerId,
    /// The producer id that takes over when the transaction completes, if the epochs of the current one are exhausted.
    pub(super) next_producer_id: ProducerId,
    pub(super) start_timestamp_ms: i64,
    pub(super) last_update_timestamp_ms: i64,
    pub(crate) partitions: PartitionSet,
    pub(super) transaction_timeout_ms: i32,
    pub(super) producer_epoch: i16,
    pub(super) last_producer_epoch: i16,
    pub(super) state: TransactionState,
    pub(super) client_transaction_version: TransactionVersion,
    pub(super) pending: Option<TransactionState>,
    pub(super) has_failed_epoch_fence: bool,
    /// Whether records store `last_producer_epoch`. They do only if the id's loaded record did, so that other ids get
    /// exactly the bytes that Kafka 4.4 writes.
    pub(super) stores_last_epoch: bool,
}

impl TransactionStateMachine {
    /// The current state.
    pub fn state(&self) -> TransactionState {
        self.state
    }

    /// The target of the pending transition, if any. Requests get a retriable error until it is acknowledged.
    pub fn pending_state(&self) -> Option<TransactionState> {
        self.pending
    }

    /// The current producer id and epoch.
    pub fn producer(&self) -> ProducerIdAndEpoch {
        ProducerIdAndEpoch { producer_id: self.producer_id, producer_epoch: self.producer_epoch }
    }

    /// Whether ending a version 2 transaction needs a new producer id.
    pub(crate) fn is_epoch_exhausted(&self) -> bool {
        self.producer_epoch >= EPOCH_EXHAUSTED.get()
    }

    /// The epoch before the last bump, or −1. It identifies retries. It is stored only for an id whose loaded record
    /// had one, as the records of Kafka after 4.4 do.
    pub fn last_producer_epoch(&self) -> i16 {
        self.last_producer_epoch
    }

    /// Whether a coordinator abort bumped the epoch but could not be written (KAFKA-9666). The next attempt does not
    /// bump it again.
    pub fn has_failed_epoch_fence(&self) -> bool {
        self.has_failed_epoch_fence
    }

    /// The transaction's partitions or, during completion, those that still need a marker.
    pub fn partitions(&self) -> &PartitionSet {
        &self.partitions
    }

    /// The transaction timeout in ms. `i32::MAX` means none.
    pub fn transaction_timeout_ms(&self) -> i32 {
        self.transaction_timeout_ms
    }

    /// The transaction's start as Unix time in ms, or −1 if none has started.
    pub fn start_timestamp_ms(&self) -> i64 {
        self.start_timestamp_ms
    }

    /// The last update as Unix time in ms.
    pub fn last_update_timestamp_ms(&self) -> i64 {
        self.last_update_timestamp_ms
    }
}
