//! Brokers, topics and constants shared by the coordinator's tests.
//!
//! | fixture | runs |
//! |---|---|
//! | [`topic::ManagerFixture`] | elections and loads, each of which the test starts and finishes itself |
//! | [`broker::Broker`] | a whole coordinator, which appends, answers and sends markers when the test polls it |
//! | [`replica::Replica`] | a coordinator that follows its log as a standby until it is promoted |
//!
//! Calls such as `elect(0, 1)` and `load(0, 1)` take a partition of `__transaction_state`, then a leader epoch. A list such
//! as `&[1, 2]` names the partitions of the topic `orders` that are in a transaction.
//!
//! Tests use these terms of the engine:
//!
//! - A [`Shard`](redrive::internals::Shard) serves one partition in one leader epoch.
//! - A transaction is [decided](redrive::internals::Shard::take_decided) while it is prepared and needs markers.
//! - An id is [decoded](IdleValues) if its state is in memory instead of only in the log.
//!   A [renewal](redrive::internals::Shard::renew) evicts the idle ones.
//!
//! The `""` in calls such as `describe("", id)` is the principal, which only the test of authorization varies.

pub(crate) mod broker;
pub(crate) mod error_codes;
pub(crate) mod replica;
pub(crate) mod topic;

use redrive::coordinator::{CoordinatorError, ProducerIdAndEpoch, TransactionVersion};

/// Where the values of the loaded ids are when a test starts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum IdleValues {
    /// Only in the log, as after a load.
    InLog,
    /// Also in memory, as after a request for each id.
    Decoded,
}

pub(crate) const NOW: i64 = 1_700_000_000_000;
pub(crate) const DAY_MS: i64 = 86_400_000;
/// `transactional.id.expiration.ms`
pub(crate) const EXPIRATION_MS: i64 = 7 * DAY_MS;
/// The timeout that the tests' producers request.
pub(crate) const TRANSACTION_TIMEOUT_MS: i32 = 60_000;
/// The longest delay before a marker is retried.
pub(crate) const MAX_BACKOFF_MS: i64 = 5_000;
/// At least as long as the delay before any retry, of markers or of a load.
pub(crate) const LONG_MS: i64 = 30_000;
pub(crate) const V0: TransactionVersion = TransactionVersion::V0;
pub(crate) const V2: TransactionVersion = TransactionVersion::V2;
pub(crate) const IDLE_VALUES: [IdleValues; 2] = [IdleValues::InLog, IdleValues::Decoded];
/// The first segment of partition 0.
pub(crate) const SEGMENT: &str = "/logs/__transaction_state-0/00000000000000000000.log";

/// The producer id in the records of [`topic::value`].
pub(crate) const LOADED_ID: i64 = 4;

// The outcomes of EndTxn.
pub(crate) const COMMIT: bool = true;
pub(crate) const ABORT: bool = false;

// Values of `max.message.bytes`, with which tests make appends fail and succeed.
pub(crate) const NO_RECORD_FITS: u32 = 16;
pub(crate) const ANY_RECORD_FITS: u32 = 1 << 20;

/// The response to a client's request.
pub(crate) type Answer = Result<ProducerIdAndEpoch, CoordinatorError>;
pub(crate) const CONCURRENT: Answer = Err(CoordinatorError::ConcurrentTransactions);
