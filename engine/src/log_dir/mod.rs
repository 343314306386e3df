//! A log directory (an entry of Kafka's `log.dirs`): which partitions it holds, and what its own files say.
//!
//! [`LogDir`] opens one read-only: what a broker would delete, rename or create at its start is computed and left undone.
//! A [`LogCopy`] is one of its logs, to be read as a consumer reads; [`Completions`] are the markers that it has.
//! A [`StoppedLog`] takes markers that are to end its transactions while its broker does not run.
//! [`LogRoot`] opens one to write to it, in a broker's place: it holds the lock, recovers, and keeps the checkpoints.

pub mod checkpoint;
mod cluster;
mod completion;
mod copy;
mod directory;
pub(crate) mod layout;
mod missing;
mod partition_name;
mod pinned;
mod retention;
mod root;
mod segments;
mod stopped;
mod txn_markers;

pub use crate::error::MissingRecords;
pub use cluster::{Cluster, Replica};
pub use completion::{Completion, Completions, EPOCH_FOR_EACH_TRANSACTION};
pub use copy::LogCopy;
pub use directory::{LogDir, Notice, NoticeKind, PartitionDir};
pub use partition_name::{DirectoryName, DirectoryState};
pub use pinned::PinnedLog;
pub use root::{LogRoot, OpenOptions, RootRecovery, check_duplicates};
pub use stopped::{AddedMarkers, StoppedLog};
pub use txn_markers::{EndedResult, EndedTransaction, LedLog, MarkerError, WrittenMarker, end_transactions};

#[doc(hidden)]
pub use crate::inspect::verify;
