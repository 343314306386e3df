//! A storage that calls a test's hooks around the calls of another, to count, delay, fail or change them.

use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use redrive::internals::call_user;
use redrive::io::{
    Cache, DeletedFile, DirectFile, Entry, FileId, FileLock, Region, Storage, StorageFile, WritableFile,
};

/// The places where a test can intervene. By default, calls are forwarded unchanged.
pub trait Hooks: Send + Sync + 'static {
    /// Runs before each method that can fail, except `open_direct`. An error fails the call, which then has no effect.
    fn before(&self, _call: &'static str, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Sees the bytes of each successful positioned read, and may change them.
    fn after_read(&self, _path: &Path, _position: u64, _bytes: &mut [u8]) {}

    /// Performs a write.
    fn write_at(&self, file: &dyn WritableFile, position: u64, bytes: &[u8]) -> io::Result<()> {
        file.write_at(position, bytes)
    }

    /// Opens a file for direct I/O. Reads of that file pass no hook, so the default is to refuse.
    fn open_direct(&self, _storage: &dyn Storage, _path: &Path) -> io::Result<DirectFile> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Returns a storage that forwards to `storage` through `hooks`.
pub fn with_hooks(storage: Arc<dyn Storage>, hooks: impl Hooks) -> Arc<dyn Storage> {
    Arc::new(Hooked { inner: storage, hooks: Arc::new(hooks) })
}

struct Before<F>(F);

impl<F: Fn(&'static str, &Path) -> io::Result<()> + Send + Sync + 'static> Hooks for Before<F> {
    fn before(&self, call: &'static str, path: &Path) -> io::Result<()> {
        // A hook may call the engine, in place of another thread that runs at this moment.
        call_user(|| self.0(call, path))
    }
}

/// Calls `hook` before each method of `storage` and of its files that can fail, with the method's name and its first
/// path. An error fails the call, which then has no effect.
pub fn hooked(
    storage: Arc<dyn Storage>,
    hook: impl Fn(&'static str, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    with_hooks(storage, Before(hook))
}

/// Calls `hook` before each operation that needs a new descriptor.
pub fn with_open_hook(
    storage: Arc<dyn Storage>,
    hook: impl Fn() -> io::Result<()> + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    const OPENS: [&str; 5] = ["list", "open", "create_file", "open_writable", "sync_directory"];
    hooked(storage, move |call, _| if OPENS.contains(&call) { hook() } else { Ok(()) })
}

struct Hooked {
    inner: Arc<dyn Storage>,
    hooks: Arc<dyn Hooks>,
}

/// `F` points to a file, which may be writable.
struct HookedFile<F> {
    inner: F,
    hooks: Arc<dyn Hooks>,
    path: PathBuf,
}

impl Hooked {
    fn file<F>(&self, inner: F, path: &Path) -> HookedFile<F> {
        HookedFile { inner, hooks: Arc::clone(&self.hooks), path: path.to_owned() }
    }
}

/// Implements methods of [`Storage`] that take only paths: each calls [`Hooks::before`], and then forwards.
macro_rules! hook_paths {
    ($($name:ident($($argument:ident),*) -> $result:ty;)*) => {
        $(fn $name(&self, path: &Path, $($argument: &Path),*) -> io::Result<$result> {
            self.hooks.before(stringify!($name), path)?;
            self.inner.$name(path, $($argument),*)
        })*
    };
}

/// Like `hook_paths`, for the methods of a file.
macro_rules! hook_file {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> io::Result<$result> {
            self.hooks.before(stringify!($name), &self.path)?;
            self.inner.$name($($argument),*)
        })*
    };
}

impl Storage for Hooked {
    hook_paths! {
        list() -> Vec<Entry>;
        resolve() -> PathBuf;
        is_locked() -> bool;
        create_dir() -> ();
        rename(to) -> ();
        remove_file() -> ();
        remove_dir() -> ();
        sync_directory() -> ();
        lock_file() -> FileLock;
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.hooks.before("open", path)?;
        Ok(Box::new(self.file(self.inner.open(path)?, path)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        self.hooks.open_direct(&*self.inner, path)
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.hooks.before("create_file", path)?;
        Ok(Arc::new(self.file(self.inner.create_file(path)?, path)))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.hooks.before("open_writable", path)?;
        Ok(Arc::new(self.file(self.inner.open_writable(path)?, path)))
    }
}

impl<F: Deref<Target: StorageFile> + Send + Sync> StorageFile for HookedFile<F> {
    hook_file! {
        size() -> u64;
        map() -> Region;
        modified_ms() -> i64;
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.hooks.before("read_at", &self.path)?;
        let count = self.inner.read_at(position, buffer)?;
        self.hooks.after_read(&self.path, position, &mut buffer[..count]);
        Ok(count)
    }

    fn id(&self) -> Option<FileId> {
        self.inner.id()
    }

    fn cached(&self, len: u64, samples: usize) -> Cache {
        self.inner.cached(len, samples)
    }

    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        let inner = self.inner.reopen_deleted()?;
        Some(Box::new(HookedFile { inner, hooks: Arc::clone(&self.hooks), path: self.path.clone() }))
    }
}

impl DeletedFile for HookedFile<Box<dyn DeletedFile>> {
    fn shorten(&mut self, len: u64) -> io::Result<Option<u64>> {
        self.hooks.before("shorten", &self.path)?;
        self.inner.shorten(len)
    }
}

impl WritableFile for HookedFile<Arc<dyn WritableFile>> {
    hook_file! {
        set_len(len: u64) -> ();
        try_truncate(len: u64) -> bool;
        sync_data() -> ();
        set_modified_ms(ms: i64) -> ();
        region(range: Range<u64>) -> Region;
    }

    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.hooks.before("write_at", &self.path)?;
        self.hooks.write_at(&*self.inner, position, bytes)
    }

    fn set_written(&self, len: u64) {
        self.inner.set_written(len);
    }

    fn written(&self) -> u64 {
        self.inner.written()
    }
}

impl fmt::Debug for Hooked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl<F> fmt::Debug for HookedFile<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
