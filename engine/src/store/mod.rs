//! The whole engine as one type, [`Store`], with safe defaults.
//!
//! | level | types | use |
//! |---|---|---|
//! | application | [`Topic`], [`Producer`], [`Transaction`] | commit and read records |
//! | broker | [`Broker`], [`Partition`] | serve Kafka's requests and replicate logs |
//!
//! Futures work under any runtime, and [`block_on`] runs one without a runtime.
//!
//! # Crash safety
//!
//! A transaction spans several logs that are synced independently. Each step therefore starts only when the high
//! watermark has passed the previous one, and concurrent transactions share the syncs.
//!
//! | step | log | after a crash |
//! |---|---|---|
//! | Ongoing, with all partitions | `__transaction_state` | aborted |
//! | records | each partition, in parallel | aborted |
//! | PrepareCommit | `__transaction_state` | committed; the markers are written |
//! | markers, then the commit returns | each partition, in parallel | committed; the markers are rewritten |
//! | CompleteCommit | `__transaction_state` | committed |

mod backup;
mod broker;
mod catalog;
mod commit;
mod config;
mod config_file;
mod context;
mod engine;
mod error;
mod maintenance;
mod metrics;
mod offsets;
mod options;
mod partition;
mod partitioner;
mod producer;
mod read_only;
mod recovery;
mod requests;
mod reserve;
mod services;
mod store;
mod task;
#[cfg(test)]
mod tests;
mod topic;
mod wait;

pub use self::metrics::Metrics;
pub use broker::Broker;
pub use config::TopicConfig;
pub use error::{Result, StoreError};
pub use offsets::{FetchedOffset, GroupPartition, OffsetsTransaction};
pub use options::StoreOptions;
pub use partition::{Ack, Partition};
pub use producer::{Producer, Transaction};
pub use store::Store;
pub use task::block_on;
pub use topic::{Record, Records, Topic};
