//! The simulated disk: a [`CrashStorage`] on which every call is a preemption point and may meet a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::{fmt, io};

use nix::errno::Errno;
use redrive::io::{
    DeletedFile, Entry, EntryKind, FileId, FileLock, Region, Storage, StorageFile, WritableFile,
};
use redrive::testing::{CrashFault, CrashStorage};

use crate::faults::{Call, Fault, FaultKind};
use crate::history::FileSystem;
use crate::rules::{Checked, Invariant};
use crate::scheduler::{lock, preempt};
use crate::trace;

const SECTOR_BYTES: usize = 512;

#[derive(Debug)]
pub(crate) struct Disk {
    /// Calls on this are not faulted, counted or preempted.
    pub(crate) storage: CrashStorage,
    file_system: FileSystem,
    state: Mutex<State>,
    watcher: OnceLock<Watcher>,
}

/// Runs on the calling thread, before and after each storage call.
struct Watcher(Box<dyn Fn(Call, Phase) + Send + Sync>);

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watcher")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The call has had no effect yet, and meets a fault that is armed now.
    Before,
    /// The disk has seen the call, but the caller has not yet seen its result.
    After,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the running process. Calls of earlier ones fail.
    process: u64,
    /// The fault to come, with the number of matching calls that it still lets pass.
    armed: Option<Fault>,
    /// The fault that has struck since the last [`Disk::arm`].
    struck: Option<FaultKind>,
    /// Whether the disk has ever been full. A crash in the same step replaces `struck`.
    was_full: bool,
    /// The changes that succeeded, other than of the lock file.
    changes: usize,
    /// The number of the last write.
    writes: u64,
    /// By path, the number of the last write to each file that has been written since its last sync.
    unsynced: BTreeMap<OsString, u64>,
    /// The highest number of a write whose file was synced afterwards.
    synced: u64,
    /// Each kind of sync that has failed in a directory, and has not succeeded there since.
    failed_syncs: Vec<(Call, PathBuf)>,
    /// The current paths of the open files, also of deleted ones.
    open_files: Vec<Weak<Mutex<PathBuf>>>,
    /// The directories that existed when the process started, which [`FileSystem::Overlay`] cannot rename.
    lower_layer: BTreeSet<PathBuf>,
    fingerprint: DefaultHasher,
    events: BTreeMap<&'static str, u64>,
}

/// One process's access to the disk.
#[derive(Clone, Debug)]
struct Mount {
    disk: Arc<Disk>,
    process: u64,
}

#[derive(Debug)]
struct File<F> {
    mount: Mount,
    path: Arc<Mutex<PathBuf>>,
    file: F,
}

impl Disk {
    pub(crate) fn new(seed: u64, file_system: FileSystem) -> Arc<Self> {
        let storage = CrashStorage::new(seed);
        if file_system == FileSystem::Local {
            storage.keep_birth_times();
        }
        Self::with_content(storage, file_system)
    }

    /// The disk of a process that starts on `storage`.
    pub(crate) fn with_content(storage: CrashStorage, file_system: FileSystem) -> Arc<Self> {
        let disk = Self { storage, file_system, state: Mutex::default(), watcher: OnceLock::new() };
        disk.note_lower_layer(&mut lock(&disk.state));
        Arc::new(disk)
    }

    pub(crate) fn watch(&self, watcher: impl Fn(Call, Phase) + Send + Sync + 'static) {
        self.watcher.set(Watcher(Box::new(watcher))).expect("the only watcher");
    }

    fn call_watcher(&self, call: Call, phase: Phase) {
        if let Some(Watcher(watcher)) = self.watcher.get() {
            watcher(call, phase);
        }
    }

    /// Returns the storage of the running process.
    pub(crate) fn mount(self: &Arc<Self>) -> Arc<dyn Storage> {
        Arc::new(Mount { disk: Arc::clone(self), process: lock(&self.state).process })
    }

    /// Ends the previous fault, including a full disk, and schedules the next one.
    pub(crate) fn arm(&self, fault: Option<Fault>) {
        let mut state = lock(&self.state);
        state.armed = fault;
        state.struck = None;
    }

