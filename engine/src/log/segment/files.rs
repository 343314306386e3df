//! Reads, writes and resizes a segment's index files.
//!
//! Readers use the indexes in memory. The files get new entries in groups, and at each flush. As in Kafka, the offset
//! and time index files of an active segment are preallocated with zeros. They are trimmed when the segment is sealed.
//!
//! A detached segment must no longer change the files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::aborted::AbortedTransactions;
use super::index::live::{LiveOffsetIndex, LiveTimeIndex};
use super::index::stored::{StoredIndex, count_while};
use super::index::{AbortedTransaction, OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry};
use super::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::storage::{remove_if_there, replace_file};
use crate::sys::io::{Changes, FileChanged, Storage, WritableFile};
use crate::sys::threshold::Threshold;

/// The maximum number of index entries that are buffered before they are written. The values in brackets are
/// alternatives for tests.
pub(super) const PENDING_ENTRIES_MAX: Threshold<usize> = Threshold::new(512, &[1, 3]);

/// The location of a segment's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SegmentLocation {
    pub(super) directory: PathBuf,
    pub(super) base_offset: Offset,
    pub(super) state: SegmentFileState,
}

impl SegmentLocation {
    pub(super) fn path(&self, kind: SegmentFileKind) -> PathBuf {
        let name = SegmentFileName { offset: self.base_offset, kind, state: self.state };
        self.directory.join(name.to_string())
    }
}

/// An index file that has changed. It can be synced without the lock on its [`IndexFiles`].
pub(super) struct UnsyncedFile {
    path: PathBuf,
    file: Arc<dyn WritableFile>,
    changes: Arc<Changes>,
}

impl UnsyncedFile {
    pub(super) fn sync(&self) -> Result<(), Error> {
        self.changes.sync(|| self.file.sync_data()).map_err(Error::sync(&self.path))
    }
}

/// The file of an offset or time index.
#[derive(Debug)]
struct IndexFile {
    kind: SegmentFileKind,
    entry_bytes: usize,
    file: Option<Arc<dyn WritableFile>>,
    /// Entries that are in the file.
    written: usize,
    /// Whether the file may have bytes from before a crash after those entries. Its first use removes them.
    has_stale_end: bool,
    /// The number of entries in a file that has not been opened yet, if it is known to have no other bytes.
    exact: Option<usize>,
    /// Counts the changes to the file, so that a sync of an unchanged file can be skipped.
    changes: Arc<Changes>,
}

/// A transaction index entry whose marker waits in the queue of a store's journal.
#[derive(Clone, Copy, Debug)]
struct QueuedEntry {
    /// The number, from 0, that it will have in the file.
    number: usize,
    entry: AbortedTransaction,
    /// The marker is in the `.log` file once that has this size.
    log_bytes: u64,
}

/// Transaction index entries that an error has kept from being written.
#[derive(Clone, Debug)]
struct DeferredEntries {
    /// The number, from 0, that the first of them will have in the file.
    first_number: usize,
    entries: Vec<AbortedTransaction>,
}

/// The index files of a segment, each opened when it is first written to.
#[derive(Debug)]
pub(super) struct IndexFiles {
    offset: IndexFile,
    time: IndexFile,
    transactions: Option<Arc<dyn WritableFile>>,
    transaction_changes: Arc<Changes>,
    deferred: Option<DeferredEntries>,
    /// These entries follow the deferred ones.
    queued: Vec<QueuedEntry>,
    /// Scratch space for encoding entries.
    buffer: Vec<u8>,
    /// Whether the files now belong to this segment's truncated replacement, and must not be touched.
    pub(super) is_detached: bool,
}

impl IndexFiles {
    pub(super) fn new() -> Self {
        let unknown = || Arc::new(Changes::unknown());
        let file = |kind, entry_bytes| IndexFile {
            kind,
            entry_bytes,
            file: None,
            written: 0,
            has_stale_end: false,
            exact: None,
            changes: unknown(),
        };
        Self {
            offset: file(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES),
            time: file(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES),
            transactions: None,
            transaction_changes: unknown(),
            deferred: None,
            queued: Vec::new(),
            buffer: Vec::new(),
            is_detached: false,
        }
    }

    /// Records that the files were durable when the segment was opened.
    pub(super) fn assume_found_synced(&self) {
        for changes in [&self.offset.changes, &self.time.changes, &self.transaction_changes] {
            changes.assume_found_synced();
        }
    }

    /// Marks this value as detached, and returns the open files, for the segment that replaces this one.
    pub(super) fn detach(&mut self) -> Self {
        let detached = Self { is_detached: true, ..Self::new() };
        Self { is_detached: false, ..std::mem::replace(self, detached) }
    }

