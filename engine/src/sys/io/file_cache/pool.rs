//! The open files of a [`FileCache`](super::FileCache). It closes idle files with the CLOCK algorithm, and reopens them
//! on demand. In that algorithm, a *hand* cycles through the open files, and a *turn* is one full cycle. A file that
//! has not been used for a turn is closed.
//!
//! Each handle has a *slot*, which keeps the file's path and state while its descriptor is closed. The pool also keeps
//! mappings within the process's address space limit, and counts the bytes of unlinked files that are still in use.
//!
//! Lock order: a slot's `state`, then `names`, then a slot's `path`. Nothing is locked under `clock`. Eviction only
//! tries to lock a slot, so it can run while another slot is locked.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::{Bound, Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use nix::libc;
use nix::sys::resource::{Resource, getrlimit};

use super::sharing::SharedPools;
use crate::sys::io::{FileChanged, FileId, Region, Storage, WritableFile, failed_syncs};
use crate::sys::machine::mapping::{InodeWatch, mapped_bytes};
use crate::sys::machine::sync::{AtomicBool, AtomicU8, AtomicU64, Mutex, OnceLock, RwLock};

/// The number of turns for which an idle file with unsynced writes stays open. It is higher than the one turn for other
/// files, because closing such a file costs a sync.
const DIRTY_TURNS: u8 = 4;
/// Pools that differ by no more files than this close their own. Two equal ones would otherwise keep closing each other's.
const FAIR_DIFFERENCE: usize = 2;

static DEFAULT_POOLS: SharedPools<Pool> = SharedPools::new();

pub(super) struct Pool {
    pub(super) storage: Arc<dyn Storage>,
    /// The maximum number of open files. It is exceeded only while no open file can be closed.
    pub(super) limit: usize,
    /// Whether the files of all `DEFAULT_POOLS` count toward that limit.
    shares_limit: bool,
    /// The length of `clock.open`, which other pools read without a lock.
    open_count: AtomicUsize,
    pub(super) has_warned: AtomicBool,
    /// The limit on mapped bytes: a third of the address space limit, if there is one. That leaves enough for the heap,
    /// the stacks and one more segment.
    mapped_bytes_max: Option<u64>,
    /// If there is such a limit, the open files that are mapped, oldest first. Nothing is locked under this lock.
    mapped: Mutex<VecDeque<Weak<FileSlot>>>,
    next_number: AtomicU64,
    /// The slots of each path. Write-locked while one of these files is renamed or removed.
    names: RwLock<BTreeMap<PathBuf, Vec<Arc<FileSlot>>>>,
    clock: Mutex<EvictionClock>,
    /// The files that were in use when they were unlinked. Nothing is locked under this lock.
    unlinked: Mutex<Vec<UnlinkedFile>>,
}

/// A file that has no name any more, but takes disk space for as long as it is open or mapped.
struct UnlinkedFile {
    /// Tells whether this process still has the file open or mapped.
    watch: InodeWatch,
    bytes: u64,
}

#[derive(Default)]
struct EvictionClock {
    /// The slots whose files are open, by number.
    open: BTreeMap<u64, Arc<FileSlot>>,
    /// The slot number from which the search for a file to close continues.
    hand: u64,
}

/// The state of a handle that outlives its descriptor.
#[derive(Debug, Default)]
pub(super) struct FileSlot {
    number: u64,
    pub(super) id: Option<FileId>,
    /// `None` once the file is unlinked.
    path: Mutex<Option<PathBuf>>,
    /// `None` while the file is closed.
    state: Mutex<Option<Backing>>,
    /// How often the hand has passed this slot since its last use.
    idle_turns: AtomicU8,
    /// The end of the written bytes.
    pub(super) written: AtomicU64,
    /// The file's expected final length, which each new descriptor must be told.
    reserved: OnceLock<u64>,
    /// Whether the file has unsynced writes.
    pub(super) is_dirty: AtomicBool,
    /// Whether the slot is in [`Pool::mapped`].
    is_mapped: AtomicBool,
    /// The error of a sync that the pool ran before it closed the file. It is kept for the owner's next sync, because
    /// the kernel would not report it to a new descriptor.
    pub(super) sync_error: OnceLock<io::Error>,
}

