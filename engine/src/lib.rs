//! A storage engine for Kafka's transaction logs, byte-compatible with Kafka's files.
//!
//! A new transaction coordinator answers `COORDINATOR_LOAD_IN_PROGRESS` until it has replayed its partitions
//! of `__transaction_state`. This crate shortens that window with parallel, zero-copy replay. It also provides
//! the log store, compaction and coordinator around it. It needs no async runtime and opens no sockets.
//!
//! | task | entry point |
//! |---|---|
//! | load the latest state of every transactional id | [`replay()`] |
//! | open and recover a log directory | [`log_dir::LogRoot`] |
//! | append to, read and truncate a partition | [`log::Log`] |
//! | choose when appends become durable | [`sync`] |
//! | compact logs in the background | [`compaction::LogCleaner`] |
//! | serve transactional requests | [`coordinator::TransactionCoordinator`] |
//! | verify files, find hanging transactions | [`inspect::Inspector`] |
//! | encode and decode Kafka's formats | [`batch`], [`transaction_log`], [`segment`], [`producer_state`] |
//!
//! # Replay a log directory
//!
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
//!
//! # Write and read a transaction
//!
//! Records become visible to `read_committed` readers once the commit marker is replicated.
//!
//! ```
//! # use std::{path::Path, sync::Arc};
//! # use redrive::{batch::*, io::MemoryStorage, log::*, log_dir::*, producer_state::Isolation, types::*};
//! # let (storage, directory) = (Arc::new(MemoryStorage::new()), Path::new("/logs/orders-0"));
//! # storage.create_directory("/logs");
//! # let (producer_id, now_ms) = (ProducerId(4000), 1_700_000_000_000);
//! let partition = TopicPartition::new("orders", 0);
//! let (log, _) = Log::open(storage, directory, partition.clone(), LogConfig::default(), &LogState::default())?;
//! let mut batch = BatchBuilder::new(Offset(0));
//! batch.producer(producer_id, 0, 0).transactional();
//! batch.push(&NewRecord { value: Some(b"12 apples"), ..NewRecord::default() })?;
//! log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(0, now_ms))?;
//!
//! let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
//! let marker = TransactionMarker { producer_id, producer_epoch: 0, end };
//! let ended = EndedTransaction { marker, transaction_version: 0, partitions: vec![partition] };
//! let led = LedLog { log: Arc::new(log), leader_epoch: 0 };
//! end_transactions(&[ended], now_ms, |_| Ok(led.clone()), |_, _| {});
//! led.log.update_high_watermark(led.log.log_end_offset())?;
//! let mut committed = led.log.records(Offset(0), Isolation::ReadCommitted);
//! assert_eq!(committed.next()?.unwrap().value, Some(&b"12 apples"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Run a coordinator
//!
//! A coordinator serves a partition of `__transaction_state`, and restores its state after a new election.
//!
//! ```
//! # use std::{num::NonZero, path::Path, sync::Arc};
//! # use redrive::{coordinator::*, io::*, log::*, log_dir::MarkerError, types::*};
//! # let memory = MemoryStorage::new();
//! # memory.create_directory("/logs");
//! # let storage: Arc<dyn Storage> = Arc::new(memory);
//! # let (directory, id) = (Path::new("/logs/__transaction_state-0"), b"billing-118");
//! # let partition = TopicPartition::new("__transaction_state", 0);
//! # let opened = Log::open(storage.clone(), directory, partition, LogConfig::default(), &LogState::default())?;
//! # let (log, count) = (Arc::new(opened.0), NonZero::<u32>::MIN);
//! # let markers = LocalMarkers::new(0, Arc::new(SystemClock), |_: &TopicPartition| Err(MarkerError::NotLeaderOrFollower));
//! # let producer_ids = ProducerIdFile::open(storage, Path::new("/producer-ids"), ProducerId(0))?;
//! # let services = Services::new(Arc::new(markers), Arc::new(producer_ids));
//! let config = TransactionCoordinatorConfig { partition_count: count, ..Default::default() };
//! let coordinator = TransactionCoordinator::new(config, services);
//! coordinator.become_leader(Election::new(log.clone(), 0, count)?)?;
//! coordinator.load_next();
//! let (reply, answer) = PendingAnswer::new();
//! let now_ms = SystemClock.now_ms();
//! coordinator.shard("", Some(id))?.init_producer_id(id, &InitProducerIdRequest::new(60_000), now_ms, reply);
//! coordinator.poll();
//! let producer = answer.wait()?;
//!
//! coordinator.become_leader(Election::new(log, 1, count)?)?;
//! assert_eq!(coordinator.describe("", id), Err(CoordinatorError::CoordinatorLoadInProgress));
//! coordinator.load_next();
//! assert_eq!(coordinator.describe("", id)?.producer(), producer);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
compile_error!("redrive runs on Linux on x86-64 and aarch64 only");

// Modules are declared bottom-up: each may use only those declared before it.
pub mod types;

pub(crate) mod machine;

pub(crate) mod hash;

pub mod io;

pub mod batch;

pub mod transaction_log;

pub(crate) mod map;

pub mod producer_state;

pub mod error;

pub mod sync;

pub mod segment;

pub mod log;

pub mod log_dir;

pub mod compaction;

pub(crate) mod checkpoint;

pub mod replay;

pub mod coordinator;

pub mod inspect;

pub mod store;

pub mod testing;

pub use error::Error;
pub use replay::replay;
pub use store::{Store, StoreError, TopicConfig};
