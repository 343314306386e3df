//! The first steps of opening a log directory, which change no log.
//!
//! Every owner takes the same steps, and does its own work between them:
//!
//! | step | call | changes |
//! |---|---|---|
//! | lock | [`LockedDirectory::lock`] | creates a missing directory |
//! | repair | the owner's, on a [listing](LockedDirectory::list) | applies a store's journal |
//! | examine | [`LockedDirectory::examine`], and an [admission](super::admission) of each log | nothing |
//! | recover | [`LogManager::recover`](super::LogManager::recover) | the logs and the checkpoints |
//! | start | the owner starts its jobs | |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::directories::create_log_directory;
use super::offset_checkpoints::{CheckpointedOffsets, Entries, read_checkpoint};
use crate::format::error::Error;
use crate::log::Opener;
use crate::log_dir::files::layout::{CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use crate::log_dir::view::{LogDir, RootOwner, lock_root};
use crate::sys::io::{FileLock, Storage};

/// A log directory whose lock this process holds, and whose logs are not open yet.
#[derive(Debug)]
pub struct LockedDirectory {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) path: PathBuf,
    pub(super) opener: Opener,
    pub(super) lock: FileLock,
}

/// A locked directory, as recovery is going to find it.
pub(crate) struct ExaminedDirectory {
    pub(super) locked: LockedDirectory,
    /// Its listings of the partitions hold only until recovery starts.
    pub(crate) found: LogDir,
    pub(super) offsets: CheckpointedOffsets,
    pub(super) cleaner_offsets: Entries,
}

impl LockedDirectory {
    /// Creates the directory if it is missing, and takes the broker's lock.
    pub(crate) fn lock(storage: Arc<dyn Storage>, path: &Path, opener: Opener) -> Result<Self, Error> {
        let path = create_log_directory(&*storage, path)?;
        let lock = lock_root(&*storage, &path)?;
        Ok(Self { storage, path, opener, lock })
    }

    /// Lists the directory as it is now.
    pub(crate) fn list(&self) -> Result<LogDir, Error> {
        let owner = if self.opener.is_store() { RootOwner::Store } else { RootOwner::Detect };
        LogDir::open_root(Arc::clone(&self.storage), &self.path, owner)
    }

    /// Reads the checkpoint files, and refuses a malformed one. It lists the directory again, because a repair may have
    /// removed partitions or the clean shutdown marker.
    pub(crate) fn examine(self) -> Result<ExaminedDirectory, Error> {
        let read = |name| read_checkpoint(&*self.storage, &self.path.join(name));
        let offsets = CheckpointedOffsets {
            recovery_points: read(RECOVERY_POINTS)?,
            log_starts: read(LOG_STARTS)?,
            high_watermarks: read(HIGH_WATERMARKS)?,
        };
        let cleaner_offsets = read(CLEANER_OFFSETS)?;
        let found = self.list()?.for_examination();
        Ok(ExaminedDirectory { locked: self, found, offsets, cleaner_offsets })
    }
}
