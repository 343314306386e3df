//! Crash recovery of the `-future`, `-stray` and `-delete` logs, which are never served.
//!
//! The clean-shutdown marker covers these *inactive* logs too, so they must be recovered before it is written. With the
//! marker, a broker would load a torn future log unchecked, and promote it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::offset_checkpoints::{CheckpointedOffsets, lower};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::{Log, LogConfig, LogState};
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState};
use crate::log_dir::view::{NoticeKind, refuse_symlink};
use crate::sys::io::Storage;

/// An inactive log that needs crash recovery.
#[derive(Debug)]
pub(super) struct InactiveLog {
    pub(super) path: PathBuf,
    name: DirectoryName,
    config: LogConfig,
    state: LogState,
}

impl InactiveLog {
    /// Returns `None` for a path that is not named like a log. `state` has the settings of the open.
    pub(super) fn new(
        path: &Path,
        offsets: &CheckpointedOffsets,
        config: &dyn Fn(&TopicPartition) -> LogConfig,
        mut state: LogState,
    ) -> Option<Self> {
        let name = DirectoryName::parse(path.file_name()?.to_str()?)?;
        if name.state == DirectoryState::Live {
            // In a store, a directory without a log is only named like a partition.
            return None;
        }
        let partition = &name.topic_partition;
        // Only a future log has checkpoint entries. The other logs merely have to load, so the highest recovery point
        // limits their recovery to the last segment.
        if name.state == DirectoryState::Future {
            state.recovery_point = offsets.recovery_point(partition);
            state.log_start_offset = offsets.log_start(partition);
        } else {
            state.recovery_point = Offset(i64::MAX);
        }
        Some(Self { path: path.to_owned(), config: config(partition), name, state })
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.name.state == DirectoryState::Delete
    }

    /// Recovers and closes the log, and returns the notice for it.
    pub(super) fn recover(&self, storage: &Arc<dyn Storage>) -> NoticeKind {
        self.try_recover(storage).unwrap_or_else(|error| NoticeKind::InactiveFailed(error.to_string()))
    }

    fn try_recover(&self, storage: &Arc<dyn Storage>) -> Result<NoticeKind, Error> {
        refuse_symlink(&**storage, &self.path)?;
        let partition = self.name.topic_partition.clone();
        let (log, report) =
            Log::open(Arc::clone(storage), &self.path, partition, self.config.clone(), &self.state)?;
        log.close()?;
        Ok(NoticeKind::InactiveRecovered { end: log.log_end_offset(), was_truncated: report.lost_records() })
    }

    /// Keeps the checkpoint entries of a future log within the end that recovery has found.
    pub(super) fn lower_entries(&self, end: Offset, offsets: &mut CheckpointedOffsets) {
        if self.name.state == DirectoryState::Future {
            lower(&mut offsets.recovery_points, &self.name.topic_partition, end);
            lower(&mut offsets.high_watermarks, &self.name.topic_partition, end);
        }
    }
}
