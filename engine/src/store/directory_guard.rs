//! Keeps a store from using another directory that has replaced its own at the same path.
//!
//! Open files stay with a directory that is moved or removed, but a store reaches all other files by their paths. If a
//! backup or another store has taken the path, a checkpoint or a close would write into that directory. So each access
//! by path first checks that the directory's identity is the same as when the store was opened. A replacement between
//! that check and the access goes unnoticed.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::Error;
use crate::io::{DirectFile, Entry, FileId, FileLock, Storage, StorageFile, WritableFile};
use crate::machine::sync::OnceLock;

/// A storage that refuses every path in a store's directory, once the directory has been removed or replaced.
#[derive(Debug)]
pub(crate) struct DirectoryGuard {
    storage: Arc<dyn Storage>,
    /// The canonical path and the identity of the directory, unless the storage has no identities for directories.
    directory: OnceLock<(PathBuf, FileId)>,
}

impl DirectoryGuard {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, directory: OnceLock::new() }
    }

    /// Starts to guard a directory. The store must have locked it, for two reasons. The lock keeps the directory open,
    /// so its inode is not reused. And on overlayfs, taking the lock copies the directory to the upper layer, which
    /// changes its identity.
    pub(crate) fn guard(&self, directory: &Path) {
        if let Ok(Some(id)) = self.storage.file_id(directory) {
            let _ = self.directory.set((directory.to_owned(), id));
        }
    }

    /// Fails if the directory was removed or replaced. Cost: one `stat`.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.directory.get() {
            Some((directory, _)) => self.admit(directory).map_err(Error::io("write to", directory)),
            None => Ok(()),
        }
    }

    /// Fails if `path` is in the store's directory, and that directory was removed or replaced.
    fn admit(&self, path: &Path) -> io::Result<()> {
        use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
        let Some((directory, id)) = self.directory.get() else { return Ok(()) };
        if !path.starts_with(directory) {
            return Ok(());
        }

        let is_gone = match self.storage.file_id(directory) {
            Ok(found) => found.as_ref() != Some(id),
            // Any other error shows nothing about the directory, and the access itself reports it.
            Err(error) => matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle),
        };
        if is_gone {
            // Not `NotFound`, which callers take for an absent file.
            return Err(io::Error::other(
                "the store's directory was removed or replaced while it was open; close a store before you move its directory",
            ));
        }
        Ok(())
    }
}

impl Storage for DirectoryGuard {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.admit(directory)?;
        self.storage.list(directory)
    }

    fn list_some_lengths(&self, path: &Path, needs_len: &dyn Fn(&OsStr) -> bool) -> io::Result<Vec<Entry>> {
        self.admit(path)?;
        self.storage.list_some_lengths(path, needs_len)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.admit(path)?;
        self.storage.open(path)
    }

    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        self.admit(path)?;
        self.storage.open_direct(path)
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.admit(path)?;
        self.storage.open_writable(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.storage.create_dir(path)
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.admit(path)?;
        self.storage.create_file(path)
    }

    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        self.admit(to)?;
        self.storage.copy_start(from, to, len)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.admit(to)?;
        self.storage.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.storage.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.storage.remove_dir(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.storage.sync_directory(path)
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        self.admit(path)?;
        self.storage.lock_file(path)
    }

    // These neither read nor change a file.

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.storage.resolve(path)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        self.storage.file_id(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.storage.is_locked(path)
    }
}
