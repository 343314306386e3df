//! The six kinds of checkpoint: files that redrive derives from a log to shorten a restart. This file has their names
//! and format versions, and opens, replaces and removes them.

use std::io;
use std::path::{Path, PathBuf};

use super::format::{Format, HeaderBytes};
use super::mismatch::Mismatch;
use crate::error::Error;
use crate::io::storage::{remove_if_there, temporary_path};
use crate::io::{Storage, WritableFile};

/// A cache file in a partition's directory. Only the versions that this release writes are read. A file of another
/// version is rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Checkpoint {
    /// The map of a partition of `__transaction_state`.
    Index,
    /// The offset of each transactional id's newest record.
    IdOffsets,
    /// The state of a partition of `__consumer_offsets`.
    Offsets,
    /// The index of a table.
    Table,
    /// A log's flushed end and its producer state.
    Recovery,
    /// The cleaner's sample of a log's live records.
    CleanerEstimate,
}

/// What is synced when a checkpoint is replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syncs {
    /// No sync. This suits a file that is checked whole before use, because a torn copy is then simply ignored.
    Nothing,
    /// The file, but not its directory. A power loss may undo the rename, and the previous file is then good enough.
    ///
    /// A directory sync could even do harm. The kernel may report a write failure to only one sync. If the checkpoint's
    /// sync got that report, the log's own sync of the directory would seem to succeed.
    File,
    /// The file, and after the rename its directory.
    FileAndDirectory,
}

impl Checkpoint {
    /// The name of the file.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Index => "redrive-checkpoint",
            Self::IdOffsets => "redrive-id-offsets",
            Self::Offsets => "redrive-offsets-checkpoint",
            Self::Table => "redrive-table-checkpoint",
            Self::Recovery => "redrive-recovery-checkpoint",
            Self::CleanerEstimate => "redrive-cleaner-estimate",
        }
    }

    pub(crate) const fn format(self) -> Format {
        match self {
            Self::Index => Format { magic: b"RDRVCKPT", version: 1 },
            Self::IdOffsets => Format { magic: b"RDRVIDOF", version: 1 },
            Self::Offsets => Format { magic: b"RDRVOFFS", version: 3 },
            Self::Table => Format { magic: b"RDRVTABL", version: 3 },
            Self::Recovery => Format { magic: b"", version: 3 },
            Self::CleanerEstimate => Format { magic: b"RDRVCLNR", version: 1 },
        }
    }

    fn syncs(self) -> Syncs {
        match self {
            Self::CleanerEstimate => Syncs::Nothing,
            Self::Index | Self::IdOffsets | Self::Offsets | Self::Table => Syncs::File,
            Self::Recovery => Syncs::FileAndDirectory,
        }
    }

    pub(crate) fn path_in(self, directory: &Path) -> PathBuf {
        directory.join(self.name())
    }

    /// Opens a file that has the [common header](super::format), and checks that header.
    pub(crate) fn open(self, storage: &dyn Storage, path: &Path) -> Result<HeaderBytes, Mismatch> {
        debug_assert!(!matches!(self, Self::Recovery | Self::CleanerEstimate), "{self:?} has its own header");
        self.format().open(storage, path)
    }

    /// Atomically replaces the file with the concatenated parts. The caller must ensure that the directory is not
    /// renamed or deleted during the call.
    pub(crate) fn replace(self, storage: &dyn Storage, path: &Path, parts: &[&[u8]]) -> Result<(), Error> {
        self.replace_with(storage, path, &|file| {
            let mut position = 0;
            for part in parts {
                file.write_at(position, part)?;
                position += part.len() as u64;
            }
            Ok(())
        })
    }

    /// Like [`replace`](Self::replace), with the bytes that `write` puts into an empty file.
    pub(super) fn replace_with(
        self,
        storage: &dyn Storage,
        path: &Path,
        write: &dyn Fn(&dyn WritableFile) -> io::Result<()>,
    ) -> Result<(), Error> {
        let temporary = temporary_path(path);
        let replace = || {
            remove_if_there(storage, &temporary)?;
            let file = storage.create_file(&temporary)?;
            write(&*file)?;
            if self.syncs() != Syncs::Nothing {
                file.sync_data()?;
            }
            storage.rename(&temporary, path)
        };

        let replaced = replace();
        if replaced.is_err() {
            // Remove the partial file: on a full disk, it would take the space that appends need.
            let _ = storage.remove_file(&temporary);
        }
        replaced.map_err(Error::io("write", path))?;

        match (self.syncs(), path.parent()) {
            (Syncs::FileAndDirectory, Some(directory)) => {
                storage.sync_directory(directory).map_err(Error::sync(directory))
            }
            _ => Ok(()),
        }
    }

    /// Removes a partition's file, if there is one. A power loss may bring it back.
    pub(crate) fn discard(self, storage: &dyn Storage, directory: &Path) -> Result<(), Error> {
        let path = self.path_in(directory);
        remove_if_there(storage, &path).map(drop).map_err(Error::io("remove", path))
    }
}
