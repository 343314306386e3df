//! [`MemoryStorage`], a test double for the file system that records every change and can inject faults. It has no page
//! cache; for crashes, see `crash.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::storage::not_written;
use super::{Cache, Entry, EntryKind, FileId, FileLock, Region, Storage, StorageFile, WritableFile};
use crate::sys::cold::ColdCollect;
use crate::sys::machine::mapping::borrowed_bytes;

/// A fault to inject into a file of a [`MemoryStorage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Opening fails with this error kind.
    Open(io::ErrorKind),
    /// A read of this byte position fails with EIO. Mapping the file fails too, in place of the SIGBUS that a real
    /// mapping would raise.
    ReadAt(u64),
    /// The file has this length once it is open, shorter than the listing said.
    ShrinksWhenOpened(u64),
    /// Once a read has touched this byte position, the file ends there.
    ShrinksWhenRead(u64),
    /// Reads return at most this many bytes a call.
    ShortReads(usize),
    /// A write that touches this byte position fails with ENOSPC, having written the bytes before it.
    WriteAt(u64),
    /// Syncing the file fails with EIO.
    Sync,
}

/// A mutating operation, as the test doubles record it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// A directory is created.
    CreateDir(PathBuf),
    /// A file is created.
    CreateFile(PathBuf),
    /// Bytes are written to a file, identified by the path under which it was opened.
    Write {
        /// The file.
        path: PathBuf,
        /// First byte position.
        position: u64,
        /// The count.
        len: u64,
    },
    /// A file is resized.
    SetLen {
        /// The file.
        path: PathBuf,
        /// The new length.
        len: u64,
    },
    /// A file is synced.
    SyncData(PathBuf),
    /// A file or directory is renamed.
    Rename {
        /// The old name.
        from: PathBuf,
        /// The new name.
        to: PathBuf,
    },
    /// A file is removed.
    RemoveFile(PathBuf),
    /// A directory is removed.
    RemoveDir(PathBuf),
    /// A directory is synced.
    SyncDirectory(PathBuf),
}

/// An in-memory test double for [`FileSystem`](super::FileSystem), with fault injection.
///
/// Clones share their content. [`write`](Self::write) and [`create_directory`](Self::create_directory) create parent
/// directories.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage {
    state: Arc<Mutex<Volume>>,
}

#[derive(Debug, Default)]
struct Volume {
    files: BTreeMap<PathBuf, Arc<MemoryInode>>,
    directories: BTreeSet<PathBuf>,
    faults: BTreeMap<PathBuf, Fault>,
    locked: BTreeSet<PathBuf>,
    /// The page cache state that each file reports, if a test has set one.
    cached: BTreeMap<PathBuf, Cache>,
    operations: Vec<Operation>,
    /// The number of the first operation that fails, and the error for it and all later ones.
    refused_from: Option<(usize, io::ErrorKind)>,
}

impl Volume {
    /// Records an operation and applies any injected fault.
    fn begin(&mut self, operation: Operation) -> io::Result<()> {
        let number = self.operations.len();
        self.operations.push(operation);
        match self.refused_from {
            Some((from, kind)) if number >= from => Err(kind.into()),
            _ => Ok(()),
        }
    }
}

/// A file, independent of its names.
#[derive(Debug, Default)]
struct MemoryInode {
    content: Mutex<MemoryContent>,
}

#[derive(Debug, Default)]
struct MemoryContent {
    bytes: FileBytes,
    /// The end of the bytes that were returned as a `Region`, or 0 if none were.
    shared_end: u64,
    /// Cloned by each handle, to count them.
    handles: Arc<()>,
    modified_ms: i64,
}

/// Copy-on-write file content.
#[derive(Debug)]
enum FileBytes {
    /// The initial bytes, which regions share. The first change copies them.
    Frozen(Region),
    /// Bytes that may change, so each region is a copy.
    Own(Vec<u8>),
}

impl Default for FileBytes {
    fn default() -> Self {
        Self::Own(Vec::new())
    }
}

impl MemoryInode {
    fn frozen(bytes: Vec<u8>) -> Self {
        let bytes = FileBytes::Frozen(Region::from(bytes));
        Self { content: Mutex::new(MemoryContent { bytes, ..MemoryContent::default() }) }
    }
}

