//! Log directories, the entries of Kafka's `log.dirs`.
//!
//! | type | use |
//! |---|---|
//! | [`LogRoot`] | writes to a directory as a broker does: locks it, recovers its logs and maintains its checkpoints |
//! | [`LogDir`] | a read-only view of the directory as a broker would see it after startup |
//! | [`Cluster`] | chooses among the replicas in several brokers' directories |
//! | `LogCopy`, `Completions` | read a partition and its transaction markers without changing files |
//! | `StoppedLog` | appends markers while the broker is stopped |

pub mod checkpoint;
mod cluster;
mod completion;
mod copy;
mod directory;
#[doc(hidden)]
pub mod layout;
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
#[doc(hidden)]
pub use completion::Completions;
pub use completion::{Completion, EPOCH_FOR_EACH_TRANSACTION};
#[doc(hidden)]
pub use copy::LogCopy;
pub use directory::{LogDir, Notice, NoticeKind, PartitionDir};
#[doc(hidden)]
pub use partition_name::{DirectoryName, DirectoryState};
pub use pinned::PinnedLog;
pub use root::{LogRoot, OpenOptions, RootRecovery, check_duplicates};
#[doc(hidden)]
pub use stopped::{AddedMarkers, StoppedLog};
pub use txn_markers::{EndedResult, EndedTransaction, LedLog, MarkerError, WrittenMarker, end_transactions};

#[doc(hidden)]
pub use crate::inspect::verify;
