//! The owner of the syncs of one partition directory.
//!
//! A log syncs its directory from several threads: for rolls, compaction, truncations, snapshots and leader epochs. A
//! failed sync may lose the file names of all those threads, but the kernel may report it to only one of them. So every
//! such sync passes through one [`DirectoryStorage`], which runs the syncs one at a time and repeats the first failure
//! to every later caller.
//!
//! A sync that lacks a descriptor has not started, and does not poison the log. Its caller has relied on it to order changes,
//! so it is *owed*: it is repeated before the next change in the directory.
//!
//! A handle can outlive its log's close, deletion or reopening, after which the directory may belong to another log. So
//! each of those *revokes* the storage, which then creates, renames and opens no file for writing.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nix::libc;

use crate::format::error::Error;
use crate::sys::io::{Changes, Entry, FileId, Storage, StorageFile, WritableFile, clone_error};
use crate::sys::machine::sync::{AtomicBool, Mutex};

/// The storage through which an open log and its segments reach their directory. Do not use it for another directory.
#[derive(Debug)]
pub(crate) struct DirectoryStorage {
    inner: Arc<dyn Storage>,
    /// Counts every creation, rename and removal of a file, and how many of them are synced.
    all: Changes,
    /// Counts only the changes that records depend on, such as a new segment.
    required: Changes,
    /// The first failure of a sync. Locked during each sync.
    failure: Mutex<Option<io::Error>>,
    is_sync_owed: AtomicBool,
    is_revoked: AtomicBool,
}

impl DirectoryStorage {
    pub(super) fn new(inner: Arc<dyn Storage>) -> Self {
        Self {
            inner,
            all: Changes::none(),
            required: Changes::none(),
            failure: Mutex::new(None),
            is_sync_owed: AtomicBool::new(false),
            is_revoked: AtomicBool::new(false),
        }
    }

    /// Removals stay possible, because a closed log still removes the files of its deleted segments.
    pub(super) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    fn check_not_revoked(&self) -> io::Result<()> {
        if self.is_revoked() {
            return Err(io::Error::other("its log was closed, deleted or reopened"));
        }
        Ok(())
    }

    /// The storage below this one, for other directories and for files that need no sync of the directory.
    pub(super) fn inner(&self) -> &Arc<dyn Storage> {
        &self.inner
    }

    /// Makes the next sync of the log's records also sync the directory.
    pub(super) fn require_sync(&self) {
        self.all.add();
        self.required.add();
    }

    pub(super) fn is_sync_required(&self) -> bool {
        !self.required.are_synced()
    }

    /// Whether any name has changed since the last sync.
    pub(super) fn has_changed(&self) -> bool {
        !self.all.are_synced()
    }

    /// A number that rises whenever a name changes.
    pub(super) fn change_count(&self) -> u64 {
        self.all.count()
    }

    /// Whether a sync has failed, and so every later one will.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.lock().is_some()
    }

    pub(super) fn sync_if_required(&self, path: &Path) -> Result<(), Error> {
        if self.is_sync_required() { self.sync(path) } else { Ok(()) }
    }

    pub(super) fn sync(&self, path: &Path) -> Result<(), Error> {
        self.sync_directory(path).map_err(Error::sync(path))
    }

    /// Changes the name `path`, after any owed sync. That counts as a change unless there was no such file.
    fn change<T>(&self, path: &Path, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if self.is_sync_owed.load(Ordering::Acquire) {
            self.sync_directory(path.parent().expect("a file has a directory"))?;
        }
        let result = change();
        if !matches!(&result, Err(error) if error.kind() == io::ErrorKind::NotFound) {
            self.all.add();
        }
        result
    }
}

impl Storage for DirectoryStorage {
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut failure = self.failure.lock();
        if let Some(failure) = &*failure {
            return Err(clone_error(failure));
        }
        // One sync of the directory marks the changes in both counters as synced.
        let synced = self.all.sync(|| self.required.sync(|| self.inner.sync_directory(path)));
        // Remember a failure, except a lack of descriptors: the sync has then not started, and can be repeated.
        let error = synced.as_ref().err();
        let is_owed = matches!(error.and_then(io::Error::raw_os_error), Some(libc::EMFILE | libc::ENFILE));
        self.is_sync_owed.store(is_owed, Ordering::Release);
        *failure = error.filter(|_| !is_owed).map(clone_error);
        synced
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.check_not_revoked()?;
        self.change(path, || self.inner.create_file(path))
    }

    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        self.check_not_revoked()?;
        self.change(to, || self.inner.copy_start(from, to, len))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_not_revoked()?;
        self.change(to, || self.inner.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change(path, || self.inner.remove_file(path))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.inner.list(directory)
    }

    fn list_some_lengths(
        &self,
        directory: &Path,
        needs_len: &dyn Fn(&OsStr) -> bool,
    ) -> io::Result<Vec<Entry>> {
        self.inner.list_some_lengths(directory, needs_len)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.inner.resolve(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.inner.open(path)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        self.inner.file_id(path)
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.check_not_revoked()?;
        self.inner.open_writable(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.inner.is_locked(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::io::crash::{CrashFault, CrashStorage};
    use crate::sys::io::memory::Operation;

    #[test]
    fn a_failed_sync_is_repeated_to_every_later_caller() {
        let disk = CrashStorage::new(0);
        let directory = DirectoryStorage::new(Arc::new(disk.clone()));
        let root = Path::new("/");
        directory.require_sync();
        disk.set_fault(disk.operations(), CrashFault::Io);
        assert!(directory.sync_directory(root).is_err());
        disk.sync_directory(root).expect("the disk reports a failure once");
        assert!(directory.sync_if_required(root).is_err_and(|error| error.is_failed_sync()));
        assert!(directory.sync_directory(root).is_err());
    }

    #[test]
    fn an_owed_sync_precedes_the_next_change() {
        let disk = CrashStorage::new(0);
        let directory = DirectoryStorage::new(Arc::new(disk.clone()));
        directory.is_sync_owed.store(true, Ordering::Release);
        directory.create_file(Path::new("/first")).unwrap();
        directory.create_file(Path::new("/second")).unwrap();
        let trace = disk.trace();
        assert!(matches!(
            trace[..],
            [Operation::SyncDirectory(_), Operation::CreateFile(_), Operation::CreateFile(_)]
        ));
    }

    #[test]
    fn any_sync_covers_the_required_names() {
        let disk = CrashStorage::new(0);
        let directory = DirectoryStorage::new(Arc::new(disk.clone()));
        directory.create_file(Path::new("/cache")).unwrap();
        assert!(directory.has_changed() && !directory.is_sync_required());
        directory.require_sync();
        directory.sync_directory(Path::new("/")).unwrap();
        assert!(!directory.has_changed() && !directory.is_sync_required());
    }
}