    /// Records that the offset index file already has its first `count` entries, so that they are not written again.
    pub(super) fn mark_offset_entries_written(&mut self, count: usize) {
        self.offset.written = self.offset.written.max(count);
    }

    /// Records that the time index file already has its first `count` entries, so that they are not written again.
    pub(super) fn mark_time_entries_written(&mut self, count: usize) {
        self.time.written = self.time.written.max(count);
    }

    /// Records that the offset index file consists of `count` entries, so that it need not be opened until that changes.
    pub(super) fn mark_offset_index_exact(&mut self, count: usize) {
        self.mark_offset_entries_written(count);
        self.offset.exact = Some(count);
    }

    /// Like [`mark_offset_index_exact`](Self::mark_offset_index_exact), for the time index.
    pub(super) fn mark_time_index_exact(&mut self, count: usize) {
        self.mark_time_entries_written(count);
        self.time.exact = Some(count);
    }

    /// Records that the offset and time index files may have wrong bytes after the entries that are marked as written.
    pub(super) fn mark_ends_stale(&mut self) {
        self.offset.has_stale_end = true;
        self.time.has_stale_end = true;
    }

    /// Writes the entries that are not in the files yet. A missing file is created at its full, preallocated length.
    pub(super) fn write(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        offset_index: &LiveOffsetIndex,
        time_index: &LiveTimeIndex,
    ) -> Result<(), Error> {
        if let Some(DeferredEntries { first_number, entries }) = self.deferred.clone() {
            self.write_transactions(storage, location, first_number, &entries)?;
            storage.sync_directory(&location.directory).map_err(Error::sync(&location.directory))?;
            self.deferred = None;
        }

        self.buffer.clear();
        for entry in (self.time.written..time_index.len()).map_while(|number| time_index.get(number)) {
            // Encoding cannot fail: the index accepted the entry, so its relative offset fits.
            let _ = entry.encode(time_index.base_offset(), &mut self.buffer);
        }
        self.time.append(storage, location, &self.buffer, time_index.capacity())?;

        self.buffer.clear();
        // The offset index comes last, because a segment without that file is recovered at startup.
        for entry in (self.offset.written..offset_index.len()).map_while(|number| offset_index.get(number)) {
            let _ = entry.encode(offset_index.base_offset(), &mut self.buffer);
        }
        self.offset.append(storage, location, &self.buffer, offset_index.capacity())
    }

    /// Prepares for a rebuild: removes the offset index and empties the time index. The time index is never mapped, so
    /// it can be truncated in place.
    pub(super) fn reset(&mut self, storage: &dyn Storage, location: &SegmentLocation) -> Result<(), Error> {
        let path = location.path(SegmentFileKind::OffsetIndex);
        self.offset.file = None;
        self.offset.exact = None;
        self.offset.written = 0;
        self.time.written = 0;
        remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
        self.time.trim(storage, location)
    }

    /// Truncates both files after their last entry.
    pub(super) fn trim(&mut self, storage: &dyn Storage, location: &SegmentLocation) -> Result<(), Error> {
        self.offset.trim(storage, location)?;
        self.time.trim(storage, location)
    }

    /// Preallocates both files again, for the given numbers of entries.
    pub(super) fn grow(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        offset_capacity: usize,
        time_capacity: usize,
    ) -> Result<(), Error> {
        self.offset.resize(storage, location, offset_capacity)?;
        self.time.resize(storage, location, time_capacity)
    }

    /// Truncates the files to at most the given numbers of entries.
    pub(super) fn truncate(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        offset_entries: usize,
        time_entries: usize,
    ) -> Result<(), Error> {
        for (file, entries) in [(&mut self.offset, offset_entries), (&mut self.time, time_entries)] {
            file.written = file.written.min(entries);
            file.trim(storage, location)?;
        }
        Ok(())
    }

