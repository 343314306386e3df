//! Memory-mapped files whose borrowed bytes cannot be changed through this crate.
//!
//! Rust requires that bytes behind a `&[u8]` never change. To ensure that, all handles to a file share one
//! [`SharedInode`], whatever path they were opened by. A *handle* is a `MappedFile`, and a *part* is a range of bytes
//! that a handle has lent out. A handle records the range that covers all its parts in its *lease*, a [`RangeLease`].
//! A write or truncation that would touch a leased range fails. The table of inodes is process-wide, because any code
//! in the process can open any path.
//!
//! A writer may preallocate: it extends the file first, and fills that space later. A lease there would make its appends
//! fail, so [`MappedFile::preallocated_from`] tells the other handles where that space starts.
//!
//! A part can also be [sent](super::sending) from its file. [`source_of`] finds that file by the part's address, so a
//! part carries nothing for it.
//!
//! Read-ahead is a property of a whole mapping, so a file that serves both scans and lookups has a mapping for each.
//!
//! No mapping can be protected from writers that bypass this crate, such as another process. Readers therefore treat
//! mapped bytes as untrusted, and a truncation from outside raises SIGBUS.
#![expect(unsafe_code, reason = "the type system cannot check a file mapping")]

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::fork::Process;
use super::residency::page_bytes;
use super::sending::SentBytes;

/// Open or mapped files, by device and inode number.
static INODES: Mutex<BTreeMap<(u64, u64), Weak<SharedInode>>> = Mutex::new(BTreeMap::new());

/// The mappings of writable handles, by their first address. Nothing is locked under this lock.
static SOURCES: RwLock<BTreeMap<usize, MappingSource>> = RwLock::new(BTreeMap::new());

/// The first process that has added to [`SOURCES`]. No other process sends from a file.
static SOURCES_OWNER: OnceLock<Process> = OnceLock::new();

/// The address space that all mappings take.
static MAPPED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The number of mappings.
static MAPPINGS: AtomicU64 = AtomicU64::new(0);
/// Below this many mappings, the kernel's limit is not read.
const MAPPINGS_UNCHECKED: u64 = 1024;

/// The number of mappings for lookups.
static LOOKUP_MAPPINGS: AtomicU64 = AtomicU64::new(0);
/// A sixteenth of Linux's default `vm.max_map_count`. Once this many mappings for lookups exist, further lookups use
/// the file's mapping for scans, and so get its read-ahead.
const LOOKUP_MAPPINGS_MAX: u64 = 4096;

/// The minimum length of a mapping, so that a small, growing file is not mapped again and again.
const LEN_MIN: u64 = 64 << 10;
/// From this length, a mapping drops its pages before it is unmapped.
const DROP_PAGES_FROM: u64 = 1 << 20;

/// The order in which mapped bytes will be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pattern {
    /// A miss in the page cache also reads the pages around it.
    #[default]
    Scan,
    /// A miss reads one page.
    Lookup,
}

/// An open file that lends out its bytes without copying them.
///
/// It is mapped on first use, and again at twice the size whenever it outgrows the mapping. An outgrown mapping
/// lives as long as its parts. Appends and readers of already written bytes never wait for each other.
#[derive(Debug)]
pub(crate) struct MappedFile {
    // Dropped first: once the file is closed and unmapped, its inode number can be reused.
    lease: Arc<RangeLease>,
    descriptor: Arc<Descriptor>,
    /// The current mapping for scans.
    map: CurrentMapping,
    /// The current mapping for lookups.
    lookup_map: CurrentMapping,
    /// The file's expected final length, at which a mapping stops doubling.
    expected_len: OnceLock<u64>,
}

/// A mapping that can be replaced while others read it.
///
/// Replacing or dropping an `ArcSwap` visits every thread of the process. Most files are never mapped, so they get none.
#[derive(Debug, Default)]
struct CurrentMapping(OnceLock<ArcSwap<Mapping>>);