impl MemoryContent {
    fn bytes(&self) -> &[u8] {
        match &self.bytes {
            FileBytes::Frozen(region) => region,
            FileBytes::Own(bytes) => bytes,
        }
    }

    fn len(&self) -> u64 {
        self.bytes().len() as u64
    }

    fn bytes_mut(&mut self) -> &mut Vec<u8> {
        if let FileBytes::Frozen(region) = &self.bytes {
            self.bytes = FileBytes::Own(region.to_vec());
        }
        match &mut self.bytes {
            FileBytes::Own(bytes) => bytes,
            FileBytes::Frozen(_) => unreachable!("copied just now"),
        }
    }

    fn region(&self, range: Range<usize>) -> Region {
        match &self.bytes {
            FileBytes::Frozen(region) => region.slice(range),
            FileBytes::Own(bytes) => Region::from(bytes[range].to_vec()),
        }
    }
}

/// Like `Vec::resize` with zeros. That method writes byte by byte in test builds, which is slow for a preallocated
/// index of 10 MiB.
pub(super) fn resize_zeroed(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    if len / 2 > bytes.len() {
        let prefix = std::mem::replace(bytes, vec![0; len]);
        bytes[..prefix.len()].copy_from_slice(&prefix);
    } else {
        bytes.append(&mut vec![0; len - bytes.len()]);
    }
}

impl std::panic::UnwindSafe for MemoryStorage {}
impl std::panic::RefUnwindSafe for MemoryStorage {}

impl MemoryStorage {
    /// An empty storage.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates or replaces a file at an absolute path, creating its parent directories.
    pub fn write(&self, path: impl Into<PathBuf>, bytes: impl Into<Vec<u8>>) {
        let path = path.into();
        let mut state = self.state.lock();
        state.directories.extend(path.ancestors().skip(1).map(Path::to_path_buf));
        state.files.insert(path, Arc::new(MemoryInode::frozen(bytes.into())));
    }

    /// The content of a file, or `None` if it does not exist.
    pub fn content(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        self.state.lock().files.get(path.as_ref()).map(|inode| inode.content.lock().bytes().to_vec())
    }

    /// Sets a file's modification time, as Unix time in ms. The storage has no clock, so the default is 0.
    pub fn set_modified(&self, path: impl AsRef<Path>, ms: i64) {
        if let Some(inode) = self.state.lock().files.get(path.as_ref()) {
            inode.content.lock().modified_ms = ms;
        }
    }

    /// All mutating operations, oldest first, including failed ones.
    pub fn operations(&self) -> Vec<Operation> {
        self.state.lock().operations.clone()
    }

    /// Makes the operation with this number, counted from 0, and all later ones fail.
    pub fn refuse_from(&self, number: usize, kind: io::ErrorKind) {
        self.state.lock().refused_from = Some((number, kind));
    }

    fn handle(&self, path: &Path, state: &Volume) -> io::Result<MemoryFile> {
        let inode = Arc::clone(state.files.get(path).ok_or(io::ErrorKind::NotFound)?);
        let fault = state.faults.get(path).copied();
        let limit = match fault {
            Some(Fault::Open(kind)) => return Err(kind.into()),
            Some(Fault::ShrinksWhenOpened(len)) => len,
            _ => u64::MAX,
        };
        let cache = state.cached.get(path).copied().unwrap_or_default();
        let storage = Arc::clone(&self.state);
        let path = path.to_path_buf();
        let handles = Arc::clone(&inode.content.lock().handles);
        let written = AtomicU64::new(inode.content.lock().len());
        Ok(MemoryFile { storage, path, inode, fault, limit: Mutex::new(limit), written, handles, cache })
    }

    /// Creates a directory and its parents.
    pub fn create_directory(&self, path: impl AsRef<Path>) {
        self.state.lock().directories.extend(path.as_ref().ancestors().map(Path::to_path_buf));
    }

    /// Removes a file.
    pub fn remove(&self, path: impl AsRef<Path>) {
        self.state.lock().files.remove(path.as_ref());
    }

    /// Injects a fault into handles to this file that are opened from now on.
    pub fn inject(&self, path: impl Into<PathBuf>, fault: Fault) {
        self.state.lock().faults.insert(path.into(), fault);
    }

    /// Makes a file appear locked by another process.
    pub fn lock(&self, path: impl Into<PathBuf>) {
        self.state.lock().locked.insert(path.into());
    }

