//! The real [`Storage`]: the operating system's file system, with memory mappings for zero-copy reads.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use memmap2::Advice;
use nix::errno::Errno;
use nix::libc;
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{Whence, lseek};

use super::file_lock::{LockedFile, is_file_locked, is_name_locked};
use super::storage::{not_regular, not_written, read_full_at};
use super::{
    Cache, DeletedFile, DirectFile, Entry, EntryKind, FileId, FileLock, Region, Storage, StorageFile,
    WritableFile,
};
use crate::sys::machine::fork::Process;
use crate::sys::machine::mapping::{MappedFile, Pattern, borrowed_bytes};
use crate::sys::machine::{deleted, residency, writeback};

/// With less free disk space than this, a deleted file is freed at once, because the next writes may need its space.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The operating system's file system. It holds no descriptors.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSystem;

impl Storage for FileSystem {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.list_some_lengths(directory, &|_| true)
    }

    fn list_some_lengths(
        &self,
        directory: &Path,
        needs_len: &dyn Fn(&OsStr) -> bool,
    ) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            // Most file systems list the types, so only a length needs a `stat`.
            let found = entry.file_type().and_then(|kind| {
                if kind.is_file() && needs_len(&name) {
                    entry.metadata().map(|metadata| (metadata.file_type(), metadata.len()))
                } else {
                    Ok((kind, 0))
                }
            });
            // A running broker may rename or remove a file between the listing and the `stat`.
            let kind = match found {
                Ok((kind, len)) if kind.is_file() => EntryKind::File { len },
                Ok((kind, _)) if kind.is_dir() => EntryKind::Directory,
                Ok((kind, _)) if kind.is_symlink() => EntryKind::Link,
                Ok(_) => EntryKind::Other,
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => return Err(e),
            };
            entries.push(Entry { name, kind });
        }
        Ok(entries)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        let file = open_without_hanging(path, OpenOptions::new().read(true))?;
        let is_writable = false;
        Ok(Box::new(SystemFile::new(file, is_writable)?))
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<FileId>> {
        Ok(Some(FileId::from(&fs::metadata(path)?)))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        let has_file_lock = match open_without_hanging(path, OpenOptions::new().read(true)) {
            // No broker locks a pipe or a directory.
            Ok(file) => file.metadata()?.is_file() && is_file_locked(&file)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => false,
            Err(e) => return Err(e),
        };
        Ok(has_file_lock || is_name_locked(path))
    }

    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        DirectFile::open(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)
    }

    fn restrict_access(&self, path: &Path, model: &Path) -> io::Result<()> {
        const GROUP: u32 = 0o070;
        const OTHERS: u32 = 0o007;
        const SEARCH: u32 = 0o011;
        let found = fs::metadata(path)?;
        // To a directory of another group, the members of the group of `path` count as others.
        let granted_by = |directory: &Path| {
            let other = fs::metadata(directory)?;
            let for_others = other.mode() & OTHERS;
            let for_group = if found.gid() == other.gid() { other.mode() & GROUP } else { for_others << 3 };
            io::Result::Ok(for_group | for_others)
        };

        // A directory above the model keeps out those who cannot search it. One that is above both does so for both.
        let mut granted = granted_by(model)?;
        let target = fs::canonicalize(path)?;
        for above in fs::canonicalize(model)?.ancestors().take_while(|above| !target.starts_with(above)) {
            let passable = granted_by(above)? & SEARCH;
            granted &= passable | passable << 1 | passable << 2;
        }

        let excess = found.mode() & (GROUP | OTHERS) & !granted;
        if excess == 0 {
            return Ok(());
        }
        fs::set_permissions(path, fs::Permissions::from_mode(found.mode() & !excess))?;
        File::open(path)?.sync_all()
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        into_writable(file)
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let file = open_without_hanging(path, OpenOptions::new().read(true).write(true))?;
        into_writable(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        // The parent of a bare file name is the empty path.
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        File::open(path)?.sync_all()
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        LockedFile::lock(path).map(FileLock::new)
    }
}

/// Wraps a file that is open for reading and writing.
pub(super) fn into_writable(file: File) -> io::Result<Arc<dyn WritableFile>> {
    let is_writable = true;
    Ok(Arc::new(SystemFile::new(file, is_writable)?))
}