/// How a slot currently reaches its file's bytes.
#[derive(Clone, Debug)]
pub(super) enum Backing {
    /// The file stays open while a clone is alive.
    Open(Arc<OpenFile>),
    /// An unlinked file cannot be reopened, so a mapping keeps it alive.
    Mapped { bytes: Region, modified_ms: i64 },
}

/// An open file. It has an `Arc` of its own in `Backing`, whose reference count shows whether a call is using it.
#[derive(Debug)]
pub(super) struct OpenFile(Arc<dyn WritableFile>);

impl Deref for OpenFile {
    type Target = dyn WritableFile;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl FileSlot {
    pub(super) fn reserve(&self, len: u64) {
        if self.reserved.set(len).is_ok()
            && let Some(Backing::Open(file)) = &*self.state.lock()
        {
            file.reserve(len);
        }
    }
}

impl Pool {
    pub(super) fn new(storage: Arc<dyn Storage>, limit: usize, shares_limit: bool) -> Arc<Self> {
        let address_space_limit = match getrlimit(Resource::RLIMIT_AS) {
            Ok((soft, _)) if soft != libc::RLIM_INFINITY => Some(soft),
            _ => None,
        };
        let pool = Arc::new(Self {
            storage,
            limit,
            shares_limit,
            open_count: AtomicUsize::new(0),
            has_warned: AtomicBool::new(false),
            mapped_bytes_max: address_space_limit.map(|bytes| bytes / 3),
            mapped: Mutex::default(),
            next_number: AtomicU64::default(),
            names: RwLock::default(),
            clock: Mutex::default(),
            unlinked: Mutex::default(),
        });
        if shares_limit {
            DEFAULT_POOLS.add(&pool);
        }
        pool
    }

    pub(super) fn open_files(&self) -> usize {
        self.open_count.load(Ordering::Relaxed)
    }

    fn note_opened(&self, slot: &Arc<FileSlot>) {
        let mut clock = self.clock.lock();
        clock.open.insert(slot.number, Arc::clone(slot));
        self.open_count.store(clock.open.len(), Ordering::Relaxed);
    }

    fn note_closed(&self, slot: &FileSlot) {
        let mut clock = self.clock.lock();
        clock.open.remove(&slot.number);
        self.open_count.store(clock.open.len(), Ordering::Relaxed);
    }

    pub(super) fn has_address_space_limit(&self) -> bool {
        self.mapped_bytes_max.is_some()
    }

