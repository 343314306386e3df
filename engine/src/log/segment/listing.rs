//! A view of a partition directory that stays as it was listed while a broker appends, rolls and compacts.
//!
//! The view holds no descriptors. It remembers each `.log` file's identity and checks it on every open. A segment that
//! was replaced is still found under its `.deleted` name for `file.delete.delay.ms`; after that, opening it fails with
//! [`FileChanged`].

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::name::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::sys::cold::ColdCollect;
use crate::sys::io::{
    Cache, DirectFile, Entry, EntryKind, FileChanged, FileId, Region, Storage, StorageFile, forward,
};

/// A read-only [`Storage`] that shows one directory as it was listed, and passes other paths through.
#[derive(Debug)]
pub(crate) struct Listing {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    /// Every entry of the directory, by name.
    entries: BTreeMap<OsString, EntryKind>,
    /// The `.log` and `.log.swap` files among those entries.
    logs: BTreeMap<OsString, ListedLog>,
}

/// A segment's `.log` or `.log.swap` file, as it was when the directory was listed.
#[derive(Debug)]
struct ListedLog {
    name: SegmentFileName,
    /// The file's identity, which survives renames and appends. `None` if the storage gave none.
    id: Option<FileId>,
    len: u64,
    /// Whether it has the highest base offset, so that a broker may append to it. The other segments are
    /// [sealed](crate::segment).
    is_active: bool,
}

/// A listed segment that has been opened.
struct FoundLog {
    /// The path that the file has now.
    path: PathBuf,
    file: Box<dyn StorageFile>,
}

impl Listing {
    /// Records the identity of each segment in `entries`, a listing of `directory`.
    ///
    /// Listing and identifying are not atomic. So if the directory `may_change`, this lists it again, and fails with
    /// [`FileChanged`] if anything but an append has happened.
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        directory: &Path,
        entries: &[Entry],
        may_change: bool,
    ) -> io::Result<Self> {
        let logs = identify_logs(&*storage, directory, entries)?;
        if may_change {
            check_unchanged(&*storage, directory, entries, &logs)?;
        }
        let entries = entries.iter().map(|entry| (entry.name.clone(), entry.kind)).cold_collect();
        Ok(Self { storage, directory: directory.to_path_buf(), entries, logs })
    }

    /// Whether a cleaner was renaming its output into place.
    pub(crate) fn has_swaps(&self) -> bool {
        self.entries.keys().any(|name| name.as_encoded_bytes().ends_with(b".swap"))
    }

    /// Hides the bytes of the active segment from `len` on.
    pub(crate) fn set_active_len(&mut self, len: u64) {
        for (name, log) in self.logs.iter_mut().filter(|(_, log)| log.is_active) {
            log.len = len;
            if let Some(EntryKind::File { len }) = self.entries.get_mut(name) {
                *len = log.len;
            }
        }
    }

    /// Parses the file name of `path`. Returns `None` unless it is a segment file in the listed directory.
    fn name(&self, path: &Path) -> Option<SegmentFileName> {
        let name = SegmentFileName::parse(path.file_name()?.to_str()?)?;
        (path.parent() == Some(&self.directory)).then_some(name)
    }

    fn log(&self, name: SegmentFileName) -> Option<&ListedLog> {
        self.logs.get(&OsString::from(name.to_string()))
    }

    fn kind(&self, path: &Path) -> io::Result<EntryKind> {
        path.file_name().and_then(|name| self.entries.get(name)).copied().ok_or(ErrorKind::NotFound.into())
    }

    /// Opens a listed segment under its current name, following it from `.swap` to `.log` to `.deleted`.
    fn find(&self, log: &ListedLog) -> io::Result<FoundLog> {
        let states = [SegmentFileState::Swap, SegmentFileState::Live, SegmentFileState::Deleted];
        for state in states.into_iter().skip_while(|state| *state != log.name.state) {
            let path = self.directory.join(SegmentFileName { state, ..log.name }.to_string());
            let file = match self.storage.open(&path) {
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                file => file?,
            };
            if file.id() != log.id {
                continue;
            }
            // Some ids are not unique: a later file may have reused them. With such an id, a sealed segment must also
            // have its listed length.
            let is_unique = log.id.as_ref().is_some_and(FileId::is_unique);
            if is_unique || log.is_active || file.size()? == log.len {
                return Ok(FoundLog { path, file });
            }
        }
        Err(FileChanged::error())
    }
}

/// Reads the identity and length of each `.log` and `.log.swap` file among `entries`.
fn identify_logs(
    storage: &dyn Storage,
    directory: &Path,
    entries: &[Entry],
) -> io::Result<BTreeMap<OsString, ListedLog>> {
    let log_name = |entry: &Entry| parse(entry).filter(|name| name.is_part_of_log());
    let active_offset = entries.iter().filter_map(log_name).map(|name| name.offset).max();

    let mut logs = BTreeMap::new();
    for entry in entries {
        let Some(name) = log_name(entry) else { continue };
        let path = directory.join(&entry.name);
        let len = match entry.kind {
            EntryKind::File { len } => len,
            // The listing has no length for a link. A file that cannot be opened is reported when it is read.
            _ => storage.open(&path).map_or(Ok(0), |file| file.size())?,
        };
        let id = storage.file_id(&path).unwrap_or(None);
        let is_active = Some(name.offset) == active_offset;
        logs.insert(entry.name.clone(), ListedLog { name, id, len, is_active });
    }
    Ok(logs)
}

