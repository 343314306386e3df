//! Log directories, the entries of Kafka's `log.dirs`.
//!
//! | type | use |
//! |---|---|
//! | [`LogManager`] | writes to a directory as a broker does: locks it, recovers its logs and maintains its checkpoints; open it with [`open_checked`](LogManager::open_checked) |
//! | [`LogDir`] | a read-only view of the directory as a broker would see it after startup |
//! | [`Cluster`] | chooses among the replicas in several brokers' directories |
//! | [`LogCopy`], [`Completions`] | read a partition and its transaction markers without changing files |
//! | [`StoppedLog`] | appends markers while the broker is stopped |
//! | [`files`] | the names and formats of the small files |

mod compat;
pub mod files;
mod manager;
mod txn_markers;
mod view;

pub use crate::error::MissingRecords;
pub use files::directory_name::{DirectoryName, DirectoryState};
pub use manager::log_manager::{LogDirRecovery, LogManager, OpenOptions, check_duplicates};
pub use manager::stopped_log::{AddedMarkers, StoppedLog};
pub use txn_markers::{EndedResult, EndedTransaction, LedLog, MarkerError, WrittenMarker, end_transactions};
pub use view::cluster::{Cluster, Replica};
pub use view::completion::Completions;
pub use view::completion::{Completion, EPOCH_FOR_EACH_TRANSACTION};
pub use view::log_copy::LogCopy;
pub use view::log_dir::{LogDir, Notice, NoticeKind, PartitionDir};
pub use view::pinned_log::PinnedLog;

#[doc(hidden)]
pub use compat::*;
