//! The transaction protocol's versions, and the broker settings that the state machine applies.

use crate::format::transaction_log::ValueVersion;

/// The transaction version of a cluster or client (Kafka's `transaction.version` feature).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TransactionVersion {
    /// As in Kafka 3.
    V0 = 0,
    /// Version 0 with tagged fields in records.
    V1 = 1,
    /// Every transaction has its own producer epoch (KIP-890).
    V2 = 2,
}

impl TransactionVersion {
    /// Returns the version for a feature level of 0, 1 or 2.
    pub const fn from_level(level: i16) -> Option<Self> {
        match level {
            0 => Some(Self::V0),
            1 => Some(Self::V1),
            2 => Some(Self::V2),
            _ => None,
        }
    }

    /// The level: 0, 1 or 2.
    pub const fn level(self) -> i16 {
        self as i16
    }

    /// Returns the client's transaction version for a Produce request version.
    pub const fn of_produce(request_version: i16) -> Self {
        if request_version < 12 { Self::V0 } else { Self::V2 }
    }

    /// Returns the client's transaction version for a TxnOffsetCommit request version.
    pub const fn of_txn_offset_commit(request_version: i16) -> Self {
        if request_version < 5 { Self::V0 } else { Self::V2 }
    }

    /// Returns the client's transaction version for an EndTxn request version.
    pub const fn of_end_txn(request_version: i16) -> Self {
        if request_version < 5 { Self::V0 } else { Self::V2 }
    }

    /// Returns the client's transaction version for an AddPartitionsToTxn request version. AddOffsetsToTxn always uses
    /// transaction version 0.
    pub const fn of_add_partitions_to_txn(request_version: i16) -> Self {
        if request_version < 4 { Self::V0 } else { Self::V2 }
    }

    /// The record value version that a cluster at this level writes.
    pub const fn value_version(self) -> ValueVersion {
        match self {
            Self::V0 => ValueVersion::V0,
            Self::V1 | Self::V2 => ValueVersion::V1,
        }
    }

    /// Whether ending a transaction bumps the producer epoch (Kafka's `supportsEpochBump`).
    pub(crate) const fn raises_epoch(self) -> bool {
        matches!(self, Self::V2)
    }
}

/// Settings of a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoordinatorConfig {
    /// `transaction.max.timeout.ms`: the largest timeout that a client may request. Default 15 minutes.
    pub transaction_timeout_ms_max: i32,
    /// `transaction.two.phase.commit.enable`: allows transactions without a timeout (KIP-939). Default false.
    pub two_phase_commit_enable: bool,
    /// `transactional.id.expiration.ms`: the idle time after which an id expires. Default 7 days.
    pub transactional_id_expiration_ms: i32,
    /// `request.timeout.ms`: how long a request waits for its record to be replicated. Default 30 seconds.
    pub request_timeout_ms: i32,
}

impl Default for CoordinatorConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            transaction_timeout_ms_max: 900_000,
            two_phase_commit_enable: false,
            transactional_id_expiration_ms: 604_800_000,
            request_timeout_ms: 30_000,
        }
    }
}
