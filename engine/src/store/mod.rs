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

// This layer may use `coordinator` and those below it. Its own parts follow from the bottom up, and each may use only
// those declared before it. To read it, start at the top with `api/store.rs`, and then `engine` and `commit`.
pub(crate) mod error;

mod task;

pub(crate) mod config;

mod context;

pub(crate) mod partition;

mod offsets;

pub(crate) mod table;

pub(crate) mod coordinator;

mod commit;

pub(crate) mod recovery;

mod engine;

mod api;

#[cfg(test)]
mod tests;

pub use api::append::Append;
pub use api::broker::broker::Broker;
pub use api::broker::fetch::{FetchParams, FetchPartition, FetchedPartition};
pub use api::broker::follower::FollowerFetch;
pub use api::broker::list_offsets::{ListOffsetsParams, ListOffsetsPartition};
pub use api::broker::produce::{ProduceParams, ProducePartition};
pub use api::producer::producer::{CommittedOffsets, Producer, Transaction};
pub use api::store::Store;
pub use api::table::{Table, TableStats};
pub use api::topic::Topic;
pub use config::TopicConfig;
pub use config::options::StoreOptions;
pub use config::verification_sender::{VerificationRequest, VerificationResponse, VerificationSender};
pub use engine::metrics::Metrics;
pub use error::{Result, StoreError};
pub use offsets::{FetchedOffset, GroupPartition, OffsetsTransaction};
pub use partition::leader_writes::Ack;
pub use partition::partition::Partition;
pub use partition::record::Record;
pub use partition::records::Records;
pub use table::{PartitionSnapshot, TableIter, TableOptions, TopicSnapshot};
pub use task::block_on;
