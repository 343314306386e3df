//! Shows a directory as it will be after the [repairs](super::repairs) of its small files, without changing it.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::sys::io::{Entry, FileId, Overlay, Storage, StorageFile};

/// A read-only storage that takes the repaired files from an overlay, and all others from the disk. An overlay alone would
/// give the same answers, but it needs several system calls under its lock for each file.
#[derive(Debug)]
pub(super) struct Preview {
    disk: Arc<dyn Storage>,
    overlay: Overlay,
    /// The repaired files and their directories.
    changed: HashSet<PathBuf>,
}

impl Preview {
    /// `overlay` must differ from `disk` only in the `repaired` files.
    pub(super) fn new(disk: Arc<dyn Storage>, overlay: Overlay, repaired: Vec<PathBuf>) -> Self {
        let mut changed =
            HashSet::from_iter(repaired.iter().filter_map(|file| file.parent()).map(Path::to_owned));
        changed.extend(repaired);
        Self { disk, overlay, changed }
    }

    /// Whether a file is repaired, or a directory has a repaired file.
    pub(super) fn has_changed(&self, path: &Path) -> bool {
        self.changed.contains(path)
    }

    fn storage_of(&self, path: &Path) -> &dyn Storage {
        if self.has_changed(path) { &self.overlay } else { &*self.disk }
    }
}

impl Storage for Preview {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.storage_of(directory).list(directory)
    }

    fn list_some_lengths(
        &self,
        directory: &Path,
        needs_len: &dyn Fn(&OsStr) -> bool,
    ) -> io::Result<Vec<Entry>> {
        self.storage_of(directory).list_some_lengths(directory, needs_len)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.storage_of(path).resolve(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.storage_of(path).open(path)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        self.storage_of(path).file_id(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.storage_of(path).is_locked(path)
    }
}
