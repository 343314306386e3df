//! [`CrashStorage`], a test double that keeps two copies of every file and directory: what the page cache has, and what
//! the disk has. A sync copies from the cache to the disk, and a simulated power loss reloads the cache from the disk.
//!
//! Every mutating operation takes the same three steps. `Machine::begin` records it, and returns its *outcome*:
//! success, or an injected error. Then the operation is applied if the outcome allows that, as even some errors do.
//! Last, the outcome is returned to the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::libc;
use parking_lot::Mutex;

use super::memory::Operation;
use super::storage::not_written;
use super::{DeletedFile, Entry, EntryKind, FileId, FileLock, Region, Storage, StorageFile, WritableFile};
use crate::sys::machine::mapping::borrowed_bytes;
use content::{CrashContent, Random, Survival};

mod content;
pub(crate) mod copy;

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

/// The state of the simulated machine, apart from its directories and files.
#[derive(Debug, Default)]
struct Machine {
    /// The number of crashes so far, which numbers the current process. A handle from an earlier process fails.
    process_number: u64,
    operations: Vec<Operation>,
    /// The injected fault, and the number of the first operation that it affects.
    fault: Option<(usize, CrashFault)>,
    locked: BTreeSet<PathBuf>,
    sabotage: Option<Sabotage>,
    /// The birth time of the newest file, if files have one.
    last_birth: Option<u64>,
    /// Directory changes that are not durable yet, oldest first.
    pending: Vec<NameChange>,
    random: Random,
}

/// An atomic change to directory entries. A rename updates two entries, and any other change updates one.
#[derive(Debug)]
struct NameChange {
    updates: Vec<EntryUpdate>,
}

#[derive(Debug)]
struct EntryUpdate {
    dir: Arc<CrashDir>,
    name: OsString,
    /// The new target of the name. `None` removes the entry.
    node: Option<CrashNode>,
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

    /// Sets or removes an entry in one copy, which is `CACHE` or `DISK`.
    fn set(&self, copy: usize, name: &OsStr, node: Option<CrashNode>) {
        let names = &mut self.names.lock()[copy];
        match node {
            Some(node) => drop(names.insert(name.to_owned(), node)),
            None => drop(names.remove(name)),
        }
    }
}

/// A file, independent of its names.
#[derive(Debug, Default)]
struct CrashInode {
    content: Mutex<CrashContent>,
}

/// An injected failure.
struct InjectedError {
    error: io::Error,
    /// Whether the operation may still be applied, partly or fully.
    may_apply: bool,
    /// Whether the process has died, so that the operation never reached the cache.
    is_dead: bool,
}

impl Machine {
    /// Records an operation of the process with this number, and returns the error that is injected into it, if any.
    fn begin(&mut self, process_number: u64, operation: Operation) -> Result<(), InjectedError> {
        if process_number != self.process_number {
            let error = io::Error::other("the process that had this file is gone");
            return Err(InjectedError { error, may_apply: false, is_dead: true });
        }
        let number = self.operations.len();
        let needs_space =
            matches!(operation, Operation::Write { .. } | Operation::CreateFile(_) | Operation::CreateDir(_));
        let is_write = matches!(operation, Operation::Write { .. });
        self.operations.push(operation);

        let Some((fault_start, fault)) = self.fault else { return Ok(()) };
        if number < fault_start {
            return Ok(());
        }
        let is_first_affected = number == fault_start;
        let errno = match fault {
            CrashFault::Stop | CrashFault::IoFromHere => libc::EIO,
            CrashFault::Io | CrashFault::ShortWrite if is_first_affected => libc::EIO,
            CrashFault::ReadOnly => libc::EROFS,
            CrashFault::DiskFull if needs_space => libc::ENOSPC,
            CrashFault::Io | CrashFault::ShortWrite | CrashFault::DiskFull => return Ok(()),
        };
        let may_apply = match fault {
            CrashFault::Stop => is_first_affected,
            CrashFault::ShortWrite | CrashFault::DiskFull => is_write,
            CrashFault::Io | CrashFault::IoFromHere | CrashFault::ReadOnly => false,
        };
        let is_dead = fault == CrashFault::Stop;
        Err(InjectedError { error: io::Error::from_raw_os_error(errno), may_apply, is_dead })
    }

    /// Decides whether an operation is applied. If its fault allows a failed operation to take effect, a coin decides.
    fn decide_if_applied(&mut self, outcome: &Result<(), InjectedError>) -> bool {
        match outcome {
            Ok(()) => true,
            Err(injected) => injected.may_apply && self.random.flip(),
        }
    }

    fn keeps_old_bytes(&self, path: &Path) -> bool {
        match self.sabotage {
            Some(Sabotage::KeepsOldBytes(suffix)) => path.to_string_lossy().ends_with(suffix),
            _ => false,
        }
    }

