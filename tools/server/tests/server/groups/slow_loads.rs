//! A storage that keeps the group coordinator in its load for as long as a test wants.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{io, thread};

use redrive::Store;
use redrive::io::{Entry, FileLock, FileSystem, Region, Storage, StorageFile, WritableFile};
use redrive::store::StoreOptions;

use crate::harness::eventually;

/// The file system, on which the thread that loads `__consumer_offsets` can be made to wait.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowLoads {
    is_blocked: Arc<AtomicBool>,
}

/// Lets the load continue when it is dropped, also after a failed assertion.
pub(super) struct Blocked<'a>(&'a SlowLoads);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.is_blocked.store(false, SeqCst);
    }
}

impl SlowLoads {
    pub(super) fn options(&self) -> StoreOptions {
        let store = Store::options().storage(Arc::new(self.clone()));
        store.set("redrive.hold.max.ms", 50).set("transaction.state.log.num.partitions", 1)
    }

    pub(super) fn block(&self) -> Blocked<'_> {
        self.is_blocked.store(true, SeqCst);
        Blocked(self)
    }

    fn inner(&self) -> FileSystem {
        FileSystem
    }

    /// Only the loading thread waits, so the server still starts and answers.
    fn wait(&self) {
        if thread::current().name() == Some("redrive-offsets") {
            eventually("the end of the load", || !self.is_blocked.load(SeqCst));
        }
    }
}

#[derive(Debug)]
struct SlowFile {
    disk: SlowLoads,
    file: Arc<dyn WritableFile>,
}

/// Implements methods by calling those of another object, which a method of `self` returns.
macro_rules! forward {
    ($to:ident: $($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result { self.$to().$name($($argument),*) })*
    };
}

impl SlowFile {
    fn after_wait(&self) -> &dyn WritableFile {
        self.disk.wait();
        &*self.file
    }
}

impl Storage for SlowLoads {
    forward! { inner:
        list(path: &Path) -> io::Result<Vec<Entry>>;
        resolve(path: &Path) -> io::Result<PathBuf>;
        open(path: &Path) -> io::Result<Box<dyn StorageFile>>;
        is_locked(path: &Path) -> io::Result<bool>;
        create_dir(path: &Path) -> io::Result<()>;
        create_file(path: &Path) -> io::Result<Arc<dyn WritableFile>>;
        rename(from: &Path, to: &Path) -> io::Result<()>;
        remove_file(path: &Path) -> io::Result<()>;
        remove_dir(path: &Path) -> io::Result<()>;
        sync_directory(path: &Path) -> io::Result<()>;
        lock_file(path: &Path) -> io::Result<FileLock>;
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        Ok(Arc::new(SlowFile { disk: self.clone(), file: FileSystem.open_writable(path)? }))
    }
}

impl StorageFile for SlowFile {
    forward! { after_wait:
        size() -> io::Result<u64>;
        read_at(position: u64, buffer: &mut [u8]) -> io::Result<usize>;
        map() -> io::Result<Region>;
        modified_ms() -> io::Result<i64>;
    }
}

impl WritableFile for SlowFile {
    forward! { after_wait:
        write_at(position: u64, bytes: &[u8]) -> io::Result<()>;
        set_len(len: u64) -> io::Result<()>;
        try_truncate(len: u64) -> io::Result<bool>;
        set_written(len: u64) -> ();
        sync_data() -> io::Result<()>;
        written() -> u64;
        region(range: Range<u64>) -> io::Result<Region>;
    }
}