    /// Runs an operation that needs a descriptor. While it fails because the process has none left, closes one file and
    /// tries again.
    pub(super) fn retry<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            let result = operation();
            let needs_descriptor = result.as_ref().is_err_and(is_out_of_descriptors);
            if !needs_descriptor {
                return result;
            }
            let has_closed_file = self.evict();
            if !has_closed_file {
                return result;
            }
        }
    }

    /// Opens a file and starts tracking its name.
    pub(super) fn add(
        &self,
        path: &Path,
        is_dirty: bool,
        open: impl Fn() -> io::Result<Arc<dyn WritableFile>>,
    ) -> io::Result<Arc<FileSlot>> {
        self.make_space();
        let file = self.retry(open)?;
        let slot = Arc::new(FileSlot {
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            id: file.id(),
            path: Mutex::new(Some(path.to_path_buf())),
            written: file.written().into(),
            is_dirty: is_dirty.into(),
            state: Mutex::new(Some(Backing::Open(Arc::new(OpenFile(file))))),
            ..FileSlot::default()
        });
        self.names.write().entry(path.to_path_buf()).or_default().push(Arc::clone(&slot));
        self.note_opened(&slot);
        Ok(slot)
    }

    /// Closes the file of a dropped handle.
    pub(super) fn forget(&self, slot: &FileSlot) {
        let mut state = slot.state.lock();
        *state = None;
        self.note_closed(slot);
        let mut names = self.names.write();
        if let Some(path) = slot.path.lock().take()
            && let Some(slots) = names.get_mut(&path)
        {
            slots.retain(|other| other.number != slot.number);
            if slots.is_empty() {
                names.remove(&path);
            }
        }
    }

    /// Whether the file has no other handle, open or closed.
    pub(super) fn is_only_handle(&self, slot: &FileSlot) -> bool {
        let names = self.names.read();
        slot.path.lock().as_ref().and_then(|path| names.get(path)).is_some_and(|slots| slots.len() == 1)
    }

    /// Reopens the file if it is closed.
    pub(super) fn acquire(&self, slot: &Arc<FileSlot>) -> io::Result<Backing> {
        slot.idle_turns.store(0, Ordering::Relaxed);
        let mut state = slot.state.lock();
        if let Some(backing) = &*state {
            return Ok(backing.clone());
        }

        self.make_space();
        let file = self.retry(|| {
            // This lock keeps the file from being renamed between reading its path and opening it.
            let _names = self.names.read();
            self.storage.open_writable(slot.path.lock().as_ref().ok_or_else(FileChanged::error)?)
        })?;

        if file.id() != slot.id {
            return Err(io::Error::other("another program replaced the file; reopen the log"));
        }
        file.set_written(slot.written.load(Ordering::Acquire));
        if let Some(len) = slot.reserved.get() {
            file.reserve(*len);
        }
        self.note_opened(slot);
        Ok(state.insert(Backing::Open(Arc::new(OpenFile(file)))).clone())
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        // The rename unlinks any file at `to`.
        let _replaced = self.keep_open(to)?;
        let mut names = self.names.write();
        self.storage.rename(from, to)?;

        // `from` may be a directory, so move every path below it.
        let below = names.range::<Path, _>((Bound::Included(from), Bound::Unbounded));
        let paths: Vec<_> =
            below.map(|(path, _)| path.clone()).take_while(|path| path.starts_with(from)).collect();
        let moved: Vec<_> = paths.iter().filter_map(|path| names.remove_entry(path)).collect();
        self.note_unlinked(&names.remove(to).unwrap_or_default());
        for (path, slots) in moved {
            // Replace the prefix `from` with `to`.
            let path: PathBuf = to.iter().chain(path.iter().skip(from.iter().count())).collect();
            set_paths(&slots, Some(&path));
            names.insert(path, slots);
        }
        Ok(())
    }

    pub(super) fn remove_file(&self, path: &Path) -> io::Result<()> {
        let open_handles = self.keep_open(path)?;
        if open_handles.is_empty() {
            // No slot needs an update, so `names` is not locked. That matters, because without a handle the removal may
            // free the file's blocks, which is slow for a large file.
            let still_in_use = self.watch_if_in_use(path);
            self.storage.remove_file(path)?;
            if let Some(file) = still_in_use {
                self.add_unlinked(file);
            }
        } else {
            let mut names = self.names.write();
            self.storage.remove_file(path)?;
            let slots = names.remove(path).unwrap_or_default();
            drop(names);
            self.note_unlinked(&slots);
        }
        Ok(())
    }

    /// Starts to watch a file that has no handle in this pool, if it is still open or mapped. For example, a value that
    /// was read from a deleted topic keeps its segment mapped.
    fn watch_if_in_use(&self, path: &Path) -> Option<UnlinkedFile> {
        let id = self.storage.file_id(path).ok().flatten()?;
        let watch = id.watch().filter(InodeWatch::is_in_use)?;
        let bytes = self.storage.open(path).ok()?.size().ok()?;
        Some(UnlinkedFile { watch, bytes })
    }

    /// Records that the file of these slots has been unlinked.
    fn note_unlinked(&self, slots: &[Arc<FileSlot>]) {
        set_paths(slots, None);
        let Some(watch) = slots.first().and_then(|slot| slot.id.as_ref()?.watch()) else { return };
        let bytes = slots.iter().map(|slot| slot.written.load(Ordering::Acquire)).max().unwrap_or(0);
        self.add_unlinked(UnlinkedFile { watch, bytes });
    }

    fn add_unlinked(&self, file: UnlinkedFile) {
        let mut unlinked = self.unlinked.lock();
        // Before the list grows, drop the files that have been freed.
        if unlinked.len() == unlinked.capacity() {
            unlinked.retain(|other| other.watch.is_in_use());
        }
        unlinked.push(file);
    }

    pub(super) fn unlinked_bytes(&self) -> u64 {
        self.unlinked.lock().iter().filter(|file| file.watch.is_in_use()).map(|file| file.bytes).sum()
    }

    /// Reopens the handles of a file that is about to be unlinked, because they could not be reopened afterwards. They
    /// stay open for as long as the caller keeps the result.
    fn keep_open(&self, path: &Path) -> io::Result<Vec<Backing>> {
        let slots = self.names.read().get(path).cloned().unwrap_or_default();
        let mut backings = Vec::new();
        for slot in &slots {
            match self.acquire(slot) {
                Ok(backing) => backings.push(backing),
                Err(error) if is_out_of_descriptors(&error) => return Err(error),
                // Any other error means that the handle is unusable already, so the unlink does it no harm.
                Err(_) => {}
            }
        }
        Ok(backings)
    }

    /// Borrows bytes of an open file, within the address space limit.
    pub(super) fn region(
        &self,
        slot: &Arc<FileSlot>,
        file: &OpenFile,
        range: Range<u64>,
    ) -> io::Result<Region> {
        let Some(bytes_max) = self.mapped_bytes_max else { return file.region(range) };
        let mapped_before = mapped_bytes();
        let region = match file.region(range.clone()) {
            Err(e) if e.kind() == io::ErrorKind::OutOfMemory => {
                self.unmap_down_to(0);
                file.region(range.clone())
            }
            region => region,
        }?;

        if !range.is_empty() {
            self.note_mapped(slot);
        }
        if mapped_bytes() > mapped_before {
            self.unmap_down_to(bytes_max);
        }
        Ok(region)
    }

    /// Adds a slot to the queue of mapped files, unless it is already there.
    fn note_mapped(&self, slot: &Arc<FileSlot>) {
        let was_queued = slot.is_mapped.swap(true, Ordering::Relaxed);
        if was_queued {
            return;
        }
        let mut mapped = self.mapped.lock();
        // Before the queue grows, drop the slots that no longer exist.
        if mapped.len() == mapped.capacity() {
            mapped.retain(|slot| slot.strong_count() > 0);
        }
        mapped.push_back(Arc::downgrade(slot));
    }

    /// Closes mapped files that are not in use, oldest first, until at most `bytes` are mapped. A live `Region` keeps
    /// its mapping, so more may remain.
    fn unmap_down_to(&self, bytes: u64) {
        let count = self.mapped.lock().len();
        for _ in 0..count {
            if mapped_bytes() <= bytes {
                break;
            }
            let Some(slot) = self.mapped.lock().pop_front().and_then(|slot| slot.upgrade()) else { continue };
            slot.is_mapped.store(false, Ordering::Relaxed);
            let is_open = self.clock.lock().open.contains_key(&slot.number);
            if !is_open {
                continue;
            }
            let has_closed = self.try_close(&slot);
            if has_closed {
                continue;
            }
            // The file is in use, so it goes back to the end of the queue. Another thread may have put it there
            // already.
            let was_queued = slot.is_mapped.swap(true, Ordering::Relaxed);
            if !was_queued {
                self.mapped.lock().push_back(Arc::downgrade(&slot));
            }
        }
    }

    pub(super) fn close_idle(&self) {
        let open = self.clock.lock().open.clone();
        open.values().for_each(|slot| _ = self.try_close(slot));
    }

    /// The other pools whose files count toward the limit.
    fn others(&self) -> Vec<Arc<Self>> {
        let mut pools = if self.shares_limit { DEFAULT_POOLS.all() } else { Vec::new() };
        pools.retain(|other| !std::ptr::eq(&**other, self));
        pools
    }

    /// The files that this pool can count on, however many the others want.
    pub(super) fn share(&self) -> usize {
        let busy_others = self.others().iter().filter(|other| other.open_files() > 0).count();
        self.limit / (1 + busy_others)
    }

    /// Closes files until one more fits within the limit, or until all that remain are in use.
    fn make_space(&self) {
        let others = self.others();
        while self.open_files() + others.iter().map(|other| other.open_files()).sum::<usize>() >= self.limit {
            // The largest pool gives way, so that the first cannot keep a later one from its share.
            let largest = others.iter().max_by_key(|other| other.open_files());
            let larger = largest.filter(|other| other.open_files() > self.open_files() + FAIR_DIFFERENCE);
            let has_closed_file = larger.is_some_and(|other| other.evict()) || self.evict();
            if !has_closed_file {
                break;
            }
        }
    }

    /// Closes one file, and returns false if all are in use. It prefers idle files, but on the last turn takes any file
    /// that it can.
    fn evict(&self) -> bool {
        // A turn has one step for each open file. For `DIRTY_TURNS` turns, only idle files are closed.
        let steps_per_turn = self.open_files();
        let last_turn_start = steps_per_turn * usize::from(DIRTY_TURNS);
        for step in 0..last_turn_start + steps_per_turn {
            let Some(slot) = self.clock.lock().advance() else { continue };
            let turns_to_wait = if slot.is_dirty.load(Ordering::Relaxed) { DIRTY_TURNS } else { 1 };
            let idle_turns = slot.idle_turns.fetch_add(1, Ordering::Relaxed);
            let may_close = idle_turns >= turns_to_wait || step >= last_turn_start;
            if may_close && self.try_close(&slot) {
                return true;
            }
        }
        false
    }

    /// Closes a file unless it is in use, and returns whether it did. A dirty file is synced first. An unlinked file
    /// could not be reopened, so it is kept as a mapping.
    fn try_close(&self, slot: &FileSlot) -> bool {
        let Some(mut state) = slot.state.try_lock() else { return false };
        let Some(Backing::Open(file)) = &mut *state else { return false };
        // A call that is using the file holds another reference to it.
        let Some(file) = Arc::get_mut(file) else { return false };
        let path = slot.path.lock().clone();
        if let Some(path) = path {
            let was_dirty = slot.is_dirty.swap(false, Ordering::AcqRel);
            let synced = if was_dirty { file.sync_data() } else { Ok(()) };
            *state = None;
            if let Err(error) = synced {
                tracing::error!(?path, %error, "cannot sync a file before closing it");
                // The owner's next sync reports the failure too, but the process may end before that.
                let directory = path.parent().expect("a file has a directory");
                let _ = failed_syncs::record(&*self.storage, directory, slot.id.clone());
                let _ = slot.sync_error.set(error);
            }
        } else {
            let Ok(bytes) = file.region(0..slot.written.load(Ordering::Acquire)) else { return false };
            *state = Some(Backing::Mapped { bytes, modified_ms: file.modified_ms().unwrap_or(0) });
        }
        self.note_closed(slot);
        true
    }
}

impl EvictionClock {
    /// Returns the next open slot and moves the hand past it. After the last slot, it starts again at the first.
    fn advance(&mut self) -> Option<Arc<FileSlot>> {
        let (number, slot) = self.open.range(self.hand..).next().or_else(|| self.open.first_key_value())?;
        self.hand = number + 1;
        Some(Arc::clone(slot))
    }
}

fn set_paths(slots: &[Arc<FileSlot>], path: Option<&Path>) {
    for slot in slots {
        *slot.path.lock() = path.map(Path::to_path_buf);
    }
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}
