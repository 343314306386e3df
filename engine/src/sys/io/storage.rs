//! The storage traits, and helpers that work on any storage.

use std::any::Any;
use std::ffi::{OsStr, OsString};
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::file_lock::LockedFile;
use super::{Cache, DirectFile, FileId, Region};
use crate::sys::threshold::Threshold;

/// The type of a directory entry. Symbolic links are not followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file and its length in bytes.
    File {
        /// Bytes.
        len: u64,
    },
    /// A directory.
    Directory,
    /// A symbolic link.
    Link,
    /// A pipe, socket or device: never opened.
    Other,
}

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The file name, which need not be UTF-8.
    pub name: OsString,
    /// The type of the entry.
    pub kind: EntryKind,
}

/// A file system that holds log directories. It is shared between threads.
pub trait Storage: Debug + Send + Sync {
    /// Lists a directory, in any order.
    ///
    /// # Errors
    /// Any I/O error, including a path that is not a directory.
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>>;

    /// Like [`list`](Self::list), but the length may be 0 for files that `needs_len` rejects. Override it if
    /// a length costs a system call.
    ///
    /// # Errors
    /// The same as for `list`.
    fn list_some_lengths(
        &self,
        directory: &Path,
        _needs_len: &dyn Fn(&OsStr) -> bool,
    ) -> io::Result<Vec<Entry>> {
        self.list(directory)
    }

    /// Returns the absolute path with all symbolic links resolved.
    ///
    /// # Errors
    /// `NotFound` for a dangling link, or any I/O error.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf>;

    /// Opens a regular file for reading; a descriptor is held until the result is dropped.
    ///
    /// # Errors
    /// `InvalidInput` for anything but a regular file, or any I/O error.
    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>>;

    /// The [identity](StorageFile::id) of a regular file. Override it if that takes less than opening the file.
    ///
    /// # Errors
    /// `NotFound`, or any I/O error.
    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        Ok(self.open(path)?.id())
    }

    /// Whether another process has locked the file, as a running broker locks `.lock`. A missing file is not locked.
    ///
    /// # Errors
    /// Any I/O error.
    fn is_locked(&self, path: &Path) -> io::Result<bool>;

    /// Opens a regular file for direct I/O. The result holds a descriptor.
    ///
    /// # Errors
    /// `Unsupported` if the storage has no direct I/O, which is the default, or any I/O error.
    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        let _ = path;
        Err(io::Error::new(io::ErrorKind::Unsupported, "this storage does not support direct I/O"))
    }

    /// Creates a directory. Its parent must exist.
    ///
    /// # Errors
    /// `AlreadyExists`, or any I/O error. A read-only storage, which is the default, returns `Unsupported` from this
    /// and all other mutating methods.
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(read_only())
    }

    /// Takes from a directory each permission that the directory `model` does not give to the same users, also because
    /// of a directory above it. Its owner keeps all of them. A wrapper should forward this. The default does nothing, for a
    /// storage without permissions.
    ///
    /// # Errors
    /// Any I/O error.
    fn restrict_access(&self, path: &Path, model: &Path) -> io::Result<()> {
        let _ = (path, model);
        Ok(())
    }

    /// Creates an empty regular file, open for reading and writing.
    ///
    /// # Errors
    /// `AlreadyExists`, or any I/O error.
    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let _ = path;
        Err(read_only())
    }

    /// Creates a file from the first `len` bytes of another, open for reading and writing. All its bytes count as
    /// written.
    ///
    /// The default copies in chunks of at most 1 MiB. It avoids `copy_file_range`, which may share the source's disk
    /// blocks instead of copying. After a failed sync, those blocks can differ from what the page cache has.
    ///
    /// # Errors
    /// `UnexpectedEof` if the source is too short, or the errors of [`open`](Self::open) and
    /// [`create_file`](Self::create_file). A read or write error leaves a partial copy.
    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        let from = self.open(from)?;
        if from.size()? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let copy = self.create_file(to)?;
        copy_pieces(&*from, &*copy, len)?;
        Ok(copy)
    }

    /// Opens an existing regular file for reading and writing. All its bytes count as written.
    ///
    /// # Errors
    /// `NotFound`, `InvalidInput` for anything but a regular file, or any I/O error.
    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let _ = path;
        Err(read_only())
    }

    /// Atomically renames a file or directory, replacing any file at `to`. Open files are unaffected.
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _ = (from, to);
        Err(read_only())
    }

    /// Unlinks a file. Its space is freed when the last handle and region are dropped.
    ///
    /// # Errors
    /// `NotFound`, or any I/O error.
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(read_only())
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(read_only())
    }

    /// Makes the creations, renames and removals in a directory durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(read_only())
    }

    /// Takes an exclusive lock on a file, creating it if necessary. The lock conflicts with a broker's lock on
    /// `.lock`, and is released when the result is dropped. A wrapper must return the inner lock as it is, or a replay never
    /// takes the directory for running.
    ///
    /// # Errors
    /// `WouldBlock` if the file is already locked, or any I/O error.
    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        let _ = path;
        Err(read_only())
    }
}

