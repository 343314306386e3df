//! A storage that calls a test's function before each call of another, to count, delay or fail it.

use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use redrive::io::{Cache, Entry, FileId, FileLock, Region, Storage, StorageFile, WritableFile};

type Hook = dyn Fn(&'static str, &Path) -> io::Result<()> + Send + Sync;

/// Calls `hook` before each method of `storage` and of its files that can fail, with the method's name and its first
/// path. An error fails the call, which then has no effect.
pub fn hooked(
    storage: Arc<dyn Storage>,
    hook: impl Fn(&'static str, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    Arc::new(Hooked { inner: storage, hook: Arc::new(hook) })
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
    hook: Arc<Hook>,
}

/// `F` points to a file, which may be writable.
struct HookedFile<F> {
    inner: F,
    hook: Arc<Hook>,
    path: PathBuf,
}

impl Hooked {
    fn file<F>(&self, inner: F, path: &Path) -> HookedFile<F> {
        HookedFile { inner, hook: Arc::clone(&self.hook), path: path.to_owned() }
    }
}

macro_rules! hook_paths {
    ($($name:ident($($argument:ident),*) -> $result:ty;)*) => {
        $(fn $name(&self, path: &Path, $($argument: &Path),*) -> io::Result<$result> {
            (self.hook)(stringify!($name), path)?;
            self.inner.$name(path, $($argument),*)
        })*
    };
}

macro_rules! hook_file {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> io::Result<$result> {
            (self.hook)(stringify!($name), &self.path)?;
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
        (self.hook)("open", path)?;
        Ok(Box::new(self.file(self.inner.open(path)?, path)))
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        (self.hook)("create_file", path)?;
        Ok(Arc::new(self.file(self.inner.create_file(path)?, path)))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        (self.hook)("open_writable", path)?;
        Ok(Arc::new(self.file(self.inner.open_writable(path)?, path)))
    }
}

impl<F: Deref<Target: StorageFile> + Send + Sync> StorageFile for HookedFile<F> {
    hook_file! {
        size() -> u64;
        read_at(position: u64, buffer: &mut [u8]) -> usize;
        map() -> Region;
        modified_ms() -> i64;
    }

    fn id(&self) -> Option<FileId> {
        self.inner.id()
    }

    fn cached(&self, len: u64, samples: usize) -> Cache {
        self.inner.cached(len, samples)
    }
}

impl WritableFile for HookedFile<Arc<dyn WritableFile>> {
    hook_file! {
        write_at(position: u64, bytes: &[u8]) -> ();
        set_len(len: u64) -> ();
        try_truncate(len: u64) -> bool;
        sync_data() -> ();
        set_modified_ms(ms: i64) -> ();
        region(range: Range<u64>) -> Region;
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
