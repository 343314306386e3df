//! Remarks about the files and directories that a reader has skipped or found suspect.

use std::path::PathBuf;

use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::files::directory_name::DirectoryState;

/// A remark about a file or directory, usually one that was skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The file or directory.
    pub path: PathBuf,
    /// The remark.
    pub kind: NoticeKind,
}

/// The reason for a [`Notice`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoticeKind {
    /// A partition that is scheduled for deletion.
    #[error("marked for deletion, not part of the topic")]
    DeleteMarked,
    /// A replica that is not assigned to this broker.
    #[error("stray replica, not part of the topic")]
    Stray,
    /// A replica that is being moved to this directory.
    #[error("future replica that is being moved, not yet part of the topic")]
    Future,
    /// A name that Kafka does not write.
    #[error("not a Kafka file name, skipped")]
    Foreign,
    /// A symlink that is dangling, or points to a directory or outside the log directory.
    #[error("symlink that does not point to a regular file in the log directory, not read")]
    Link,
    /// A pipe, socket, device, or a directory with a file's name.
    #[error("not a regular file, not read")]
    NotAFile,
    /// An unreadable checkpoint file. It is treated as empty, as in a broker.
    #[error("unreadable, treated as empty: {0}")]
    Checkpoint(String),
    /// A checkpoint file that names a partition more than once; the last line counts.
    #[error("names {0} more than once, the last line counts")]
    RepeatedPartition(TopicPartition),
    /// A `-future`, `-stray` or `-delete` log was recovered, because a broker loads those too.
    #[error("inactive replica, included in recovery: ends at offset {end}{}", if *was_truncated { " after truncation" } else { "" })]
    InactiveRecovered {
        /// The log end offset after recovery.
        end: Offset,
        /// Whether recovery removed records.
        was_truncated: bool,
    },
    /// A `-future`, `-stray` or `-delete` log could not be recovered.
    #[error("inactive replica cannot be recovered, so the shutdown is not marked as clean: {0}")]
    InactiveFailed(String),
    /// A replica that is a prefix of the authoritative one.
    #[error("lagging replica: ends at offset {end}; using {}, which ends at {chosen_end}", chosen.display())]
    ReplicaLags {
        /// This replica's log end offset.
        end: Offset,
        /// The authoritative replica.
        chosen: PathBuf,
        /// The authoritative replica's log end offset.
        chosen_end: Offset,
    },
    /// A replica with records that the authoritative one does not have.
    #[error("replica diverges at offset {offset}; using {}", chosen.display())]
    ReplicaDiverges {
        /// The first offset known to differ.
        offset: Offset,
        /// The authoritative replica.
        chosen: PathBuf,
    },
    /// A replica that has lost records.
    #[error("damaged replica: {0}; using another replica")]
    ReplicaDamaged(String),
}

impl NoticeKind {
    /// The notice for a partition directory in this state, or `None` for a live one.
    pub(super) fn of(state: DirectoryState) -> Option<Self> {
        match state {
            DirectoryState::Live => None,
            DirectoryState::Delete => Some(Self::DeleteMarked),
            DirectoryState::Stray => Some(Self::Stray),
            DirectoryState::Future => Some(Self::Future),
        }
    }
}
