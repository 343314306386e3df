//! Keeps a store from using other files that have replaced its own at the same path.
//!
//! Open files stay with a directory that is moved, removed or emptied, but a store reaches all other files by their
//! paths. If a backup or another store has taken the path, a checkpoint or a close would write into that directory. So
//! each access by path first checks the store's [`Anchor`]. A replacement between that check and the access goes
//! unnoticed.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::error::Error;
use crate::log::journal::is_journal_file;
use crate::sys::io::{DirectFile, Entry, FileId, FileLock, Storage, StorageFile, WritableFile};
use crate::sys::machine::sync::{Mutex, OnceLock};

/// A storage that refuses every path in a store's directory, once the directory has been removed, emptied or replaced.
#[derive(Debug)]
pub(crate) struct DirectoryGuard {
    storage: Arc<dyn Storage>,
    /// Unset during recovery, and if the storage has no identities for directories.
    guarded: OnceLock<GuardedDirectory>,
}

#[derive(Debug)]
struct GuardedDirectory {
    /// The store's directory, with its canonical path.
    directory: Arc<Anchor>,
    /// The anchor in use. It is `directory` while there is no better one.
    anchor: Mutex<Arc<Anchor>>,
}

/// A path that names the same file or directory for as long as the store's files are in place.
///
/// The store's directory is a weak anchor, because a mount point keeps its identity when it is emptied. So the anchor is
/// the newest journal file, or in a store without a journal the directory of a partition. Each is below the store's
/// directory, so one `stat` checks both.
#[derive(Debug)]
struct Anchor {
    path: PathBuf,
    id: FileId,
}

impl DirectoryGuard {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, guarded: OnceLock::new() }
    }

    /// Starts to guard a directory. The store must have locked it, for two reasons. The lock keeps the directory open,
    /// so its inode is not reused. And on overlayfs, taking the lock copies the directory to the upper layer, which
    /// changes its identity.
    pub(crate) fn guard(&self, directory: &Path) {
        if let Ok(Some(id)) = self.storage.file_id(directory) {
            let directory = Arc::new(Anchor { path: directory.to_owned(), id });
            let anchor = Mutex::new(Arc::clone(&directory));
            let _ = self.guarded.set(GuardedDirectory { directory, anchor });
        }
    }

    /// Makes a journal file or a partition's directory the anchor. The file or the partition's log must be open for
    /// writing, so that overlayfs has already copied it to the upper layer.
    pub(crate) fn anchor_at(&self, path: &Path) {
        if let Some(guarded) = self.guarded.get()
            && let Ok(Some(id)) = self.storage.file_id(path)
        {
            *guarded.anchor.lock() = Arc::new(Anchor { path: path.to_owned(), id });
        }
    }

    /// Fails if the directory was removed, emptied or replaced. Cost: one `stat`.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Some(guarded) = self.guarded.get() else { return Ok(()) };
        let directory = &guarded.directory.path;
        self.admit(directory).map_err(Error::io("write to", directory))
    }

    /// Fails if `path` is in the store's directory, and the anchor is gone.
    fn admit(&self, path: &Path) -> io::Result<()> {
        let Some(guarded) = self.guarded.get() else { return Ok(()) };
        if !path.starts_with(&guarded.directory.path) {
            return Ok(());
        }

        loop {
            let anchor = Arc::clone(&guarded.anchor.lock());
            if !self.is_gone(&anchor) {
                return Ok(());
            }

            // Another thread may have chosen a new anchor, and then renamed this one. In that case, check the new one.
            if Arc::ptr_eq(&anchor, &guarded.anchor.lock()) {
                // Not `NotFound`, which callers take for an absent file.
                return Err(io::Error::other(
                    "the store's directory was removed or replaced, or its files were deleted, while it was open; close a \
                     store before you move, empty or restore its directory",
                ));
            }
        }
    }

    fn is_gone(&self, anchor: &Anchor) -> bool {
        use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
        match self.storage.file_id(&anchor.path) {
            Ok(found) => found.as_ref() != Some(&anchor.id),
            // Any other error shows nothing about the anchor, and the access itself reports it.
            Err(error) => matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle),
        }
    }

    /// Falls back to the store's directory if the store itself is about to rename or remove the anchor.
    fn release(&self, path: &Path) {
        let Some(guarded) = self.guarded.get() else { return };
        let mut anchor = guarded.anchor.lock();
        if anchor.path == path {
            *anchor = Arc::clone(&guarded.directory);
        }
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

    fn restrict_access(&self, path: &Path, model: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.storage.restrict_access(path, model)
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
        self.release(from);
        self.storage.rename(from, to)?;

        // A journal file becomes the newest by a rename. Some file systems derive an identity from the name, so it is
        // read only now.
        let is_in_store =
            self.guarded.get().is_some_and(|guarded| to.parent() == Some(&guarded.directory.path));
        if is_in_store && is_journal_file(to) {
            self.anchor_at(to);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.release(path);
        self.storage.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.admit(path)?;
        self.release(path);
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
