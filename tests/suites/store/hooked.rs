//! A simulated disk that calls a test's function before each call, to count, delay or fail it.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use redrive::io::{Entry, FileId, FileLock, Region, Storage, StorageFile, WritableFile};
use redrive::store::StoreOptions;
use redrive::testing::CrashStorage;

use super::support::eager;

/// Gets the name of the method and its first path. An error fails the call, which then has no effect.
type Hook = dyn Fn(&'static str, &Path) -> io::Result<()> + Send + Sync;

pub(super) fn hooked(
    disk: &CrashStorage,
    hook: impl Fn(&'static str, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> StoreOptions {
    eager().storage(Arc::new(Hooked { inner: disk.clone(), hook: Arc::new(hook) }))
}

struct Hooked {
    inner: CrashStorage,
    hook: Arc<Hook>,
}

struct HookedFile {
    inner: Arc<dyn WritableFile>,
    hook: Arc<Hook>,
    path: PathBuf,
}

impl Hooked {
    fn file(&self, inner: Arc<dyn WritableFile>, path: &Path) -> HookedFile {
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
        Ok(Box::new(self.file(self.inner.open_writable(path)?, path)))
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

impl StorageFile for HookedFile {
    hook_file! {
        size() -> u64;
        read_at(position: u64, buffer: &mut [u8]) -> usize;
        map() -> Region;
        modified_ms() -> i64;
    }

    fn id(&self) -> Option<FileId> {
        self.inner.id()
    }
}

impl WritableFile for HookedFile {
    hook_file! {
        write_at(position: u64, bytes: &[u8]) -> ();
        set_len(len: u64) -> ();
        try_truncate(len: u64) -> bool;
        sync_data() -> ();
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
        f.write_str("Hooked")
    }
}

impl fmt::Debug for HookedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
