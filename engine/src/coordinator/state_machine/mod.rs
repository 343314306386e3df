//! What a transaction coordinator decides (Kafka's TransactionCoordinator, TransactionMetadata; KIP-98, KIP-360, KIP-890): the
//! states of one transactional id, and what requests make of them.
//!
//! Pure: no log, no clock, no locks. Whoever keeps the transactions appends the records, sends the markers, and lets nothing
//! else happen to an id while one of these calls runs.
//!
//! | step | call | gives |
//! |---|---|---|
//! | a request, a time-out | [`init_producer_id`](Transaction::init_producer_id), [`add_partitions`](Transaction::add_partitions), [`end`](Transaction::end), [`abort`](Transaction::abort) | a refusal, or a [`Step`]: answer, or append a record |
//! | the record is acknowledged, or not | [`complete`](Transaction::complete), [`fail`](Transaction::fail) | the answer, and a [`Completion`] if it is the decision to commit or abort |
//! | such a record is loaded | [`begin_completion`](Transaction::begin_completion) | the same |
//! | a marker is written | [`remove_partitions`](Transaction::remove_partitions) | |
//! | none is missing | [`Completion::transit`] | the last record, to be completed like the others |
//! | an id is idle | [`expire`](Transaction::expire), [`end_expiry`](Transaction::end_expiry) | whether to forget it |
//!
//! While a record is on its way the transaction is *pending*, and whatever is asked gets
//! [`ConcurrentTransactions`](CoordinatorError::ConcurrentTransactions): the client tries again.
//!
//! Where this is not what Kafka 4.4 does:
//!
//! | when | Kafka | here | why |
//! |---|---|---|---|
//! | the coordinator aborts a transaction | fences its producer, then aborts | one step | a request may come in between |
//! | a client of version 2 comes to commit after that | INVALID_TXN_STATE | PRODUCER_FENCED | the outcome is certain (KAFKA-20785) |
//! | it comes to abort, and was fenced with epoch 32767 | gives it that epoch | PRODUCER_FENCED | nothing is left to fence it with |
//! | a cluster goes back to level 0 while a client of version 2 has markers to be written | cannot write CompleteCommit | leaves the client's version out | nobody reads it any more |
//!
//! ```
//! use redrive::coordinator::{
//!     CoordinatorConfig, InitProducerId, InitProducerIdRequest, ProducerIdAndEpoch, Step, Transaction, TransactionVersion,
//! };
//! use redrive::types::ProducerId;
//!
//! let request = InitProducerIdRequest::new(60_000);
//! let request = InitProducerId::new(b"billing-118", &request, &CoordinatorConfig::default())?;
//! let (now_ms, server) = (1_700_000_000_000, TransactionVersion::V2);
//! let mut transaction = Transaction::new(ProducerId(4000), &request, now_ms);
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
mod transaction;
mod transition;

pub use completion::{Completion, Expiry};
pub use config::{CoordinatorConfig, TransactionVersion};
pub use error::{AppendFailure, CoordinatorError, IllegalTransition};
pub use id::{known, transactional_id};
pub use init_producer_id::{InitProducerId, InitProducerIdRequest};
pub use partition_set::PartitionSet;
pub use transaction::{ProducerIdAndEpoch, Transaction};
pub use transition::{Completed, Step, TransitMetadata, is_valid_transition};