    /// Sets the page cache state that a file reports. The default is [`Cache::Mixed`].
    pub fn set_cached(&self, path: impl Into<PathBuf>, cache: Cache) {
        self.state.lock().cached.insert(path.into(), cache);
    }
}

impl Storage for MemoryStorage {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        let state = self.state.lock();
        if !state.directories.contains(directory) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let named = |path: &Path, kind| {
            let name = path.file_name()?.to_owned();
            (path.parent() == Some(directory)).then_some(Entry { name, kind })
        };
        let files = state
            .files
            .iter()
            .filter_map(|(path, inode)| named(path, EntryKind::File { len: inode.content.lock().len() }));
        let directories = state.directories.iter().filter_map(|path| named(path, EntryKind::Directory));
        Ok(files.chain(directories).collect())
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let state = self.state.lock();
        if state.files.contains_key(path) || state.directories.contains(path) {
            Ok(path.to_path_buf())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        Ok(Box::new(self.handle(path, &self.state.lock())?))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state.lock().locked.contains(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(Operation::CreateDir(path.to_path_buf()))?;
        state.check_parent(path)?;
        if state.files.contains_key(path) || state.directories.contains(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.directories.insert(path.to_path_buf());
        Ok(())
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let mut state = self.state.lock();
        state.begin(Operation::CreateFile(path.to_path_buf()))?;
        state.check_parent(path)?;
        if state.files.contains_key(path) || state.directories.contains(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.files.insert(path.to_path_buf(), Arc::default());
        Ok(Arc::new(self.handle(path, &state)?))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        Ok(Arc::new(self.handle(path, &self.state.lock())?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(Operation::Rename { from: from.to_path_buf(), to: to.to_path_buf() })?;
        state.check_parent(to)?;
        if let Some(inode) = state.files.remove(from) {
            state.files.insert(to.to_path_buf(), inode);
            return Ok(());
        }
        if !state.directories.contains(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        // `from` is a directory, so every path below it changes too.
        let renamed = |path: PathBuf| match path.strip_prefix(from) {
            Ok(rest) => to.join(rest),
            Err(_) => path,
        };
        let files = std::mem::take(&mut state.files);
        state.files = files.into_iter().map(|(path, inode)| (renamed(path), inode)).cold_collect();
        let directories = std::mem::take(&mut state.directories);
        state.directories = directories.into_iter().map(renamed).cold_collect();
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(Operation::RemoveFile(path.to_path_buf()))?;
        state.files.remove(path).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(Operation::RemoveDir(path.to_path_buf()))?;
        let is_inside = |other: &PathBuf| other != path && other.starts_with(path);
        if state.files.keys().chain(&state.directories).any(is_inside) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        if state.directories.remove(path) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin(Operation::SyncDirectory(path.to_path_buf()))?;
        if state.directories.contains(path) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        let mut state = self.state.lock();
        if !state.files.contains_key(path) {
            state.begin(Operation::CreateFile(path.to_path_buf()))?;
            state.check_parent(path)?;
            state.files.insert(path.to_path_buf(), Arc::default());
        }
        if !state.locked.insert(path.to_path_buf()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let shared = Arc::clone(&self.state);
        let path = path.to_path_buf();
        Ok(FileLock::on_drop(move || _ = shared.lock().locked.remove(&path)))
    }
}

impl Volume {
    /// Fails with `NotFound` if the parent directory does not exist.
    fn check_parent(&self, path: &Path) -> io::Result<()> {
        match path.parent() {
            Some(parent) if !self.directories.contains(parent) => Err(io::ErrorKind::NotFound.into()),
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
struct MemoryFile {
    storage: Arc<Mutex<Volume>>,
    /// The name when it was opened.
    path: PathBuf,
    inode: Arc<MemoryInode>,
    fault: Option<Fault>,
    /// The apparent length after an injected truncation.
    limit: Mutex<u64>,
    /// The end of the written bytes.
    written: AtomicU64,
    /// A clone of the inode's `handles`, which counts this handle.
    handles: Arc<()>,
    cache: Cache,
}

impl MemoryFile {
    fn begin(&self, operation: Operation) -> io::Result<()> {
        self.storage.lock().begin(operation)
    }
}

impl StorageFile for MemoryFile {
    fn size(&self) -> io::Result<u64> {
        let limit = *self.limit.lock();
        Ok(self.inode.content.lock().len().min(limit))
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut limit = self.limit.lock();
        let content = self.inode.content.lock();
        let mut end = content.len().min(*limit).min(position.saturating_add(buffer.len() as u64));
        match self.fault {
            Some(Fault::ReadAt(bad)) if position <= bad && bad < end => {
                return Err(io::Error::from_raw_os_error(nix::libc::EIO));
            }
            Some(Fault::ShrinksWhenRead(at)) if at < end => {
                *limit = at;
                end = at;
            }
            Some(Fault::ShortReads(most)) => end = end.min(position.saturating_add(most as u64)),
            _ => {}
        }
        if end <= position {
            return Ok(0);
        }
        let count = (end - position) as usize;
        let from = position as usize;
        buffer[..count].copy_from_slice(&content.bytes()[from..from + count]);
        Ok(count)
    }

    fn map(&self) -> io::Result<Region> {
        if let Some(Fault::ReadAt(_)) = self.fault {
            return Err(io::Error::from_raw_os_error(nix::libc::EIO));
        }
        let mut limit = self.limit.lock();
        let content = self.inode.content.lock();
        let region = content.region(0..content.len().min(*limit) as usize);
        if let Some(Fault::ShrinksWhenRead(at)) = self.fault {
            *limit = (*limit).min(at);
        }
        Ok(region)
    }

    fn cached(&self, _: u64, _: usize) -> Cache {
        self.cache
    }

    fn id(&self) -> Option<FileId> {
        Some(FileId::in_memory(&self.inode, None, 0))
    }

    fn modified_ms(&self) -> io::Result<i64> {
        Ok(self.inode.content.lock().modified_ms)
    }
}

impl WritableFile for MemoryFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.begin(Operation::Write { path: self.path.clone(), position, len: bytes.len() as u64 })?;
        let end = position.saturating_add(bytes.len() as u64);
        let (accepted, result) = match self.fault {
            Some(Fault::WriteAt(bad)) if bad < end => {
                let accepted_len = bad.saturating_sub(position).min(bytes.len() as u64) as usize;
                (&bytes[..accepted_len], Err(io::Error::from_raw_os_error(nix::libc::ENOSPC)))
            }
            _ => (bytes, Ok(())),
        };
        let mut content = self.inode.content.lock();
        let from = position as usize;
        let to = position as usize + accepted.len();
        let own = content.bytes_mut();
        if own.len() < to {
            resize_zeroed(own, to);
        }
        own[from..to].copy_from_slice(accepted);
        if result.is_ok() {
            self.written.fetch_max(end, Ordering::Release);
        }
        result
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.begin(Operation::SetLen { path: self.path.clone(), len })?;
        let mut content = self.inode.content.lock();
        // The regions of this storage would survive a truncation, but every storage must follow the same rule.
        if len < self.written() && content.shared_end > 0 {
            return Err(borrowed_bytes());
        }
        self.written.fetch_min(len, Ordering::Release);
        resize_zeroed(content.bytes_mut(), len as usize);
        Ok(())
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        // The inode and this handle hold one reference each, so any more mean another handle. Regions need no check:
        // they are copies or immutable here, and never see the truncation.
        if Arc::strong_count(&self.handles) > 2 {
            return Ok(false);
        }
        self.inode.content.lock().shared_end = 0;
        self.set_len(len).map(|()| true)
    }

    fn set_written(&self, len: u64) {
        self.written.fetch_min(len, Ordering::Release);
    }

    fn sync_data(&self) -> io::Result<()> {
        self.begin(Operation::SyncData(self.path.clone()))?;
        match self.fault {
            Some(Fault::Sync) => Err(io::Error::from_raw_os_error(nix::libc::EIO)),
            _ => Ok(()),
        }
    }

    fn set_modified_ms(&self, ms: i64) -> io::Result<()> {
        self.inode.content.lock().modified_ms = ms;
        Ok(())
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        let mut content = self.inode.content.lock();
        if range.start > range.end || range.end > self.written().min(content.len()) {
            return Err(not_written());
        }
        if let Some(Fault::ReadAt(bad)) = self.fault
            && range.contains(&bad)
        {
            return Err(io::Error::from_raw_os_error(nix::libc::EIO));
        }
        content.shared_end = content.shared_end.max(range.end);
        Ok(content.region(range.start as usize..range.end as usize))
    }
}
