//! Finds the files that a recovery changes, by watching its storage.
//!
//! If each step of the recovery listed its own changes, it could miss a file. Watching the storage misses none, and a
//! dry run on an overlay gives the same list as the real run.
//!
//! Before the first change of a path, the tracker notes a fingerprint of its content. At the end, it compares that with
//! the final content. So a temporary file is not listed, and neither is a file that gets its old bytes back.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::sys::io::storage::{list_names, read_small};
use crate::sys::io::{Entry, FileId, FileLock, Region, Storage, StorageFile, WritableFile, forward};
use crate::sys::machine::crc::crc32c;
use crate::sys::machine::sync::Mutex;

/// A larger file is not compared, and so counts as changed by any write. Kafka's default limit for an index is 10 MiB.
const COMPARED_BYTES_MAX: usize = 16 << 20;

/// What has happened to a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileChange {
    /// It did not exist before.
    Created,
    /// It has other bytes.
    Modified,
    /// It no longer exists.
    Removed,
}

/// What a path holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fingerprint {
    Absent,
    Directory,
    File {
        len: usize,
        crc: u32,
    },
    /// A large or unreadable file.
    Unknown,
}

/// A storage that forwards every call to another, and remembers what it has changed. Clones share that memory.
#[derive(Clone, Debug)]
pub struct ChangeTracker {
    storage: Arc<dyn Storage>,
    /// Each path as it was before its first change.
    originals: Arc<Mutex<BTreeMap<PathBuf, Fingerprint>>>,
}

impl ChangeTracker {
    /// Starts without any change.
    pub fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, originals: Arc::default() }
    }

    /// The files and directories that differ from what they were. Call it after the directory is closed.
    pub fn changes(&self) -> BTreeMap<PathBuf, FileChange> {
        let originals = self.originals.lock().clone();
        let mut changes = BTreeMap::new();
        for (path, before) in originals {
            let change = match (before, self.fingerprint(&path)) {
                (Fingerprint::Unknown, Fingerprint::Unknown) => FileChange::Modified,
                (before, after) if before == after => continue,
                (Fingerprint::Absent, _) => FileChange::Created,
                (_, Fingerprint::Absent) => FileChange::Removed,
                _ => FileChange::Modified,
            };
            changes.insert(path, change);
        }
        changes
    }

    fn fingerprint(&self, path: &Path) -> Fingerprint {
        match read_small(&*self.storage, path, COMPARED_BYTES_MAX) {
            Ok(bytes) => Fingerprint::File { len: bytes.len(), crc: crc32c(&bytes) },
            // A path that cannot be read but can be listed is a directory.
            Err(_) if list_names(&*self.storage, path).is_ok() => Fingerprint::Directory,
            Err(error) if error.kind() == ErrorKind::NotFound => Fingerprint::Absent,
            Err(_) => Fingerprint::Unknown,
        }
    }

    /// Notes a path that is about to change.
    fn note(&self, path: &Path) {
        if !self.originals.lock().contains_key(path) {
            // Without the lock, so that the other partitions' threads need not wait for the read.
            let fingerprint = self.fingerprint(path);
            self.originals.lock().entry(path.to_owned()).or_insert(fingerprint);
        }
    }

    /// Notes both names of a file, or of a directory and all that is in it.
    fn note_rename(&self, from: &Path, to: &Path) {
        self.note(from);
        self.note(to);
        for entry in list_names(&*self.storage, from).unwrap_or_default() {
            self.note_rename(&from.join(&entry.name), &to.join(&entry.name));
        }
    }
}

impl Storage for ChangeTracker {
    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        // Recovery opens every segment for writing, but writes to few. So the path is noted only at the first write.
        let file = self.storage.open_writable(path)?;
        Ok(Arc::new(TrackedFile { file, path: path.to_owned(), tracker: self.clone() }))
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.note(path);
        self.storage.create_file(path)
    }

    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        self.note(to);
        self.storage.copy_start(from, to, len)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.note(path);
        self.storage.create_dir(path)
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        self.note(path);
        self.storage.lock_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.note_rename(from, to);
        self.storage.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.note(path);
        self.storage.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.note(path);
        self.storage.remove_dir(path)
    }

    forward! {
        to self.storage;
        fn list(&self, directory: &Path) -> io::Result<Vec<Entry>>;
        fn list_some_lengths(&self, path: &Path, needs_len: &dyn Fn(&OsStr) -> bool) -> io::Result<Vec<Entry>>;
        fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
        fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>>;
        fn file_id(&self, path: &Path) -> io::Result<Option<FileId>>;
        fn is_locked(&self, path: &Path) -> io::Result<bool>;
        fn sync_directory(&self, path: &Path) -> io::Result<()>;
    }
}

/// An existing file that is open for writing. A rename notes both names, so the handle need not follow it.
#[derive(Debug)]
struct TrackedFile {
    file: Arc<dyn WritableFile>,
    path: PathBuf,
    tracker: ChangeTracker,
}

impl WritableFile for TrackedFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.tracker.note(&self.path);
        self.file.write_at(position, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if self.file.size()? != len {
            self.tracker.note(&self.path);
        }
        self.file.set_len(len)
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        self.tracker.note(&self.path);
        self.file.try_truncate(len)
    }

    forward! {
        to self.file;
        fn set_written(&self, len: u64);
        fn sync_data(&self) -> io::Result<()>;
        fn start_writeback(&self);
        fn set_modified_ms(&self, ms: i64) -> io::Result<()>;
        fn written(&self) -> u64;
        fn region(&self, range: Range<u64>) -> io::Result<Region>;
        fn free_unused(&self);
        fn reserve(&self, len: u64);
    }
}

impl StorageFile for TrackedFile {
    forward! {
        to self.file;
        fn size(&self) -> io::Result<u64>;
        fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize>;
        fn map(&self) -> io::Result<Region>;
        fn map_prefix(&self, len: u64) -> io::Result<Region>;
        fn data_end(&self) -> Option<u64>;
        fn id(&self) -> Option<FileId>;
        fn modified_ms(&self) -> io::Result<i64>;
    }
}
