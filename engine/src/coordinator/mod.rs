//! The transaction coordinator (Kafka's TransactionCoordinator; KIP-98, KIP-360, KIP-890).
//!
//! Start with [`TransactionCoordinator`]. It owns no threads or sockets: the embedder supplies [`Services`] and runs
//! its loops. [`Store`](crate::Store) does both.
//!
//! | Part | Main type | Job |
//! |---|---|---|
//! | state machine | [`TransactionStateMachine`] | state transitions of one transactional id, without I/O |
//! | shard | [`Shard`] | serves requests for one partition of `__transaction_state` |
//! | loading | [`TransactionStateManager`] | loads a partition after an election and holds its requests |
//! | standby | [`StandbyConfig`] | keeps indexes and checkpoints current, so that elections read only a tail |
//! | markers | [`MarkerSender`] | sends transaction markers to partition leaders; the coordinator retries failures |
//!
//! Read the source in that order: `state_machine/`, `shard/`, `loading/`, `standby.rs` and `markers/`. Then
//! `transaction_coordinator.rs` connects them.
//!
//! `docs/reference/differences-from-kafka.md` lists the differences from Kafka 4.4.
//!

//! # Run a coordinator
//!
//! A coordinator serves a partition of `__transaction_state`, and restores its state after a new election. Its
//! [`Services`] need a marker transport, such as [`LocalMarkers`] for logs in this process, and a source of producer
//! ids: [`ProducerIdFile`], or [`ProducerIdManager`] for blocks from a controller.
//!
//! 1. Run `serve` on one thread and `work` on at least two, because one of them may be waiting for followers.
//! 2. Call `become_leader` and `resign` when leadership of a partition changes, and `wake` when followers advance.
//! 3. For each request, get the id's [`Shard`] from `hold` or `shard`. Then call its `init_producer_id`,
//!    `add_partitions` or `end_transaction`.
//! 4. Call `shut_down` to end `serve` and `work`.
//!
//! ```
//! # use std::{num::NonZero, path::Path, sync::Arc};
//! # use redrive::{coordinator::*, io::*, log::*, log_dir::MarkerError, testing::MemoryStorage, types::*};
//! # let memory = MemoryStorage::new();
//! # memory.create_directory("/logs");
//! # let storage: Arc<dyn Storage> = Arc::new(memory);
//! # let directory = Path::new("/logs/__transaction_state-0");
//! # let id = b"billing-118";
//! # let partition = TopicPartition::new("__transaction_state", 0);
//! # let opened = Log::open(storage.clone(), directory, partition, LogConfig::default(), &LogState::default())?;
//! # let log = Arc::new(opened.0);
//! # let count = NonZero::<u32>::MIN;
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

mod indexed_compaction;
mod loading;
mod maintenance;
pub(crate) mod markers;
mod notify;
mod pattern;
mod producer_id_manager;
mod producer_ids;
pub(crate) mod services;
mod shard;
mod standby;
pub(crate) mod state_machine;
mod transaction_coordinator;

pub(crate) use loading::{Attempt, StandbyTask};
pub use loading::{
    Durations, Election, HeldRequest, OpenWindow, PartitionLoad, StandbyConfig, StandbyStatus,
    StateManagerConfig, TransactionStateManager, Windows,
};
pub use markers::{LocalMarkers, MarkerConfig, MarkerResponse, MarkerSender, Ownership, PartitionLeader};
pub use pattern::IdPattern;
pub use producer_id_manager::{BlockResponse, ProducerIdBlocks, ProducerIdManager};
pub use producer_ids::{ProducerIdFile, ProducerIds};
pub use services::{Authorizer, Clock, CoordinatorObserver, Replication, SingleReplica, SystemClock};
pub use shard::{
    Answer, DecidedTransaction, IdleValues, Leadership, ListedTransaction, PendingAnswer, Reply, Shard,
    TransactionFilter, Truncated,
};
pub(crate) use shard::{Arrival, Boundary, Change, OrderedTransaction};
pub use state_machine::{
    AppendFailure, Completed, Completion, CoordinatorConfig, CoordinatorError, Expiry, IllegalTransition,
    InitProducerId, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine,
    TransactionVersion, TransitMetadata,
};
pub(crate) use transaction_coordinator::Owner;
pub use transaction_coordinator::{Listing, Services, TransactionCoordinator, TransactionCoordinatorConfig};
