//! [`Overlay`], a storage that reads from a base storage and keeps every change in memory. A dry run of recovery or
//! compaction runs the real code on an overlay, and so changes no file.
//!
//! The overlay is a map from paths to *overrides*. A path that has no override, and no ancestor with one, is looked up
//! in the base storage. A file in the overlay refers to its *base file* for the bytes that it has not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::storage::{copy_pieces, not_regular, not_written, read_full_at};
use super::{Entry, EntryKind, FileChanged, FileId, FileLock, Region, Storage, StorageFile, WritableFile};
use crate::sys::cold::ColdCollect;
use crate::sys::machine::mapping::{Pattern, borrowed_bytes};

/// A storage that keeps all changes to a base storage in memory, for dry runs.
///
/// Clones share their content. Base files are only read and checked for locks, and must not change while the overlay
/// is in use. Symbolic links cannot be written through. Paths are not normalized, so two paths to one file become
/// separate files once either is changed.
///
/// Memory: about 300 bytes per file that is opened, created, renamed or removed, plus the bytes written. Truncating,
/// extending, renaming or copying a prefix stores no content. An append stores only the new bytes, but an overwrite
/// first copies the base content. A `Region` that includes written bytes is a copy, which is kept until the file
/// changes.
#[derive(Clone, Debug)]
pub struct Overlay {
    base: Arc<dyn Storage>,
    state: Arc<Mutex<OverlayState>>,
}

#[derive(Debug, Default)]
struct OverlayState {
    /// The paths for which the overlay answers instead of the base storage.
    nodes: BTreeMap<PathBuf, Override>,
    locked: BTreeSet<PathBuf>,
}

/// An entry that overrides the base storage.
#[derive(Debug)]
enum Override {
    /// A removed entry.
    Removed,
    /// A created or renamed directory. All its entries are in the overlay.
    Directory,
    /// A regular file that was created or opened.
    File(Arc<OverlayInode>),
    /// A renamed link, pipe, socket or device. Reads go through to this path in the base storage.
    PassThrough(PathBuf, EntryKind),
}

/// The result of a path lookup.
#[derive(Debug)]
enum PathKind {
    Missing,
    Directory,
    File(Arc<OverlayInode>),
    /// A link, pipe, socket or device. Reads go through to this path in the base storage.
    PassThrough(PathBuf, EntryKind),
}

/// A file, independent of its names.
#[derive(Debug)]
struct OverlayInode {
    /// The file in the base storage, if there is one.
    base: Option<BaseFile>,
    content: Mutex<OverlayContent>,
}

#[derive(Clone, Debug)]
struct BaseFile {
    path: PathBuf,
    /// The file's identity at the first lookup. It shows whether the file was replaced since.
    id: Option<FileId>,
}

/// A file's content has three parts: a prefix of the base file, then `new_bytes`, and then zeros up to `len`.
#[derive(Debug, Default)]
struct OverlayContent {
    /// The length of the prefix that is still read from the base file.
    base_len: u64,
    new_bytes: Vec<u8>,
    len: u64,
    /// The modification time, or `None` while it is still that of the base file.
    changed_ms: Option<i64>,
    /// The last region that had to be copied, with its range.
    last_copy: Option<(Range<u64>, Region)>,
}

impl OverlayInode {
    fn new(base: Option<BaseFile>, len: u64) -> Arc<Self> {
        let content = Mutex::new(OverlayContent { base_len: len, len, ..OverlayContent::default() });
        Arc::new(Self { base, content })
    }
}

impl OverlayContent {
    /// Records a change: drops the outdated copy, and sets the modification time.
    fn touch(&mut self) {
        self.last_copy = None;
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.changed_ms = Some(i64::try_from(since.as_millis()).unwrap_or(i64::MAX));
    }

    /// The content of the first `len` bytes. The file must be at least that long.
    fn prefix(&self, len: u64) -> Self {
        let base_len = self.base_len.min(len);
        let new_len = usize::try_from(len - base_len).unwrap_or(usize::MAX).min(self.new_bytes.len());
        Self { base_len, new_bytes: self.new_bytes[..new_len].to_vec(), len, ..Self::default() }
    }