/// Bytes that are copied at once.
const COPY_BYTES: u64 = 1 << 20;
/// The longest file that [`read_or_map`] reads. The value in brackets is an alternative for tests.
const COPIED_BYTES_MAX: Threshold<u64> = Threshold::new(16 << 10, &[0]);

/// Writes the first `len` bytes of a file to another one.
pub(super) fn copy_pieces(from: &dyn StorageFile, to: &dyn WritableFile, len: u64) -> io::Result<()> {
    let mut buffer = vec![0; len.min(COPY_BYTES) as usize];
    let mut position = 0;
    while position < len {
        let piece = &mut buffer[..(len - position).min(COPY_BYTES) as usize];
        if read_full_at(from, position, piece)? < piece.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        to.write_at(position, piece)?;
        position += piece.len() as u64;
    }
    Ok(())
}

fn read_only() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "the storage is read-only")
}

/// A lock that is held until this is dropped.
#[derive(Debug)]
pub struct FileLock {
    held: Box<dyn Guard>,
}

trait Guard: Any + Debug + Send + Sync {}

impl<T: Any + Debug + Send + Sync> Guard for T {}

impl FileLock {
    /// Wraps a guard that releases the lock when dropped.
    pub fn new(held: impl Debug + Send + Sync + 'static) -> Self {
        Self { held: Box::new(held) }
    }

    /// Tells readers in other processes that the logs have every acknowledged record. Only a real file's lock has any.
    #[doc(hidden)]
    pub fn end_recovery(&self) {
        let held: &dyn Any = &*self.held;
        if let Some(file) = held.downcast_ref::<LockedFile>() {
            file.end_recovery();
        }
    }

    /// A simulated lock that calls `release` when dropped.
    pub(super) fn on_drop(release: impl Fn() + Send + Sync + 'static) -> Self {
        Self::new(OnDrop(release))
    }
}

struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Debug for OnDrop<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OnDrop")
    }
}

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// An open file.
pub trait StorageFile: Debug + Send + Sync {
    /// The current length in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buffer.len()` bytes from a byte position; 0 only at or past the end.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// The whole file as shared memory, without copying where the storage can do that.
    ///
    /// # Errors
    /// Any I/O error.
    fn map(&self) -> io::Result<Region>;

