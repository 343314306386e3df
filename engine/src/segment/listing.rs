//! A view of a partition directory that stays as it was listed while a broker appends, rolls and compacts.
//!
//! The view holds no descriptors. It remembers each `.log` file's identity and checks it on every open. A segment that was
//! replaced is still found under its `.deleted` name for `file.delete.delay.ms`; after that, opening it fails with
//! [`FileChanged`].

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::name::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::cold::ColdCollect;
use crate::io::{Cache, DirectFile, Entry, EntryKind, FileChanged, FileId, Region, Storage, StorageFile};

/// A read-only [`Storage`] that shows one directory as it was listed, and passes other paths through.
#[derive(Debug)]
pub(crate) struct Listing {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    entries: BTreeMap<OsString, EntryKind>,
    logs: BTreeMap<OsString, ListedLog>,
}

#[derive(Debug)]
struct ListedLog {
    name: SegmentFileName,
    id: Option<FileId>,
    len: u64,
    is_active: bool,
}

impl Listing {
    /// Records the identity of each segment in `entries`, a listing of `directory`.
    ///
    /// Listing and identifying are not atomic. So this lists the directory again, and fails with [`FileChanged`] if
    /// anything but an append has happened.
    pub(crate) fn new(storage: Arc<dyn Storage>, directory: &Path, entries: &[Entry]) -> io::Result<Self> {
        let listed = || {
            entries
                .iter()
                .filter_map(|entry| Some((entry, parse(entry).filter(|name| name.is_part_of_log())?)))
        };

        let active = listed().map(|(_, name)| name.offset).max();
        let mut logs = BTreeMap::new();
        for (entry, name) in listed() {
            let path = directory.join(&entry.name);
            // A file that cannot be opened is reported when it is read.
            let len = match entry.kind {
                EntryKind::File { len } => len,
                _ => storage.open(&path).map_or(Ok(0), |file| file.size())?,
            };
            let id = storage.file_id(&path).unwrap_or(None);
            let is_active = Some(name.offset) == active;
            logs.insert(entry.name.clone(), ListedLog { name, id, len, is_active });
        }

        // A sealed segment's listed length must belong to the file that was identified. Most file ids include the
        // length, and so confirm it. `needs_len` selects the other sealed segments, which must have the same length in
        // the second listing.
        let needs_len = |name: &OsStr| {
            logs.get(name).is_some_and(|log| {
                !log.is_active && log.id.as_ref().and_then(FileId::len_then) != Some(log.len)
            })
        };
        // An outline is the part of an entry that must be the same in both listings: its name, and its kind and length
        // if `needs_len` selects it. Files that are `.deleted` or do not belong to a segment have none.
        let outline = |entry: &Entry| {
            let name = parse(entry).filter(|name| name.state != SegmentFileState::Deleted)?;
            let kind = (name.is_part_of_log() && needs_len(&entry.name)).then_some(entry.kind);
            Some(((name.offset, name.kind, name.state.suffix()), kind))
        };
        let outlines =
            |entries: &[Entry]| entries.iter().filter_map(outline).cold_collect::<BTreeMap<_, _>>();

        let again = storage.list_some_lengths(directory, &needs_len)?;
        let is_same = |(one, other): (&Entry, &Entry)| {
            one.name == other.name && (one.kind == other.kind || !needs_len(&one.name))
        };
        // An unchanged directory is usually listed in the same order, which saves building the outlines.
        let is_unchanged = entries.len() == again.len() && entries.iter().zip(&again).all(is_same);
        if !is_unchanged && outlines(entries) != outlines(&again) {
            return Err(FileChanged::error());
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

    /// The name of a segment file in the listed directory.
    fn name(&self, path: &Path) -> Option<SegmentFileName> {
        SegmentFileName::parse(path.file_name()?.to_str()?).filter(|_| path.parent() == Some(&self.directory))
    }

    fn log(&self, name: SegmentFileName) -> Option<&ListedLog> {
        self.logs.get(&OsString::from(name.to_string()))
    }

    fn kind(&self, path: &Path) -> io::Result<EntryKind> {
        path.file_name().and_then(|name| self.entries.get(name)).copied().ok_or(ErrorKind::NotFound.into())
    }

    /// Opens a listed segment under its current name, following it from `.swap` to `.log` to `.deleted`.
    fn find(&self, log: &ListedLog) -> io::Result<(PathBuf, Box<dyn StorageFile>)> {
        let states = [SegmentFileState::Swap, SegmentFileState::Live, SegmentFileState::Deleted];
        for state in states.into_iter().skip_while(|state| *state != log.name.state) {
            let path = self.directory.join(SegmentFileName { state, ..log.name }.to_string());
            let file = match self.storage.open(&path) {
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                file => file?,
            };
            // The file is the listed one if it has the same id. But an id that is not unique may have been reused for a
            // later file. In that case a sealed segment must also have its listed length.
            let is_unique = log.id.as_ref().is_some_and(FileId::is_unique);
            if file.id() == log.id && (is_unique || log.is_active || file.size()? == log.len) {
                return Ok((path, file));
            }
        }
        Err(FileChanged::error())
    }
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
            return Ok(Box::new(Prefix { file: self.find(log)?.1, len: log.len }));
        }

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
            && self.name(&self.find(log)?.0) != Some(log.name)
        {
            return Err(FileChanged::error());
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
        let path = self.find(log)?.0;
        let direct = self.storage.open_direct(&path);
        // A segment never returns to an earlier name. If it has this name before and after the open, the right file was
        // opened.
        if self.find(log)?.0 == path { direct } else { Err(FileChanged::error()) }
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

    fn id(&self) -> Option<FileId> {
        self.file.id()
    }

    fn cached(&self, len: u64, samples: usize) -> Cache {
        self.file.cached(len, samples)
    }

    fn modified_ms(&self) -> io::Result<i64> {
        self.file.modified_ms()
    }
}
