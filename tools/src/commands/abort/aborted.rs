//! What `redrive abort` has done, or would do in a dry run. The text and JSON outputs are made from it.

use std::path::PathBuf;
use std::sync::Arc;

use redrive::batch::TransactionMarker;
use redrive::internals::inspect::IdState;
use redrive::log::LogOffsets;
use redrive::producer_state::OngoingTransaction;
use redrive::types::Offset;

/// An aborted transaction.
#[derive(Debug)]
pub(super) struct Aborted {
    pub(super) transaction: OngoingTransaction,
    /// The evidence that the transaction was hanging.
    pub(super) why: HangingEvidence,
    /// The broker with the only replica of the partition, if that is known.
    pub(super) replicas: Option<Vec<i32>>,
    pub(super) marker: TransactionMarker,
    pub(super) offset: Offset,
    pub(super) leader_epoch: i32,
    /// The file with the marker.
    pub(super) segment: PathBuf,
    /// The log's offsets before and after the marker.
    pub(super) before: LogOffsets,
    pub(super) after: LogOffsets,
    /// Transactions that remain open.
    pub(super) open: Vec<OngoingTransaction>,
}

/// The evidence that no coordinator will complete a transaction.
#[derive(Debug)]
pub(super) struct HangingEvidence {
    /// The transactional id that has or had the transaction's producer id.
    pub(super) owner: Option<Arc<IdState>>,
    pub(super) reason: String,
}