    pub(crate) fn struck(&self) -> Option<FaultKind> {
        lock(&self.state).struck
    }

    pub(crate) fn was_full(&self) -> bool {
        lock(&self.state).was_full
    }

    /// Whether a failed sync has not yet been followed by a good one of its kind in its directory.
    pub(crate) fn awaits_good_sync(&self) -> bool {
        !lock(&self.state).failed_syncs.is_empty()
    }

    pub(crate) fn is_armed(&self) -> bool {
        lock(&self.state).armed.is_some()
    }

    /// The background work that has shown in the storage calls.
    pub(crate) fn events(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.state).events.clone()
    }

    pub(crate) fn process(&self) -> u64 {
        lock(&self.state).process
    }

    pub(crate) fn changes(&self) -> usize {
        lock(&self.state).changes
    }

    pub(crate) fn writes(&self) -> u64 {
        lock(&self.state).writes
    }

    /// Checks an acknowledgement without the cost of a crash. `writes` is the count from before its request.
    pub(crate) fn require_synced_after(&self, writes: u64) -> Checked {
        Invariant::Durability.require(lock(&self.state).synced > writes, || {
            "nothing was written and synced between a request and its acknowledgement".to_owned()
        })
    }

    /// A hash of every call so far.
    pub(crate) fn fingerprint(&self) -> u64 {
        lock(&self.state).fingerprint.finish()
    }

    /// Kills the process or cuts the power.
    pub(crate) fn crash(&self, kind: FaultKind, seed: u64) {
        trace(|| format!("  {kind:?}"));
        match kind {
            FaultKind::PowerLoss => self.storage.power_loss(seed),
            _ => self.storage.kill(),
        }
        let mut state = lock(&self.state);
        state.process += 1;
        state.armed = None;
        state.struck = Some(kind);
        state.open_files.clear();
        self.note_lower_layer(&mut state);
    }

    fn note_lower_layer(&self, state: &mut State) {
        if self.file_system == FileSystem::Overlay {
            let directories =
                self.walk(Path::new("/")).into_iter().filter(|(_, kind)| *kind == EntryKind::Directory);
            state.lower_layer = directories.map(|(path, _)| path).collect();
        }
    }

    /// Copies a directory as reads see it, without the files that are lost.
    pub(crate) fn copy(&self, from: &Path, to: &Path, lost: &[PathBuf]) {
        self.storage.create_dir(to).expect("a new directory");
        for entry in self.storage.list(from).expect("a directory") {
            let source = from.join(&entry.name);
            let target = to.join(&entry.name);
            match self.storage.content(&source) {
                _ if lost.contains(&source) => {}
                Some(bytes) => {
                    let file = self.storage.create_file(&target).expect("a new file");
                    file.write_at(0, &bytes).expect("a disk without faults");
                }
                None => self.copy(&source, &target, lost),
            }
        }
    }

    /// Returns everything under a directory.
    pub(crate) fn walk(&self, directory: &Path) -> Vec<(PathBuf, EntryKind)> {
        let mut found = Vec::new();
        for entry in self.storage.list(directory).unwrap_or_default() {
            let path = directory.join(&entry.name);
            if entry.kind == EntryKind::Directory {
                found.extend(self.walk(&path));
            }
            found.push((path, entry.kind));
        }
        found
    }
}

impl State {
    fn note_change(&mut self, call: Call, path: &Path) {
        self.changes += 1;
        if call == Call::Write {
            self.writes += 1;
            self.unsynced.insert(path.into(), self.writes);
        } else if call == Call::Sync
            && let Some(write) = self.unsynced.remove(path.as_os_str())
        {
            self.synced = self.synced.max(write);
        }
    }

    fn note_sync(&mut self, call: Call, path: &Path, has_failed: bool) {
        let directory = if call == Call::Sync { path.parent().expect("a file's directory") } else { path };
        self.failed_syncs.retain(|(failed, place)| *failed != call || place != directory);
        if has_failed {
            self.failed_syncs.push((call, directory.to_owned()));
        }
    }

