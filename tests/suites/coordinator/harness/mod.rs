//! Brokers, topics and constants shared by the coordinator's tests.

pub(crate) mod broker;
pub(crate) mod error_codes;
pub(crate) mod replica;
pub(crate) mod topic;

use redrive::coordinator::{CoordinatorError, IdleValues, ProducerIdAndEpoch, TransactionVersion};

pub(crate) const NOW: i64 = 1_700_000_000_000;
pub(crate) const DAY_MS: i64 = 86_400_000;
/// The longest delay before a marker is retried.
pub(crate) const MAX_BACKOFF_MS: i64 = 5_000;
/// At least as long as the delay before any retry, of markers or of a load.
pub(crate) const LONG_MS: i64 = 30_000;
pub(crate) const V0: TransactionVersion = TransactionVersion::V0;
pub(crate) const V2: TransactionVersion = TransactionVersion::V2;
pub(crate) const IDLE_VALUES: [IdleValues; 2] = [IdleValues::InLog, IdleValues::Decoded];
/// The first segment of partition 0.
pub(crate) const SEGMENT: &str = "/logs/__transaction_state-0/00000000000000000000.log";

/// The response to a client's request.
pub(crate) type Answer = Result<ProducerIdAndEpoch, CoordinatorError>;
pub(crate) const CONCURRENT: Answer = Err(CoordinatorError::ConcurrentTransactions);