    /// Writes entries to the transaction index, starting at entry `number` (from 0). Opening the file truncates it at
    /// that entry, because any later bytes belong to no whole entry.
    pub(super) fn append_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        number: usize,
        entries: &[AbortedTransaction],
    ) -> Result<(), Error> {
        if let Some(deferred) = &mut self.deferred {
            // Earlier entries are still waiting, so these must wait too.
            deferred.entries.extend(entries);
            return Ok(());
        }
        match self.write_transactions(storage, location, number, entries) {
            // Deferring is safe, because the markers are in the log. After a crash before the next flush, recovery
            // rebuilds their entries.
            Err(error) if error.is_transient() => {
                self.deferred = Some(DeferredEntries { first_number: number, entries: entries.to_vec() });
            }
            result => result?,
        }
        Ok(())
    }

    /// Like [`append_transactions`](Self::append_transactions), for entries whose markers will be in the `.log` file only
    /// once that has `log_bytes`. They wait for [`write_queued_transactions`](Self::write_queued_transactions).
    pub(super) fn queue_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        number: usize,
        entries: &[AbortedTransaction],
        log_bytes: u64,
    ) -> Result<(), Error> {
        // Create the file now, because the caller is about to note that its name needs a sync.
        if self.queued.is_empty() {
            self.append_transactions(storage, location, number, &[])?;
        }
        let numbered = entries.iter().zip(number..);
        self.queued.extend(numbered.map(|(&entry, number)| QueuedEntry { number, entry, log_bytes }));
        Ok(())
    }

    /// Writes the queued entries whose markers are within the first `log_bytes` of the `.log` file.
    ///
    /// After an error they are deferred, so the next flush tries again and reports it. Until that succeeds, readers have
    /// the entries in memory, and recovery rebuilds them.
    pub(super) fn write_queued_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        log_bytes: u64,
    ) {
        let count = self.queued.partition_point(|queued| queued.log_bytes <= log_bytes);
        let Some(first_number) = self.queued[..count].first().map(|first| first.number) else { return };
        let entries = Vec::from_iter(self.queued.drain(..count).map(|queued| queued.entry));
        if let Err(error) = self.append_transactions(storage, location, first_number, &entries) {
            tracing::warn!(%error, "the next flush writes these aborted transactions");
            self.deferred = Some(DeferredEntries { first_number, entries });
        }
    }

    pub(super) fn has_queued_transactions(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Without `entries`, this only opens or creates the file.
    fn write_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        number: usize,
        entries: &[AbortedTransaction],
    ) -> Result<(), Error> {
        let path = || location.path(SegmentFileKind::TransactionIndex);
        let position = (number * AbortedTransaction::BYTES) as u64;
        let file = match &self.transactions {
            Some(file) => file,
            None => {
                let (file, _is_new) = open_or_create(storage, &path())?;
                if file.size().map_err(Error::io("get the size of", path()))? > position {
                    file.set_len(position).map_err(Error::io("truncate", path()))?;
                }
                self.transactions.insert(file)
            }
        };
        if entries.is_empty() {
            return Ok(());
        }

        self.buffer.clear();
        entries.iter().for_each(|entry| entry.encode(&mut self.buffer));
        let written = file.write_at(position, &self.buffer);
        self.transaction_changes.add();
        written.map_err(|e| Error::io("write to", path())(e))
    }

    /// Truncates the transaction index to `kept`, a prefix of its entries.
    pub(super) fn truncate_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        kept: Arc<AbortedTransactions>,
    ) -> Result<(), Error> {
        debug_assert!(self.queued.is_empty(), "a log with a journal is never truncated");
        let path = location.path(SegmentFileKind::TransactionIndex);
        let len = (kept.len() * AbortedTransaction::BYTES) as u64;

        // Prefer to truncate in place. That needs an open file with all the kept entries, and at least one of them,
        // because an index without entries is removed. `try_truncate` refuses if a reader has mapped the file.
        if let Some(file) = &self.transactions
            && (1..=file.written()).contains(&len)
            && self.deferred.is_none()
        {
            let is_truncated = file.try_truncate(len).map_err(Error::io("truncate", path))?;
            if is_truncated {
                self.transaction_changes.add();
                return Ok(());
            }
        }
        self.replace_transactions(storage, location, &kept.iter_from(0).collect::<Vec<_>>())
    }

    /// Atomically replaces the transaction index, because a partial file would look valid. Removes it if there are no
    /// entries.
    pub(super) fn replace_transactions(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        entries: &[AbortedTransaction],
    ) -> Result<(), Error> {
        let path = location.path(SegmentFileKind::TransactionIndex);
        self.transactions = None;
        if entries.is_empty() {
            remove_if_there(storage, &path).map_err(Error::io("remove", &path))?;
        } else {
            self.buffer.clear();
            entries.iter().for_each(|entry| entry.encode(&mut self.buffer));
            replace_file(storage, &path, &self.buffer).map_err(Error::replace(&path))?;
        }
        self.deferred = None;
        self.queued.clear();
        Ok(())
    }

    /// The existing index files that need a sync, in the order in which Kafka syncs them.
    pub(super) fn unsynced(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
    ) -> Result<Vec<UnsyncedFile>, Error> {
        let mut files = Vec::new();
        for (file, changes, kind) in [
            (&mut self.offset.file, &self.offset.changes, SegmentFileKind::OffsetIndex),
            (&mut self.time.file, &self.time.changes, SegmentFileKind::TimeIndex),
            (&mut self.transactions, &self.transaction_changes, SegmentFileKind::TransactionIndex),
        ] {
            if changes.are_synced() {
                continue;
            }
            let path = location.path(kind);
            if file.is_none() {
                *file = open_if_there(storage, &path)?;
            }
            match file {
                Some(file) => {
                    files.push(UnsyncedFile { path, file: Arc::clone(file), changes: Arc::clone(changes) })
                }
                // A file that does not exist has nothing to sync, and its creation counts as a change.
                None => changes.sync(|| Ok::<_, Error>(()))?,
            }
        }
        Ok(files)
    }

    /// Like [`unsynced`](Self::unsynced), but only the files that are open.
    pub(super) fn open_and_unsynced(&self, location: &SegmentLocation) -> Vec<UnsyncedFile> {
        let all = [
            (&self.offset.file, &self.offset.changes, SegmentFileKind::OffsetIndex),
            (&self.time.file, &self.time.changes, SegmentFileKind::TimeIndex),
            (&self.transactions, &self.transaction_changes, SegmentFileKind::TransactionIndex),
        ];
        let unsynced = all.into_iter().filter(|(_, changes, _)| !changes.are_synced());
        let open = unsynced.filter_map(|(file, changes, kind)| {
            Some(UnsyncedFile {
                path: location.path(kind),
                file: file.clone()?,
                changes: Arc::clone(changes),
            })
        });
        open.collect()
    }

    pub(super) fn are_synced(&self) -> bool {
        [&self.offset.changes, &self.time.changes, &self.transaction_changes]
            .iter()
            .all(|changes| changes.are_synced())
    }

    /// Closes the transaction index, before appends to a sealed segment resume. That segment's entries may have been
    /// corrected in memory only, and shortening the file would then keep the wrong ones. If the file is closed, a
    /// truncation writes it again from memory instead.
    pub(super) fn close_transactions(&mut self) {
        self.transactions = None;
    }

    /// Closes the files. They are opened again when they are needed.
    pub(super) fn close(&mut self) {
        self.offset.file = None;
        self.time.file = None;
        self.transactions = None;
    }
}