impl CurrentMapping {
    fn get(&self) -> Option<Arc<Mapping>> {
        self.0.get().map(ArcSwap::load_full)
    }

    fn set(&self, mapping: &Arc<Mapping>) {
        let current = self.0.get_or_init(|| ArcSwap::new(Arc::clone(mapping)));
        if !Arc::ptr_eq(&current.load(), mapping) {
            current.store(Arc::clone(mapping));
        }
    }
}

/// The open file of a handle. Only a sender shares it, so a part that outlives its handle holds no descriptor.
#[derive(Debug)]
pub(crate) struct Descriptor {
    pub(crate) file: File,
    /// `None` for a read-only handle. Its file may belong to another program, which would truncate it unchecked.
    sent: Option<Arc<SentBytes>>,
    process: Process,
}

/// The file behind a mapping.
struct MappingSource {
    /// The length of the mapping, which starts at the file's first byte.
    len: usize,
    descriptor: Weak<Descriptor>,
}

/// Bytes borrowed from a [`MappedFile`]. They may outlive it.
#[derive(Debug)]
pub(crate) struct MappedPart {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

#[derive(Debug)]
struct Mapping {
    lease: Arc<RangeLease>,
    raw: MmapRaw,
    pattern: Pattern,
    /// The process that has added it to [`SOURCES`], if any.
    listed_by: Option<Process>,
}

/// The smallest range that covers everything one handle has lent out. It changes only while [`SharedInode::leases`] is
/// locked, and shrinks only when no part is alive. An empty lease has an `end` of 0 and a `start` of `u64::MAX`, so
/// that any range extends both.
#[derive(Debug)]
struct RangeLease {
    inode: Arc<SharedInode>,
    start: AtomicU64,
    end: AtomicU64,
    /// The number of live [`MappedPart`]s.
    parts: AtomicU64,
}

#[derive(Debug)]
struct SharedInode {
    /// The device and inode number.
    key: (u64, u64),
    /// Held during every write and truncation. Taken before `leases`.
    writer: Mutex<()>,
    /// The file has at least this many bytes, and no lease extends past them. It changes only while `writer` is locked.
    known_len: AtomicU64,
    /// The leases that are not empty. This lock is also held while bytes below `known_len` are changed, so that no
    /// lease can grow to cover those bytes during the change.
    leases: Mutex<Vec<Weak<RangeLease>>>,
    /// The written length of a handle that has preallocated space, if there is such a handle. The space from this
    /// position on is still to be filled.
    preallocated_from: Mutex<Weak<AtomicU64>>,
    /// The mappings of all handles, including outgrown ones. No other lock is taken while this one is held.
    mappings: Mutex<Vec<Weak<Mapping>>>,
    /// Lives as long as a writable handle. Without one, another process may write and send the file.
    sent: Mutex<Weak<SentBytes>>,
    process: Process,
}

/// Tells whether this process still has a file open or mapped, without keeping the file open.
#[derive(Debug)]
pub(crate) struct InodeWatch(Weak<SharedInode>);

impl InodeWatch {
    /// Watches the file with a device and inode number, until its current handles and parts are gone.
    pub(crate) fn new(key: (u64, u64)) -> Self {
        Self(INODES.lock().get(&key).cloned().unwrap_or_default())
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl MappedFile {
    /// Wraps an open file, and also returns its metadata.
    pub(crate) fn new(file: File, is_writable: bool) -> io::Result<(Self, Metadata)> {
        let metadata = file.metadata()?;
        let inode = SharedInode::get((metadata.dev(), metadata.ino()));
        let sent = is_writable.then(|| inode.sent_bytes(metadata.len()));
        let lease = Arc::new(RangeLease { inode, start: u64::MAX.into(), end: 0.into(), parts: 0.into() });
        let mapped = Self {
            lease,
            descriptor: Arc::new(Descriptor { file, sent, process: Process::current() }),
            map: CurrentMapping::default(),
            lookup_map: CurrentMapping::default(),
            expected_len: OnceLock::new(),
        };
        Ok((mapped, metadata))
    }

    /// The descriptor, for operations that change neither content nor length.
    pub(crate) fn file(&self) -> &File {
        &self.descriptor.file
    }

    pub(crate) fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let inode = &self.lease.inode;
        let end = position.saturating_add(bytes.len() as u64);
        let _writer = inode.writer.lock();
        let known_len = inode.known_len.load(Ordering::Relaxed);
        // No lease extends past `known_len`, so an append needs no check, and does not block readers.
        let _leases = if position < known_len { Some(inode.lock_unleased(position..end)?) } else { None };
        if self.has_offered_from(position) {
            return Err(borrowed_bytes());
        }
        self.file().write_all_at(bytes, position)?;
        inode.known_len.store(known_len.max(end), Ordering::Release);
        Ok(())
    }

    /// Sets the length. `written` is the caller's count of written bytes, which is lowered to `len` if it is higher.
    /// Any bytes from `written` to `len` count as preallocated.
    pub(crate) fn set_len(&self, len: u64, written: &Arc<AtomicU64>) -> io::Result<()> {
        self.set_len_unless(len, written, || self.has_offered_from(len))
    }

    /// Like [`set_len`](Self::set_len), but asks the kernel whether a socket has the bytes. So it also protects bytes
    /// that were sent before the file was opened, and it accepts bytes that have left their sockets.
    pub(crate) fn truncate(&self, len: u64, written: &Arc<AtomicU64>) -> io::Result<()> {
        let unmap = |range| self.lease.inode.drop_pages(range);
        let is_blocked = |sent: &SentBytes| sent.blocks_truncation(self.file(), len, unmap);
        self.set_len_unless(len, written, || self.descriptor.sent.as_deref().is_some_and(is_blocked))
    }

    fn has_offered_from(&self, position: u64) -> bool {
        self.descriptor.sent.as_ref().is_some_and(|sent| sent.has_offered_from(position))
    }

    fn set_len_unless(
        &self,
        len: u64,
        written: &Arc<AtomicU64>,
        may_be_in_socket: impl FnOnce() -> bool,
    ) -> io::Result<()> {
        let inode = &self.lease.inode;
        let _writer = inode.writer.lock();
        let _leases = inode.lock_unleased(len..u64::MAX)?;
        // Sending takes a lease, so from here on no socket can get any of the removed bytes.
        if may_be_in_socket() {
            return Err(borrowed_bytes());
        }

        inode.known_len.fetch_min(len, Ordering::Release);
        let written_before = written.fetch_min(len, Ordering::Release);
        let is_preallocated = written_before < len;
        self.set_preallocated(is_preallocated.then_some(written));
        self.file().set_len(len)?;
        if let Some(sent) = &self.descriptor.sent {
            sent.truncate(len);
        }
        Ok(())
    }

    /// Frees the blocks past the end of the file, by truncating it to its own length. Keeps the modification time.
    pub(crate) fn free_past_end(&self) -> io::Result<()> {
        let _writer = self.lease.inode.writer.lock();
        let metadata = self.file().metadata()?;
        // The metadata counts blocks of 512 bytes, whatever the file system's block size is.
        let allocated_bytes = metadata.blocks() * 512;
        let needed_bytes = metadata.len().next_multiple_of(metadata.blksize().max(1));
        if allocated_bytes > needed_bytes {
            self.file().set_len(metadata.len())?;
            self.file().set_modified(metadata.modified()?)?;
        }
        Ok(())
    }

    /// Tells other handles where the preallocated space starts, if there is any.
    pub(crate) fn set_preallocated(&self, written: Option<&Arc<AtomicU64>>) {
        *self.lease.inode.preallocated_from.lock() = written.map_or_else(Weak::new, Arc::downgrade);
    }

    /// Whether the file has no other handle, and no part of another handle is alive.
    pub(crate) fn is_only_handle(&self) -> bool {
        Arc::strong_count(&self.lease.inode) == 1
    }

    /// The start of the space that an open handle has preallocated. Borrowing it would make that handle's appends fail.
    pub(crate) fn preallocated_from(&self) -> Option<u64> {
        self.lease.inode.preallocated_from.lock().upgrade().map(|written| written.load(Ordering::Acquire))
    }

    /// Sets the length at which the mapping stops doubling, unless it is already set.
    pub(crate) fn set_expected_len(&self, len: u64) {
        let _ = self.expected_len.set(len);
    }

    /// Whether this handle has ever lent out bytes, which maps the file.
    pub(crate) fn is_mapped(&self) -> bool {
        self.map.get().is_some() || self.lookup_map.get().is_some()
    }

    /// Passes a hint about a mapped range to the kernel, which may ignore it.
    pub(crate) fn advise(&self, advice: Advice, range: Range<u64>) {
        if let Some(map) = self.map.get().filter(|map| !range.is_empty() && range.end <= map.len()) {
            let _ = map.raw.advise_range(advice, range.start as usize, (range.end - range.start) as usize);
        }
    }

    /// Like [`advise`](Self::advise), for the whole mapping. A lasting hint for only a range would split the mapping in
    /// two, and both halves would count towards `vm.max_map_count`.
    pub(crate) fn advise_all(&self, advice: Advice) {
        if let Some(map) = self.map.get() {
            let _ = map.raw.advise(advice);
        }
    }

    /// Borrows a non-empty range. It stays immutable while any part of this handle is alive.
    pub(crate) fn part(&self, range: Range<u64>, pattern: Pattern) -> io::Result<MappedPart> {
        if range.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "an empty range cannot be mapped"));
        }
        let mapping = match pattern {
            // A short file gets no mapping for lookups, because read-ahead cannot waste much there. If that mapping
            // cannot be created, the mapping for scans serves too.
            Pattern::Lookup if range.end > LEN_MIN => self
                .mapping(range.end, Pattern::Lookup)
                .or_else(|_| self.mapping(range.end, Pattern::Scan))?,
            _ => self.mapping(range.end, Pattern::Scan)?,
        };

