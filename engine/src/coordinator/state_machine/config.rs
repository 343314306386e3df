//! What the rules depend on beside the transaction and the request.

use crate::transaction_log::ValueVersion;

/// The version of transactions that a cluster or a client uses (Kafka's TransactionVersion, the feature
/// `transaction.version`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TransactionVersion {
    /// As in Kafka 3.
    V0 = 0,
    /// Records with tagged fields; else as 0.
    V1 = 1,
    /// Every transaction has its own producer epoch (KIP-890).
    V2 = 2,
}

impl TransactionVersion {
    /// The version with this level; `None` for any but 0, 1 and 2.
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

    /// What a client uses that sends this version of EndTxn.
    pub const fn of_end_txn(request_version: i16) -> Self {
        if request_version < 5 { Self::V0 } else { Self::V2 }
    }

    /// What a client uses for whom this version of AddPartitionsToTxn is sent. With AddOffsetsToTxn it is always 0.
    pub const fn of_add_partitions_to_txn(request_version: i16) -> Self {
        if request_version < 4 { Self::V0 } else { Self::V2 }
    }

    /// The version of values that a cluster at this level writes.
    pub const fn value_version(self) -> ValueVersion {
        match self {
            Self::V0 => ValueVersion::V0,
            Self::V1 | Self::V2 => ValueVersion::V1,
        }
    }

    /// Whether a transaction that ends raises the producer epoch (Kafka's `supportsEpochBump`).
    pub(super) const fn raises_epoch(self) -> bool {
        matches!(self, Self::V2)
    }
}

/// Settings of a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoordinatorConfig {
    /// Longest time-out that a client may ask for, ms: `transaction.max.timeout.ms`.
    pub transaction_timeout_ms_max: i32,
    /// Whether transactions without a time-out are allowed (KIP-939): `transaction.two.phase.commit.enable`.
    pub two_phase_commit_enable: bool,
    /// Idle time after which an id is forgotten, ms: `transactional.id.expiration.ms`.
    pub transactional_id_expiration_ms: i32,
    /// Longest time that a client waits for its record to be replicated, ms: `request.timeout.ms`.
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