/// Opens a file. Unlike a plain `open`, it does not block if the path is a pipe.
fn open_without_hanging(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match options.clone().custom_flags(libc::O_NONBLOCK).open(path) {
        // Another process has a lease on the file, which is possible only for a regular file. So a blocking open is
        // safe: it waits until the lease is released, and the kernel limits that time.
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => options.open(path),
        opened => opened,
    }
}

/// An open regular file. Its regions are borrowed from a memory mapping.
#[derive(Debug)]
struct SystemFile {
    mapped: MappedFile,
    id: FileId,
    is_writable: bool,
    /// The end of the written bytes. It is raised only after the bytes below it are written.
    written: Arc<AtomicU64>,
    /// The only process that may write. A forked child would overwrite its parent's appends, and its sync could consume
    /// an error that the parent must see.
    process: Process,
}

impl SystemFile {
    fn new(file: File, is_writable: bool) -> io::Result<Self> {
        let (mapped, metadata) = MappedFile::new(file, is_writable)?;
        if !metadata.is_file() {
            return Err(not_regular());
        }
        Ok(Self {
            mapped,
            id: FileId::from(&metadata),
            is_writable,
            written: Arc::new(metadata.len().into()),
            process: Process::current(),
        })
    }

    /// Whether disk space is allocated ahead of appends, which is done only on ext4. XFS allocates ahead by itself, and
    /// freeing the space there would wait for its dirty pages. Btrfs would stop compressing the file.
    #[cfg(target_os = "linux")]
    fn allocates_ahead(&self) -> bool {
        use nix::sys::statfs::{EXT4_SUPER_MAGIC, fstatfs};

        fstatfs(self.mapped.file()).is_ok_and(|mount| mount.filesystem_type() == EXT4_SUPER_MAGIC)
    }

    fn borrow(&self, range: Range<u64>, pattern: Pattern) -> io::Result<Region> {
        if range.is_empty() {
            Ok(Region::from(Vec::new()))
        } else {
            self.mapped.part(range, pattern).map(Region::from_owner)
        }
    }

    fn borrow_written(&self, range: Range<u64>, pattern: Pattern) -> io::Result<Region> {
        if range.start > range.end || range.end > self.written() {
            return Err(not_written());
        }
        self.borrow(range, pattern)
    }

    fn borrow_prefix(&self, len: u64, pattern: Pattern) -> io::Result<Region> {
        if self.is_writable {
            return self.borrow(0..len.min(self.written()), pattern);
        }

        let len = len.min(self.size()?);
        if let Some(written) = self.mapped.preallocated_from().filter(|written| *written < len) {
            // The prefix includes space that another handle has preallocated, and is going to fill. A region must never
            // change, so return a copy instead of the file's mapping. The copy's untouched pages take no memory.
            let mut copy = memmap2::MmapMut::map_anon(len as usize)?;
            let end = self.data_end().unwrap_or(len).clamp(written, len);
            read_full_at(self, 0, &mut copy[..end as usize])?;
            return Ok(Region::from_owner(copy));
        }

        let region = self.borrow(0..len, pattern)?;
        if pattern == Pattern::Scan {
            // With huge pages in the page cache, scanning a warm file takes few page faults.
            self.mapped.advise_all(Advice::HugePage);
        }
        Ok(region)
    }
}

impl StorageFile for SystemFile {
    fn size(&self) -> io::Result<u64> {
        // A seek costs less than a `stat`, and no read uses the cursor. But a region lends a writable file to the caller, who may.
        let mut file = self.mapped.file();
        if self.is_writable { Ok(file.metadata()?.len()) } else { file.seek(SeekFrom::End(0)) }
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.mapped.file().read_at(buffer, position)
    }

    fn map(&self) -> io::Result<Region> {
        self.map_prefix(u64::MAX)
    }

    fn map_prefix(&self, len: u64) -> io::Result<Region> {
        self.borrow_prefix(len, Pattern::Scan)
    }

    fn map_for_lookups(&self, len: u64) -> io::Result<Region> {
        self.borrow_prefix(len, Pattern::Lookup)
    }