    fn set_len(&mut self, len: u64) {
        self.touch();
        self.base_len = self.base_len.min(len);
        let new_len = usize::try_from(len - self.base_len).unwrap_or(usize::MAX);
        if new_len < self.new_bytes.len() {
            self.new_bytes.truncate(new_len);
            self.new_bytes.shrink_to_fit();
        }
        self.len = len;
    }
}

impl Overlay {
    /// Creates an overlay with no changes.
    pub fn new(base: Arc<dyn Storage>) -> Self {
        Self { base, state: Arc::default() }
    }

    /// Bytes of files that are held in memory.
    pub fn held_bytes(&self) -> u64 {
        let held = |node: &Override| match node {
            Override::File(inode) => inode.content.lock().new_bytes.capacity() as u64,
            _ => 0,
        };
        self.state.lock().nodes.values().map(held).sum()
    }

    /// Looks up a path, first among the overrides and then in the base storage. A regular file of the base storage gets
    /// an override on first use, so that all its handles share one inode.
    fn lookup(&self, state: &mut OverlayState, path: &Path) -> io::Result<PathKind> {
        match state.nodes.get(path) {
            Some(Override::Removed) => return Ok(PathKind::Missing),
            Some(Override::Directory) => return Ok(PathKind::Directory),
            Some(Override::File(inode)) => return Ok(PathKind::File(Arc::clone(inode))),
            Some(Override::PassThrough(base, kind)) => return Ok(PathKind::PassThrough(base.clone(), *kind)),
            None if state.hides(path) => return Ok(PathKind::Missing),
            None => {}
        }

        let resolved = match self.base.resolve(path) {
            Ok(resolved) => resolved,
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(PathKind::Missing);
            }
            Err(e) => return Err(e),
        };

        // A symbolic link resolves to something other than its own name in its parent.
        if let (Some(parent), Some(name)) = (path.parent(), path.file_name())
            && self.base.resolve(&parent.join("."))?.join(name) != resolved
        {
            return Ok(PathKind::PassThrough(path.to_path_buf(), EntryKind::Link));
        }

