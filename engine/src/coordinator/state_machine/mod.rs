//! The state machine of one transactional id (Kafka's TransactionMetadata; KIP-98, KIP-360, KIP-890).
//!
//! It has no log, clock or locks. The caller appends records, sends markers and serializes the calls for an id.
//!
//! | Event | Method | Result |
//! |---|---|---|
//! | request or timeout | `init_producer_id`, `add_partitions`, `end`, `abort` | an error or a [`Step`] |
//! | append finished | `complete`, `fail` | the response, and a [`Completion`] for a commit or abort |
//! | prepared transaction loaded | `begin_completion` | a [`Completion`] |
//! | marker written | `remove_partitions` | |
//! | all markers written | [`Completion::transit`] | the final record, to append and complete |
//! | id idle | `expire`, `end_expiry` | whether to remove it |
//!
//! A change takes effect only when its record is acknowledged. Until then the id is *pending*: it accepts no other
//! change, and requests get the retriable ConcurrentTransactions.
//!
//! A bump of the producer epoch fences older producers. The id remembers its *last epoch*, the one before the bump, to
//! recognize a retried request (KIP-360). When the epochs are exhausted, the id *rotates* to a new producer id instead.
//!
//! Read `state_machine.rs` (the fields) and `transition.rs` first. Then follow a transaction through
//! `init_producer_id.rs`, `add_partitions.rs`, `end_transaction.rs` and `completion.rs`. `record.rs` encodes the state.
//!
//! ```
//! use redrive::coordinator::{
//!     CoordinatorConfig, InitProducerId, InitProducerIdRequest, ProducerIdAndEpoch, Step, TransactionStateMachine,
//!     TransactionVersion,
//! };
//! use redrive::types::ProducerId;
//!
//! let request = InitProducerIdRequest::new(60_000);
//! let request = InitProducerId::new(b"billing-118", &request, &CoordinatorConfig::default())?;
//! let now_ms = 1_700_000_000_000;
//! let server = TransactionVersion::V2;
//! let mut transaction = TransactionStateMachine::new(ProducerId(4000), &request, now_ms);
//! let Step::Append(transit) = transaction.init_producer_id(&request, server, None, now_ms)? else { panic!() };
//! let mut value = Vec::new();
//! transit.target().encode(server.value_version(), &mut value)?;
//! // The value is appended here. Once that is acknowledged:
//! let producer = transaction.complete(transit, now_ms)?.answer?;
//! assert_eq!(producer, ProducerIdAndEpoch::first(ProducerId(4000)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod add_partitions;
mod completion;
mod config;
mod end_transaction;
mod error;
mod id;
mod init_producer_id;
mod partition_set;
mod record;
mod state_machine;
mod transition;

pub use completion::{Completed, Completion, Expiry};
pub use config::{CoordinatorConfig, TransactionVersion};
pub use error::{AppendFailure, CoordinatorError, IllegalTransition};
pub use id::{known, transactional_id};
pub use init_producer_id::{InitProducerId, InitProducerIdRequest};
pub use partition_set::PartitionSet;
pub use state_machine::{ProducerIdAndEpoch, TransactionStateMachine, exhausted_epoch};
pub use transition::{Step, TransitMetadata, is_valid_transition};
