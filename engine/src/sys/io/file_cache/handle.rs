//! The handle that a [`FileCache`](super::FileCache) returns. Each call gets the open file from the pool, which reopens
//! it if it was closed. State that must survive a close is in the handle's slot in the [pool](super::pool).

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::pool::{Backing, FileSlot, OpenFile, Pool};
use crate::sys::io::storage::not_written;
use crate::sys::io::{Cache, DeletedFile, FileId, Region, StorageFile, WritableFile, clone_error};
use crate::sys::machine::fork::Process;

pub(super) struct CachedFile {
    pub(super) pool: Arc<Pool>,
    pub(super) slot: Arc<FileSlot>,
    pub(super) process: Process,
}

impl CachedFile {
    /// The open file, which is reopened if necessary. For a file that was deleted and then closed, a mapping of its
    /// bytes.
    fn backing(&self) -> io::Result<Backing> {
        self.pool.acquire(&self.slot)
    }

    /// The open file, for an operation that a mapping cannot serve.
    fn file(&self) -> io::Result<Arc<OpenFile>> {
        match self.backing()? {
            Backing::Open(file) => Ok(file),
            Backing::Mapped { .. } => Err(io::Error::new(ErrorKind::NotFound, "the file was deleted")),
        }
    }
}

impl StorageFile for CachedFile {
    fn size(&self) -> io::Result<u64> {
        match self.backing()? {
            Backing::Open(file) => file.size(),
            Backing::Mapped { bytes, .. } => Ok(bytes.len() as u64),
        }
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        match self.backing()? {
            Backing::Open(file) => file.read_at(position, buffer),
            Backing::Mapped { bytes, .. } => bytes.get(position as usize..).unwrap_or_default().read(buffer),
        }
    }

    fn map(&self) -> io::Result<Region> {
        self.map_prefix(u64::MAX)
    }

    fn map_prefix(&self, len: u64) -> io::Result<Region> {
        self.region(0..len.min(self.written()))
    }

    fn map_for_lookups(&self, len: u64) -> io::Result<Region> {
        self.region_for_lookups(0..len.min(self.written()))
    }

    fn data_end(&self) -> Option<u64> {
        self.file().ok()?.data_end()
    }

    fn id(&self) -> Option<FileId> {
        self.slot.id.clone()
    }

    fn cached(&self, len: u64, samples: usize) -> Cache {
        self.file().map_or(Cache::Mixed, |file| file.cached(len, samples))
    }

    fn modified_ms(&self) -> io::Result<i64> {
        match self.backing()? {
            Backing::Open(file) => file.modified_ms(),
            Backing::Mapped { modified_ms, .. } => Ok(modified_ms),
        }
    }

    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        self.file().ok()?.reopen_deleted()
    }
}

// Each method updates the slot while it still holds the open file, so that the pool cannot close the file in between.
impl WritableFile for CachedFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file()?;
        if let Err(error) = file.write_at(position, bytes) {
            // An append to a full disk may have written some bytes, so remove them now. Recovery would remove them too.
            // But if the file then has another handle, recovery must truncate by copying, which needs free disk space.
            let is_disk_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            if is_disk_full && position == self.written() {
                let _ = file.set_len(position);
            }
            return Err(error);
        }
        self.slot.is_dirty.store(true, Ordering::Release);
        self.slot.written.fetch_max(position.saturating_add(bytes.len() as u64), Ordering::Release);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let file = self.file()?;
        file.set_len(len)?;
        self.slot.written.fetch_min(len, Ordering::Release);
        Ok(())
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        let file = self.file()?;
        let is_truncated = self.pool.is_only_handle(&self.slot) && file.try_truncate(len)?;
        if is_truncated {
            self.slot.is_dirty.store(true, Ordering::Release);
            self.slot.written.fetch_min(len, Ordering::Release);
        }
        Ok(is_truncated)
    }

    fn set_written(&self, len: u64) {
        let previous = self.slot.written.fetch_min(len, Ordering::Release);
        if previous > len
            && let Ok(file) = self.file()
        {
            file.set_written(len);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        if let Backing::Open(file) = self.backing()? {
            self.slot.is_dirty.swap(false, Ordering::AcqRel);
            file.sync_data()?;
        }
        // The pool syncs a dirty file before it closes it. If such a sync has failed, this one must fail too.
        self.slot.sync_error.get().map_or(Ok(()), |error| Err(clone_error(error)))
    }

    fn start_writeback(&self) {
        if self.slot.is_dirty.load(Ordering::Acquire)
            && let Ok(file) = self.file()
        {
            file.start_writeback();
        }
    }

    fn set_modified_ms(&self, ms: i64) -> io::Result<()> {
        self.file()?.set_modified_ms(ms)
    }

    fn written(&self) -> u64 {
        self.slot.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        if range.start > range.end || range.end > self.written() {
            return Err(not_written());
        }
        match self.backing()? {
            Backing::Open(file) => self.pool.region(&self.slot, &file, range),
            Backing::Mapped { bytes, .. } => Ok(bytes.slice(range.start as usize..range.end as usize)),
        }
    }

    fn region_for_lookups(&self, range: Range<u64>) -> io::Result<Region> {
        // A second mapping would double the file's share of a limited address space.
        if !self.pool.has_address_space_limit()
            && range.end <= self.written()
            && let Backing::Open(file) = self.backing()?
        {
            return file.region_for_lookups(range);
        }
        self.region(range)
    }

    fn populate(&self, range: Range<u64>) {
        if let Ok(file) = self.file() {
            file.populate(range);
        }
    }

    fn allocate(&self, range: Range<u64>) {
        if let Ok(file) = self.file() {
            file.allocate(range);
        }
    }

    fn free_unused(&self) {
        if let Ok(file) = self.file() {
            file.free_unused();
        }
    }

    fn reserve(&self, len: u64) {
        self.slot.reserve(len);
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        // In a forked child, the pool's locks may be held forever by a thread that exists only in the parent.
        if !self.process.is_forked() {
            self.pool.forget(&self.slot);
        }
    }
}

impl fmt::Debug for CachedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.slot.fmt(f)
    }
}