    /// Returns the fault that this call meets.
    fn fault_for(&mut self, call: Call) -> Option<Fault> {
        let fault = self.armed.as_mut()?;
        if self.struck.is_some() {
            let repeats = fault.repeats > 0 && fault.kind.calls().contains(&call);
            fault.repeats -= u64::from(repeats);
            return repeats.then_some(*fault);
        }
        let is_matching = fault.call.map_or_else(|| fault.kind.calls().contains(&call), |only| only == call);
        if !is_matching {
            return None;
        }
        if fault.skip > 0 {
            fault.skip -= 1;
            return None;
        }
        self.struck = Some(fault.kind);
        self.was_full |= fault.kind == FaultKind::DiskFull;
        Some(*fault)
    }
}

/// Names the background work that a call belongs to.
fn event(call: Call, path: &Path) -> Option<&'static str> {
    let name = path.file_name()?.to_str()?;
    match call {
        Call::Rename if name.ends_with(".log.swap") => Some("compaction swaps"),
        Call::Rename if name.starts_with("redrive-checkpoint") => Some("index checkpoints"),
        Call::Rename if name.starts_with("redrive-recovery-checkpoint") => Some("recovery checkpoints"),
        Call::Write if name == "redrive-recovery-checkpoint" => Some("updates of recovery checkpoints"),
        Call::Write if name == "redrive-id-offsets" => Some("updates of id offsets"),
        Call::Rename if name.starts_with("redrive-table-checkpoint") => Some("table checkpoints"),
        Call::Rename if name.starts_with("redrive-offsets-checkpoint") => Some("offsets checkpoints"),
        Call::Rename
            if name.ends_with(".snapshot.tmp") && std::thread::current().name() == Some("redrive-flush") =>
        {
            Some("deferred snapshots")
        }
        Call::Remove if name.ends_with(".log.deleted") => Some("deleted segments"),
        Call::Create if name.ends_with(".log") && !name.ends_with("00000.log") => Some("rolls"),
        Call::Write if std::thread::current().name() == Some("redrive-journal") => Some("journal switches"),
        _ => None,
    }
}

impl Mount {
    fn call<T>(
        &self,
        call: Call,
        path: &Path,
        run: impl FnOnce(&CrashStorage) -> io::Result<T>,
    ) -> io::Result<T> {
        preempt(); // Seeds depend on this call's line and column: see `preemption::visit`.
        self.disk.call_watcher(call, Phase::Before);
        // No other thread runs until the call has had its effect.
        let mut state = lock(&self.disk.state);
        if state.process != self.process {
            // Not an error that the store retries.
            return Err(Errno::EIO.into());
        }
        (call, path).hash(&mut state.fingerprint);
        let fault = state.fault_for(call);
        drop(state);

        let result = match fault {
            Some(fault) => self.fail(fault, call, run),
            None => run(&self.disk.storage),
        };

        if result.is_ok() && call.is_change() && !path.ends_with(".lock") {
            let mut state = lock(&self.disk.state);
            state.note_change(call, path);
            if let Some(event) = event(call, path) {
                *state.events.entry(event).or_default() += 1;
            }
        }

        if call.is_sync() {
            lock(&self.disk.state).note_sync(call, path, fault.is_some());
        }

        if call.is_change() || fault.is_some() {
            trace(|| {
                let thread = std::thread::current();
                let error = result.as_ref().err().map(|error| format!(": {error}")).unwrap_or_default();
                let fault = fault.map(|fault| format!(" <- {:?}", fault.kind)).unwrap_or_default();
                format!("    [{}] {call:?} {}{error}{fault}", thread.name().unwrap_or("main"), path.display())
            });
        }
        self.disk.call_watcher(call, Phase::After);
        result
    }

    fn fault_for_long_write(&self) -> Option<Fault> {
        let mut state = lock(&self.disk.state);
        if state.process == self.process { state.fault_for(Call::LongWrite) } else { None }
    }