    fn data_end(&self) -> Option<u64> {
        // Step from one range of data to the next. `end` is the end of the last range found.
        let mut end = 0;
        loop {
            let data_start = match lseek(self.mapped.file(), end, Whence::SeekData) {
                Ok(position) => position,
                // No data follows `end`.
                Err(Errno::ENXIO) => return u64::try_from(end).ok(),
                Err(_) => return None,
            };
            let hole_start = lseek(self.mapped.file(), data_start, Whence::SeekHole).ok()?;
            // Without progress, the loop would never end.
            if hole_start <= end {
                return None;
            }
            end = hole_start;
        }
    }

    fn id(&self) -> Option<FileId> {
        Some(self.id.clone())
    }

    fn cached(&self, len: u64, samples: usize) -> Cache {
        residency::residency(self.mapped.file(), len, samples)
    }

    fn modified_ms(&self) -> io::Result<i64> {
        let since = self.mapped.file().metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
    }

    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        check_free_space(self.mapped.file()).ok()?;
        let is_writable = false;
        let (mapped, _) = MappedFile::new(deleted::reopen(self.mapped.file())?, is_writable).ok()?;
        Some(Box::new(DeletedSystemFile(mapped)))
    }
}

/// It is never mapped. As a `MappedFile`, it keeps the file among those that the process is known to hold.
#[derive(Debug)]
struct DeletedSystemFile(MappedFile);

impl DeletedFile for DeletedSystemFile {
    fn shorten(&mut self, len: u64) -> io::Result<Option<u64>> {
        check_free_space(self.0.file())?;
        deleted::shorten(self.0.file(), len)
    }
}

/// Fails if the file's disk is nearly full.
fn check_free_space(file: &File) -> io::Result<()> {
    let disk = fstatvfs(file)?;
    let free_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    if free_bytes < FREE_BYTES_MIN { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

impl WritableFile for SystemFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.process.check()?;
        self.mapped.write_at(position, bytes)?;
        self.written.fetch_max(position.saturating_add(bytes.len() as u64), Ordering::Release);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.process.check()?;
        if len < self.written() && self.mapped.is_mapped() {
            return Err(borrowed_bytes());
        }
        self.mapped.set_len(len, &self.written)
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        self.process.check()?;
        if !self.mapped.is_only_handle() {
            return Ok(false);
        }
        match self.mapped.truncate(len, &self.written) {
            // A live region or a socket has some of the bytes that would be removed.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn set_written(&self, len: u64) {
        let previous = self.written.fetch_min(len, Ordering::Release);
        if previous > len {
            self.mapped.set_preallocated(Some(&self.written));
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.process.check()?;
        self.mapped.file().sync_data()
    }

    fn start_writeback(&self) {
        writeback::start(self.mapped.file());
    }

    fn set_modified_ms(&self, ms: i64) -> io::Result<()> {
        self.mapped.file().set_modified(UNIX_EPOCH + Duration::from_millis(ms.max(0).unsigned_abs()))
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        self.borrow_written(range, Pattern::Scan)
    }

    fn region_for_lookups(&self, range: Range<u64>) -> io::Result<Region> {
        self.borrow_written(range, Pattern::Lookup)
    }

    fn populate(&self, range: Range<u64>) {
        self.mapped.advise(Advice::PopulateRead, range.start..range.end.min(self.written()));
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, range: Range<u64>) {
        use nix::fcntl::{FallocateFlags, fallocate};

        if self.allocates_ahead()
            && let Ok(start) = range.start.try_into()
            && let Ok(len) = range.end.saturating_sub(range.start).try_into()
            && fallocate(self.mapped.file(), FallocateFlags::FALLOC_FL_KEEP_SIZE, start, len).is_err()
        {
            // The failed call may have taken the last blocks of a full disk.
            self.free_unused();
        }
    }

    #[cfg(target_os = "linux")]
    fn free_unused(&self) {
        if self.allocates_ahead() {
            let _ = self.mapped.free_past_end();
        }
    }

    fn reserve(&self, len: u64) {
        self.mapped.set_expected_len(len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::machine::lease_probe::with_read_lease;

    #[test]
    #[cfg_attr(miri, ignore = "no leases there")]
    fn a_file_with_a_read_lease_is_opened_once_the_lease_is_given_up() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("leased");
        FileSystem.create_file(&path).unwrap().write_at(0, b"bytes").unwrap();
        let opened = with_read_lease(&path, || FileSystem.open_writable(&path));
        assert_eq!(opened.unwrap().written(), 5);
    }
}
