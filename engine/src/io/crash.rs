//! [`CrashStorage`], a test double that keeps two copies of every file and directory: what the page cache has, and what
//! the disk has. A sync copies from the cache to the disk, and a simulated power loss reloads the cache from the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::libc;
use parking_lot::Mutex;

use super::memory::{Operation, resize_zeroed};
use super::storage::not_written;
use super::{Entry, EntryKind, FileId, FileLock, Region, Storage, StorageFile, WritableFile};
use crate::machine::mapping::borrowed_bytes;

/// The unit that a device writes atomically, in bytes.
const SECTOR: usize = 512;
/// The page cache's page size, in bytes.
const PAGE: usize = 4096;

/// An in-memory file system that simulates crashes, for durability tests. Reads see a page cache, and only synced
/// data is certain to survive. It behaves as badly as a file system legally can, deterministically for a given seed.
///
/// - A write changes cached pages. [`sync_data`](WritableFile::sync_data) makes the dirty pages and the length
///   durable, but not the directory entry.
/// - Creating, renaming or removing an entry is durable after [`sync_directory`](Storage::sync_directory).
/// - A failed file sync marks its pages clean: reads still see them, but later syncs do not write them. A failed
///   directory sync changes nothing, because a journaling file system shuts down when it cannot write its journal.
/// - [`power_loss`](Self::power_loss) keeps durable data, any subset of the unsynced sectors, any length that a file
///   had, and a prefix or any subset of the directory changes. Lost data reads as zeros.
/// - [`kill`](Self::kill) ends only the process. The page cache survives.
///
/// Both kinds of crash invalidate open files. Every mutating operation is counted and can be made to fail. Clones
/// share their content.
#[derive(Clone, Debug)]
pub struct CrashStorage {
    state: Arc<Mutex<Machine>>,
    root: Arc<CrashDir>,
}

/// A fault to inject into a [`CrashStorage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CrashFault {
    /// The process stops: this operation may be partly applied, and no later one is.
    Stop,
    /// The operation fails with EIO.
    Io,
    /// This and all later operations fail with EIO.
    IoFromHere,
    /// The operation fails with EIO. A write is partly applied.
    ShortWrite,
    /// The disk is full from now on: writes are partial and fail with ENOSPC, and nothing can be created.
    DiskFull,
    /// The file system is read-only from here on.
    ReadOnly,
}