    /// Makes a call that `fault` strikes. A change may still take effect in part.
    fn fail<T>(
        &self,
        fault: Fault,
        call: Call,
        run: impl FnOnce(&CrashStorage) -> io::Result<T>,
    ) -> io::Result<T> {
        let storage = &self.disk.storage;
        // The storage knows what each fault leaves of a change.
        let effect = match fault.kind {
            FaultKind::TooManyFiles => return Err(Errno::EMFILE.into()),
            FaultKind::Io | FaultKind::FailedSync => CrashFault::Io,
            FaultKind::ShortWrite => CrashFault::ShortWrite,
            FaultKind::DiskFull => CrashFault::DiskFull,
            FaultKind::Kill | FaultKind::PowerLoss => CrashFault::Stop,
        };

        let mut result = Err(Errno::EIO.into());
        if call.is_change() {
            storage.set_fault(storage.operations(), effect);
            result = run(storage);
            storage.clear_fault();
        }
        if fault.kind.is_crash() {
            self.disk.crash(fault.kind, fault.seed);
        }
        result
    }

    /// Wraps a file that was just opened, so that its calls meet faults too.
    fn file<F>(&self, path: &Path, file: F) -> File<F> {
        let path = Arc::new(Mutex::new(path.to_owned()));
        if self.disk.file_system == FileSystem::Nfs {
            let open_files = &mut lock(&self.disk.state).open_files;
            open_files.retain(|open| open.strong_count() > 0);
            open_files.push(Arc::downgrade(&path));
        }
        File { mount: self.clone(), path, file }
    }

    fn open_paths(&self) -> Vec<Arc<Mutex<PathBuf>>> {
        lock(&self.disk.state).open_files.iter().filter_map(Weak::upgrade).collect()
    }
}

