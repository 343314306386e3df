//! The log of one partition: appends, reads, truncation, retention and recovery. Start with [`Log::open`].

mod abort_counts;
mod addresses;
mod append;
pub(crate) mod checkpoint;
mod compaction_gate;
pub mod config;
mod core;
pub mod epochs;
mod fetch;
mod markers;
mod offsets;
mod open;
mod overlap;
mod partition;
mod read;
mod rebuild;
mod records;
mod recovery_checkpoint;
mod replace;
mod retention;
mod savepoints;
mod snapshot;
mod split;
mod state_files;
#[cfg(test)]
mod tests;
mod tidy_up;
mod truncate;
pub mod validate;
mod writer;

pub(crate) use addresses::Addresses;
pub(crate) use replace::LastRecord;

pub use self::core::LogOwner;
pub use append::{AppendError, AppendInfo, Appended, CoordinatorRecord, LeaderRequest};
#[doc(hidden)]
pub use checkpoint::CheckpointError as CheckpointFault;
pub use checkpoint::{CheckpointError, LeaderEpochCheckpoint, LeaderEpochEntry};
pub use config::{CleanupPolicy, LogConfig};
pub use epochs::LeaderEpochFileCache;
pub use fetch::{Fetch, FetchLimits};
pub use markers::{MarkerRequest, MarkersAppended};
pub use offsets::LogOffsets;
pub use open::{LogRecovery, LogState, RecoveryReason, SegmentRecovery};
pub use partition::Log;
pub use read::{HeldLog, LogRead, ReadUpTo};
pub use rebuild::ProducerReport;
pub use records::LogRecords;
pub use retention::{DeletedSegments, SegmentsSize};
pub use snapshot::{LogSnapshot, RecoveryPoint, RecoveryState, SegmentInfo, retry_if_changed};