    /// Like [`map`](Self::map), for at most the first `len` bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn map_prefix(&self, len: u64) -> io::Result<Region> {
        self.map().map(|whole| whole.slice(..whole.len().min(len as usize)))
    }

    /// Like [`map_prefix`](Self::map_prefix), which is the default, for reads at scattered positions: a miss in the
    /// page cache reads only its own page. Other regions of the file keep their read-ahead. A wrapper should forward
    /// this.
    ///
    /// # Errors
    /// Any I/O error.
    fn map_for_lookups(&self, len: u64) -> io::Result<Region> {
        self.map_prefix(len)
    }

    /// The position from which the file is a hole (`SEEK_HOLE`), or its length. The default is `None`: unknown.
    fn data_end(&self) -> Option<u64> {
        None
    }

    /// Identifies the file independently of its name. A wrapper should forward this. With the default, `None`, readers
    /// detect a replaced segment by its length only.
    fn id(&self) -> Option<FileId> {
        None
    }

    /// Estimates how much of the first `len` bytes is in the page cache by sampling `samples` distinct pages, at
    /// least two. Returns [`Cache::Mixed`] if that is unknown, which is the default. It should not change the cache.
    fn cached(&self, len: u64, samples: usize) -> Cache {
        let _ = (len, samples);
        Cache::Mixed
    }

    /// The modification time, as Unix time in ms.
    ///
    /// # Errors
    /// `Unsupported` if the storage keeps no times, which is the default, or any I/O error.
    fn modified_ms(&self) -> io::Result<i64> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this storage keeps no modification times"))
    }

    /// Opens this file once more after its last name was removed, so that its disk space can be freed in steps. A
    /// wrapper should forward this. With the default, `None`, the last close frees all of it at once, which can stall
    /// the disk.
    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        None
    }
}

/// A file without a name, from [`StorageFile::reopen_deleted`]. It keeps its disk space until it is dropped.
pub trait DeletedFile: Debug + Send {
    /// Shortens the file to at most `len` bytes, and returns its new length. Returns `None`, and changes nothing, while
    /// any process has another handle or a [`Region`] of the file. Bytes that wait in a socket stay as they are.
    ///
    /// # Errors
    /// Any I/O error, after which the caller drops the file.
    fn shorten(&mut self, len: u64) -> io::Result<Option<u64>>;
}

/// An open file with one writer at a time and any number of concurrent readers.
pub trait WritableFile: StorageFile {
    /// Writes all of `bytes` at a position, which may be past the end of the file.
    ///
    /// # Errors
    /// `InvalidInput` if the write could change a [`Region`]. While any region of a handle is alive, all bytes between
    /// the first and the last that this handle has lent out are protected. So are all bytes up to the last that was
    /// [sent](Region::file_range) since the file was opened. After any other I/O error, some bytes may be in the file,
    /// but they do not count as written.
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with a hole.
    ///
    /// # Errors
    /// `InvalidInput` for a length below [`written`](Self::written) once this handle has lent out a region, or for
    /// one that would truncate another handle's region or sent bytes. Any I/O error is possible too.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Truncates the file if no reader can notice: this is its only handle, no live [`Region`] covers the removed bytes,
    /// and no socket would see them change. Returns whether it did. The default never does, and callers then replace the
    /// file with a copy.
    ///
    /// Bytes may be in a socket if they were [sent](Region::file_range), or are older than the file's open handles.
    /// [`FileSystem`](super::FileSystem) can rule that out only for synced bytes, so sync after a refusal and try again.
    /// No socket notices a truncation to a multiple of the huge page size.
    ///
    /// # Errors
    /// Any I/O error.
    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        let _ = len;
        Ok(false)
    }

    /// Declares the bytes from `len` on to be preallocated space, by lowering [`written`](Self::written). Call it
    /// before the first region. The default does nothing.
    fn set_written(&self, len: u64) {
        let _ = len;
    }

    /// Makes the content and length durable (`fdatasync`).
    ///
    /// # Errors
    /// Any I/O error. Treat everything written since the last successful sync as lost.
    fn sync_data(&self) -> io::Result<()>;

    /// A hint to start writing dirty pages without waiting, so that a later [`sync_data`](Self::sync_data) is faster.
    fn start_writeback(&self) {}

    /// Sets the modification time, as Unix time in ms, for a file that replaces an older one. The default does
    /// nothing.
    ///
    /// # Errors
    /// Any I/O error.
    fn set_modified_ms(&self, ms: i64) -> io::Result<()> {
        let _ = ms;
        Ok(())
    }

    /// The end of the written bytes: the length when the file was opened, raised by each write. Extending the file
    /// with [`set_len`](Self::set_len) does not raise it.
    fn written(&self) -> u64;

    /// Borrows written bytes, without copying if the storage supports that. Cost: one small allocation, plus system
    /// calls for the first region and each time the file doubles.
    ///
    /// # Errors
    /// `InvalidInput` for a range beyond [`written`](Self::written), or any error from mapping the file.
    fn region(&self, range: Range<u64>) -> io::Result<Region>;

    /// Like [`region`](Self::region), but without read-ahead, as in [`map_for_lookups`](StorageFile::map_for_lookups).
    /// The default calls `region`.
    ///
    /// # Errors
    /// The same as for `region`.
    fn region_for_lookups(&self, range: Range<u64>) -> io::Result<Region> {
        self.region(range)
    }

    /// A hint that this range is about to be read sequentially, which saves page faults. It may block on I/O.
    fn populate(&self, range: Range<u64>) {
        let _ = range;
    }

    /// A hint to allocate disk space for a range that is about to be written, which makes the writes faster. It changes
    /// neither content nor length. The default does nothing.
    fn allocate(&self, range: Range<u64>) {
        let _ = range;
    }

    /// A hint to free the [`allocate`](Self::allocate)d space past the end of the file, including what an earlier
    /// process left. The default does nothing.
    fn free_unused(&self) {}

    /// Sets the expected final length. A mapping normally takes up to twice the file's length in address space. After
    /// this call it takes at most `len`, as long as the file is no longer than that.
    fn reserve(&self, len: u64) {
        let _ = len;
    }
}

