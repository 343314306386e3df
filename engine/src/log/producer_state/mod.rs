//! The producer state of one partition. [The public module](crate::producer_state) defines the terms. It uses no other
//! part of `log`.
//!
//! To read the source, start with `manager`, the state of one partition, and `entry`, that of one producer. `append`
//! applies batches to the state under the checks of `rules`. `markers` does so for many markers at once, and
//! `replicated` for a follower's batches. `transactions` yields the last stable offset, and `verification` has the
//! checks of KIP-890. `snapshot` is Kafka's file format, and `reload` plans a rebuild from it. `table`, `idle`, `page`
//! and `blocks` keep millions of producers in little memory.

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