        // A writer may be emptying the lease concurrently, in `RangeLease::try_release`. The writer first empties the
        // lease and then reads the count of parts. This code first counts its part and then reads the lease. So either
        // the writer sees the part and restores the lease, or this code sees the empty lease and extends it again.
        let RangeLease { start, end, parts, .. } = &*self.lease;
        parts.fetch_add(1, Ordering::SeqCst);
        let part = MappedPart { mapping, range: range.start as usize..range.end as usize };
        if range.end > end.load(Ordering::SeqCst) || range.start < start.load(Ordering::Acquire) {
            self.extend_lease(&range)?;
        }
        Ok(part)
    }

    /// Returns a mapping of at least `end` bytes.
    fn mapping(&self, end: u64, pattern: Pattern) -> io::Result<Arc<Mapping>> {
        let current = match pattern {
            Pattern::Scan => &self.map,
            Pattern::Lookup => &self.lookup_map,
        };
        let outgrown_len = match current.get() {
            Some(mapping) if end <= mapping.len() => return Ok(mapping),
            Some(outgrown) => outgrown.len(),
            None => 0,
        };

        // Double the length, but not beyond the expected final length, unless the file has already outgrown that.
        let len_max = self.expected_len.get().copied().filter(|len| end <= *len).unwrap_or(u64::MAX);
        let len = outgrown_len.saturating_mul(2).min(len_max).max(end).max(LEN_MIN);

        if pattern == Pattern::Lookup && LOOKUP_MAPPINGS.load(Ordering::Relaxed) >= LOOKUP_MAPPINGS_MAX {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        check_mapping_count()?;
        let raw = MmapOptions::new().len(len as usize).map_raw_read_only(self.file())?;

        MAPPED_BYTES.fetch_add(len, Ordering::Relaxed);
        MAPPINGS.fetch_add(1, Ordering::Relaxed);
        if pattern == Pattern::Lookup {
            LOOKUP_MAPPINGS.fetch_add(1, Ordering::Relaxed);
            let _ = raw.advise(Advice::Random);
        }

        let listed_by = self.descriptor.sent.is_some().then_some(self.descriptor.process);
        if listed_by.is_some() {
            let source = MappingSource { len: raw.len(), descriptor: Arc::downgrade(&self.descriptor) };
            SOURCES_OWNER.get_or_init(Process::current);
            SOURCES.write().insert(raw.as_ptr().addr(), source);
        }

        let mapping = Arc::new(Mapping { lease: Arc::clone(&self.lease), raw, pattern, listed_by });
        push_weak(&mut self.lease.inode.mappings.lock(), &mapping);
        // This may replace a larger mapping from another thread. The next reader then maps the file again.
        current.set(&mapping);
        Ok(mapping)
    }

    /// Extends this handle's lease to cover `range`. Fails if the file ends before the range does.
    fn extend_lease(&self, range: &Range<u64>) -> io::Result<()> {
        let RangeLease { inode, start, end, .. } = &*self.lease;
        let mut leases = inode.leases.lock();
        if range.end > inode.known_len.load(Ordering::Acquire) {
            // `writer` must be locked before `leases`, so release `leases` while waiting for it.
            let _writer = MutexGuard::unlocked(&mut leases, || inode.writer.lock());
            if range.end > self.file().metadata()?.len() {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file has been truncated"));
            }
            inode.known_len.fetch_max(range.end, Ordering::Release);
        }
        // An empty lease is not in the inode's list.
        if end.load(Ordering::Relaxed) == 0 {
            push_weak(&mut leases, &self.lease);
        }
        start.fetch_min(range.start, Ordering::Release);
        end.fetch_max(range.end, Ordering::Release);
        Ok(())
    }
}