impl IndexFile {
    /// Writes whole entries after the entries that are in the file. A new file is first extended to `capacity` entries.
    fn append(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        entries: &[u8],
        capacity: usize,
    ) -> Result<(), Error> {
        if entries.is_empty() && self.exact == Some(self.written) {
            return Ok(());
        }
        self.exact = None;
        if self.has_stale_end {
            self.trim(storage, location)?;
        }

        let path = || location.path(self.kind);
        let file = match &self.file {
            Some(file) => file,
            None => {
                let (file, is_new) = open_or_create(storage, &path())?;
                if is_new {
                    let bytes = (capacity * self.entry_bytes) as u64;
                    let extended = file.set_len(bytes);
                    self.changes.add();
                    extended.map_err(Error::io("extend", path()))?;
                }
                self.file.insert(file)
            }
        };

        if entries.is_empty() {
            return Ok(());
        }
        let position = (self.written * self.entry_bytes) as u64;
        let written = file.write_at(position, entries);
        self.changes.add();
        written.map_err(Error::io("write to", path()))?;
        self.written += entries.len() / self.entry_bytes;
        Ok(())
    }

    /// Truncates the file after its entries.
    fn trim(&mut self, storage: &dyn Storage, location: &SegmentLocation) -> Result<(), Error> {
        let entries = self.written;
        self.resize(storage, location, entries)
    }

    /// Truncates the file after its entries, and then pads it with zeros if it has fewer than `capacity` entries.
    fn resize(
        &mut self,
        storage: &dyn Storage,
        location: &SegmentLocation,
        capacity: usize,
    ) -> Result<(), Error> {
        if capacity == self.written && self.exact == Some(self.written) {
            return Ok(());
        }
        self.exact = None;

        let path = || location.path(self.kind);
        let file = match &self.file {
            Some(file) => file,
            None => {
                let (file, is_new) = open_or_create(storage, &path())?;
                if is_new {
                    self.changes.add();
                }
                self.file.insert(file)
            }
        };

        let set_len = |operation, len| {
            let resized = file.set_len(len);
            self.changes.add();
            resized.map_err(Error::io(operation, path()))
        };

        let used = (self.written * self.entry_bytes) as u64;
        if file.size().map_err(Error::io("get the size of", path()))? != used {
            set_len("truncate", used)?;
        }
        let padded = (capacity * self.entry_bytes) as u64;
        if padded > used {
            set_len("extend", padded)?;
        }
        self.has_stale_end = false;
        Ok(())
    }
}

