//! The [`Storage`] interface of the file cache.

use std::ffi::OsStr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fmt, io};

use nix::sys::resource::{Resource, getrlimit};

use super::handle::CachedFile;
use super::pool::{FileSlot, Pool};
use crate::sys::io::{DirectFile, Entry, FileId, FileLock, Storage, StorageFile, WritableFile, forward};
use crate::sys::machine::fork::Process;

/// A quarter of Linux's default `vm.max_map_count`, because an open file may be mapped too.
const DEFAULT_LIMIT_MAX: u64 = 16_384;

/// A [`Storage`] that bounds the descriptors and mappings of open logs, by closing idle files and reopening them on
/// demand.
///
/// - The limit covers writable files: segments and their indexes. It is exceeded only by files that are in use at that
///   instant. Locks and read-only handles are not counted.
/// - If the process runs out of descriptors, the cache closes a file and repeats the operation.
/// - Under an address space limit (`ulimit -v`), it closes idle files to keep mappings within a third of that.
/// - A file with unsynced writes is synced before it is closed, and a failure is returned by all its later syncs. Set
///   the limit above the number of partitions that are written to at once, to avoid these syncs.
/// - Handles follow renames. After a removal they stay readable, but may reject writes. Rename and remove files only
///   through this cache, and spell each path as it was opened.
/// - Using a closed file fails if another program has replaced it.
/// - A mapping takes at most twice its file's size in address space. Up to 4,096 files of the process have a second
///   mapping [for lookups](WritableFile::region_for_lookups), except under an address space limit.
/// - Some mappings are outside the cache's limit but still count toward `vm.max_map_count`: those of live regions, of
///   deleted segments that are still pinned, and of each sealed `.txnindex` over 16 KiB.
///
/// ```
/// use std::sync::Arc;
/// use redrive::io::{FileCache, FileSystem};
///
/// let storage = FileCache::new(Arc::new(FileSystem), FileCache::default_limit());
/// assert_eq!(storage.open_files(), 0);
/// ```
#[derive(Clone)]
pub struct FileCache {
    pool: Arc<Pool>,
}

impl FileCache {
    /// Keeps at most `max_open` writable files of `storage` open. Clones share the limit.
    pub fn new(storage: Arc<dyn Storage>, max_open: NonZero<usize>) -> Self {
        let shares_limit = false;
        Self { pool: Pool::new(storage, max_open.get(), shares_limit) }
    }

    /// The default cache of a store or of `Logs`. All those of a process share the [default limit](Self::default_limit).
    pub(crate) fn shared(storage: Arc<dyn Storage>) -> Self {
        let shares_limit = true;
        Self { pool: Pool::new(storage, Self::default_limit().get(), shares_limit) }
    }

    /// Half of the process's descriptor limit (`ulimit -n`), and at most 16,384.
    pub fn default_limit() -> NonZero<usize> {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
        NonZero::new((descriptors / 2).min(DEFAULT_LIMIT_MAX) as usize).unwrap_or(NonZero::<usize>::MIN)
    }

    /// The number of writable files that are open now.
    pub fn open_files(&self) -> usize {
        self.pool.open_files()
    }

    /// Closes all files that are not in use. Their handles open them again on demand.
    pub(crate) fn close_idle(&self) {
        self.pool.close_idle();
    }

    /// Warns, once, if so many partitions are open that an append usually has to close another one's file, and so to sync it.
    pub(crate) fn warn_if_outgrown(&self, partitions: usize) {
        let limit = self.pool.share();
        if partitions > limit && !self.pool.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                partitions,
                limit,
                "the partitions outgrow the file cache, so an append may cost a sync; raise `ulimit -n`, or the cache's limit"
            );
        }
    }

    /// The size of the files that were removed or replaced through this cache, but are still open or mapped. Files of
    /// an in-memory storage are not counted. A replaced file is counted only if it had a writable handle when replaced.
    pub(crate) fn unlinked_bytes(&self) -> u64 {
        self.pool.unlinked_bytes()
    }

    fn handle(&self, slot: Arc<FileSlot>) -> Arc<dyn WritableFile> {
        Arc::new(CachedFile { pool: Arc::clone(&self.pool), slot, process: Process::current() })
    }
}

impl Storage for FileCache {
    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let is_dirty = false;
        Ok(self.handle(self.pool.add(path, is_dirty, || self.pool.storage.create_file(path))?))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let is_dirty = false;
        Ok(self.handle(self.pool.add(path, is_dirty, || self.pool.storage.open_writable(path))?))
    }

    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        // The copied bytes have not been synced.
        let is_dirty = true;
        Ok(self.handle(self.pool.add(to, is_dirty, || self.pool.storage.copy_start(from, to, len))?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.pool.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.pool.remove_file(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<Entry>> {
        self.pool.retry(|| self.pool.storage.list(path))
    }

    fn list_some_lengths(&self, path: &Path, needs_len: &dyn Fn(&OsStr) -> bool) -> io::Result<Vec<Entry>> {
        self.pool.retry(|| self.pool.storage.list_some_lengths(path, needs_len))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.pool.retry(|| self.pool.storage.open(path))
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        self.pool.retry(|| self.pool.storage.file_id(path))
    }

    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        self.pool.retry(|| self.pool.storage.open_direct(path))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.pool.retry(|| self.pool.storage.is_locked(path))
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        self.pool.retry(|| self.pool.storage.lock_file(path))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.pool.retry(|| self.pool.storage.sync_directory(path))
    }

    forward! {
        to self.pool.storage;
        fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
        fn create_dir(&self, path: &Path) -> io::Result<()>;
        fn restrict_access(&self, path: &Path, model: &Path) -> io::Result<()>;
        fn remove_dir(&self, path: &Path) -> io::Result<()>;
    }
}

impl fmt::Debug for FileCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileCache")
            .field("storage", &self.pool.storage)
            .field("limit", &self.pool.limit)
            .finish()
    }
}
