//! The whole engine as one type, [`Store`], with safe defaults.
//!
//! | level | types | use |
//! |---|---|---|
//! | application | [`Topic`], [`Producer`], [`Transaction`], [`Table`] | commit and read records; look up keys |
//! | broker | [`Broker`], [`Partition`] | serve Kafka's requests and replicate logs |
//!
//! Futures work under any runtime, and [`block_on`] runs one without a runtime.
//!
//! # Crash safety
//!
//! A transaction spans several logs, and takes the steps below. No step may become durable before the previous one. The
//! store's journal, a write-ahead log for all partitions, keeps that order with one sync, which concurrent commits
//! share (commit batching). With replicas, each step waits for the high watermark instead.
//!
//! The last column says what recovery does with the transaction if that step was the last to become durable.
//!
//! | step | log | after a crash |
//! |---|---|---|
//! | Ongoing, with all partitions | `__transaction_state` | aborted |
//! | records | each partition, in parallel | aborted |
//! | PrepareCommit | `__transaction_state` | committed; the markers are written |
//! | markers | each partition, in parallel | committed; the markers are rewritten |
//! | CompleteCommit | `__transaction_state` | committed |

mod backup;
mod blocking;
mod broker;
mod commit;
mod config;
mod context;
mod directory_guard;
mod engine;
mod error;
mod executor;
mod job;
mod maintenance;
mod metrics;
mod offsets;
mod producer;
pub(crate) mod recovery;
pub(crate) mod salvage;
mod store;
mod table;
mod task;
#[cfg(test)]
mod tests;
mod topic;
mod upkeep;

pub use self::metrics::Metrics;
pub use broker::{
    Broker, FetchParams, FetchPartition, FetchedPartition, FollowerFetch, ListOffsetsParams,
    ListOffsetsPartition, ProduceParams, ProducePartition,
};
pub use config::TopicConfig;
pub use config::options::StoreOptions;
pub use config::verification_sender::{VerificationRequest, VerificationResponse, VerificationSender};
pub use error::{Result, StoreError};
pub use offsets::{FetchedOffset, GroupPartition, OffsetsTransaction};
pub use producer::{CommittedOffsets, Producer, Transaction};
pub use store::Store;
pub use table::{PartitionSnapshot, Table, TableIter, TableOptions, TableStats, TopicSnapshot};
pub use task::block_on;
pub use topic::Topic;
pub use topic::append::Append;
pub use topic::leader_writes::Ack;
pub use topic::partition::Partition;
pub(crate) use topic::partitioner;
pub use topic::record::Record;
pub use topic::records::Records;
pub(crate) use {config::file as config_file, table::tombstones};
