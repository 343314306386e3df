//! Per-partition producer state for idempotence and transactions (Kafka's ProducerStateManager; KIP-98,
//! KIP-360, KIP-890, KIP-1228). This module opens no files, starts no threads and reads no clock.
//!
//! | state | accessor | restored after a restart |
//! |---|---|---|
//! | producer: epochs, last timestamp, five newest batches, open transaction | [`ProducerStateEntry`] | by a [`ProducerSnapshot`], with one batch |
//! | open transactions by first offset | [`first_undecided_offset`](ProducerStateManager::first_undecided_offset) | from the producers |
//! | ended transactions with an unreplicated marker | [`first_unstable_offset`](ProducerStateManager::first_unstable_offset) | by replay |
//! | pending verifications | [`VerificationGuard`] | no |
//!
//! | rejection | Kafka error |
//! |---|---|
//! | [`InvalidProducerEpoch`](ProducerRejection::InvalidProducerEpoch) | INVALID_PRODUCER_EPOCH |
//! | [`OutOfOrderSequence`](ProducerRejection::OutOfOrderSequence) | OUT_OF_ORDER_SEQUENCE_NUMBER |
//! | [`NotVerified`](ProducerRejection::NotVerified), [`NotTransactional`](ProducerRejection::NotTransactional) | INVALID_TXN_STATE |
//! | [`TransactionCoordinatorFenced`](ProducerRejection::TransactionCoordinatorFenced) | TRANSACTION_COORDINATOR_FENCED |
//! | duplicate batch | none: the append returns the original offsets |
//!
//! A producer is either *active*, with a decoded entry, or *idle*, which means that it is kept encoded, without loss,
//! to save memory. After a restart, an idle producer is *unread* while it is only in the recovery checkpoint, a file
//! that the log reads on demand.
//!
//! To read the source, start with `manager`, the state of one partition, and `entry`, that of one producer. `append`
//! applies batches to the state under the checks of `rules`. `markers` does so for many markers at once, and
//! `replicated` for a follower's batches. `transactions` yields the last stable offset, and `verification` has the
//! checks of KIP-890. `snapshot` is Kafka's file format, and `reload` plans a rebuild from it. `table`, `idle`, `page`
//! and `blocks` keep millions of producers in little memory.
//!
//! One difference from Kafka: the last stable offset recorded for an aborted transaction is always the one at
//! its marker, even if the same append contains a later transaction of that producer. Kafka omits the later
//! transaction, so a lookup in its index can miss an abort.

pub(crate) mod append;
mod blocks;
pub(crate) mod entry;
mod idle;
mod manager;
mod markers;
mod page;
mod rejection;
pub(crate) mod reload;
mod replicated;
pub(crate) mod rules;
mod snapshot;
mod table;
pub(crate) mod transactions;
pub(crate) mod verification;

pub use crate::read_committed::{
    CommittedRecords, ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation,
};
pub(crate) use blocks::{Bounds, PageSource, ProducerPages, StoredLeaves};
pub use entry::{BATCHES_RETAINED, ProducerStateEntry};
pub(crate) use idle::IdleProducers;
pub use manager::ProducerStateManager;
pub(crate) use markers::{MarkerGroup, NotTaken};
pub use rejection::{ProducerRejection, SequenceRule};
pub(crate) use replicated::BatchKinds;
pub(crate) use snapshot::encode_in_pieces;
pub use snapshot::{BatchMetadata, ProducerEntry, ProducerSnapshot, SnapshotError};
pub use transactions::{AbortedTransaction, LATE_TRANSACTION_BUFFER_MS, OngoingTransaction};
pub use verification::VerificationGuard;
