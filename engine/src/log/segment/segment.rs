//! The state of a segment that threads share while one of them appends: the `.log` file, the indexes and the largest
//! timestamp.
//!
//! An append need not reach the file at once. It may be *coalesced* with others in the segment's write buffer. In a
//! store it may wait in the queue of the [journal](crate::log::journal).
//!
//! Other files of this directory add methods to [`Segment`] for searching, iterating, recovering and truncating.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::aborted::AbortedTransactions;
use super::append_ends::AppendEnds;
use super::buffer::WriteBuffer;
use super::checked_headers::CheckedHeaders;
use super::config::SegmentConfig;
use super::files::{IndexFiles, SegmentLocation, UnsyncedFile};
use super::index::live::{LiveOffsetIndex, LiveTimeIndex};
use super::index::{AbortedTransaction, IndexError, OffsetIndexEntry, TimeIndexEntry};
use super::{SegmentFileKind, SegmentFileState};
use crate::format::batch::cursor::BatchCursor;
use crate::format::batch::{FrameError, HEADER_LEN};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::journal::SegmentSink;
use crate::sys::io::storage::remove_if_there;
use crate::sys::io::{FileId, Region, Storage, StorageFile, WritableFile, without_errno};
use crate::sys::machine::mapping::prefetch_pages;
use crate::sys::machine::sync::{
    ArcSwapOption, AtomicBool, AtomicI64, AtomicU32, AtomicU64, Mutex, OnceLock, RwLock,
};

/// One segment of a partition, shared by its readers (Kafka's LogSegment). A
/// [`SegmentWriter`](super::writer::SegmentWriter) can append concurrently, and neither side waits for the other.
///
/// It holds one descriptor, and one mapping after the first read. A sealed segment loads its indexes on first use.
#[derive(Debug)]
pub struct Segment {
    pub(super) storage: Arc<dyn Storage>,
    base_offset: Offset,
    /// Changes when the files are renamed.
    location: RwLock<SegmentLocation>,
    /// The open `.log` file.
    pub(super) log: Arc<dyn WritableFile>,
    /// The size of the batches, and the appends that are not in the file yet.
    pub(super) buffer: WriteBuffer,
    /// The largest timestamp so far, and the last offset of the batch that has it.
    max_timestamp: AtomicI64,
    max_timestamp_offset: AtomicI64,
    /// The last result of `position_of_limit`: the relative offset in the upper 32 bits, and its byte position in the
    /// lower 32.
    pub(super) read_limit: AtomicU64,
    pub(super) append_ends: AppendEnds,
    pub(super) checked_headers: CheckedHeaders,
    /// The number of searches that have needed entries of the offset index that were not loaded.
    pub(super) file_searches: AtomicU32,
    /// The highest offset that a batch may have: the last offset appended, or the offset before the next segment.
    pub(super) offset_max: AtomicI64,
    pub(super) offset_index: OnceLock<LiveOffsetIndex>,
    pub(super) time_index: OnceLock<LiveTimeIndex>,
    /// An offset index rebuilt from the batches, after an entry of `offset_index` was found to be wrong.
    pub(super) rebuilt_index: OnceLock<LiveOffsetIndex>,
    /// The aborted transactions whose markers are in this segment. Empty until they are loaded.
    pub(super) transactions: ArcSwapOption<AbortedTransactions>,
    /// Whether a writer has begun to seal this segment, and appends have not resumed since.
    pub(super) is_sealing: AtomicBool,
    /// The index files. Searches do not take this lock once the indexes are loaded.
    pub(super) files: Mutex<IndexFiles>,
}

/// The value of `max_timestamp` while the largest timestamp must be taken from the time index.
const UNKNOWN_TIMESTAMP: i64 = i64::MIN;

/// The batch that a search in a segment found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchPosition {
    /// Byte position of its first byte.
    pub position: u64,
    /// Size in bytes of the whole batch.
    pub size: u64,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Offset of its last record.
    pub last_offset: Offset,
}

/// The result of a segment read.
#[derive(Clone, Debug)]
pub struct SegmentRead {
    /// Bytes starting at a batch boundary. They may be empty or end inside a batch.
    pub bytes: Region,
    /// Base offset of the first batch.
    pub offset: Offset,
    /// Byte position of the first batch.
    pub position: u64,
    /// Whether the first batch is incomplete because it exceeds the size limit.
    pub is_first_batch_incomplete: bool,
}