impl Storage for Mount {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.call(Call::List, directory, |storage| storage.list(directory))
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.call(Call::Resolve, path, |storage| storage.resolve(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        let file = self.call(Call::Open, path, |storage| storage.open(path))?;
        Ok(Box::new(self.file(path, file)))
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.call(Call::Open, path, |storage| storage.is_locked(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.call(Call::CreateDirectory, path, |storage| storage.create_dir(path))
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let file = self.call(Call::Create, path, |storage| storage.create_file(path))?;
        Ok(Arc::new(self.file(path, file)))
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let file = self.call(Call::Open, path, |storage| storage.open_writable(path))?;
        Ok(Arc::new(self.file(path, file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call(Call::Rename, from, |storage| {
            if lock(&self.disk.state).lower_layer.contains(from) {
                return Err(Errno::EXDEV.into());
            }
            storage.rename(from, to)
        })?;
        trace(|| format!("      to {}", to.display()));
        for open in self.open_paths() {
            let mut path = lock(&open);
            if let Ok(rest) = path.strip_prefix(from) {
                *path = to.iter().chain(rest).collect();
            }
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.call(Call::Remove, path, |storage| storage.remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.call(Call::Remove, path, |storage| {
            // An NFS client keeps a deleted file under another name while it is open.
            if self.open_paths().iter().any(|open| lock(open).starts_with(path)) {
                return Err(Errno::ENOTEMPTY.into());
            }
            storage.remove_dir(path)?;
            lock(&self.disk.state).lower_layer.remove(path);
            Ok(())
        })
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.call(Call::SyncDirectory, path, |storage| storage.sync_directory(path))
    }

    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        self.call(Call::Open, path, |storage| storage.lock_file(path))
    }
}

impl<F> File<F> {
    fn call<T>(&self, call: Call, run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let path = lock(&self.path).clone();
        self.mount.call(call, &path, |_| run())
    }
}

impl<F> StorageFile for File<F>
where
    F: std::ops::Deref<Target: StorageFile> + fmt::Debug + Send + Sync,
{
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.call(Call::Read, || self.file.read_at(position, buffer))
    }

    fn map(&self) -> io::Result<Region> {
        self.call(Call::Read, || self.file.map())
    }

    fn id(&self) -> Option<FileId> {
        self.file.id()
    }

    fn modified_ms(&self) -> io::Result<i64> {
        self.file.modified_ms()
    }

    fn reopen_deleted(&self) -> Option<Box<dyn DeletedFile>> {
        // Neither can prove that a file is unused.
        if matches!(self.mount.disk.file_system, FileSystem::Nfs | FileSystem::Overlay) {
            return None;
        }
        let file = self.file.reopen_deleted()?;
        Some(Box::new(File { mount: self.mount.clone(), path: Arc::clone(&self.path), file }))
    }
}

impl DeletedFile for File<Box<dyn DeletedFile>> {
    fn shorten(&mut self, len: u64) -> io::Result<Option<u64>> {
        let path = lock(&self.path).clone();
        let shortened = self.mount.call(Call::SetLen, &path, |_| self.file.shorten(len));
        let event = match shortened {
            Ok(Some(_)) => "steps of freeing",
            Ok(None) => "deleted files in use",
            Err(_) => "faults while freeing",
        };
        *lock(&self.mount.disk.state).events.entry(event).or_default() += 1;
        shortened
    }
}

impl File<Arc<dyn WritableFile>> {
    /// Cuts the power when all of a write but one sector is on disk. A random subset of sectors seldom leaves that.
    fn tear(&self, position: u64, bytes: &[u8], fault: Fault) -> io::Result<()> {
        let first_boundary = SECTOR_BYTES - position as usize % SECTOR_BYTES;
        let mut torn = bytes.to_vec();
        let mut sectors = torn[first_boundary..].chunks_mut(SECTOR_BYTES);
        let number = fault.seed as usize % sectors.len();
        let lost = sectors.nth(number).expect("a second sector");

        // The lost sector keeps its old bytes, or has zeros beyond the old end of the file.
        lost.fill(0);
        self.file.read_at(position + (first_boundary + number * SECTOR_BYTES) as u64, lost)?;
        self.file.write_at(position, &torn)?;
        self.file.sync_data()?;

        trace(|| format!("    a write at {position} of {} is torn", lock(&self.path).display()));
        self.mount.disk.crash(fault.kind, fault.seed);
        Err(Errno::EIO.into())
    }
}

/// Whether these bytes begin a recovery checkpoint in the format version that has idle producers.
fn has_idle_producers(checkpoint: &[u8]) -> bool {
    const VERSION_FIELD: Range<usize> = 4..8;
    const VERSION: u32 = 3;
    checkpoint.get(VERSION_FIELD) == Some(&VERSION.to_be_bytes())
}

impl WritableFile for File<Arc<dyn WritableFile>> {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > SECTOR_BYTES
            && let Some(fault) = self.mount.fault_for_long_write()
        {
            return self.tear(position, bytes, fault);
        }

        self.call(Call::Write, || {
            // Even a short write does not split a word, such as the tag in a manifest's witness. So an empty write takes the fault.
            if bytes.len() <= size_of::<u32>() {
                self.file.write_at(position, &[])?;
            }
            self.file.write_at(position, bytes)
        })?;
        if lock(&self.path).ends_with("redrive-recovery-checkpoint.tmp") && has_idle_producers(bytes) {
            *lock(&self.mount.disk.state).events.entry("checkpoints with idle producers").or_default() += 1;
        }
        trace(|| format!("      bytes {position}..{}", position + bytes.len() as u64));
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.call(Call::SetLen, || self.file.set_len(len))
    }

    fn try_truncate(&self, len: u64) -> io::Result<bool> {
        self.call(Call::SetLen, || {
            // A real file refuses while a socket holds the page at `len`, and while that page is unsynced. There are
            // no sockets here, so the length decides.
            let path = lock(&self.path).clone();
            let mut state = lock(&self.mount.disk.state);
            let is_refused = match len % 5 {
                1 => true,
                2 => state.unsynced.contains_key(path.as_os_str()),
                _ => false,
            };
            if is_refused {
                *state.events.entry("truncations refused for a socket").or_default() += 1;
                return Ok(false);
            }
            drop(state);
            self.file.try_truncate(len)
        })
    }

    fn set_written(&self, len: u64) {
        self.file.set_written(len);
    }

    fn sync_data(&self) -> io::Result<()> {
        self.call(Call::Sync, || self.file.sync_data())
    }

    fn written(&self) -> u64 {
        self.file.written()
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        self.call(Call::Read, || self.file.region(range))
    }
}
