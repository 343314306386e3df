//! Names and paths of earlier releases.

pub use super::append::{AppendAnalysis, DuplicateBatch};
pub use super::entry::CachedBatch;
pub use super::reload::{Reload, ReplayRange, gets_snapshot_on_rebuild, stray_snapshots};
pub use super::rules::ProducerAppendOrigin;
pub use super::transactions::CompletedTransaction;
pub use super::verification::VerificationStateEntry;
pub use super::{
    ConsumeError as ConsumeFault, ConsumeErrorKind as ConsumeDamage, SnapshotError as SnapshotFault,
};
