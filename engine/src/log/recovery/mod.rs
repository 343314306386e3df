//! Opens a log, and repairs what a crash has left.
//!
//! The *recovery checkpoint* is a file with a flushed position in a segment and the producer state there, from which a
//! scan can resume. It stores the producers without an open transaction as [idle](crate::producer_state) ones, in
//! blocks that are read on demand. A scan also takes [savepoints](super::savepoints).
//!
//! Start with `open`, and then `loader`, which has the steps. The steps use `temporary_files`, `split` and `overlap` for the
//! segment files, `first_epochs` for the leader epochs, and `producer_state` and `cleaned_transactions` for the producers.
//! `recovery_checkpoint` and `checkpoint_source` let a recovery skip most of the active segment. `running_broker` is for a
//! read-only copy of a log that is in use.

mod checkpoint_source;
mod cleaned_transactions;
mod first_epochs;
mod loader;
mod log_state;
mod open;
mod opener;
mod overlap;
mod producer_replay;
mod producer_state;
mod recovery_checkpoint;
mod report;
mod running_broker;
mod split;
mod temporary_files;

pub(super) use checkpoint_source::RecoveryCheckpointHealth;
pub(super) use cleaned_transactions::{
    drop_compacted_transactions, drop_compacted_transactions_in_snapshots,
};
pub use log_state::LogState;
pub(crate) use opener::{Action, Damage, Keeps, LogPlan, Opener, without_remedy};
pub use producer_replay::ProducerReport;
pub(super) use producer_replay::{Extent, check_transaction_indexes, producers_at};
pub(super) use producer_state::{rebuild_producers, remove_stray_snapshots};
pub(super) use recovery_checkpoint::{CheckpointFile, RecoveryCheckpoint, WrittenFile};
pub(crate) use recovery_checkpoint::{FILE as RECOVERY_CHECKPOINT, resume_point};
pub use report::{LogRecovery, RecoveryReason, SegmentRecovery};
pub(super) use temporary_files::remove_left_over;
