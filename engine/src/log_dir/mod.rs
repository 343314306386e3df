//! Log directories, the entries of Kafka's `log.dirs`. To write to one, use [`Logs`](crate::Logs).
//!
//! | type | use |
//! |---|---|
//! | [`LogDir`] | a read-only view of the directory as a broker would see it after startup |
//! | [`Cluster`] | chooses among the replicas in several brokers' directories |
//! | [`LogCopy`], [`Completions`] | read a partition and its transaction markers without changing files |
//! | [`StoppedLog`] | appends markers while the broker is stopped |
//! | [`files`] | the names and formats of the small files |

// This layer may use `log` and those below it.
pub(crate) mod changed_files;
pub mod files;
pub(crate) mod journal_recovery;
pub(crate) mod manager;
#[cfg(test)]
pub(crate) mod test_log;
mod txn_markers;
pub(crate) mod view;

pub use crate::format::error::MissingRecords;
pub(crate) use files::directory_name::{DirectoryName, DirectoryState};
pub use journal_recovery::JournalStatus;
pub(crate) use journal_recovery::{
    AcknowledgedEnds, FileFault, JournalRecovery, expirations, policy_checksum, restore_witness,
};
pub use manager::{AddedMarkers, StoppedLog};
pub(crate) use manager::{
    Admission, Claim, LockedDirectory, LogDirRecovery, LogManager, OpenOptions, OpenPlan, StoreRole,
    create_directory, discard_partition, open_like_kafka, refuse_foreign_directory, remove_tree, reserve,
    shortage, sync_parent, take_over,
};
pub use txn_markers::{EndedResult, EndedTransaction, LedLog, MarkerError, WrittenMarker, end_transactions};
pub use view::{
    Cluster, Completion, Completions, EPOCH_FOR_EACH_TRANSACTION, LogCopy, LogDir, Notice, NoticeKind,
    PartitionDir, PinnedLog, Replica,
};
pub(crate) use view::{Lengths, ORIGIN_FILES, RaftState, RootOwner, lock_root, refuse_symlink};
