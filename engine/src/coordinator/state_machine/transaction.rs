//! What a coordinator knows of a transactional id.

use super::{PartitionSet, TransactionVersion};
use crate::transaction_log::TransactionState;
use crate::types::ProducerId;

/// Stands for "no epoch".
pub(super) const NO_EPOCH: i16 = -1;

/// From this epoch on a producer id is used up. Clients never get the one after it: it is left for the coordinator, which
/// may have to fence the last client.
pub(super) const EPOCH_EXHAUSTED: i16 = i16::MAX - 1;

/// A producer id and its epoch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProducerIdAndEpoch {
    /// The id, −1 for none.
    pub producer_id: ProducerId,
    /// The epoch, −1 for none.
    pub producer_epoch: i16,
}

impl ProducerIdAndEpoch {
    /// No producer. Also what is answered where the client keeps what it has.
    pub const NONE: Self = Self { producer_id: ProducerId::NONE, producer_epoch: NO_EPOCH };

    /// A producer id that nobody has had yet. It is also the whole answer to an InitProducerId without a transactional id:
    /// of such a producer nothing is kept.
    pub const fn first(producer_id: ProducerId) -> Self {
        Self { producer_id, producer_epoch: 0 }
    }
}

/// What a coordinator knows of a transactional id (Kafka's TransactionMetadata): what the newest acknowledged record says,
/// and what is under way. 72 bytes, and one block for the partitions of an open transaction.
///
/// Operations are methods. Each looks at the state and comes to a [`Step`](super::Step), which says what to do, or is
/// refused and changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Transaction {
    pub(super) producer_id: ProducerId,
    pub(super) previous_producer_id: ProducerId,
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
}

impl Transaction {
    /// State of the transaction.
    pub fn state(&self) -> TransactionState {
        self.state
    }

    /// Where it goes once what is under way is acknowledged. While there is something, clients are told to try again.
    pub fn pending_state(&self) -> Option<TransactionState> {
        self.pending
    }

    /// The producer that has the id.
    pub fn producer(&self) -> ProducerIdAndEpoch {
        ProducerIdAndEpoch { producer_id: self.producer_id, producer_epoch: self.producer_epoch }
    }

    /// Epoch of the producer before it was raised last, −1 if not known: a client that asks again is known by it. It is in
    /// no record.
    pub fn last_producer_epoch(&self) -> i16 {
        self.last_producer_epoch
    }

    /// Whether an abort by the coordinator has raised the epoch here and could not be written (KAFKA-9666). The next one
    /// does not raise it again.
    pub fn has_failed_epoch_fence(&self) -> bool {
        self.has_failed_epoch_fence
    }

    /// Partitions of the transaction; once it ends, those whose marker is missing.
    pub fn partitions(&self) -> &PartitionSet {
        &self.partitions
    }

    /// Time after which the coordinator aborts the transaction, ms; 2^31 − 1 for never.
    pub fn transaction_timeout_ms(&self) -> i32 {
        self.transaction_timeout_ms
    }

    /// Time at which the transaction was started, ms since the epoch; −1 if none was.
    pub fn start_timestamp_ms(&self) -> i64 {
        self.start_timestamp_ms
    }

    /// Time of the last change, ms since the epoch.
    pub fn last_update_timestamp_ms(&self) -> i64 {
        self.last_update_timestamp_ms
    }
}