/// Implements the listed methods of a wrapper by calling the same methods of the value that follows `to`.
///
/// A method that is not listed keeps the trait's default. Some defaults call other methods of the wrapper, and
/// forwarding them would bypass those.
macro_rules! forward {
    // The receiver is captured because macro hygiene would hide the macro's own `self` from `$inner`.
    (to $inner:expr; $(fn $name:ident(&$self:ident $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*) => {
        $(fn $name(&$self $(, $argument: $type)*) $(-> $result)? {
            $inner.$name($($argument),*)
        })*
    };
}
pub(crate) use forward;

/// Fills `buffer` from a position, stopping at the end of the file. Returns the number of bytes read.
///
/// # Errors
/// The errors of [`StorageFile::read_at`]. Interrupted reads are retried.
pub fn read_full_at(file: &dyn StorageFile, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(position + filled as u64, &mut buffer[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled)
}

/// Lists a directory for a caller that needs no lengths, which saves a system call for each file.
pub(crate) fn list_names(storage: &dyn Storage, directory: &Path) -> io::Result<Vec<Entry>> {
    storage.list_some_lengths(directory, &|_| false)
}

/// Reads a small file whole.
///
/// # Errors
/// `FileTooLarge` for more than `bytes_max` bytes, or any I/O error.
pub fn read_small(storage: &dyn Storage, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = storage.open(path)?;
    let mut bytes = vec![0; size_within(&*file, bytes_max)?];
    let read = read_full_at(&*file, 0, &mut bytes)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// The content of a file of any size. A short one is copied, because a mapping takes longer to set up, and a process's mappings
/// are limited.
pub(crate) fn read_or_map(file: &dyn StorageFile) -> io::Result<Region> {
    let len = file.size()?;
    if len > COPIED_BYTES_MAX.get() {
        return file.map();
    }
    let mut bytes = vec![0; len as usize];
    let read = read_full_at(file, 0, &mut bytes)?;
    bytes.truncate(read);
    Ok(Region::from(bytes))
}

/// The size of a file, or [`io::ErrorKind::FileTooLarge`].
pub(crate) fn size_within(file: &dyn StorageFile, bytes_max: usize) -> io::Result<usize> {
    let len = usize::try_from(file.size()?).unwrap_or(usize::MAX);
    if len > bytes_max {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file has {len} bytes, more than the limit of {bytes_max}"),
        ));
    }
    Ok(len)
}

/// Atomically replaces a small file: writes and syncs `path` + `.tmp`, renames it to `path`, and syncs the directory.
///
/// # Errors
/// [`ReplaceError`]; `path` may then have either content.
pub fn replace_file(storage: &dyn Storage, path: &Path, bytes: &[u8]) -> Result<(), ReplaceError> {
    replace_file_with(storage, path, &|file| file.write_at(0, bytes))
}

/// Like [`replace_file`], with the content that `write` gives the new file.
pub(crate) fn replace_file_with(
    storage: &dyn Storage,
    path: &Path,
    write: &dyn Fn(&dyn WritableFile) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    replace_file_unsynced(storage, path, write)?;
    match path.parent() {
        Some(directory) => {
            storage.sync_directory(directory).map_err(|source| ReplaceError { is_sync: true, source })
        }
        None => Ok(()),
    }
}

/// Like [`replace_file_with`], but the caller syncs the directory. Until then, a power loss may bring back the old
/// file.
pub(crate) fn replace_file_unsynced(
    storage: &dyn Storage,
    path: &Path,
    write: &dyn Fn(&dyn WritableFile) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    write_temporary(storage, path, write)?;
    storage.rename(&temporary_path(path), path).map_err(|source| ReplaceError { is_sync: false, source })
}

/// The first half of a replacement: writes and syncs the new file under its [temporary name](temporary_path).
pub(crate) fn write_temporary(
    storage: &dyn Storage,
    path: &Path,
    write: &dyn Fn(&dyn WritableFile) -> io::Result<()>,
) -> Result<(), ReplaceError> {
    let temporary = temporary_path(path);
    let not_from_sync = |source| ReplaceError { is_sync: false, source };
    remove_if_there(storage, &temporary).map_err(not_from_sync)?;
    let file = storage.create_file(&temporary).map_err(not_from_sync)?;
    write(&*file).map_err(not_from_sync)?;
    file.sync_data().map_err(|source| ReplaceError { is_sync: true, source })
}

/// The name under which [`replace_file`] writes the new file.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    temporary.into()
}

/// The reason why a file was not replaced.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct ReplaceError {
    /// Whether a sync failed. The page cache may then hold data that never reached the disk.
    pub is_sync: bool,
    /// The underlying error.
    pub source: io::Error,
}

/// Removes a file if it exists, and returns whether it did.
///
/// # Errors
/// Any I/O error except `NotFound`.
pub fn remove_if_there(storage: &dyn Storage, path: &Path) -> io::Result<bool> {
    match storage.remove_file(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Whether a path exists. Any error but `NotFound` is returned. If it counted as a missing path, the caller could skip
/// a check that the path needs.
pub(crate) fn exists(storage: &dyn Storage, path: &Path) -> io::Result<bool> {
    match storage.resolve(path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Like [`exists`], for a path that can only be a file. It takes one system call instead of one for each component.
pub(crate) fn file_exists(storage: &dyn Storage, path: &Path) -> io::Result<bool> {
    match storage.file_id(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        // The name exists, but is not a regular file.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(true),
        found => found.map(|_| true),
    }
}

pub(super) fn not_written() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the range extends past the written bytes")
}

pub(super) fn not_regular() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")
}

/// Copies an error that is reported more than once.
pub(crate) fn clone_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => without_errno(error),
    }
}

/// Copies the kind and the message of an error, for a write that cannot be repeated. A lack of descriptors then does not pass
/// for a [transient](crate::Error::is_transient) error. Any write can meet one, because the file cache may have to open its file.
pub(crate) fn without_errno(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}