/// A deliberate storage bug, to prove that a test detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sabotage {
    /// File syncs report success and do nothing.
    NoSync,
    /// Directory syncs report success and do nothing.
    NoDirectorySync,
    /// A power loss corrupts one byte of every file with this suffix, even if it was synced.
    Rot(&'static str),
    /// Killing the process loses files with this name.
    Forget(&'static str),
    /// Files with this suffix keep their old bytes when they are truncated or replaced.
    KeepsOldBytes(&'static str),
}

#[derive(Debug, Default)]
struct Machine {
    /// The number of crashes so far, which numbers the current process. A handle from an earlier process fails.
    life: u64,
    operations: Vec<Operation>,
    fault: Option<(usize, CrashFault)>,
    locked: BTreeSet<PathBuf>,
    sabotage: Option<Sabotage>,
    /// The birth time of the newest file, if files have one.
    last_birth: Option<u64>,
    /// Directory changes that are not durable yet, oldest first.
    pending: Vec<NameChange>,
    random: Random,
}

/// An atomic change to directory entries.
#[derive(Debug)]
struct NameChange {
    names: Vec<(Arc<CrashDir>, OsString, Option<CrashNode>)>,
}

#[derive(Clone, Debug)]
enum CrashNode {
    Directory(Arc<CrashDir>),
    File(Arc<CrashInode>),
}

/// A directory's entries, as the cache and the disk have them. `CACHE` and `DISK` are the indexes of the two copies.
#[derive(Debug, Default)]
struct CrashDir {
    names: Mutex<[BTreeMap<OsString, CrashNode>; 2]>,
}

const CACHE: usize = 0;
const DISK: usize = 1;

impl CrashDir {
    fn get(&self, name: &OsStr) -> Option<CrashNode> {
        self.names.lock()[CACHE].get(name).cloned()
    }

    fn set(&self, side: usize, name: &OsStr, node: Option<CrashNode>) {
        let names = &mut self.names.lock()[side];
        match node {
            Some(node) => drop(names.insert(name.to_owned(), node)),
            None => drop(names.remove(name)),
        }
    }
}

/// A file, independent of its names.
#[derive(Debug, Default)]
struct CrashInode(Mutex<CrashContent>);

#[derive(Debug, Default)]
struct CrashContent {
    cache: Vec<u8>,
    /// The copy on disk.
    device: Vec<u8>,
    /// The numbers of the dirty pages.
    dirty: BTreeSet<usize>,
    /// Lengths since the last sync.
    lengths: Vec<usize>,
    /// The end of the bytes that were returned as a `Region`.
    shared: u64,
    /// Cloned by each handle, to count them.
    handles: Arc<()>,
    birth: Option<u64>,
    /// The number of changes. A file that has a birth time reports it as its modification time.
    changes: i64,
}

impl CrashContent {
    fn touch(&mut self, range: Range<usize>) {
        self.changes += 1;
        if !range.is_empty() {
            self.dirty.extend(range.start / PAGE..=(range.end - 1) / PAGE);
        }
    }

    fn set_len(&mut self, len: usize) {
        if len != self.cache.len() {
            let before = self.cache.len();
            resize_zeroed(&mut self.cache, len);
            self.lengths.push(len);
            // Resizing dirties the page in which the change starts.
            let from = before.min(len);
            self.touch(from..(from + 1).min(len.max(before)));
        }
    }

    fn write(&mut self, position: usize, bytes: &[u8]) {
        let end = position + bytes.len();
        if end > self.cache.len() {
            self.set_len(end);
        }
        self.cache[position..end].copy_from_slice(bytes);
        self.touch(position..end);
    }

    /// Copies a range from the cache to the disk, within the length of both.
    fn store(&mut self, range: Range<usize>) {
        let end = range.end.min(self.cache.len()).min(self.device.len());
        if range.start < end {
            self.device[range.start..end].copy_from_slice(&self.cache[range.start..end]);
        }
    }

    fn sync(&mut self) {
        let pages = std::mem::take(&mut self.dirty);
        let reach = pages.last().map_or(0, |page| ((page + 1) * PAGE).min(self.cache.len()));
        let is_len_dirty = !std::mem::take(&mut self.lengths).is_empty();
        let len = if is_len_dirty { self.cache.len() } else { self.device.len().max(reach) };
        resize_zeroed(&mut self.device, len);
        pages.into_iter().for_each(|page| self.store(page * PAGE..(page + 1) * PAGE));
    }

    /// Writes the dirty sectors that survive according to `mood`, and marks all sectors clean.
    fn sync_in_part(&mut self, random: &mut Random, mood: Survival) {
        let pages = std::mem::take(&mut self.dirty);
        let lengths = std::mem::take(&mut self.lengths);
        let len = match mood {
            Survival::Nothing => self.device.len(),
            Survival::Everything => lengths.last().copied().unwrap_or(self.device.len()),
            Survival::Something => match random.below(lengths.len() + 1) {
                0 => self.device.len(),
                some => lengths[some - 1],
            },
        };
        resize_zeroed(&mut self.device, len);
        for sector in pages.into_iter().flat_map(|page| page * PAGE / SECTOR..(page + 1) * PAGE / SECTOR) {
            if mood.has_it(random) {
                self.store(sector * SECTOR..(sector + 1) * SECTOR);
            }
        }
    }
}

/// How much unsynced data survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survival {
    Nothing,
    Something,
    Everything,
}

impl Survival {
    fn by(random: &mut Random) -> Self {
        [Self::Nothing, Self::Something, Self::Something, Self::Everything][random.below(4)]
    }

    fn has_it(self, random: &mut Random) -> bool {
        match self {
            Self::Nothing => false,
            Self::Something => random.flip(),
            Self::Everything => true,
        }
    }
}

/// SplitMix64.
#[derive(Debug, Default)]
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    fn flip(&mut self) -> bool {
        self.next().is_multiple_of(2)
    }
}

