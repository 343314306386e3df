//! A storage engine for Kafka's transaction logs, byte-compatible with Kafka's files.
//!
//! After a failover, a coordinator replays `__transaction_state` or `__consumer_offsets`, and clients get
//! `COORDINATOR_LOAD_IN_PROGRESS` until it finishes. This crate makes that window short. It needs no async runtime and opens no sockets.
//!
//! | part | entry point |
//! |---|---|
//! | zero-copy segment store | [`Log::fetch`](log::Log::fetch), which returns a [`Region`] of the mapped file |
//! | background compaction | automatic, or [`Logs::compact`] |
//! | parallel replay of the coordinators' maps | [`Logs::replay`], or [`replay()`] for any directory |
//! | fast marker appends | [`Log::append_markers`](log::Log::append_markers) |
//! | `read_committed` | [`Log::fetch`](log::Log::fetch) with [`Isolation::ReadCommitted`], then [`Fetch::records`] |
//!
//! All five work behind one handle, [`Logs`], as [the program below](#use-all-five-parts) shows.
//!
//! # One call for each task
//!
//! Choose a column, and stay in it. The logs of a [`Store`] refuse the writes of the last column.
//!
//! | task | an application | a broker | bare logs |
//! |---|---|---|---|
//! | open a directory | [`Store::open`] | [`StoreOptions::keep_open_transactions`], then [`Store::broker`] | [`Logs::open`] |
//! | append | [`Transaction::send`] | [`Broker::produce`] | [`Log::append_batch`](log::Log::append_batch), or [`append_as_leader`](log::Log::append_as_leader) for a client's bytes |
//! | make appends durable and visible | automatic | automatic | [`Log::sync_and_publish`](log::Log::sync_and_publish) |
//! | add partitions to a transaction | automatic | [`Broker::add_partitions_to_txn`] | your [`coordinator`] |
//! | end a transaction | [`Transaction::commit`] | [`Broker::end_transaction`] | your [`coordinator`] |
//! | write markers | automatic | [`Broker::write_markers`], for another broker's coordinator | [`Log::append_markers`](log::Log::append_markers) |
//! | read | [`Topic::read_committed`] | [`Broker::fetch`] | [`Log::fetch`](log::Log::fetch) |
//! | compact, apply retention, free old files | automatic | automatic | automatic |
//! | load the coordinator's state | automatic | automatic | [`Logs::replay`] |
//! | name an offset | `i64` | `i64`, as in the request | [`Offset`] |
//! | name an isolation level | always `read_committed` | `i8`, as in the request | [`Isolation`] |
//! | handle an error | [`StoreError`], the default of [`Result`] | [`StoreError::error_code_for`] | [`Error`], or [`log::AppendError`] for a write |
//!
//! A call for several partitions has a result for each, and its own `Ok` does not mean that all have succeeded.
//!
//! # Replay a log directory
//!
//! A replay only reads. Its result is whole, or it fails; [`skip_refused`](replay::Replay::skip_refused) gives a partial one.
//!
//! ```
//! # let log_dir = "../tests/fixtures/txn-state-50";
//! let loaded = redrive::replay(log_dir)?.run()?;
//! let entry = loaded.get("acct-03302")?.expect("an id of the sample");
//! assert_eq!(entry.state().name(), "Ongoing");
//! for pending in loaded.pending_completion() {
//!     println!("{} waits for its markers", pending?.id());
//! }
//! # Ok::<(), redrive::Error>(())
//! ```
//!
//! # Embed the engine
//!
//! A [`Store`] runs all five parts in your process, with recovery, group commit, the transaction coordinator and retention. It takes
//! Kafka's [property names](StoreOptions#properties). Its [`Broker`] serves Kafka's requests, and an application commits directly:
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
//! The crate root exports the types that the calls of a [`Store`] or [`Broker`] take and return. Extension traits and the low-level API are
//! in the modules.
//!
//! | other tasks | entry point |
//! |---|---|
//! | look up the latest value of a key | [`Topic::table`] |
//! | update a value without losing a concurrent update | [`Producer::transact`], [`Transaction::get`] |
//! | encode and decode Kafka's formats | [`batch`], [`transaction_log`], [`offsets_log`] |
//! | write a transaction coordinator of your own | [`TransactionStateMachine`], [`Logs::replay`] |
//! | run logs on your own threads | [`LogsOptions::manual`] |
//!
//! Two programs in the repository serve the other uses: `redrive` verifies files, finds hanging transactions and explains the load
//! windows of Apache Kafka, and `bench` is the benchmark suite.
//!
//! # Use all five parts
//!
//! This is `examples/log.rs`. It needs the `tempfile` crate only for its default directory.
//!
//! ```no_run
#![doc = include_str!("../examples/log.rs")]
//! ```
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

#![allow(clippy::module_inception, reason = "a main type is in the file of its name, such as log/log.rs")]

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
compile_error!("redrive runs on Linux on x86-64 and aarch64 only");

// The layers, from the bottom up. Each may use only those declared before it. The blank lines keep rustfmt from sorting them.
mod sys;

mod format;

mod runtime;

mod read_committed;

pub mod log;

pub mod log_dir;

pub mod replay;

pub mod compaction;

mod logs;

pub mod coordinator;

pub mod store;

mod repair;

// The rest only exports what the layers define.
pub mod producer_state {
    #![doc = include_str!("log/producer_state/overview.md")]
    pub use crate::log::producer_state::*;
}

pub mod segment {
    #![doc = include_str!("log/segment/overview.md")]
    pub use crate::log::segment::*;
}

pub mod testing;

#[doc(hidden)]
pub mod internals;

pub use self::format::{batch, error, offsets_log, transaction_log, types};
pub use self::runtime::durability;
pub use self::sys::io;

// Without `inline`, the front page would list bare `pub use` lines instead of each type with its summary.
#[doc(inline)]
pub use self::{
    batch::NewRecord,
    coordinator::{
        Clock, CoordinatorError, InitProducerIdRequest, Listing, PartitionSet, ProducerIdAndEpoch,
        SystemClock, TransactionFilter, TransactionStateMachine, TransactionVersion,
    },
    durability::{Durability, GroupCommit},
    error::Error,
    io::Region,
    log::{Fetch, FetchLimits, LogOffsets, ReadUpTo},
    log_dir::{EndedTransaction, files::Uuid},
    logs::{Logs, LogsOptions},
    offsets_log::{ClassicGroup, OffsetCommit},
    producer_state::{Isolation, VerificationGuard},
    replay::replay,
    store::{
        Ack, Append, Broker, CommittedOffsets, FetchParams, FetchPartition, FetchedOffset, FetchedPartition,
        FollowerFetch, GroupPartition, ListOffsetsParams, ListOffsetsPartition, Metrics, OffsetsTransaction,
        Partition, PartitionSnapshot, ProduceParams, ProducePartition, Producer, Record, Records, Result,
        Store, StoreError, StoreOptions, Table, TableIter, TableOptions, TableStats, Topic, TopicConfig,
        TopicSnapshot, Transaction, VerificationRequest, VerificationResponse, VerificationSender, block_on,
    },
    types::{Offset, ProducerId, TopicPartition},
};