    /// Changes directory entries in the cache. The change stays pending until a directory sync or a power loss.
    fn change_names(&mut self, updates: Vec<EntryUpdate>) {
        for update in &updates {
            // A rename first removes the file's old name, and then adds its new one.
            for (node, is_deleted) in [(&update.dir.get(&update.name), true), (&update.node, false)] {
                if let Some(CrashNode::File(inode)) = node {
                    inode.content.lock().is_deleted = is_deleted;
                }
            }
            update.dir.set(CACHE, &update.name, update.node.clone());
        }
        self.pending.push(NameChange { updates });
    }

    /// Makes a directory's pending changes durable.
    fn sync_names(&mut self, dir: &Arc<CrashDir>) {
        for change in self.pending.extract_if(.., |change| change.affects(dir)) {
            change.write_to_disk();
        }
    }

    /// Ends the current process: its handles become invalid, its locks are released, and operations count from 0 again.
    fn end_process(&mut self) {
        self.process_number += 1;
        self.locked.clear();
        self.fault = None;
        self.operations.clear();
    }
}

impl NameChange {
    fn affects(&self, dir: &Arc<CrashDir>) -> bool {
        self.updates.iter().any(|update| Arc::ptr_eq(&update.dir, dir))
    }

    fn write_to_disk(self) {
        for EntryUpdate { dir, name, node } in self.updates {
            dir.set(DISK, &name, node);
        }
    }
}

