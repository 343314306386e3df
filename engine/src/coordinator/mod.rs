//! The transaction coordinator (Kafka's TransactionCoordinator; KIP-98, KIP-360, KIP-890).
//!
//! A [`Store`](crate::Store) runs a [`TransactionCoordinator`] with its background jobs, and its
//! [`Broker`](crate::Broker) serves the clients' requests. To write a coordinator of your own instead, keep a
//! [`TransactionStateMachine`] for each id, and load them with [`Logs::replay`](crate::Logs::replay).
//!
//! | Part | Source | Job |
//! |---|---|---|
//! | state machine | `state_machine/` | makes the state transitions of one transactional id, without I/O |
//! | shard | `shard/` | serves the requests for one partition of `__transaction_state` |
//! | loading | `loading/` | loads a partition after an election, and holds its requests meanwhile |
//! | standby | `standby.rs` | keeps indexes and checkpoints current, so that an election reads only the end of the log |
//! | markers | `markers/` | sends transaction markers to the partitions' leaders through a [`MarkerSender`], and retries them |
//!
//! Read the source in that order. Then `transaction_coordinator.rs` connects the parts.
//! `docs/reference/differences-from-kafka.md` lists the differences from Kafka 4.4.
//!
//! # Run a coordinator
//!
//! Open a store with [`keep_open_transactions`](crate::StoreOptions::keep_open_transactions), and pass each request to
//! its `Broker`. The store loads the state of the transactional ids, completes the decided transactions, aborts those
//! that time out, and expires idle ids. In this example, a producer keeps its id and epoch across a restart:
//!
//! ```
//! use redrive::{InitProducerIdRequest, Store, block_on};
//!
//! let directory = tempfile::tempdir()?;
//! let open = || Store::options().keep_open_transactions().open(&directory);
//! let id = b"billing-118";
//!
//! let store = open()?;
//! let producer = block_on(store.broker().init_producer_id(Some(id), &InitProducerIdRequest::new(60_000)))?;
//! store.close()?;
//!
//! // A request waits while its partition loads.
//! let store = open()?;
//! assert_eq!(block_on(store.broker().describe_transaction(id))?.producer(), producer);
//! store.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

// This layer may use `logs` and those below it.
pub(crate) mod loading;
mod maintenance;
pub(crate) mod markers;
mod pattern;
mod producer_id_manager;
mod producer_ids;
pub(crate) mod services;
pub(crate) mod shard;
mod standby;
pub(crate) mod state_machine;
pub(crate) mod transaction_coordinator;

pub use crate::sys::clock::{Clock, SystemClock};
pub(crate) use loading::{Attempt, StandbyConfig, StandbyTask};
pub use loading::{Durations, OpenWindow, StandbyStatus, TransactionStateManager, Windows};
pub use markers::{MarkerResponse, MarkerSender, Ownership, PartitionLeader};
pub use pattern::IdPattern;
pub use producer_id_manager::{BlockResponse, ProducerIdBlocks, ProducerIdManager};
pub use producer_ids::{ProducerIdFile, ProducerIds};
pub use services::{Authorizer, CoordinatorObserver};
pub(crate) use shard::{Arrival, Boundary, Change, Leadership, OrderedTransaction, PendingAnswer, Shard};
pub use shard::{ListedTransaction, TransactionFilter};
pub use state_machine::{
    AppendFailure, Completed, Completion, CoordinatorConfig, CoordinatorError, Expiry, IllegalTransition,
    InitProducerId, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine,
    TransactionVersion, TransitMetadata,
};
pub use transaction_coordinator::{Listing, TransactionCoordinator};
pub(crate) use transaction_coordinator::{Owner, Services, TransactionCoordinatorConfig};