/// An injected failure.
struct InjectedError {
    error: io::Error,
    /// Whether the operation may still be applied, partly or fully.
    in_part: bool,
    /// Whether the process has died, so that the operation never reached the cache.
    is_dead: bool,
}

impl Machine {
    /// Records an operation and applies any injected fault.
    fn begin(&mut self, life: u64, operation: Operation) -> Result<(), InjectedError> {
        if life != self.life {
            let error = io::Error::other("the process that had this file is gone");
            return Err(InjectedError { error, in_part: false, is_dead: true });
        }
        let number = self.operations.len();
        let needs_space =
            matches!(operation, Operation::Write { .. } | Operation::CreateFile(_) | Operation::CreateDir(_));
        let is_write = matches!(operation, Operation::Write { .. });
        self.operations.push(operation);
        let is_dead = self.fault.is_some_and(|(_, fault)| fault == CrashFault::Stop);

        let errno = |errno, in_part| {
            let error = io::Error::from_raw_os_error(errno);
            Err(InjectedError { error, in_part, is_dead })
        };
        match self.fault {
            Some((at, fault)) if number >= at => match fault {
                CrashFault::Stop => errno(libc::EIO, number == at),
                CrashFault::Io if number == at => errno(libc::EIO, false),
                CrashFault::ShortWrite if number == at => errno(libc::EIO, is_write),
                CrashFault::IoFromHere => errno(libc::EIO, false),
                CrashFault::ReadOnly => errno(libc::EROFS, false),
                CrashFault::DiskFull if needs_space => errno(libc::ENOSPC, is_write),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Decides whether an operation is applied. If its fault allows a failed operation to take effect, a coin decides.
    fn is_made(&mut self, begun: &Result<(), InjectedError>) -> bool {
        match begun {
            Ok(()) => true,
            Err(refusal) => refusal.in_part && self.random.flip(),
        }
    }

    fn keeps_old_bytes(&self, path: &Path) -> bool {
        match self.sabotage {
            Some(Sabotage::KeepsOldBytes(suffix)) => path.to_string_lossy().ends_with(suffix),
            _ => false,
        }
    }

    fn change_names(&mut self, names: Vec<(Arc<CrashDir>, OsString, Option<CrashNode>)>) {
        for (dir, name, node) in &names {
            dir.set(CACHE, name, node.clone());
        }
        self.pending.push(NameChange { names });
    }

    /// Makes a directory's pending changes durable.
    fn make_pending(&mut self, dir: &Arc<CrashDir>) {
        let touches =
            |change: &NameChange| change.names.iter().any(|(touched, ..)| Arc::ptr_eq(touched, dir));
        self.pending.extract_if(.., |change| touches(change)).for_each(NameChange::apply);
    }
}

impl NameChange {
    fn apply(self) {
        for (dir, name, node) in self.names {
            dir.set(DISK, &name, node);
        }
    }
}

fn done(begun: Result<(), InjectedError>) -> io::Result<()> {
    begun.map_err(|refusal| refusal.error)
}

impl Default for CrashStorage {
    fn default() -> Self {
        Self::new(0)
    }
}

impl std::panic::UnwindSafe for CrashStorage {}
impl std::panic::RefUnwindSafe for CrashStorage {}

impl CrashStorage {
    /// Creates an empty storage. The seed determines the outcome of partial operations.
    pub fn new(seed: u64) -> Self {
        let state = Machine { random: Random(seed), ..Machine::default() };
        Self { state: Arc::new(Mutex::new(state)), root: Arc::default() }
    }

    /// The number of mutating operations since the last crash, including failed ones.
    pub fn operations(&self) -> usize {
        self.state.lock().operations.len()
    }

    /// The mutating operations since the last crash, oldest first.
    pub fn trace(&self) -> Vec<Operation> {
        self.state.lock().operations.clone()
    }

    /// Injects a fault at operation number `at`, counted from 0 since the last crash.
    pub fn set_fault(&self, at: usize, fault: CrashFault) {
        self.state.lock().fault = Some((at, fault));
    }

    /// Removes the injected fault, including a full disk.
    pub fn clear_fault(&self) {
        self.state.lock().fault = None;
    }

    /// Enables a deliberate bug.
    pub(crate) fn set_sabotage(&self, sabotage: Sabotage) {
        self.state.lock().sabotage = Some(sabotage);
    }

    /// Gives new files an identity that survives a restart, so that checkpoints recognize them without reading them.
    pub(crate) fn start_birth_times(&self) {
        self.state.lock().last_birth.get_or_insert(0);
    }

    /// Simulates a process crash. Written data stays in the page cache.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        if let Some(Sabotage::Forget(name)) = state.sabotage {
            forget(&self.root, OsStr::new(name));
        }
        state.end_life();
    }

    /// Simulates a power failure and reboot. The seed alone determines which unsynced data survives.
    pub fn power_loss(&self, seed: u64) {
        let mut state = self.state.lock();
        let random = &mut Random(seed);

        // The pending directory changes survive as none, all, a prefix (`in_order`) or a random subset.
        let in_order = random.flip();
        let mood = Survival::by(random);
        let pending = std::mem::take(&mut state.pending);
        let first = random.below(pending.len() + 1);
        for (number, change) in pending.into_iter().enumerate() {
            let is_there = match mood {
                Survival::Something if in_order => number < first,
                _ => mood.has_it(random),
            };
            if is_there {
                change.apply();
            }
        }

        let rots = match state.sabotage {
            Some(Sabotage::Rot(suffix)) => Some(suffix),
            _ => None,
        };
        restart(&self.root, random, rots);
        state.end_life();
    }

    /// The content of a file as reads see it, or `None` if it does not exist.
    pub fn content(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        match self.find(path.as_ref()) {
            Some(CrashNode::File(inode)) => Some(inode.0.lock().cache.clone()),
            _ => None,
        }
    }

    fn find(&self, path: &Path) -> Option<CrashNode> {
        let mut at = CrashNode::Directory(Arc::clone(&self.root));
        for component in path.components() {
            let Component::Normal(name) = component else { continue };
            at = match at {
                CrashNode::Directory(dir) => dir.get(name)?,
                CrashNode::File(_) => return None,
            };
        }
        Some(at)
    }

    fn dir(&self, path: &Path) -> io::Result<Arc<CrashDir>> {
        match self.find(path) {
            Some(CrashNode::Directory(dir)) => Ok(dir),
            Some(CrashNode::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// The parent directory and file name of a path.
    fn parent_and_name<'p>(&self, path: &'p Path) -> io::Result<(Arc<CrashDir>, &'p OsStr)> {
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => Ok((self.dir(parent)?, name)),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    fn handle(&self, path: &Path, inode: Arc<CrashInode>, life: u64) -> CrashFile {
        let handles = Arc::clone(&inode.0.lock().handles);
        let written = AtomicU64::new(inode.0.lock().cache.len() as u64);
        CrashFile { state: Arc::clone(&self.state), path: path.to_path_buf(), inode, life, written, handles }
    }

    fn open_file(&self, path: &Path) -> io::Result<CrashFile> {
        let life = self.state.lock().life;
        match self.find(path).ok_or(io::ErrorKind::NotFound)? {
            CrashNode::File(inode) => Ok(self.handle(path, inode, life)),
            CrashNode::Directory(_) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    fn make(&self, path: &Path, operation: Operation, node: CrashNode) -> io::Result<()> {
        let mut state = self.state.lock();
        let life = state.life;
        let begun = state.begin(life, operation);
        let (dir, name) = self.parent_and_name(path)?;
        if dir.get(name).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if state.is_made(&begun) {
            state.change_names(vec![(dir, name.to_owned(), Some(node))]);
        }
        done(begun)
    }

    fn remove(&self, path: &Path, operation: Operation, wants_directory: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        let life = state.life;
        let begun = state.begin(life, operation);
        let (dir, name) = self.parent_and_name(path)?;
        match dir.get(name).ok_or(io::ErrorKind::NotFound)? {
            CrashNode::Directory(_) if !wants_directory => return Err(io::ErrorKind::IsADirectory.into()),
            CrashNode::File(_) if wants_directory => return Err(io::ErrorKind::NotADirectory.into()),
            CrashNode::Directory(inner) if !inner.names.lock()[CACHE].is_empty() => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            _ => {}
        }
        if state.is_made(&begun) {
            state.change_names(vec![(dir, name.to_owned(), None)]);
        }
        done(begun)
    }
}

impl Machine {
    fn end_life(&mut self) {
        self.life += 1;
        self.locked.clear();
        self.fault = None;
        self.operations.clear();
    }
}

fn forget(dir: &CrashDir, name: &OsStr) {
    let names = dir.names.lock()[CACHE].clone();
    for (found, node) in names {
        match node {
            CrashNode::File(_) if found == name => dir.set(CACHE, name, None),
            CrashNode::Directory(inner) => forget(&inner, name),
            CrashNode::File(_) => {}
        }
    }
}

/// Reloads the cache from the disk.
fn restart(dir: &CrashDir, random: &mut Random, rots: Option<&str>) {
    let nodes = {
        let names = &mut dir.names.lock();
        names[CACHE] = names[DISK].clone();
        names[CACHE].clone()
    };
    for (name, node) in nodes {
        match node {
            CrashNode::Directory(inner) => restart(&inner, random, rots),
            CrashNode::File(inode) => {
                let content = &mut *inode.0.lock();
                let mood = Survival::by(random);
                content.sync_in_part(random, mood);
                let rots = rots.is_some_and(|suffix| name.to_string_lossy().ends_with(suffix));
                if rots && !content.device.is_empty() {
                    let at = random.below(content.device.len());
                    content.device[at] ^= 1;
                }
                content.cache = content.device.clone();
                content.shared = 0;
            }
        }
    }
}

impl Storage for CrashStorage {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        let dir = self.dir(directory)?;
        let names = dir.names.lock();
        let entry = |(name, node): (&OsString, &CrashNode)| {
            let kind = match node {
                CrashNode::Directory(_) => EntryKind::Directory,
                CrashNode::File(inode) => EntryKind::File { len: inode.0.lock().cache.len() as u64 },
            };
            Entry { name: name.clone(), kind }
        };
        Ok(names[CACHE].iter().map(entry).collect())
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.find(path).map(|_| path.to_path_buf()).ok_or(io::ErrorKind::NotFound.into())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        Ok(Box::new(self.open_file(path)?))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state.lock().locked.contains(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.make(path, Operation::CreateDir(path.to_path_buf()), CrashNode::Directory(Arc::default()))
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let inode = Arc::<CrashInode>::default();
        if let Some(last_birth) = &mut self.state.lock().last_birth {
            *last_birth += 1;
            inode.0.lock().birth = Some(*last_birth);
        }
        self.make(path, Operation::CreateFile(path.to_path_buf()), CrashNode::File(Arc::clone(&inode)))?;
        let life = self.state.lock().life;
        Ok(Arc::new(self.handle(path, inode, life)))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        Ok(Arc::new(self.open_file(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let life = state.life;
        let begun = state.begin(life, Operation::Rename { from: from.to_path_buf(), to: to.to_path_buf() });
        let (old, old_name) = self.parent_and_name(from)?;
        let (new, new_name) = self.parent_and_name(to)?;
        let node = old.get(old_name).ok_or(io::ErrorKind::NotFound)?;
        match (&node, new.get(new_name)) {
            (_, None) | (CrashNode::File(_), Some(CrashNode::File(_))) => {}
            (_, Some(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
        }
        if state.is_made(&begun) {
            if state.keeps_old_bytes(to)
                && let (CrashNode::File(inode), Some(CrashNode::File(replaced))) = (&node, new.get(new_name))
            {
                let bytes = replaced.0.lock().cache.clone();
                inode.0.lock().write(0, &bytes);
            }
            let names = vec![(old, old_name.to_owned(), None), (new, new_name.to_owned(), Some(node))];
            state.change_names(names);
        }
        done(begun)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove(path, Operation::RemoveFile(path.to_path_buf()), false)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.remove(path, Operation::RemoveDir(path.to_path_buf()), true)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let life = state.life;
        let begun = state.begin(life, Operation::SyncDirectory(path.to_path_buf()));
        let dir = self.dir(path)?;
        if state.sabotage == Some(Sabotage::NoDirectorySync) {
            return done(begun);
        }
        if state.is_made(&begun) {
            state.make_pending(&dir);
        }
        done(begun)
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        if self.find(path).is_none() {
            self.create_file(path)?;
        }
        let mut state = self.state.lock();
        if !state.locked.insert(path.to_path_buf()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let life = state.life;
        let shared = Arc::clone(&self.state);
        let path = path.to_path_buf();
        Ok(FileLock::on_drop(move || {
            let mut state = shared.lock();
            if state.life == life {
                state.locked.remove(&path);
            }
        }))
    }
}

#[derive(Debug)]
struct CrashFile {
    state: Arc<Mutex<Machine>>,
    /// The name when it was opened.
    path: PathBuf,
    inode: Arc<CrashInode>,
    life: u64,
    /// The end of the written bytes.
    written: AtomicU64,
    handles: Arc<()>,
}

impl StorageFile for CrashFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.inode.0.lock().cache.len() as u64)
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.inode.0.lock();
        let rest = content.cache.get(position as usize..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn map(&self) -> io::Result<Region> {
        self.region(0..self.written())
    }

    fn id(&self) -> Option<FileId> {
        Some(FileId::in_memory_since(&self.inode, self.inode.0.lock().birth))
    }

    fn modified_ms(&self) -> io::Result<i64> {
        let content = self.inode.0.lock();
        Ok(if content.birth.is_some() { content.changes } else { 0 })
    }
}

impl WritableFile for CrashFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let path = self.path.clone();
        let len = bytes.len() as u64;
        let begun = state.begin(self.life, Operation::Write { path, position, len });
        let good = match &begun {
            Ok(()) => bytes.len(),
            Err(refusal) if refusal.in_part => state.random.below(bytes.len() + 1),
            Err(_) => 0,
        };
        if good > 0 {
            self.inode.0.lock().write(position as usize, &bytes[..good]);
        }
        if begun.is_ok() {
            self.written.fetch_max(position + len, Ordering::Release);
        }
        done(begun)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let begun = state.begin(self.life, Operation::SetLen { path: self.path.clone(), len });
        let mut content = self.inode.0.lock();
        if len < self.written() && content.shared > 0 {
            return Err(borrowed_bytes());
        }
        if state.is_made(&begun) && !state.keeps_old_bytes(&self.path) {
            content.set_len(len as usize);
            self.written.fetch_min(len, Ordering::Release);
        }
        done(begun)
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        // The inode and this handle hold one reference each, so any more mean another handle. Regions need no check:
        // they are copies here, and never see the truncation.
        if Arc::strong_count(&self.handles) > 2 {
            return Ok(false);
        }
        self.inode.0.lock().shared = 0;
        self.set_len(len).map(|()| true)
    }

    fn set_written(&self, len: u64) {
        self.written.fetch_min(len, Ordering::Release);
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let begun = state.begin(self.life, Operation::SyncData(self.path.clone()));
        if state.sabotage == Some(Sabotage::NoSync) {
            return done(begun);
        }
        let is_made = state.is_made(&begun);
        let is_dead = begun.as_ref().is_err_and(|refusal| refusal.is_dead);
        let mut content = self.inode.0.lock();
        if is_made {
            content.sync();
        } else if !is_dead {
            let mood = Survival::by(&mut state.random);
            content.sync_in_part(&mut state.random, mood);
        }
        done(begun)
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        let mut content = self.inode.0.lock();
        if range.start > range.end || range.end > self.written().min(content.cache.len() as u64) {
            return Err(not_written());
        }
        content.shared = content.shared.max(range.end);
        Ok(Region::from(content.cache[range.start as usize..range.end as usize].to_vec()))
    }
}