/// Lists the directory again, and fails with [`FileChanged`] if its segment files differ from those in `entries`.
fn check_unchanged(
    storage: &dyn Storage,
    directory: &Path,
    entries: &[Entry],
    logs: &BTreeMap<OsString, ListedLog>,
) -> io::Result<()> {
    // A sealed segment may have been replaced between the first listing and the reading of its id. Its listed length
    // would then belong to another file. Most ids include the length, and so confirm it. Any other sealed segment must
    // have the same length in the second listing.
    let needs_len = |name: &OsStr| {
        let Some(log) = logs.get(name) else { return false };
        let is_confirmed_by_id = log.id.as_ref().and_then(FileId::len_then) == Some(log.len);
        !log.is_active && !is_confirmed_by_id
    };
    let again = storage.list_some_lengths(directory, &needs_len)?;

    // Fast path: an unchanged directory is usually listed in the same order.
    let is_same = |(first, second): (&Entry, &Entry)| {
        first.name == second.name && (first.kind == second.kind || !needs_len(&first.name))
    };
    if entries.len() == again.len() && entries.iter().zip(&again).all(is_same) {
        return Ok(());
    }

    // Slow path: compare maps of the segment files that are not `.deleted`. The key is the parsed name. The value is
    // the entry's kind, which includes its length, for the files that `needs_len` selects.
    let map_entry = |entry: &Entry| {
        let name = parse(entry).filter(|name| name.state != SegmentFileState::Deleted)?;
        let key = (name.offset, name.kind, name.state.suffix());
        let compared_kind = (name.is_part_of_log() && needs_len(&entry.name)).then_some(entry.kind);
        Some((key, compared_kind))
    };
    let to_map = |entries: &[Entry]| entries.iter().filter_map(map_entry).cold_collect::<BTreeMap<_, _>>();
    if to_map(entries) == to_map(&again) { Ok(()) } else { Err(FileChanged::error()) }
}

fn parse(entry: &Entry) -> Option<SegmentFileName> {
    SegmentFileName::parse(entry.name.to_str()?)
}

impl Storage for Listing {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        if directory != self.directory {
            return self.storage.list(directory);
        }
        Ok(self.entries.iter().map(|(name, kind)| Entry { name: name.clone(), kind: *kind }).collect())
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        match self.name(path) {
            Some(name) if self.kind(path)? != EntryKind::Link => {
                Ok(self.storage.resolve(&self.directory)?.join(name.to_string()))
            }
            _ => self.storage.resolve(path),
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        let Some(name) = self.name(path) else { return self.storage.open(path) };
        if let Some(log) = path.file_name().and_then(|name| self.logs.get(name)) {
            return Ok(Box::new(Prefix { file: self.find(log)?.file, len: log.len }));
        }

        // The file is an index or a snapshot, or is not part of the log. If it was listed and is gone, the directory
        // has changed. A link is an exception, because its target may have been missing all along.
        let kind = self.kind(path)?;
        let file = match self.storage.open(path) {
            Err(e) if e.kind() == ErrorKind::NotFound && kind != EntryKind::Link => {
                return Err(FileChanged::error());
            }
            file => file?,
        };

        // A broker renames the `.log` file before it replaces the indexes. So the index that was just opened belongs to
        // the listed segment only if that `.log` file still has its listed name.
        if name.kind != SegmentFileKind::Snapshot
            && let Some(log) = self.log(SegmentFileName { kind: SegmentFileKind::Log, ..name })
        {
            let log_path = self.find(log)?.path;
            if self.name(&log_path) != Some(log.name) {
                return Err(FileChanged::error());
            }
        }
        Ok(file)
    }

    fn is_locked(&self, path: &Path) -> io::Result<bool> {
        self.storage.is_locked(path)
    }

    fn open_direct(&self, path: &Path) -> io::Result<DirectFile> {
        let Some(log) = self.name(path).and_then(|name| self.log(name)) else {
            return self.storage.open_direct(path);
        };
        let path = self.find(log)?.path;
        let direct = self.storage.open_direct(&path);
        // A segment never returns to an earlier name. If it has this name before and after the open, the right file was
        // opened.
        if self.find(log)?.path == path { direct } else { Err(FileChanged::error()) }
    }
}

/// The first `len` bytes of a file.
#[derive(Debug)]
struct Prefix {
    file: Box<dyn StorageFile>,
    len: u64,
}

impl StorageFile for Prefix {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.size()?.min(self.len))
    }

    fn read_at(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let count = buffer.len().min(self.len.saturating_sub(position) as usize);
        self.file.read_at(position, &mut buffer[..count])
    }

    fn map(&self) -> io::Result<Region> {
        self.file.map_prefix(self.len)
    }

    fn map_for_lookups(&self, len: u64) -> io::Result<Region> {
        self.file.map_for_lookups(len.min(self.len))
    }

    fn data_end(&self) -> Option<u64> {
        self.file.data_end().map(|end| end.min(self.len))
    }

    forward! {
        to self.file;
        fn id(&self) -> Option<FileId>;
        fn cached(&self, len: u64, samples: usize) -> Cache;
        fn modified_ms(&self) -> io::Result<i64>;
    }
}