fn to_io_result(outcome: Result<(), InjectedError>) -> io::Result<()> {
    outcome.map_err(|injected| injected.error)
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
        let state = Machine { random: Random::new(seed), ..Machine::default() };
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
    #[doc(hidden)]
    pub fn sabotage(&self, sabotage: Sabotage) {
        self.state.lock().sabotage = Some(sabotage);
    }

    /// Gives new files an identity that survives a restart, so that checkpoints recognize them without reading them.
    #[doc(hidden)]
    pub fn keep_birth_times(&self) {
        self.state.lock().last_birth.get_or_insert(0);
    }

    /// Simulates a process crash. Written data stays in the page cache.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        if let Some(Sabotage::Forget(name)) = state.sabotage {
            forget_files(&self.root, OsStr::new(name));
        }
        state.end_process();
    }

    /// Simulates a power failure and reboot. The seed alone determines which unsynced data survives.
    pub fn power_loss(&self, seed: u64) {
        let mut state = self.state.lock();
        let random = &mut Random::new(seed);

        // Either none or all of the pending directory changes survive, or a prefix of them, or a random subset.
        let keeps_order = random.flip();
        let survival = Survival::choose(random);
        let only_prefix_survives = survival == Survival::Something && keeps_order;
        let pending = std::mem::take(&mut state.pending);
        let prefix_len = random.below(pending.len() + 1);
        for (number, change) in pending.into_iter().enumerate() {
            let survives =
                if only_prefix_survives { number < prefix_len } else { survival.keeps_next(random) };
            if survives {
                change.write_to_disk();
            }
        }

        let corrupted_suffix = match state.sabotage {
            Some(Sabotage::Rot(suffix)) => Some(suffix),
            _ => None,
        };
        reload_from_disk(&self.root, random, &Survival::choose, corrupted_suffix);
        state.end_process();
    }

    /// The content of a file as reads see it, or `None` if it does not exist.
    pub fn content(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        match self.find(path.as_ref()) {
            Some(CrashNode::File(inode)) => Some(inode.content.lock().cache.to_vec()),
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

    fn handle(&self, path: &Path, inode: Arc<CrashInode>, process_number: u64) -> CrashFile {
        let handles = Arc::clone(&inode.content.lock().handles);
        let written = AtomicU64::new(inode.content.lock().cache.len() as u64);
        CrashFile {
            state: Arc::clone(&self.state),
            path: path.to_path_buf(),
            inode,
            process_number,
            written,
            handles,
        }
    }

    fn open_file(&self, path: &Path) -> io::Result<CrashFile> {
        let process_number = self.state.lock().process_number;
        match self.find(path).ok_or(io::ErrorKind::NotFound)? {
            CrashNode::File(inode) => Ok(self.handle(path, inode, process_number)),
            CrashNode::Directory(_) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Adds a new file or directory at `path`.
    fn create(&self, path: &Path, operation: Operation, node: CrashNode) -> io::Result<()> {
        let mut state = self.state.lock();
        let process_number = state.process_number;
        let outcome = state.begin(process_number, operation);
        let (dir, name) = self.parent_and_name(path)?;
        if dir.get(name).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if state.decide_if_applied(&outcome) {
            state.change_names(vec![EntryUpdate { dir, name: name.to_owned(), node: Some(node) }]);
        }
        to_io_result(outcome)
    }

    /// Removes the file or the empty directory at `path`. The operation says which of the two the caller expects.
    fn remove(&self, path: &Path, operation: Operation) -> io::Result<()> {
        let wants_directory = matches!(operation, Operation::RemoveDir(_));
        let mut state = self.state.lock();
        let process_number = state.process_number;
        let outcome = state.begin(process_number, operation);
        let (dir, name) = self.parent_and_name(path)?;
        match dir.get(name).ok_or(io::ErrorKind::NotFound)? {
            CrashNode::Directory(_) if !wants_directory => return Err(io::ErrorKind::IsADirectory.into()),
            CrashNode::File(_) if wants_directory => return Err(io::ErrorKind::NotADirectory.into()),
            CrashNode::Directory(inner) if !inner.names.lock()[CACHE].is_empty() => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            _ => {}
        }
        if state.decide_if_applied(&outcome) {
            state.change_names(vec![EntryUpdate { dir, name: name.to_owned(), node: None }]);
        }
        to_io_result(outcome)
    }
}

/// Removes every file with this name from the cache's copy of `dir` and of the directories below it.
fn forget_files(dir: &CrashDir, name: &OsStr) {
    let names = dir.names.lock()[CACHE].clone();
    for (found, node) in names {
        match node {
            CrashNode::File(_) if found == name => dir.set(CACHE, name, None),
            CrashNode::Directory(inner) => forget_files(&inner, name),
            CrashNode::File(_) => {}
        }
    }
}

/// Applies a power loss to everything below `dir`: as much unsynced data of each file as `choose` says reaches the disk,
/// and then the cache is reloaded from the disk. One bit is flipped in each file whose name ends with `corrupted_suffix`.
fn reload_from_disk(
    dir: &CrashDir,
    random: &mut Random,
    choose: &dyn Fn(&mut Random) -> Survival,
    corrupted_suffix: Option<&str>,
) {
    let nodes = {
        let names = &mut dir.names.lock();
        names[CACHE] = names[DISK].clone();
        names[CACHE].clone()
    };
    for (name, node) in nodes {
        match node {
            CrashNode::Directory(inner) => reload_from_disk(&inner, random, choose, corrupted_suffix),
            CrashNode::File(inode) => {
                let content = &mut *inode.content.lock();
                let survival = choose(random);
                content.sync_in_part(random, survival);
                let is_corrupted =
                    corrupted_suffix.is_some_and(|suffix| name.to_string_lossy().ends_with(suffix));
                if is_corrupted && !content.disk.is_empty() {
                    let at = random.below(content.disk.len());
                    content.disk.to_mut()[at] ^= 1;
                }
                content.cache = content.disk.clone();
                content.shared_end = 0;
                content.is_deleted = false;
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
                CrashNode::File(inode) => EntryKind::File { len: inode.content.lock().cache.len() as u64 },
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
        self.create(path, Operation::CreateDir(path.to_path_buf()), CrashNode::Directory(Arc::default()))
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let inode = Arc::<CrashInode>::default();
        if let Some(last_birth) = &mut self.state.lock().last_birth {
            *last_birth += 1;
            inode.content.lock().birth = Some(*last_birth);
        }
        self.create(path, Operation::CreateFile(path.to_path_buf()), CrashNode::File(Arc::clone(&inode)))?;
        let process_number = self.state.lock().process_number;
        Ok(Arc::new(self.handle(path, inode, process_number)))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        Ok(Arc::new(self.open_file(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let process_number = state.process_number;
        let outcome =
            state.begin(process_number, Operation::Rename { from: from.to_path_buf(), to: to.to_path_buf() });
        let (old_dir, old_name) = self.parent_and_name(from)?;
        let (new_dir, new_name) = self.parent_and_name(to)?;
        let node = old_dir.get(old_name).ok_or(io::ErrorKind::NotFound)?;
        // If the new name exists, both must be files.
        match (&node, new_dir.get(new_name)) {
            (_, None) | (CrashNode::File(_), Some(CrashNode::File(_))) => {}
            (_, Some(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
        }
        if state.decide_if_applied(&outcome) {
            // This sabotage writes the replaced file's bytes over those of the new file.
            if state.keeps_old_bytes(to)
                && let CrashNode::File(inode) = &node
                && let Some(CrashNode::File(replaced)) = new_dir.get(new_name)
            {
                let bytes = replaced.content.lock().cache.clone();
                inode.content.lock().write(0, &bytes);
            }
            state.change_names(vec![
                EntryUpdate { dir: old_dir, name: old_name.to_owned(), node: None },
                EntryUpdate { dir: new_dir, name: new_name.to_owned(), node: Some(node) },
            ]);
        }
        to_io_result(outcome)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove(path, Operation::RemoveFile(path.to_path_buf()))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.remove(path, Operation::RemoveDir(path.to_path_buf()))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let process_number = state.process_number;
        let outcome = state.begin(process_number, Operation::SyncDirectory(path.to_path_buf()));
        let dir = self.dir(path)?;
        if state.sabotage == Some(Sabotage::NoDirectorySync) {
            return to_io_result(outcome);
        }
        if state.decide_if_applied(&outcome) {
            state.sync_names(&dir);
        }
        to_io_result(outcome)
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        if self.find(path).is_none() {
            self.create_file(path)?;
        }
        let mut state = self.state.lock();
        if !state.locked.insert(path.to_path_buf()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let process_number = state.process_number;
        let shared = Arc::clone(&self.state);
        let path = path.to_path_buf();
        Ok(FileLock::on_drop(move || {
            let mut state = shared.lock();
            if state.process_number == process_number {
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
    /// The number of the process that opened this handle.
    process_number: u64,
    /// The end of the written bytes.
    written: AtomicU64,
    /// A clone of the inode's `handles`, which counts this handle.
    handles: Arc<()>,
}

impl StorageFile for CrashFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.inode.content.lock().cache.len() as u64)
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.inode.content.lock();
        let rest = content.cache.get(position as usize..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn map(&self) -> io::Result<Region> {
        self.region(0..self.written())
    }

    fn id(&self) -> Option<FileId> {
        Some(FileId::in_memory(&self.inode, self.inode.content.lock().birth, self.process_number))
    }

    fn modified_ms(&self) -> io::Result<i64> {
        let content = self.inode.content.lock();
        Ok(if content.birth.is_some() { content.changes } else { 0 })
    }

    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        let file = Self {
            state: Arc::clone(&self.state),
            path: self.path.clone(),
            inode: Arc::clone(&self.inode),
            process_number: self.process_number,
            written: self.written().into(),
            handles: Arc::clone(&self.handles),
        };
        self.inode.content.lock().is_deleted.then(|| Box::new(file) as _)
    }
}

impl DeletedFile for CrashFile {
    fn shorten(&mut self, len: u64) -> io::Result<Option<u64>> {
        Ok(self.try_truncate(len)?.then_some(len))
    }
}

impl WritableFile for CrashFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let path = self.path.clone();
        let len = bytes.len() as u64;
        let outcome = state.begin(self.process_number, Operation::Write { path, position, len });
        let applied_len = match &outcome {
            Ok(()) => bytes.len(),
            Err(injected) if injected.may_apply => state.random.below(bytes.len() + 1),
            Err(_) => 0,
        };
        if applied_len > 0 {
            self.inode.content.lock().write(position as usize, &bytes[..applied_len]);
        }
        if outcome.is_ok() {
            self.written.fetch_max(position + len, Ordering::Release);
        }
        to_io_result(outcome)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process_number, Operation::SetLen { path: self.path.clone(), len });
        let mut content = self.inode.content.lock();
        if len < self.written() && content.shared_end > 0 {
            return Err(borrowed_bytes());
        }
        if state.decide_if_applied(&outcome) && !state.keeps_old_bytes(&self.path) {
            content.set_len(len as usize);
            self.written.fetch_min(len, Ordering::Release);
        }
        to_io_result(outcome)
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        // The inode and this handle hold one reference each, so any more mean another handle. Regions need no check:
        // they keep the bytes that they had, and never see the truncation.
        if Arc::strong_count(&self.handles) > 2 {
            return Ok(false);
        }
        self.inode.content.lock().shared_end = 0;
        self.set_len(len).map(|()| true)
    }

    fn set_written(&self, len: u64) {
        self.written.fetch_min(len, Ordering::Release);
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let outcome = state.begin(self.process_number, Operation::SyncData(self.path.clone()));
        if state.sabotage == Some(Sabotage::NoSync) {
            return to_io_result(outcome);
        }
        let is_applied = state.decide_if_applied(&outcome);
        let is_dead = outcome.as_ref().is_err_and(|injected| injected.is_dead);
        let mut content = self.inode.content.lock();
        if is_applied {
            content.sync();
        } else if !is_dead {
            // The sync has failed. It writes only some sectors, and yet marks all pages clean.
            let survival = Survival::choose(&mut state.random);
            content.sync_in_part(&mut state.random, survival);
        }
        to_io_result(outcome)
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        let mut content = self.inode.content.lock();
        if range.start > range.end || range.end > self.written().min(content.cache.len() as u64) {
            return Err(not_written());
        }
        content.shared_end = content.shared_end.max(range.end);
        Ok(Region::from_owner(content.cache.clone()).slice(range.start as usize..range.end as usize))
    }
}
