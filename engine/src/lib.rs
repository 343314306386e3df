//! A storage engine for Kafka's transaction logs, byte-compatible with Kafka's files. It needs no async runtime and
//! opens no sockets.
//!
//! [`Store`] runs the whole engine: recovery, group commit, the transaction coordinator, compaction and retention.
//!
//! ```
//! use redrive::{Store, TopicConfig};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let store = Store::open(&dir)?;
//!     let orders = store.topic("orders", TopicConfig::partitions(2).compacted())?;
//!     let producer = store.producer("billing")?; // Fences older producers with this id.
//!
//!     let mut txn = producer.begin()?;
//!     txn.send(&orders, 0, "order-1", "12 apples")?;
//!     txn.send(&orders, 1, "order-2", "3 pears")?;
//!     txn.commit()?; // Durable and visible. Dropping the transaction aborts it.
//!
//!     for record in orders.read_committed(0, ..)? {
//!         println!("{:?}", record?);
//!     }
//!     Ok(store.close()?)
//! }
//! ```
//!
//! The crate root exports what users of a [`Store`] or [`Broker`] need. The modules hold the low-level API.
//!
//! | task | entry point |
//! |---|---|
//! | commit and read transactions | [`Store`] |
//! | look up the latest value of a key | [`Topic::table`] |
//! | update a value without losing a concurrent update | [`Producer::transact`], [`Transaction::get`] |
//! | build a broker: raw batches, coordinator requests, replication | [`Broker`] |
//! | load the latest state of every transactional id, read-only | [`replay()`] |
//! | verify files, find hanging transactions | [`inspect::Inspector`] |
//! | encode and decode Kafka's formats | [`batch`], [`transaction_log`], [`offsets_log`] |
//! | run logs and coordinators on your own threads | [`log_dir::LogManager::open_checked`], [`log::Log`], [`compaction::LogCleaner`], [`coordinator`] |
//!
//! # Cargo features
//!
//! | feature | default | adds |
//! |---|---|---|
//! | `gzip`, `snappy`, `lz4`, `zstd` | yes | that codec; without it, its batches are refused as [`Error::Unsupported`]. `zstd` needs a C compiler |
//! | `metrics` | no | a [`Store`] publishes its metrics through the `metrics` crate |
//!
//! # Limits
//!
//! - It is not a Kafka client or plugin, and does not speed up Apache Kafka's own load.
//! - Only [`Transaction::get`] and [`Transaction::expect_no_records_from`] detect conflicts, and a replicated store refuses them.
//! - A transaction is in memory until it commits, and so is the index of a [`Table`]. Tables have no key order.
//! - A failed write or sync stops all writes of a [`Store`] until it is reopened.
//! - Reads use mapped files, so a disk error, or another program truncating a segment, raises SIGBUS.
//! - It runs on Linux, on x86-64 and aarch64. One process at a time can write to a directory.
//!
//! # Logging
//!
//! The crate emits `tracing` events, never per record. Install a subscriber to see them.
//!
//! | level | events |
//! |---|---|
//! | error | poisoned logs, failed coordinator loads and compactions, callback panics |
//! | warn | data removed by recovery, overlapping segments, retriable failures |
//! | info | recovery, elections, loads, transaction timeouts, compaction |
//!
//! # Replay a log directory
//!
//! A new transaction coordinator answers `COORDINATOR_LOAD_IN_PROGRESS` until it has replayed its partitions of
//! `__transaction_state`. Parallel, zero-copy replay shortens that window.
//! Each partition is either loaded completely or refused with an [`Error`].
//!
//! ```
//! # let log_dir = "../tests/fixtures/txn-state-50";
//! let loaded = redrive::replay(log_dir)?.run()?;
//! for pending in loaded.pending_completion() {
//!     println!("{} waits for its markers", pending?.id());
//! }
//! # Ok::<(), redrive::Error>(())
//! ```

#![allow(clippy::module_inception, reason = "a main type is in the file of its name, such as log/log.rs")]

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
compile_error!("redrive runs on Linux on x86-64 and aarch64 only");

// Modules are declared bottom-up: each may use only those declared before it.
pub mod types;

pub(crate) mod cold;

mod threshold;

pub(crate) mod machine;

pub(crate) mod hash;

pub mod io;

pub mod batch;

pub mod transaction_log;

pub mod offsets_log;

pub mod error;

mod throttle;

mod checkpoint;

mod pool;

mod scheduler;

mod state_record;

mod read_committed;

pub mod producer_state;

pub mod durability;

mod journal;

pub mod segment;

pub mod log;

pub mod log_dir;

pub mod compaction;

mod pieces;

mod key_index;

mod scan;

mod table;

pub mod replay;

pub mod coordinator;

pub mod inspect;

pub mod store;

pub mod testing;

#[doc(hidden)]
pub mod internals;

pub(crate) mod compat;

pub use coordinator::{
    Clock, CoordinatorError, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, SystemClock,
    TransactionFilter, TransactionStateMachine, TransactionVersion,
};
pub use durability::{Durability, GroupCommit};
pub use error::Error;
pub use log::{FetchLimits, ReadUpTo};
pub use log_dir::{EndedTransaction, files::Uuid};
pub use producer_state::Isolation;
pub use replay::replay;
pub use store::{
    Ack, Broker, Metrics, Partition, Producer, Result, Store, StoreError, StoreOptions, Table, TableOptions,
    Topic, TopicConfig, Transaction, block_on,
};
pub use types::{Offset, ProducerId, TopicPartition};

#[doc(hidden)]
pub use compat::*;
