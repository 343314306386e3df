//! The six kinds of checkpoint: files that redrive derives from a log to shorten a restart. This file has their names
//! and format versions, and opens, replaces and removes them.
//!
//! # When a store writes them
//!
//! | checkpoint | written |
//! |---|---|
//! | index | within the write budget below |
//! | id offsets | after 4 MiB of appends to a log of at least 32 MiB, and after each roll |
//! | group | at `close`, and after every 4 MiB of appends. Once the checkpoint itself has 32 MiB, that becomes every 1 MiB. It waits longer if the update would write too much |
//! | table | after a full load, at `close`, and as the log grows; `Table::checkpoint` has the thresholds |
//! | recovery | after every 4 MiB of appends. While the tails of all logs together exceed 16 MiB, the longest ones get a checkpoint from 256 KiB on. With idle producers, also after each roll and at `close` |
//! | cleaner's estimate | by the rule in `scheduler::payoff` |
//!
//! The group checkpoint is the one for `__consumer_offsets`.
//!
//! Writing an index checkpoint reads the log three times. The *write budget* allows one byte of checkpoint for every 8
//! bytes appended to the log. A log below `checkpoint_bytes_min` (1 MiB) gets none.
//!
//! Within that budget, a checkpoint is written once the log has grown by an eighth since the last one, or at once if
//! the last one is unusable.
//!
//! A log in which every record has a new id has large checkpoints, so the budget delays them most. With records of 160
//! bytes, a restart after a crash may then have to read a third of the log. A `Store` avoids that with id offsets
//! instead.
//!
//! # After a crash
//!
//! A store updates its group checkpoints, recovery checkpoints and id offsets by appending only what has changed. It
//! updates recovery checkpoints and id offsets at most once a second. So the tail of each log is a few megabytes, or a
//! second of appends, however many ids, offsets and producers the log has. These cases leave a longer tail:
//!
//! | case | the restart reads |
//! |---|---|
//! | many idle producers return | a tail of up to eight times the size of their changed blocks |
//! | more than 32 logs need a checkpoint after 256 KiB in the same second | up to 4 MiB of each log |
//! | small commits are scattered over millions of offsets, so that the changed blocks are larger than the appends | all of `__consumer_offsets`, unless it was idle for 10 s |
//! | the crash interrupts the replacement of a large group checkpoint | the appends since the replacement began; if those have thousands of commits, also the whole checkpoint |
//! | a record that the id offsets name is not in the log, or the file is damaged | all of `__transaction_state`; the file is removed |
//!
//! While the log is busy, an update of its group checkpoint waits until the log has grown by the size of that update.
//! If the average commit is under 4 KiB, it waits for twice as much. The file is also rewritten from time to time,
//! which can double the bytes written.
//!
//! The id offsets survive compaction. For the first second after a restart, the store uses them to look up ids and to
//! list the unfinished transactions. Then the store loads the ids in the background, from the index checkpoint if that
//! is still valid. A count or a list of all ids waits for such a load. While the id offsets are current, only `close`
//! writes an index checkpoint.

use std::io;
use std::path::{Path, PathBuf};

use super::format::{Format, HeaderBytes};
use super::mismatch::Mismatch;
use crate::format::error::Error;
use crate::sys::io::storage::{remove_if_there, temporary_path};
use crate::sys::io::{Storage, WritableFile};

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
