//! Reading a log directory without changing it.
//!
//! Start with `log_dir`, which lists partitions with the help of `examination`, `segments`, `pinned_log` and `foreign_directories`.
//! `log_copy` opens a log for reading, `completion` looks up its markers, `missing_segments` detects lost records, and
//! `cluster` chooses among replicas. `notice` has the remarks about skipped files, and `raft_state` reads a server's
//! state file. `origin` tells whose directory it is, and `remembered` has what a view keeps of its reads.

mod cluster;
mod completion;
mod examination;
mod foreign_directories;
mod log_copy;
mod log_dir;
mod missing_segments;
mod notice;
mod origin;
mod pinned_log;
mod raft_state;
mod remembered;
mod segments;

pub use cluster::{Cluster, Replica};
pub(super) use completion::marker_of;
pub use completion::{Completion, Completions, EPOCH_FOR_EACH_TRANSACTION};
pub use log_copy::LogCopy;
pub(crate) use log_dir::{Lengths, ListedSegments, RootOwner};
pub use log_dir::{LogDir, PartitionDir};
pub(crate) use log_dir::{lock_root, refuse_symlink};
pub(crate) use missing_segments::Examined;
pub use notice::{Notice, NoticeKind};
pub(crate) use origin::ORIGIN_FILES;
pub use origin::Origin;
pub use pinned_log::PinnedLog;
pub(crate) use raft_state::RaftState;
pub(super) use segments::end_of;