/// Returns the file, and whether it was created.
fn open_or_create(storage: &dyn Storage, path: &Path) -> Result<(Arc<dyn WritableFile>, bool), Error> {
    if let Some(file) = open_if_there(storage, path)? {
        return Ok((file, false));
    }
    Ok((storage.create_file(path).map_err(Error::io("create", path))?, true))
}

fn open_if_there(storage: &dyn Storage, path: &Path) -> Result<Option<Arc<dyn WritableFile>>, Error> {
    match storage.open_writable(path) {
        Ok(file) => Ok(Some(file)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io("open", path)(e)),
    }
}

/// The maximum size of an index file. Its entries point into a segment, which has at most 2 GiB.
const INDEX_BYTES_MAX: usize = 1 << 30;

/// Reads an index file, or at most its first `prefix` bytes.
fn read_index<const N: usize>(
    storage: &dyn Storage,
    path: &Path,
    prefix: Option<usize>,
) -> Result<StoredIndex, Error> {
    let read = match prefix {
        Some(len) => StoredIndex::read_prefix::<N>(storage, path, len.min(INDEX_BYTES_MAX)),
        None => StoredIndex::read::<N>(storage, path, INDEX_BYTES_MAX),
    };
    match read {
        Err(error) if is_gone(&error) => Ok(StoredIndex::default()),
        other => other.map_err(Error::io("read", path)),
    }
}

/// Whether the error says that an index file has been deleted or replaced. A running broker can do that while this
/// process has the segment open. The segment must then stay readable without its indexes.
fn is_gone(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::NotFound || FileChanged::caused(error)
}

/// Loads a segment's offset index, up to the first entry that is out of order. A missing file gives an empty index.
/// `log_bytes` is the size of the `.log` file. With a `prefix`, only that many bytes of the index are read.
pub(super) fn load_offset_index(
    storage: &dyn Storage,
    location: &SegmentLocation,
    log_bytes: u64,
    prefix: Option<usize>,
) -> Result<LiveOffsetIndex, Error> {
    let path = location.path(SegmentFileKind::OffsetIndex);
    let stored = read_index::<{ OffsetIndexEntry::BYTES }>(storage, &path, prefix)?;
    let index = LiveOffsetIndex::new(location.base_offset, stored.padded_len);
    OffsetIndex::new(location.base_offset, &stored.bytes)
        .entries_used(log_bytes)
        .for_each(|entry| index.push(entry));
    Ok(index)
}

/// Finds the entry from which a scan for `target` starts, by a binary search in the file. Like any index entry, the
/// result is only a hint, which the caller checks against its batch.
pub(super) fn search_offset_index(
    storage: &dyn Storage,
    location: &SegmentLocation,
    log_bytes: u64,
    target: Offset,
) -> Result<OffsetIndexEntry, Error> {
    let path = location.path(SegmentFileKind::OffsetIndex);
    let mut found = OffsetIndexEntry { offset: location.base_offset, position: 0 };
    let searched = storage.open(&path).and_then(|file| {
        let count = file.size()?.min(INDEX_BYTES_MAX as u64) as usize / OffsetIndexEntry::BYTES;
        // The search ends at the last entry that is valid and not above the target. Each entry that passes is later
        // than those that passed before, so `found` ends up with that last entry.
        count_while(&*file, count, |bytes: &[u8; OffsetIndexEntry::BYTES]| {
            let valid = OffsetIndex::new(location.base_offset, bytes).entries_used(log_bytes).next();
            match valid {
                Some(entry) if entry.offset <= target => {
                    found = entry;
                    true
                }
                _ => false,
            }
        })
    });
    match searched {
        Err(error) if !is_gone(&error) => Err(Error::io("read", path)(error)),
        _ => Ok(found),
    }
}

/// Loads a segment's time index, like [`load_offset_index`].
pub(super) fn load_time_index(
    storage: &dyn Storage,
    location: &SegmentLocation,
    prefix: Option<usize>,
) -> Result<LiveTimeIndex, Error> {
    let path = location.path(SegmentFileKind::TimeIndex);
    let stored = read_index::<{ TimeIndexEntry::BYTES }>(storage, &path, prefix)?;
    let index = LiveTimeIndex::new(location.base_offset, stored.padded_len);
    TimeIndex::new(location.base_offset, &stored.bytes).entries_used().for_each(|entry| index.push(entry));
    Ok(index)
}