        match self.base.open(path) {
            Ok(file) => {
                let base = BaseFile { path: path.to_path_buf(), id: file.id() };
                let inode = OverlayInode::new(Some(base), file.size()?);
                state.nodes.insert(path.to_path_buf(), Override::File(Arc::clone(&inode)));
                Ok(PathKind::File(inode))
            }
            // Only a regular file can be opened. A path that can be listed instead is a directory, and `InvalidInput`
            // for any other path means a pipe, socket or device.
            Err(_) if self.base.list(path).is_ok() => Ok(PathKind::Directory),
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                Ok(PathKind::PassThrough(path.to_path_buf(), EntryKind::Other))
            }
            Err(e) => Err(e),
        }
    }

    /// Fails with `NotFound` if the path is not a directory.
    fn check_directory(&self, state: &OverlayState, path: &Path) -> io::Result<()> {
        match state.nodes.get(path) {
            Some(Override::Directory) => Ok(()),
            Some(_) => Err(io::ErrorKind::NotFound.into()),
            None if state.hides(path) => Err(io::ErrorKind::NotFound.into()),
            // With `.` appended, the path resolves only if it is a directory. That is cheaper than listing it.
            None => self.base.resolve(&path.join(".")).map(drop),
        }
    }

    fn check_parent(&self, state: &OverlayState, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), |parent| self.check_directory(state, parent))
    }

    /// Lists a directory: the entries of the base storage, with the overrides applied.
    fn list_entries(&self, state: &OverlayState, directory: &Path) -> io::Result<Vec<Entry>> {
        self.check_directory(state, directory)?;
        let mut entries = match state.nodes.get(directory) {
            // The overlay has created or renamed this directory, and so holds all its entries.
            Some(_) => Vec::new(),
            None => self.base.list(directory)?,
        };
        let children = state.children(directory);
        entries.retain(|entry| !children.contains_key(&*entry.name));
        entries.extend(children.into_iter().filter_map(|(name, node)| {
            let kind = match node {
                Override::Removed => return None,
                Override::Directory => EntryKind::Directory,
                Override::File(inode) => EntryKind::File { len: inode.content.lock().len },
                Override::PassThrough(_, kind) => *kind,
            };
            Some(Entry { name: name.to_owned(), kind })
        }));
        Ok(entries)
    }

    /// Adds every entry below `directory` to `found`. An entry's path there is `prefix`, followed by its path relative
    /// to `directory`.
    fn collect_descendants(
        &self,
        state: &mut OverlayState,
        directory: &Path,
        prefix: &Path,
        found: &mut Vec<(PathBuf, Override)>,
    ) -> io::Result<()> {
        for entry in self.list_entries(state, directory)? {
            let path = directory.join(&entry.name);
            let relative = prefix.join(&entry.name);
            match self.lookup(state, &path)? {
                PathKind::Missing => {}
                PathKind::Directory => {
                    found.push((relative.clone(), Override::Directory));
                    self.collect_descendants(state, &path, &relative, found)?;
                }
                PathKind::File(inode) => found.push((relative, Override::File(inode))),
                PathKind::PassThrough(base, kind) => {
                    found.push((relative, Override::PassThrough(base, kind)))
                }
            }
        }
        Ok(())
    }

    /// Opens a handle. It opens the base file too, if that still provides bytes or the modification time.
    fn handle(&self, inode: Arc<OverlayInode>) -> io::Result<OverlayFile> {
        let (len, needs_base) = {
            let content = inode.content.lock();
            (content.len, content.base_len > 0 || content.changed_ms.is_none())
        };
        let base = match &inode.base {
            Some(BaseFile { path, id }) if needs_base => {
                let file = self.base.open(path)?;
                if file.id() != *id {
                    return Err(FileChanged::error());
                }
                Some(file)
            }
            _ => None,
        };
        Ok(OverlayFile {
            inode,
            base,
            map: OnceLock::new(),
            lookup_map: OnceLock::new(),
            written: AtomicU64::new(len),
            is_shared: AtomicBool::new(false),
        })
    }

    fn create(&self, state: &mut OverlayState, path: &Path) -> io::Result<Arc<OverlayInode>> {
        self.create_with(state, path, None, OverlayContent::default())
    }

    /// Creates a file with this content, whose first bytes may come from `base`.
    fn create_with(
        &self,
        state: &mut OverlayState,
        path: &Path,
        base: Option<BaseFile>,
        mut content: OverlayContent,
    ) -> io::Result<Arc<OverlayInode>> {
        self.check_parent(state, path)?;
        let PathKind::Missing = self.lookup(state, path)? else {
            return Err(io::ErrorKind::AlreadyExists.into());
        };
        content.touch();
        let inode = Arc::new(OverlayInode { base, content: Mutex::new(content) });
        state.nodes.insert(path.to_path_buf(), Override::File(Arc::clone(&inode)));
        Ok(inode)
    }

    /// Whether a user of this overlay has locked the path, or another holder has locked its base file.
    fn has_lock_holder(&self, state: &OverlayState, path: &Path) -> io::Result<bool> {
        if state.locked.contains(path) {
            return Ok(true);
        }
        match state.nodes.get(path) {
            Some(Override::File(inode)) => {
                inode.base.as_ref().map_or(Ok(false), |base| self.base.is_locked(&base.path))
            }
            Some(_) => Ok(false),
            None if state.hides(path) => Ok(false),
            None => self.base.is_locked(path),
        }
    }
}

impl OverlayState {
    /// Whether an ancestor of the path has an override. The base storage's entries below that ancestor are then hidden.
    fn hides(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|above| self.nodes.contains_key(above))
    }

    /// The entries of a directory that the overlay overrides.
    fn children(&self, directory: &Path) -> BTreeMap<&OsStr, &Override> {
        let below = self.nodes.range(directory.to_path_buf()..);
        below
            .take_while(|(path, _)| path.starts_with(directory))
            .filter(|(path, _)| path.parent() == Some(directory))
            .filter_map(|(path, node)| Some((path.file_name()?, node)))
            .cold_collect()
    }

    /// Drops the overrides of everything inside a directory.
    fn remove_overrides_below(&mut self, directory: &Path) {
        self.nodes.retain(|path, _| path == directory || !path.starts_with(directory));
    }
}