/// A timestamp and an offset that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampOffset {
    /// Unix time in ms.
    pub timestamp: i64,
    /// The offset.
    pub offset: Offset,
}

/// The reason why a segment has to be recovered before it is used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NeedsRecovery {
    /// Its offset index is missing.
    #[error("the offset index is missing")]
    NoOffsetIndex,
    /// Its transaction index has an entry of another segment, or ends in the middle of an entry.
    #[error("the transaction index does not match the segment: {0}")]
    TransactionIndex(IndexError),
    /// Its transaction index has lost entries.
    #[error("the transaction index has {found} entries, expected {expected}")]
    AbortsMissing {
        /// The number of entries.
        found: usize,
        /// The recorded number of entries.
        expected: usize,
    },
}

impl Segment {
    /// Creates the segment of [`SegmentWriter::create`](super::writer::SegmentWriter::create), with the file names of `state`.
    pub(super) fn create(
        storage: Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        state: SegmentFileState,
        config: &SegmentConfig,
    ) -> Result<Self, Error> {
        let location = SegmentLocation { directory: directory.to_path_buf(), base_offset, state };
        remove_files(&*storage, &location)?;
        let path = location.path(SegmentFileKind::Log);
        let log = storage.create_file(&path).map_err(Error::io("create", &path))?;
        if config.preallocate {
            // The file exists now, so after an error no log may continue in the segment before it.
            let extended = log.set_len(config.segment_bytes_max.into());
            extended.map_err(|error| Error::io("extend", &path)(without_errno(&error)))?;
        }
        log.reserve(config.segment_bytes_max.into());

        let size = 0;
        let segment = Self::new(storage, location, log, size);
        let index_bytes = config.index_bytes_max as usize;
        segment.set_indexes(
            LiveOffsetIndex::new(base_offset, index_bytes),
            LiveTimeIndex::new(base_offset, index_bytes),
        );
        segment.set_transactions([]);
        segment.set_max_timestamp(TimestampOffset { timestamp: -1, offset: base_offset });
        Ok(segment)
    }

    /// Opens an existing segment. Its indexes are loaded on first use.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for a file of 2 GiB or more.
    pub fn open(
        storage: Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        state: SegmentFileState,
    ) -> Result<Self, Error> {
        let location = SegmentLocation { directory: directory.to_path_buf(), base_offset, state };
        let path = location.path(SegmentFileKind::Log);
        let log = storage.open_writable(&path).map_err(Error::io("open", &path))?;
        let size = log.written();
        let segment = Self::new(storage, location, log, size);
        if size > i32::MAX as u64 {
            return Err(segment.corrupt(0, base_offset, Reason::SegmentTooLarge(size)));
        }
        Ok(segment)
    }

    pub(super) fn new(
        storage: Arc<dyn Storage>,
        location: SegmentLocation,
        log: Arc<dyn WritableFile>,
        size: u64,
    ) -> Self {
        Self {
            storage,
            base_offset: location.base_offset,
            location: RwLock::new(location),
            log,
            buffer: WriteBuffer::new(size),
            max_timestamp: AtomicI64::new(UNKNOWN_TIMESTAMP),
            max_timestamp_offset: AtomicI64::new(0),
            read_limit: AtomicU64::new(0),
            append_ends: AppendEnds::default(),
            checked_headers: CheckedHeaders::new(size),
            file_searches: AtomicU32::new(0),
            offset_max: AtomicI64::new(i64::MAX),
            offset_index: OnceLock::new(),
            time_index: OnceLock::new(),
            rebuilt_index: OnceLock::new(),
            transactions: ArcSwapOption::empty(),
            is_sealing: AtomicBool::new(false),
            files: Mutex::new(IndexFiles::new()),
        }
    }

    /// The smallest offset that the segment may hold.
    pub fn base_offset(&self) -> Offset {
        self.base_offset
    }

    /// Sets the highest offset that readers accept. An append raises it before its bytes become visible.
    pub(crate) fn set_offset_max(&self, offset: Offset) {
        self.offset_max.store(offset.0, Ordering::Release);
    }

    /// The current size of the batches in bytes. Coalesced appends are written first, so that all these bytes can be
    /// read.
    pub fn size(&self) -> u64 {
        // A failed write can be ignored here, because the next sync reports it.
        let _ = self.buffer.write_out(&*self.log);
        self.buffer.written()
    }