impl Mapping {
    fn len(&self) -> u64 {
        self.raw.len() as u64
    }

    /// Removes the pages of a range of the file from the page tables. The next read maps them again.
    fn drop_pages(&self, range: Range<u64>) {
        let start = range.start as usize;
        let len = range.end.min(self.len()).saturating_sub(range.start) as usize;
        if len > 0 {
            // SAFETY: the range is inside the mapping. A shared mapping of a file keeps its contents, so no borrowed
            // byte changes.
            let _ = unsafe { self.raw.unchecked_advise_range(UncheckedAdvice::DontNeed, start, len) };
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // This precedes the unmapping, after which other memory can get the address. In a forked child, `SOURCES` may
        // be locked forever by a thread that exists only in the parent.
        if self.listed_by.is_some_and(|process| !process.is_forked()) {
            SOURCES.write().remove(&self.raw.as_ptr().addr());
        }
        // Drop the pages first. `munmap` would do it under a lock that every other `mmap` and `munmap` of the process
        // waits for.
        if self.len() >= DROP_PAGES_FROM {
            self.drop_pages(0..self.len());
        }
        MAPPED_BYTES.fetch_sub(self.len(), Ordering::Relaxed);
        MAPPINGS.fetch_sub(1, Ordering::Relaxed);
        if self.pattern == Pattern::Lookup {
            LOOKUP_MAPPINGS.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl AsRef<[u8]> for MappedPart {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `part` checked that the range is inside both the mapping and the file, and added it to the lease that
        // this part keeps alive. `write_at` and `set_len` fail for a leased range on every handle to the inode, so the
        // bytes neither change nor vanish. See the module documentation for writers outside this crate.
        unsafe {
            std::slice::from_raw_parts(self.mapping.raw.as_ptr().add(self.range.start), self.range.len())
        }
    }
}

impl Drop for MappedPart {
    fn drop(&mut self) {
        self.mapping.lease.parts.fetch_sub(1, Ordering::Release);
    }
}

impl RangeLease {
    /// Empties the lease unless a part is alive, and returns whether it did. The caller must hold
    /// [`SharedInode::leases`].
    ///
    /// A thread may be borrowing a part concurrently. Either that part is already counted, and the lease is restored.
    /// Or the thread sees the empty lease, and waits for the caller's lock to extend it.
    fn try_release(&self) -> bool {
        let end = self.end.swap(0, Ordering::SeqCst);
        let is_unused = self.parts.load(Ordering::SeqCst) == 0;
        if is_unused {
            self.start.store(u64::MAX, Ordering::Release);
        } else {
            self.end.store(end, Ordering::SeqCst);
        }
        is_unused
    }
}

impl SharedInode {
    /// Returns the shared state of the file with this device and inode number, and creates it if necessary.
    fn get(key: (u64, u64)) -> Arc<Self> {
        let mut inodes = INODES.lock();
        if let Some(inode) = inodes.get(&key).and_then(Weak::upgrade) {
            return inode;
        }
        let inode = Arc::new(Self {
            key,
            writer: Mutex::default(),
            known_len: AtomicU64::new(0),
            leases: Mutex::default(),
            preallocated_from: Mutex::default(),
            mappings: Mutex::default(),
            sent: Mutex::default(),
            process: Process::current(),
        });
        inodes.insert(key, Arc::downgrade(&inode));
        inode
    }

    /// Returns the record of sent bytes for a new writable handle. `len` is the file's length.
    fn sent_bytes(&self, len: u64) -> Arc<SentBytes> {
        let mut shared = self.sent.lock();
        let sent = shared.upgrade().unwrap_or_else(|| Arc::new(SentBytes::new(len)));
        *shared = Arc::downgrade(&sent);
        sent
    }

    /// Removes a range of the file from the page tables of all its mappings.
    fn drop_pages(&self, range: Range<u64>) {
        let mappings = self.mappings.lock().clone();
        mappings.iter().filter_map(Weak::upgrade).for_each(|mapping| mapping.drop_pages(range.clone()));
    }

    /// Locks the list of leases, and fails if a lease overlaps `range`. No lease can grow until the guard is dropped.
    fn lock_unleased(&self, range: Range<u64>) -> io::Result<MutexGuard<'_, Vec<Weak<RangeLease>>>> {
        let mut leases = self.leases.lock();
        // First empty each lease that has no live part, and remove it from the list.
        leases.retain(|lease| {
            let Some(lease) = lease.upgrade() else { return false };
            let is_released = lease.try_release();
            !is_released
        });
        let overlaps = |lease: Arc<RangeLease>| {
            lease.start.load(Ordering::Relaxed) < range.end && range.start < lease.end.load(Ordering::Relaxed)
        };
        if leases.iter().filter_map(Weak::upgrade).any(overlaps) { Err(borrowed_bytes()) } else { Ok(leases) }
    }
}

impl Drop for SharedInode {
    fn drop(&mut self) {
        // In a forked child, `INODES` may be locked forever by a thread that exists only in the parent.
        if self.process.is_forked() {
            return;
        }
        let mut inodes = INODES.lock();
        // Another thread may have reopened the file.
        if inodes.get(&self.key).is_some_and(|inode| inode.strong_count() == 0) {
            inodes.remove(&self.key);
        }
    }
}

/// Adds a weak reference to a list. Dead references are removed only when the list is full, so that the total time
/// stays linear.
fn push_weak<T>(list: &mut Vec<Weak<T>>, item: &Arc<T>) {
    if list.len() == list.capacity() {
        list.retain(|other| other.strong_count() > 0);
        list.reserve(list.len());
    }
    list.push(Arc::downgrade(item));
}

/// Fails if files have taken seven eighths of the mappings that the kernel allows a process. The rest is left for the
/// heap and for thread stacks, because a failed allocation aborts the process.
fn check_mapping_count() -> io::Result<()> {
    /// The count below which the limit is known not to be reached.
    static ALLOWED: AtomicU64 = AtomicU64::new(MAPPINGS_UNCHECKED);
    let count = MAPPINGS.load(Ordering::Relaxed);
    if count < ALLOWED.load(Ordering::Relaxed) {
        return Ok(());
    }
    // The limit is read again at each refusal, so raising it takes effect without a restart.
    let text = std::fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    let limit: u64 = text.trim().parse().unwrap_or(u64::MAX);
    let allowed = limit / 8 * 7;
    ALLOWED.store(allowed, Ordering::Relaxed);
    if count < allowed {
        return Ok(());
    }
    let reason = format!(
        "{count} files are mapped, and vm.max_map_count is {limit}; raise that, or use fewer and larger segments, because an open table maps each of its segments"
    );
    Err(io::Error::new(io::ErrorKind::OutOfMemory, reason))
}

/// Returns the open file and the range from which `bytes` are mapped, and notes that they may be sent. Returns `None`
/// unless they are in a part of a writable handle that is still open, and whose file can be sent.
///
/// Only a [`MappedPart`] lends out the memory of a mapping, so the bytes are leased for as long as they are borrowed.
pub(crate) fn source_of(bytes: &[u8]) -> Option<(Arc<Descriptor>, Range<u64>)> {
    let address = bytes.as_ptr().addr();
    // In a forked child, the lock may be held forever by a thread that exists only in the parent. The child also keeps
    // the entries of the mappings that it has dropped, and its parent would not know of its sends.
    if SOURCES_OWNER.get()?.is_forked() {
        return None;
    }
    let sources = SOURCES.read();
    let (first_address, source) = sources.range(..=address).next_back()?;
    let start = address - first_address;
    let end = start + bytes.len();
    if bytes.is_empty() || end > source.len {
        return None;
    }
    let descriptor = source.descriptor.upgrade()?;
    drop(sources);

    let may_send = descriptor.sent.as_ref()?.try_add(&descriptor.file, end as u64);
    may_send.then_some((descriptor, start as u64..end as u64))
}

/// Returns the address space in bytes that this process uses for [`MappedFile`]s.
pub(crate) fn mapped_bytes() -> u64 {
    MAPPED_BYTES.load(Ordering::Relaxed)
}

/// Evicts the clean pages of a file from the page cache, as memory pressure would. That includes pages that this crate
/// has mapped.
///
/// # Errors
/// Any I/O error.
pub fn evict_file(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    let watch = InodeWatch::new((metadata.dev(), metadata.ino()));
    // The kernel does not evict a page while it is in a page table.
    if let Some(inode) = watch.0.upgrade() {
        inode.drop_pages(0..u64::MAX);
    }
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Asks the kernel to read the uncached pages of these mapped bytes, without read-ahead, and does not wait.
///
/// Cost: a system call for each 128 KiB, also if they are cached. It has no effect on bytes that are not from a file.
pub(crate) fn prefetch_pages(bytes: &[u8]) {
    /// The kernel reads at most its read-ahead window for one call, and this is the default.
    const CALL_BYTES: usize = 128 << 10;
    if cfg!(miri) {
        return;
    }
    let Ok(page_bytes) = page_bytes() else { return };
    for piece in bytes.chunks(CALL_BYTES) {
        // The address for `madvise` must be at the start of a page.
        let offset_in_page = piece.as_ptr().addr() % page_bytes;
        let start = piece.as_ptr().wrapping_sub(offset_in_page).cast_mut();
        // SAFETY: the pages are mapped, because each holds some of `bytes`, and this advice changes no content.
        unsafe { libc::madvise(start.cast(), offset_in_page + piece.len(), libc::MADV_WILLNEED) };
    }
}

/// The error for a change to borrowed bytes.
pub(crate) fn borrowed_bytes() -> io::Error {
    let reason =
        "bytes that were lent out as a region cannot be overwritten or truncated; replace the file instead";
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}