impl Storage for Overlay {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        self.list_entries(&self.state.lock(), directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let base_path = {
            let state = self.state.lock();
            match state.nodes.get(path) {
                Some(Override::Removed) => return Err(io::ErrorKind::NotFound.into()),
                Some(Override::PassThrough(base, _)) => Some(base.clone()),
                Some(Override::Directory | Override::File(_)) => None,
                None if state.hides(path) => return Err(io::ErrorKind::NotFound.into()),
                None => Some(path.to_path_buf()),
            }
        };
        if let Some(base_path) = base_path {
            return self.base.resolve(&base_path);
        }
        // The path is a file or directory of the overlay. It is not a link itself, so only its parent needs resolving.
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => Ok(self.resolve(parent)?.join(name)),
            _ => Ok(path.to_path_buf()),
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        let kind = self.lookup(&mut self.state.lock(), path)?;
        match kind {
            PathKind::File(inode) => Ok(Box::new(self.handle(inode)?)),
            PathKind::PassThrough(base, _) => self.base.open(&base),
            PathKind::Directory => Err(not_regular()),
            PathKind::Missing => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.has_lock_holder(&self.state.lock(), path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        self.check_parent(&state, path)?;
        let PathKind::Missing = self.lookup(&mut state, path)? else {
            return Err(io::ErrorKind::AlreadyExists.into());
        };
        state.nodes.insert(path.to_path_buf(), Override::Directory);
        Ok(())
    }

    fn create_file(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let inode = self.create(&mut self.state.lock(), path)?;
        Ok(Arc::new(self.handle(inode)?))
    }

    /// Shares the base content without reading it.
    fn copy_start(&self, from: &Path, to: &Path, len: u64) -> io::Result<Arc<dyn WritableFile>> {
        let mut state = self.state.lock();
        match self.lookup(&mut state, from)? {
            PathKind::File(inode) => {
                let content = {
                    let content = inode.content.lock();
                    if content.len < len {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    content.prefix(len)
                };
                let copy = self.create_with(&mut state, to, inode.base.clone(), content)?;
                Ok(Arc::new(self.handle(copy)?))
            }
            PathKind::PassThrough(base, _) => {
                let from = self.base.open(&base)?;
                if from.size()? < len {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let copy = self.handle(self.create(&mut state, to)?)?;
                copy_pieces(&*from, &copy, len)?;
                Ok(Arc::new(copy))
            }
            PathKind::Directory => Err(not_regular()),
            PathKind::Missing => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn open_writable(&self, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
        let kind = self.lookup(&mut self.state.lock(), path)?;
        match kind {
            PathKind::File(inode) => Ok(Arc::new(self.handle(inode)?)),
            PathKind::PassThrough(..) | PathKind::Directory => Err(not_regular()),
            PathKind::Missing => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let state = &mut *self.state.lock();
        self.check_parent(state, to)?;
        let moved = self.lookup(state, from)?;
        let target = self.lookup(state, to)?;
        if from == to && !matches!(moved, PathKind::Missing) {
            return Ok(());
        }

        // Refuse what `rename(2)` refuses.
        match (&moved, &target) {
            (PathKind::Missing, _) => return Err(io::ErrorKind::NotFound.into()),
            (PathKind::Directory, _) if to.starts_with(from) => {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            (PathKind::Directory, PathKind::Directory) if !self.list_entries(state, to)?.is_empty() => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            (PathKind::Directory, PathKind::File(_) | PathKind::PassThrough(..)) => {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            (PathKind::File(_) | PathKind::PassThrough(..), PathKind::Directory) => {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            _ => {}
        }

        let mut descendants = Vec::new();
        let node = match moved {
            PathKind::File(inode) => Override::File(inode),
            PathKind::PassThrough(base, kind) => Override::PassThrough(base, kind),
            // `Missing` was refused above. The base storage still has a directory's entries under their old paths, so
            // each of them needs an override under its new path.
            PathKind::Directory | PathKind::Missing => {
                self.collect_descendants(state, from, Path::new(""), &mut descendants)?;
                state.remove_overrides_below(from);
                state.remove_overrides_below(to);
                Override::Directory
            }
        };
        state.nodes.insert(from.to_path_buf(), Override::Removed);
        state.nodes.insert(to.to_path_buf(), node);
        state.nodes.extend(descendants.into_iter().map(|(path, node)| (to.join(path), node)));
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        match self.lookup(&mut state, path)? {
            PathKind::Missing => Err(io::ErrorKind::NotFound.into()),
            PathKind::Directory => Err(io::ErrorKind::IsADirectory.into()),
            PathKind::File(_) | PathKind::PassThrough(..) => {
                state.nodes.insert(path.to_path_buf(), Override::Removed);
                Ok(())
            }
        }
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        match self.lookup(&mut state, path)? {
            PathKind::Missing => return Err(io::ErrorKind::NotFound.into()),
            PathKind::File(_) | PathKind::PassThrough(..) => return Err(io::ErrorKind::NotADirectory.into()),
            PathKind::Directory => {}
        }
        if !self.list_entries(&state, path)?.is_empty() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        state.remove_overrides_below(path);
        state.nodes.insert(path.to_path_buf(), Override::Removed);
        Ok(())
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.check_directory(&self.state.lock(), path)
    }

    /// Excludes only other users of this overlay. The base file's lock is checked but not taken.
    fn lock_file(&self, path: &Path) -> io::Result<FileLock> {
        let mut state = self.state.lock();
        match self.lookup(&mut state, path)? {
            PathKind::File(_) => {}
            PathKind::Missing => drop(self.create(&mut state, path)?),
            PathKind::Directory | PathKind::PassThrough(..) => return Err(not_regular()),
        }
        if self.has_lock_holder(&state, path)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.locked.insert(path.to_path_buf());
        let shared = Arc::clone(&self.state);
        let path = path.to_path_buf();
        Ok(FileLock::on_drop(move || _ = shared.lock().locked.remove(&path)))
    }
}

#[derive(Debug)]
struct OverlayFile {
    inode: Arc<OverlayInode>,
    /// The base file, if any of it is still needed.
    base: Option<Box<dyn StorageFile>>,
    /// The base file's mapping for scans, once it is needed.
    map: OnceLock<Region>,
    /// The base file's mapping for lookups, once it is needed.
    lookup_map: OnceLock<Region>,
    /// The end of the written bytes.
    written: AtomicU64,
    /// Whether a region was given out since the file was opened.
    is_shared: AtomicBool,
}

impl OverlayFile {
    /// The open base file. Fails with `UnexpectedEof` if this handle has none.
    fn base(&self) -> io::Result<&dyn StorageFile> {
        self.base.as_deref().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn read_base(&self, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let wanted = buffer.len();
        if wanted > 0 && read_full_at(self.base()?, position, buffer)? < wanted {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    /// Copies a range of the content into `buffer`. The range must be within the file.
    fn copy(&self, content: &OverlayContent, range: Range<u64>, buffer: &mut [u8]) -> io::Result<()> {
        let too_long = |_| io::Error::from(io::ErrorKind::FileTooLarge);
        // The index in `buffer` of a position in the file. A position outside the range gives the nearest end.
        let index_of = |position: u64| usize::try_from(position.clamp(range.start, range.end) - range.start);
        let base_end = index_of(content.base_len).map_err(too_long)?;
        let new_end = index_of(content.base_len + content.new_bytes.len() as u64).map_err(too_long)?;

        // Fill the buffer from the three parts of the content: the base file, the new bytes, and zeros.
        self.read_base(range.start, &mut buffer[..base_end])?;
        if new_end > base_end {
            let from = usize::try_from(range.start.saturating_sub(content.base_len)).map_err(too_long)?;
            let count = new_end - base_end;
            buffer[base_end..new_end].copy_from_slice(&content.new_bytes[from..from + count]);
        }
        buffer[new_end..].fill(0);
        Ok(())
    }

    /// The first `base_len` bytes of the base file, or more if it was mapped before a truncation.
    fn base_map(&self, base_len: u64, pattern: Pattern) -> io::Result<&Region> {
        let cached = match pattern {
            Pattern::Scan => &self.map,
            Pattern::Lookup => &self.lookup_map,
        };
        if let Some(map) = cached.get() {
            return Ok(map);
        }
        let map = match pattern {
            Pattern::Scan => self.base()?.map_prefix(base_len)?,
            Pattern::Lookup => self.base()?.map_for_lookups(base_len)?,
        };
        Ok(cached.get_or_init(|| map))
    }

    fn written_region(&self, range: Range<u64>, pattern: Pattern) -> io::Result<Region> {
        let mut content = self.inode.content.lock();
        if range.start > range.end || range.end > self.written() {
            return Err(not_written());
        }
        self.region_of(&mut content, range, pattern)
    }

    fn region_of(
        &self,
        content: &mut OverlayContent,
        range: Range<u64>,
        pattern: Pattern,
    ) -> io::Result<Region> {
        if range.is_empty() {
            return Ok(Region::from(Vec::new()));
        }
        if range.end > content.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let too_long = |_| io::Error::from(io::ErrorKind::FileTooLarge);
        let from = usize::try_from(range.start).map_err(too_long)?;
        let to = usize::try_from(range.end).map_err(too_long)?;
        // A range within the base file is borrowed from its mapping. Any other range is copied. The last copy is kept,
        // in case the same range is requested again.
        let bytes = if range.end <= content.base_len {
            let map = self.base_map(content.base_len, pattern)?;
            if map.len() < to {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            map.slice(from..to)
        } else if let Some((copied_range, bytes)) = &content.last_copy
            && *copied_range == range
        {
            bytes.clone()
        } else {
            let mut bytes = vec![0; to - from];
            self.copy(content, range.clone(), &mut bytes)?;
            let region = Region::from(bytes);
            content.last_copy = Some((range, region.clone()));
            region
        };
        self.is_shared.store(true, Ordering::Relaxed);
        Ok(bytes)
    }
}

impl StorageFile for OverlayFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.inode.content.lock().len)
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.inode.content.lock();
        let end = content.len.min(position.saturating_add(buffer.len() as u64));
        let Some(count) = end.checked_sub(position).and_then(|count| usize::try_from(count).ok()) else {
            return Ok(0);
        };
        self.copy(&content, position..end, &mut buffer[..count])?;
        Ok(count)
    }

    fn map(&self) -> io::Result<Region> {
        let content = &mut *self.inode.content.lock();
        self.region_of(content, 0..content.len, Pattern::Scan)
    }

    fn map_for_lookups(&self, len: u64) -> io::Result<Region> {
        let content = &mut *self.inode.content.lock();
        self.region_of(content, 0..content.len.min(len), Pattern::Lookup)
    }

    fn id(&self) -> Option<FileId> {
        let content = self.inode.content.lock();
        // The base file's identity describes this file's bytes only if all of them come from the base file.
        let base_id = match &self.base {
            Some(base) if content.len == content.base_len => base.id(),
            _ => None,
        };
        Some(FileId::in_overlay(&self.inode, base_id))
    }

    fn modified_ms(&self) -> io::Result<i64> {
        let changed_ms = self.inode.content.lock().changed_ms;
        match changed_ms {
            Some(ms) => Ok(ms),
            None => self.base()?.modified_ms(),
        }
    }
}

impl WritableFile for OverlayFile {
    fn write_at(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let too_long = |_| io::Error::from(io::ErrorKind::FileTooLarge);
        let mut content = self.inode.content.lock();
        // New bytes can only follow the prefix that is read from the base file. To overwrite a part of that prefix,
        // first copy all of it into memory.
        if position < content.base_len && !bytes.is_empty() {
            let mut all_bytes = vec![0; usize::try_from(content.base_len).map_err(too_long)?];
            self.read_base(0, &mut all_bytes)?;
            all_bytes.append(&mut content.new_bytes);
            content.new_bytes = all_bytes;
            content.base_len = 0;
        }
        let end = position.saturating_add(bytes.len() as u64);
        if !bytes.is_empty() {
            let from = usize::try_from(position - content.base_len).map_err(too_long)?;
            let to = usize::try_from(end - content.base_len).map_err(too_long)?;
            if content.new_bytes.len() < to {
                content.new_bytes.resize(to, 0);
            }
            content.new_bytes[from..to].copy_from_slice(bytes);
            content.len = content.len.max(end);
            content.touch();
        }
        self.written.fetch_max(end, Ordering::Release);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut content = self.inode.content.lock();
        // The regions of this storage would survive a truncation, but every storage must follow the same rule.
        if len < self.written() && self.is_shared.load(Ordering::Relaxed) {
            return Err(borrowed_bytes());
        }
        self.written.fetch_min(len, Ordering::Release);
        content.set_len(len);
        Ok(())
    }

    fn set_written(&self, len: u64) {
        self.written.fetch_min(len, Ordering::Release);
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_modified_ms(&self, ms: i64) -> io::Result<()> {
        self.inode.content.lock().changed_ms = Some(ms);
        Ok(())
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn region(&self, range: Range<u64>) -> io::Result<Region> {
        self.written_region(range, Pattern::Scan)
    }

    fn region_for_lookups(&self, range: Range<u64>) -> io::Result<Region> {
        self.written_region(range, Pattern::Lookup)
    }
}
