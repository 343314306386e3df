//! Errors from validating a batch against its producer's state.

use crate::format::batch::{ControlError, ControlRecordType, RecordError, RecordsError};
use crate::format::error::kafka;
use crate::format::types::{Offset, ProducerId};

/// The rule that a base sequence breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SequenceRule {
    /// A transaction version 2 producer with no cached batch must start at sequence 0.
    FirstOfVerified,
    /// A batch with a lower sequence started verification and must be appended first.
    AboveVerified,
    /// A new epoch must start at sequence 0.
    FirstOfEpoch,
    /// Sequences must be consecutive.
    Next,
    /// A partition that never held a record must start at sequence 0.
    FirstOfPartition,
}

impl SequenceRule {
    fn text(self) -> &'static str {
        match self {
            Self::FirstOfVerified => "the first sequence of this producer is",
            Self::AboveVerified => "the lowest verified sequence is",
            Self::FirstOfEpoch => "the first sequence of an epoch is",
            Self::Next => "the next sequence is",
            Self::FirstOfPartition => "the first sequence in a new partition is",
        }
    }
}

/// A batch conflicts with its producer's state. The state is left unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProducerRejection {
    /// The producer was fenced: the epoch is older than the current one or, for a transaction version 2
    /// marker, not newer (Kafka's InvalidProducerEpochException).
    #[error(
        "epoch {producer_epoch} of producer {producer_id} at offset {offset} is fenced by epoch {known_epoch}"
    )]
    InvalidProducerEpoch {
        /// The producer.
        producer_id: ProducerId,
        /// The epoch that was sent.
        producer_epoch: i16,
        /// The current producer epoch.
        known_epoch: i16,
        /// The batch's base offset.
        offset: Offset,
    },
    /// There is a sequence gap before this batch, or it duplicates a batch that is no longer cached
    /// (OutOfOrderSequenceException).
    #[error(
        "sequence {base_sequence} of producer {producer_id} at offset {offset} is out of order: {} {bound}",
        rule.text()
    )]
    OutOfOrderSequence {
        /// The producer.
        producer_id: ProducerId,
        /// The batch's first sequence.
        base_sequence: i32,
        /// The expected sequence, or the maximum for [`SequenceRule::AboveVerified`].
        bound: i32,
        /// The rule.
        rule: SequenceRule,
        /// The batch's base offset.
        offset: Offset,
    },
    /// A transactional batch begins a transaction that was not verified with the coordinator (InvalidTxnStateException).
    #[error("the transaction of producer {producer_id} at offset {offset} was not verified")]
    NotVerified {
        /// The producer.
        producer_id: ProducerId,
        /// The batch's base offset.
        offset: Offset,
    },
    /// A non-transactional batch from a producer with an open transaction (InvalidTxnStateException).
    #[error(
        "non-transactional batch at offset {offset}: producer {producer_id} has an open transaction at offset {first_offset}"
    )]
    NotTransactional {
        /// The producer.
        producer_id: ProducerId,
        /// First offset of the open transaction.
        first_offset: Offset,
        /// The batch's base offset.
        offset: Offset,
    },
    /// The marker has a stale coordinator epoch (TransactionCoordinatorFencedException).
    #[error(
        "marker of coordinator epoch {coordinator_epoch} for producer {producer_id} at offset {offset}, \
         fenced by coordinator epoch {known_epoch}"
    )]
    TransactionCoordinatorFenced {
        /// The producer.
        producer_id: ProducerId,
        /// The marker's coordinator epoch.
        coordinator_epoch: i32,
        /// The current coordinator epoch.
        known_epoch: i32,
        /// The marker's offset.
        offset: Offset,
    },
    /// The marker's transaction version is not 0, 1 or 2 (IllegalArgumentException).
    #[error("invalid transaction version {0} for a marker: expected 0, 1 or 2")]
    TransactionVersion(i16),
    /// A producer's control batch does not hold a transaction marker (IllegalArgumentException).
    #[error("control record {} at offset {offset} is not a transaction marker", kind.name())]
    NotAMarker {
        /// The control record's type.
        kind: ControlRecordType,
        /// Its offset.
        offset: Offset,
    },
    /// The key or value of a marker cannot be read.
    #[error(transparent)]
    Marker(#[from] ControlError),
    /// The records of a control batch cannot be read.
    #[error(transparent)]
    Records(#[from] RecordsError),
    /// The first record of a control batch is malformed.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A marker has a value that no valid batch can hold.
    #[error("invalid {field} {value} for a marker: it must not be negative")]
    MarkerField {
        /// Kafka's name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
}

impl ProducerRejection {
    /// The name of the Kafka error to return to the client.
    pub fn error_name(&self) -> &'static str {
        kafka::error_name(self.error_code())
    }

    /// The protocol code of [`error_name`](Self::error_name).
    pub fn error_code(&self) -> i16 {
        match self {
            Self::InvalidProducerEpoch { .. } => kafka::INVALID_PRODUCER_EPOCH,
            Self::OutOfOrderSequence { .. } => kafka::OUT_OF_ORDER_SEQUENCE_NUMBER,
            Self::NotVerified { .. } | Self::NotTransactional { .. } => kafka::INVALID_TXN_STATE,
            Self::TransactionCoordinatorFenced { .. } => kafka::TRANSACTION_COORDINATOR_FENCED,
            Self::Records(_) | Self::Record(_) => kafka::CORRUPT_MESSAGE,
            // Kafka's response to an exception without an error code.
            Self::TransactionVersion(_)
            | Self::NotAMarker { .. }
            | Self::Marker(_)
            | Self::MarkerField { .. } => kafka::UNKNOWN_SERVER_ERROR,
        }
    }
}