    /// Like [`size`](Self::size), but does no I/O. It includes the appends that still wait in memory, in the segment's
    /// write buffer or in the queue of the store's journal.
    pub(crate) fn appended_size(&self) -> u64 {
        self.buffer.appended()
    }

    /// Like [`size`](Self::size), but does no I/O. It excludes the appends that wait in a buffer or journal.
    pub(crate) fn written_size(&self) -> u64 {
        self.buffer.written()
    }

    /// Writes the coalesced appends. After one failure, every later call fails too.
    pub(crate) fn write_buffered(&self) -> Result<(), Error> {
        self.buffer.write_out(&*self.log).map_err(|e| self.io("write to", e))
    }

    /// The path of one of its files, which need not exist.
    pub fn path(&self, kind: SegmentFileKind) -> PathBuf {
        self.location().path(kind)
    }

    /// The modification time, as Unix time in ms.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn modified_ms(&self) -> Result<i64, Error> {
        self.log.modified_ms().map_err(|e| self.io("get the modification time of", e))
    }

    /// Sets the modification time.
    pub(crate) fn set_modified_ms(&self, ms: i64) -> Result<(), Error> {
        self.log.set_modified_ms(ms).map_err(|e| self.io("set the modification time of", e))
    }

    pub(super) fn location(&self) -> SegmentLocation {
        self.location.read().clone()
    }

    /// All its bytes, without copying.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn bytes(&self) -> Result<Region, Error> {
        self.log.region(0..self.size()).map_err(|e| self.io("map", e))
    }

    /// Its first `len` bytes, which must have been written. Unlike [`bytes`](Self::bytes), it never flushes a journal.
    pub(crate) fn first_bytes(&self, len: u64) -> Result<Region, Error> {
        self.log.region(0..len).map_err(|e| self.io("map", e))
    }

    /// Like [`first_bytes`](Self::first_bytes), without read-ahead.
    pub(crate) fn first_bytes_for_lookups(&self, len: u64) -> Result<Region, Error> {
        self.log.region_for_lookups(0..len).map_err(|e| self.io("map", e))
    }

    /// The bytes for a reader's search that begins at the index entry `start`.
    ///
    /// [`bytes`](Self::bytes) would flush the journal. But the batches that wait there are not durable yet, so a reader
    /// does not need them. If `start` is in the part that has been written, this returns only that part.
    pub(super) fn visible_bytes(&self, start: OffsetIndexEntry) -> Result<Region, Error> {
        let written = self.buffer.written();
        if self.buffer.is_journaled() && i64::from(start.position) < written.cast_signed() {
            self.log.region(0..written).map_err(|e| self.io("map", e))
        } else {
            self.bytes()
        }
    }

    /// The open `.log` file. It stays readable after the file has been renamed or deleted.
    pub(crate) fn file(&self) -> Arc<dyn StorageFile> {
        Arc::clone(&self.log) as Arc<dyn StorageFile>
    }

    /// Whether the path of the `.log` file names no file any more, or another one.
    pub(crate) fn is_unlinked(&self) -> bool {
        // Some file systems change a file's inode number when it is renamed, so only birth times are compared.
        let birth = |id: Option<FileId>| id?.content_id().map(|[_inode, birth]| birth);
        match self.storage.file_id(&self.path(SegmentFileKind::Log)) {
            Ok(id) => birth(id).zip(birth(self.log.id())).is_some_and(|(named, open)| named != open),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    pub(super) fn io(&self, operation: &'static str, source: std::io::Error) -> Error {
        Error::Io { operation, path: self.path(SegmentFileKind::Log), source }
    }

    pub(crate) fn corrupt(&self, position: u64, offset: Offset, reason: Reason) -> Error {
        super::reader::corrupt(self.path(SegmentFileKind::Log), position, offset, reason)
    }

    pub(super) fn frame_fault(&self, position: u64, fault: FrameError) -> Error {
        self.corrupt(position, self.base_offset, Reason::Frame(fault))
    }

    // ---- indexes ----

    pub(super) fn set_indexes(&self, offset_index: LiveOffsetIndex, time_index: LiveTimeIndex) {
        let _ = self.offset_index.set(offset_index);
        let _ = self.time_index.set(time_index);
    }

    /// Replaces the aborted transactions that readers see. The `.txnindex` file is not changed.
    pub(crate) fn set_transactions(&self, entries: impl IntoIterator<Item = AbortedTransaction>) {
        self.transactions.store(Some(Arc::new(AbortedTransactions::written(entries))));
    }

    /// The aborted transactions, which are loaded from the `.txnindex` file on first use.
    pub(super) fn transactions(&self) -> Result<Arc<AbortedTransactions>, Error> {
        if let Some(transactions) = self.transactions.load_full() {
            return Ok(transactions);
        }
        // The lock excludes renames and writes of the file.
        let _files = self.files.lock();
        if let Some(transactions) = self.transactions.load_full() {
            return Ok(transactions);
        }
        let path = self.path(SegmentFileKind::TransactionIndex);
        let stored = Arc::new(AbortedTransactions::stored(&*self.storage, &path, self.base_offset)?);
        self.transactions.store(Some(Arc::clone(&stored)));
        Ok(stored)
    }

    /// Whether a writer has begun to seal this segment. It may still be the last in its log's list of segments.
    pub(crate) fn is_sealing(&self) -> bool {
        self.is_sealing.load(Ordering::Acquire)
    }

    /// Undoes a seal, and loads the aborted transactions into memory, so that more can be appended.
    pub(super) fn allow_appends(&self) -> Result<(), Error> {
        self.is_sealing.store(false, Ordering::Release);
        let entries = self.transactions()?;
        if !entries.is_in_memory() {
            self.set_transactions(entries.iter_from(0));
        }
        Ok(())
    }

    /// Frees the aborted transactions in memory once the segment is sealed. Readers then use the file.
    pub(super) fn release_transactions_to_file(&self) -> Result<(), Error> {
        let entries = self.transactions()?;
        if entries.len() > 0 {
            let path = self.path(SegmentFileKind::TransactionIndex);
            let stored = AbortedTransactions::stored(&*self.storage, &path, self.base_offset)?;
            // If another program has changed the file, keep the entries in memory. The comparison goes one entry past
            // the end, so that it also detects a file with more entries.
            let is_file_equal = (0..=entries.len()).all(|number| stored.get(number) == entries.get(number));
            if is_file_equal {
                self.transactions.store(Some(Arc::new(stored)));
            }
        }
        Ok(())
    }

    /// The aborted transactions whose markers are in this segment, in the order of their markers.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Index`] for an entry of an unknown version.
    pub fn aborted_transactions(&self) -> Result<impl Iterator<Item = AbortedTransaction>, Error> {
        Ok(self.transactions()?.iter_from(0))
    }

    /// The aborted transactions whose markers are at or after `offset`. Cost: a binary search.
    ///
    /// # Errors
    /// Same as [`aborted_transactions`](Self::aborted_transactions).
    pub fn aborted_transactions_from(
        &self,
        offset: Offset,
    ) -> Result<impl Iterator<Item = AbortedTransaction>, Error> {
        let transactions = self.transactions()?;
        let first = transactions.first_from(offset);
        Ok(transactions.iter_from(first))
    }

    /// Adds to `found` the aborted transactions with a marker at or above `start`, and a first offset below `end`.
    /// Breaks if an entry shows that no later segment has such a transaction.
    pub(crate) fn collect_aborted(
        &self,
        start: Offset,
        end: Offset,
        found: &mut Vec<AbortedTransaction>,
    ) -> Result<ControlFlow<()>, Error> {
        Ok(self.transactions()?.collect(start, end, found))
    }

    /// The aborted transactions after the first `count`.
    pub(crate) fn aborted_after(
        &self,
        count: usize,
    ) -> Result<impl Iterator<Item = AbortedTransaction>, Error> {
        Ok(self.transactions()?.iter_from(count))
    }

    pub(crate) fn last_aborted(&self) -> Result<Option<AbortedTransaction>, Error> {
        // Every `read_committed` fetch asks this, so borrow the entries without raising their reference count.
        match &*self.transactions.load() {
            Some(transactions) => Ok(transactions.last()),
            None => Ok(self.transactions()?.last()),
        }
    }

    /// How many aborted transactions there are.
    pub(crate) fn transactions_count(&self) -> Result<usize, Error> {
        Ok(self.transactions()?.len())
    }

    /// Adds aborted transactions to those in memory. The `.txnindex` file is not changed.
    pub(super) fn push_transactions(&self, new: &[AbortedTransaction]) -> Result<(), Error> {
        self.transactions()?.extend(new);
        Ok(())
    }

    /// Checks whether the segment needs recovery, as a broker does at startup. `files` are those that it has, and `aborted` is
    /// the minimum number of entries in its transaction index.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Index`] for a transaction index of an unknown version, with which no broker starts.
    pub fn check(&self, files: &[SegmentFileKind], aborted: usize) -> Result<Option<NeedsRecovery>, Error> {
        if !files.contains(&SegmentFileKind::TransactionIndex) {
            self.set_transactions([]);
        }
        if !files.contains(&SegmentFileKind::OffsetIndex) {
            return Ok(Some(NeedsRecovery::NoOffsetIndex));
        }

        let transactions = self.transactions()?;
        if let Some(fault) = transactions.fault() {
            return Ok(Some(NeedsRecovery::TransactionIndex(fault)));
        }
        let found = transactions.len();
        Ok((found < aborted).then_some(NeedsRecovery::AbortsMissing { found, expected: aborted }))
    }

    /// The sizes in bytes of the offset index and the time index, without padding.
    pub(crate) fn index_sizes(&self) -> Result<[u64; 2], Error> {
        let offsets = self.offset_index_end()?.len();
        let times = self.time_index_end()?.len();
        Ok([(offsets * OffsetIndexEntry::BYTES) as u64, (times * TimeIndexEntry::BYTES) as u64])
    }

    // ---- timestamps ----

    pub(super) fn set_max_timestamp(&self, max: TimestampOffset) {
        // A reader loads the offset first, so the timestamp that it then loads belongs to the same batch or a later
        // batch.
        self.max_timestamp.store(max.timestamp, Ordering::Release);
        self.max_timestamp_offset.store(max.offset.0, Ordering::Release);
    }

    /// The largest timestamp so far (−1 for none), and the last offset of the first batch that has it. If nothing was
    /// appended since the segment was opened, both come from the time index.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn max_timestamp_so_far(&self) -> Result<TimestampOffset, Error> {
        let offset = Offset(self.max_timestamp_offset.load(Ordering::Acquire));
        match self.max_timestamp.load(Ordering::Acquire) {
            UNKNOWN_TIMESTAMP => {
                let TimeIndexEntry { timestamp, offset } = self.time_index_end()?.last_entry();
                Ok(TimestampOffset { timestamp, offset })
            }
            timestamp => Ok(TimestampOffset { timestamp, offset }),
        }
    }

    /// The timestamp that retention, compaction and timestamp searches use: the largest record timestamp, or the
    /// file's modification time if there is none.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn largest_timestamp(&self) -> Result<i64, Error> {
        let timestamp = self.max_timestamp_so_far()?.timestamp;
        if timestamp >= 0 { Ok(timestamp) } else { self.modified_ms() }
    }

    /// The largest timestamp of the first batch, which determines when the segment rolls. `None` for an empty
    /// segment.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`]
    pub fn first_batch_timestamp(&self) -> Result<Option<i64>, Error> {
        let bytes = self.bytes()?;
        // Only the header is needed, and a page fault would read far ahead.
        prefetch_pages(&bytes[..bytes.len().min(HEADER_LEN)]);
        let first = BatchCursor::new(&bytes, 0).next().map_err(|fault| self.frame_fault(0, fault))?;
        Ok(first.map(|first| first.frame.max_timestamp()))
    }

    // ---- writing, syncing, renaming and deleting the files ----

    /// Writes the index entries that are not in the files yet.
    pub(super) fn write_indexes(&self) -> Result<(), Error> {
        self.write_buffered()?;
        let offset_index = self.offset_index_end()?;
        let time_index = self.time_index_end()?;
        let mut files = self.files.lock();
        if files.is_detached {
            return Ok(());
        }
        // The thread that has written the markers may not have reached their entries yet.
        self.write_queued_aborts(&mut files);
        files.write(&*self.storage, &self.location(), offset_index, time_index)
    }

    /// Writes the transaction index entries whose markers have left the journal's queue. `files` are this segment's.
    pub(super) fn write_queued_aborts(&self, files: &mut IndexFiles) {
        if files.has_queued_transactions() {
            files.write_queued_transactions(&*self.storage, &self.location(), self.written_size());
        }
    }

    /// Syncs the batches but not the indexes. After a crash, recovery rebuilds the indexes above the recovery point.
    ///
    /// # Errors
    /// [`Error::Io`]. Treat everything written since the last successful sync as lost.
    pub fn sync(&self) -> Result<(), Error> {
        self.write_buffered().and_then(|()| self.sync_written())
    }

    /// Like [`sync`](Self::sync), but leaves coalesced appends in their buffer.
    pub(crate) fn sync_written(&self) -> Result<(), Error> {
        let synced = self.buffer.changes.sync_if_needed(|| self.log.sync_data());
        synced.map_err(|e| self.note_if_failed_sync(Error::sync(self.path(SegmentFileKind::Log))(e)))
    }

    /// Whether [`sync_written`](Self::sync_written) has nothing to do.
    pub(crate) fn is_synced(&self) -> bool {
        self.buffer.changes.are_synced()
    }

    /// Whether the batches and the index files are synced.
    pub(crate) fn is_flushed(&self) -> bool {
        self.is_synced() && self.files.lock().are_synced()
    }

    /// Starts writing dirty pages without waiting.
    pub(crate) fn start_writeback(&self) {
        if self.write_buffered().is_ok() {
            self.log.start_writeback();
        }
    }

    /// Syncs the batches and then the indexes, except for files that have not changed since their last sync. Concurrent
    /// appends are allowed, but may not be included.
    ///
    /// # Errors
    /// [`Error::Io`]. Treat everything written since the last successful sync as lost.
    pub fn flush(&self) -> Result<(), Error> {
        self.sync()?;
        // An index that was never loaded has no new entries.
        if self.offset_index.get().is_some() && self.time_index.get().is_some() {
            self.write_indexes()?;
        }
        let mut files = self.files.lock();
        if files.is_detached {
            return Ok(());
        }
        let unsynced = files.unsynced(&*self.storage, &self.location())?;
        drop(files);
        unsynced.iter().try_for_each(UnsyncedFile::sync).map_err(|error| self.note_if_failed_sync(error))
    }

    /// Renames the existing files to another state, such as `.deleted`, starting with the `.log` file. Readers are
    /// unaffected. Does nothing if a truncation has replaced this segment.
    ///
    /// # Errors
    /// [`Error::Io`]; some of the files may have their new names then.
    pub fn rename(&self, state: SegmentFileState) -> Result<(), Error> {
        // Hold the lock. Without it, a concurrent write of index entries could create files with the old names again.
        let files = self.files.lock();
        if files.is_detached {
            return Ok(());
        }
        let mut location = self.location.write();
        let renamed = SegmentLocation { state, ..location.clone() };
        for kind in FILES {
            let from = location.path(kind);
            let to = renamed.path(kind);
            match self.storage.rename(&from, &to) {
                Err(e) if e.kind() == std::io::ErrorKind::NotFound && kind != SegmentFileKind::Log => {}
                other => other.map_err(Error::io("rename", from))?,
            }
        }
        *location = renamed;
        Ok(())
    }

    /// Records that the partition directory was renamed.
    pub fn set_directory(&self, directory: &Path) {
        let mut location = self.location.write();
        location.directory = directory.to_path_buf();
    }

    /// Removes the files that exist. Any `Region` that a read has returned stays valid. Does nothing if a truncation
    /// has replaced this segment.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn delete(&self) -> Result<(), Error> {
        let location = self.location();
        let mut files = self.files.lock();
        if files.is_detached {
            return Ok(());
        }
        files.close();
        remove_files(&*self.storage, &location)
    }
}

/// The files of a segment. The `.log` file is first, because the indexes mean nothing without it.
pub(super) const FILES: [SegmentFileKind; 4] = [
    SegmentFileKind::Log,
    SegmentFileKind::OffsetIndex,
    SegmentFileKind::TimeIndex,
    SegmentFileKind::TransactionIndex,
];

fn remove_files(storage: &dyn Storage, location: &SegmentLocation) -> Result<(), Error> {
    for path in FILES.map(|kind| location.path(kind)) {
        remove_if_there(storage, &path).map_err(Error::io("remove", &path))?;
    }
    Ok(())
}

impl SegmentSink for Segment {
    fn write(&self, batches: &[u8]) -> Result<(), Error> {
        self.buffer.write(&*self.log, batches).map_err(|error| self.io("write to", error))?;
        // No thread flushes the journal while it holds this lock, so taking it here cannot deadlock.
        self.write_queued_aborts(&mut self.files.lock());
        Ok(())
    }
}
