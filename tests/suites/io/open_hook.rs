//! A storage that calls a hook before each operation that needs a new descriptor.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use redrive::io::{Entry, Storage, StorageFile, WritableFile};

pub(crate) fn with_open_hook(
    storage: Arc<dyn Storage>,
    hook: impl Fn() -> io::Result<()> + Send + Sync + 'static,
) -> Arc<dyn Storage> {
    Arc::new(OpenHook(storage, hook))
}

struct OpenHook<F>(Arc<dyn Storage>, F);

impl<F> fmt::Debug for OpenHook<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<F: Fn() -> io::Result<()> + Send + Sync> Storage for OpenHook<F> {
    fn list(&self, path: &Path) -> io::Result<Vec<Entry>> {
        self.1()?;
        self.0.list(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        self.1()?;
        self.0.open(path)
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.1()?;
        self.0.create_file(path)
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        self.1()?;
        self.0.open_writable(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.1()?;
        self.0.sync_directory(path)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.0.resolve(path)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.0.is_locked(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
}
