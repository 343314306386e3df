//! Appends to the last segment of a log, decides when it must roll, and seals it.
//!
//! An append has three steps: check that the batches and their index entries fit, write the batches, and index them. So
//! an append that does not fit changes nothing.
//!
//! Sealing completes the indexes, and trims the preallocated space from the files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::SegmentFileState;
use super::config::SegmentConfig;
use super::files::PENDING_ENTRIES_MAX;
use super::index::live::{IndexRefusal, LiveOffsetIndex, LiveTimeIndex};
use super::index::{AbortedTransaction, OffsetIndexEntry, TimeIndexEntry, check_relative_offset};
use super::segment::{Segment, TimestampOffset};
use crate::format::batch::BatchFrame;
use crate::format::batch::cursor::Frame;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::journal::JournaledLog;
use crate::sys::io::Storage;
use crate::sys::machine::prefetch::prefetch_ahead;

/// Prefetch distance in a run of batches.
const PREFETCH_BYTES: usize = 1024;

/// How appended batches reach the segment's file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route<'a> {
    /// They are written at once.
    Direct,
    /// They may wait in memory until the next sync or read.
    Coalesced,
    /// They wait in the queue of the store's journal, which makes the appends of many logs durable with one sync. The
    /// journal's next flush writes them.
    Journal(&'a JournaledLog),
}

/// The batch metadata that a segment needs for an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchFacts {
    /// Size in bytes of the whole batch.
    pub size: u32,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Offset of its last record, as originally written.
    pub last_offset: Offset,
    /// Its largest record timestamp, ms, −1 = none.
    pub max_timestamp: i64,
}

impl BatchFacts {
    /// Reads the metadata from a batch header.
    #[inline]
    pub fn of(frame: &BatchFrame<'_>) -> Self {
        Self::of_frame(&Frame::Batch(*frame))
    }

    #[inline]
    fn of_frame(frame: &Frame<'_>) -> Self {
        Self {
            // A length field is an i32.
            size: frame.size() as u32,
            base_offset: frame.base_offset(),
            last_offset: frame.last_offset(),
            max_timestamp: frame.max_timestamp(),
        }
    }
}

/// The properties of an append that decide whether the segment rolls (RollParams).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incoming {
    /// Size in bytes of all batches.
    pub bytes: u64,
    /// Largest timestamp of all records, ms, −1 = none.
    pub max_timestamp: i64,
    /// Offset of the last record.
    pub last_offset: Offset,
}

/// The reason for rolling a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RollReason {
    /// The batches would make it larger than `segment.bytes`.
    Size,
    /// It is older than `segment.ms` minus its jitter.
    Time,
    /// The offset index is full.
    OffsetIndexFull,
    /// The time index is full.
    TimeIndexFull,
    /// The last offset is more than 2^31 − 1 above the base offset, or below it.
    OffsetOverflow,
}

/// The reason why batches were not appended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentAppendError {
    /// An offset is not within 2^31 − 1 above the base offset (LogSegmentOffsetOverflowException). Nothing was written.
    #[error(transparent)]
    OffsetOverflow(#[from] super::index::OffsetOutOfIndex),
    /// An index rejected an entry. A full index calls for a roll. Nothing was written.
    #[error(transparent)]
    Index(#[from] IndexRefusal),
    /// The segment would have more bytes than an index can point at. Nothing was written.
    #[error("segment size {0} would exceed the maximum of 2147483647 bytes")]
    TooLarge(u64),
    /// The [`BatchFacts`] do not match the bytes. Nothing was written.
    #[error("the batch metadata describes {described} bytes, but {given} bytes were given")]
    Facts {
        /// The total size according to the metadata.
        described: u64,
        /// Bytes that were given.
        given: u64,
    },
    /// Writing the batches or earlier index entries failed. Any partial write was truncated if possible, and the
    /// segment must be recovered.
    #[error(transparent)]
    Storage(#[from] Error),
}

/// The single writer of a segment (the append side of Kafka's LogSegment).
#[derive(Debug)]
pub struct SegmentWriter {
    pub(super) segment: Arc<Segment>,
    pub(super) config: SegmentConfig,
    /// The Unix time in ms from which the segment's age is measured if its first batch has no timestamp.
    pub(super) created_ms: i64,
    /// The max timestamp of the first batch, from which the segment's age is measured. `None` until it is first needed.
    pub(super) roll_reference: Option<i64>,
    /// Bytes since the batch of the last index entry, that batch included.
    pub(super) bytes_since_entry: u64,
    /// Index entries that are in memory only.
    pub(super) pending_entries: usize,
}

impl SegmentWriter {
    /// Creates an empty segment, removing any files with its names. Index files are created on first write.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create(
        storage: Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let segment = Segment::create(storage, directory, base_offset, SegmentFileState::Live, &config)?;
        Ok(Self::new(Arc::new(segment), config, now_ms))
    }

    /// Like [`create`](Self::create), with `.cleaned` file names for the cleaner's output.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn create_cleaned(
        storage: Arc<dyn Storage>,
        directory: &Path,
        base_offset: Offset,
        config: SegmentConfig,
    ) -> Result<Self, Error> {
        let segment = Segment::create(storage, directory, base_offset, SegmentFileState::Cleaned, &config)?;
        // The cleaner's output does not roll by age, so its creation time does not matter.
        let created_ms = 0;
        Ok(Self::new(Arc::new(segment), config, created_ms))
    }

    /// Resumes appending to an existing, valid segment, and preallocates its indexes again.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] if the last batches are unreadable; [`Error::Index`] if the last offset
    /// index entry does not match a batch, in which case the segment must be recovered.
    pub fn resume(segment: Arc<Segment>, config: SegmentConfig, now_ms: i64) -> Result<Self, Error> {
        let writer = Self::resume_trimmed(segment, config, now_ms)?;
        let segment = &writer.segment;
        let offset_capacity = segment.offset_index_end()?.capacity();
        let time_capacity = segment.time_index_end()?.capacity();
        segment.files.lock().grow(&*segment.storage, &segment.location(), offset_capacity, time_capacity)?;
        Ok(writer)
    }

    /// Like [`resume`](Self::resume), for a segment whose files are known to be durable. It changes none of them, so a
    /// segment that gets no append needs no sync. The index files grow with their entries.
    pub(crate) fn resume_synced(
        segment: Arc<Segment>,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Self, Error> {
        segment.buffer.changes.assume_found_synced();
        segment.files.lock().assume_found_synced();
        Self::resume_trimmed(segment, config, now_ms)
    }

    /// Resumes appending, and leaves the index files without padding.
    fn resume_trimmed(segment: Arc<Segment>, config: SegmentConfig, now_ms: i64) -> Result<Self, Error> {
        let writer = Self::resume_in_memory(segment, config, now_ms)?;
        let segment = &writer.segment;
        let offset_index = segment.offset_index_end()?;
        let time_index = segment.time_index_end()?;

        // Write buffered entries first, so that trimming the files can discard everything after them.
        let location = segment.location();
        let mut files = segment.files.lock();
        files.close_transactions();
        files.write(&*segment.storage, &location, offset_index, time_index)?;
        files.trim(&*segment.storage, &location)?;
        drop(files);
        Ok(writer)
    }

    /// Like [`resume`](Self::resume), but opens no index file. It is for a segment that has
    /// [kept its files](Segment::keep_files).
    pub(crate) fn resume_in_memory(
        segment: Arc<Segment>,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Self, Error> {
        let offset_index = segment.offset_index_end()?;
        let time_index = segment.time_index_end()?;
        let next_offset = segment.next_offset()?;

        let is_indexed_past_end = !offset_index.is_empty() && offset_index.last_offset() >= next_offset;
        if segment.is_index_wrong() || is_indexed_past_end {
            let path = segment.path(super::SegmentFileKind::OffsetIndex);
            return Err(Error::Index {
                path,
                reason: "an entry does not match any batch; recover the segment".to_owned(),
            });
        }

        let index_bytes = config.index_bytes_max as usize;
        offset_index.resize(index_bytes);
        time_index.resize(index_bytes);

        segment.log.reserve(config.segment_bytes_max.into());
        segment.set_offset_max(Offset(next_offset.0.saturating_sub(1)));
        segment.allow_appends()?;
        // The largest timestamp may so far be only in the time index. Store it in the segment, where appends update it.
        segment.set_max_timestamp(segment.max_timestamp_so_far()?);
        Ok(Self::new(segment, config, now_ms))
    }

    fn new(segment: Arc<Segment>, config: SegmentConfig, created_ms: i64) -> Self {
        Self { segment, config, created_ms, roll_reference: None, bytes_since_entry: 0, pending_entries: 0 }
    }

    /// The segment, to share with readers. [`truncate_to`](Self::truncate_to) replaces it.
    pub fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// The segment's settings.
    pub fn config(&self) -> &SegmentConfig {
        &self.config
    }

    /// Changes the settings. The index capacity is unchanged.
    pub fn set_config(&mut self, config: SegmentConfig) {
        self.config = config;
    }

    /// Size in bytes of the segment's batches.
    pub fn size(&self) -> u64 {
        self.segment.buffer.appended()
    }

    /// The smallest offset that the segment may hold.
    pub fn base_offset(&self) -> Offset {
        self.segment.base_offset()
    }

    fn offset_index(&self) -> Result<&LiveOffsetIndex, Error> {
        self.segment.offset_index_end()
    }

    fn time_index(&self) -> Result<&LiveTimeIndex, Error> {
        self.segment.time_index_end()
    }

    /// The segment's age in ms: from the first batch's largest timestamp to `max_timestamp`, or from its creation to
    /// `now_ms` if there is no such timestamp. It can be negative.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] from reading the first batch, which happens once.
    pub fn time_waited_for_roll(&mut self, now_ms: i64, max_timestamp: i64) -> Result<i64, Error> {
        if self.roll_reference.is_none() {
            self.roll_reference = self.segment.first_batch_timestamp()?;
        }
        Ok(match self.roll_reference {
            Some(reference) if reference >= 0 => max_timestamp.saturating_sub(reference),
            _ => now_ms.saturating_sub(self.created_ms),
        })
    }

    /// Returns the reason to roll before this append, if any. An empty append never causes a roll.
    ///
    /// # Errors
    /// Same as [`time_waited_for_roll`](Self::time_waited_for_roll).
    pub fn should_roll(&mut self, incoming: &Incoming, now_ms: i64) -> Result<Option<RollReason>, Error> {
        if incoming.bytes == 0 {
            return Ok(None);
        }
        let size = self.size();
        if size.saturating_add(incoming.bytes) > self.config.segment_bytes_max.into() {
            return Ok(Some(RollReason::Size));
        }
        let age_max_ms = self.config.segment_ms.saturating_sub(self.config.segment_jitter_ms);
        if size > 0 && self.time_waited_for_roll(now_ms, incoming.max_timestamp)? > age_max_ms {
            return Ok(Some(RollReason::Time));
        }
        if self.offset_index()?.is_full() {
            return Ok(Some(RollReason::OffsetIndexFull));
        }
        if self.time_index()?.is_full() {
            return Ok(Some(RollReason::TimeIndexFull));
        }
        let overflows = check_relative_offset(incoming.last_offset, self.base_offset()).is_err();
        Ok(overflows.then_some(RollReason::OffsetOverflow))
    }

    /// Appends complete batches with final offsets and epochs in one write, and returns their byte position. `facts`
    /// has one element per batch. Index entries follow Kafka 4.4's rule. Readers see the batches on return.
    ///
    /// Cost: one system call, plus one per 512 index entries. Only the indexes allocate, in blocks of doubling size.
    ///
    /// # Errors
    /// [`SegmentAppendError`]
    pub fn append(&mut self, bytes: &[u8], facts: &[BatchFacts]) -> Result<u64, SegmentAppendError> {
        self.append_through(Route::Direct, bytes, facts)
    }

    /// Like [`append`](Self::append), but the batches may reach the file later.
    pub(crate) fn append_through(
        &mut self,
        route: Route<'_>,
        bytes: &[u8],
        facts: &[BatchFacts],
    ) -> Result<u64, SegmentAppendError> {
        let position = self.size();
        self.check(position, bytes, facts)?;
        if bytes.is_empty() {
            return Ok(position);
        }

        // The entries must follow their batches into the files. For batches that wait in a journal, that would take a sync.
        let is_waiting_for_journal =
            || self.segment.buffer.is_journaled() && self.segment.written_size() < position;
        if self.pending_entries >= PENDING_ENTRIES_MAX.get() && !is_waiting_for_journal() {
            // Write the index entries first, because the append must not fail once its batches are in the log.
            self.segment.write_indexes()?;
            self.pending_entries = 0;
        }

        let segment = &self.segment;
        debug_assert!(!segment.is_sealing(), "an append to the sealed segment {}", self.base_offset());
        if let Some(last) = facts.last() {
            segment.set_offset_max(last.last_offset);
        }
        match (route, facts.last()) {
            (Route::Journal(journal), Some(last)) => {
                segment.buffer.queue(journal, Arc::clone(segment) as _, bytes, last.last_offset.next())
            }
            _ => {
                let may_buffer = matches!(route, Route::Coalesced);
                segment
                    .buffer
                    .append(&*segment.log, bytes, may_buffer)
                    .map_err(|e| segment.io("write to", e))?;
            }
        }

        if position == 0 {
            self.roll_reference = facts.first().map(|first| first.max_timestamp);
        }
        self.index(position, facts)?;
        if let Some(last) = facts.last() {
            // `check` has made sure that this offset is not below the base offset.
            let relative_end = last.last_offset.0.abs_diff(self.base_offset().0) + 1;
            self.segment.append_ends.push(relative_end, self.size());
        }
        Ok(position)
    }

    /// Like [`append`](Self::append), for as many batches as fit. Returns the bytes appended. `facts` is scratch
    /// space.
    ///
    /// # Errors
    /// [`SegmentAppendError`] if the first batch does not fit.
    pub(crate) fn append_some(
        &mut self,
        bytes: &[u8],
        facts: &mut Vec<BatchFacts>,
    ) -> Result<usize, SegmentAppendError> {
        facts.clear();
        let mut rest = bytes;
        while !rest.is_empty() {
            prefetch_ahead(rest, PREFETCH_BYTES);
            let batch = match BatchFrame::usual(rest) {
                Some(frame) => BatchFacts::of(&frame),
                None => {
                    let position = self.size() + (bytes.len() - rest.len()) as u64;
                    let checks_fields = true;
                    let frame = Frame::parse(rest, checks_fields);
                    BatchFacts::of_frame(&frame.map_err(|fault| self.segment.frame_fault(position, fault))?)
                }
            };
            facts.push(batch);
            rest = &rest[batch.size as usize..];
        }

        match self.append(bytes, facts) {
            Ok(_) => Ok(bytes.len()),
            Err(SegmentAppendError::Storage(error)) => Err(error.into()),
            Err(_) => {
                // Nothing was written. Append one at a time until a batch does not fit.
                let mut written = 0;
                for batch in facts.iter() {
                    let end = written + batch.size as usize;
                    match self.append(&bytes[written..end], std::slice::from_ref(batch)) {
                        Ok(_) => written = end,
                        Err(fault) if written == 0 => return Err(fault),
                        Err(SegmentAppendError::Storage(error)) => return Err(error.into()),
                        Err(_) => break,
                    }
                }
                Ok(written)
            }
        }
    }

    /// Splits the last element of `facts`, so that an append indexes its batches correctly. That element must describe
    /// a marker group whose batches each have `size` bytes and one offset, and all have the same timestamp.
    ///
    /// An append treats each element as one batch. So each batch that is to get an index entry needs an element of its
    /// own, and so does the first batch, which may set the largest timestamp. The batches between those share an
    /// element. For example, a group of 10 batches in which the sixth gets an entry is split into 1, 4, 1 and 4
    /// batches.
    pub(crate) fn split_marker_group(&self, facts: &mut Vec<BatchFacts>, size: u32) {
        let Some(group) = facts.pop() else { return };
        let interval = u64::from(self.config.index_interval_bytes);
        let mut bytes_since_entry = self.bytes_since_entry;
        let mut base_offset = group.base_offset;
        let mut batches_left = group.size / size;
        let mut is_first = true;

        while batches_left > 0 {
            // `count` is the number of batches in the next element. A batch gets an index entry if more than
            // `interval` bytes precede it since the last entry.
            let count = match interval.checked_sub(bytes_since_entry) {
                // All batches before the next one that gets an entry.
                Some(bytes_to_entry) if !is_first => {
                    (bytes_to_entry / u64::from(size) + 1).min(batches_left.into()) as u32
                }
                // The first batch, or one that gets an entry.
                _ => 1,
            };
            let last_offset = Offset(base_offset.0 + i64::from(count - 1));
            facts.push(BatchFacts { size: count * size, base_offset, last_offset, ..group });

            if bytes_since_entry > interval {
                bytes_since_entry = 0;
            }
            bytes_since_entry += u64::from(count * size);
            base_offset = last_offset.next();
            batches_left -= count;
            is_first = false;
        }
    }

    /// Checks that the batches can be appended at `position`, and that the indexes have space for their entries.
    fn check(&self, position: u64, bytes: &[u8], facts: &[BatchFacts]) -> Result<(), SegmentAppendError> {
        let given = bytes.len() as u64;
        let described = facts.iter().map(|batch| u64::from(batch.size)).sum();
        if given != described {
            return Err(SegmentAppendError::Facts { described, given });
        }
        if position + given > i32::MAX as u64 {
            return Err(SegmentAppendError::TooLarge(position + given));
        }

        // A small append usually gets no index entry, and then need not look at the indexes.
        let base_offset = self.base_offset();
        if let [batch] = facts
            && self.bytes_since_entry <= self.config.index_interval_bytes.into()
        {
            check_relative_offset(batch.base_offset, base_offset)?;
            return Ok(check_relative_offset(batch.last_offset, base_offset)?);
        }

        // Follow the steps of the `index` method, but change only copies of the counters.
        let offset_index = self.offset_index()?;
        let time_index = self.time_index()?;
        let mut offset_entries = offset_index.len();
        let mut time_entries = time_index.len();
        let mut last_indexed_offset = (offset_entries > 0).then(|| offset_index.last_offset());
        let mut last_indexed_timestamp = time_index.last_entry().timestamp;
        let mut bytes_since_entry = self.bytes_since_entry;
        let mut max_timestamp = self.max_timestamp()?.timestamp;

        for batch in facts {
            check_relative_offset(batch.base_offset, base_offset)?;
            check_relative_offset(batch.last_offset, base_offset)?;
            max_timestamp = max_timestamp.max(batch.max_timestamp);
            if bytes_since_entry > self.config.index_interval_bytes.into() {
                if offset_entries >= offset_index.capacity() {
                    return Err(IndexRefusal::Full { entries: offset_entries }.into());
                }
                // The last slot of the time index is reserved for the entry that sealing appends.
                if time_entries + 1 >= time_index.capacity() {
                    return Err(IndexRefusal::Full { entries: time_entries }.into());
                }
                if let Some(last) = last_indexed_offset
                    && batch.last_offset <= last
                {
                    return Err(IndexRefusal::OffsetBack { last, offset: batch.last_offset }.into());
                }
                last_indexed_offset = Some(batch.last_offset);
                offset_entries += 1;
                if max_timestamp > last_indexed_timestamp {
                    last_indexed_timestamp = max_timestamp;
                    time_entries += 1;
                }
                bytes_since_entry = 0;
            }
            bytes_since_entry += u64::from(batch.size);
        }
        Ok(())
    }

    /// Indexes the batches that were written at `position`.
    fn index(&mut self, mut position: u64, facts: &[BatchFacts]) -> Result<(), SegmentAppendError> {
        let mut max = self.max_timestamp()?;
        for batch in facts {
            if batch.max_timestamp > max.timestamp {
                max = TimestampOffset { timestamp: batch.max_timestamp, offset: batch.last_offset };
                self.segment.set_max_timestamp(max);
            }
            if self.bytes_since_entry > self.config.index_interval_bytes.into() {
                // Positions were checked to be below 2^31.
                let entry = OffsetIndexEntry { offset: batch.last_offset, position: position as i32 };
                self.offset_index()?.append(entry)?;
                self.time_index()?.append(TimeIndexEntry { timestamp: max.timestamp, offset: max.offset })?;
                self.bytes_since_entry = 0;
                self.pending_entries += 1;
            }
            position += u64::from(batch.size);
            self.bytes_since_entry += u64::from(batch.size);
        }
        debug_assert_eq!(position, self.size(), "the indexed batches are not the segment's last");
        Ok(())
    }

    fn max_timestamp(&self) -> Result<TimestampOffset, Error> {
        self.segment.max_timestamp_so_far()
    }

    /// Appends aborted transactions whose markers are in this segment to the transaction index, in one write. Readers
    /// see them even if the write fails. If the file cannot be opened, the write is deferred to the next flush.
    ///
    /// The file never has an entry before the `.log` file has its marker. If the markers wait in a store's journal, the
    /// flush that writes them also writes the entries.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Index`] if the marker offsets do not increase.
    pub fn append_aborted(&mut self, entries: &[AbortedTransaction]) -> Result<(), Error> {
        if entries.is_empty() {
            // Do not create the file.
            return Ok(());
        }

        let segment = &self.segment;
        let mut previous_marker = segment.last_aborted()?.map(|last| last.last_offset);
        for entry in entries {
            if let Some(previous) = previous_marker
                && previous >= entry.last_offset
            {
                return Err(Error::Index {
                    path: segment.path(super::SegmentFileKind::TransactionIndex),
                    reason: format!("a marker at {} cannot follow one at {previous}", entry.last_offset),
                });
            }
            previous_marker = Some(entry.last_offset);
        }

        let number = segment.transactions_count()?;
        segment.push_transactions(entries)?;
        let storage = &*segment.storage;
        let location = segment.location();
        if !segment.buffer.is_journaled() {
            segment.write_buffered()?;
            return segment.files.lock().append_transactions(storage, &location, number, entries);
        }

        // Writing the markers now would take a sync of the journal for each partition.
        let mut files = segment.files.lock();
        files.queue_transactions(storage, &location, number, entries, segment.appended_size())?;
        // Another thread may have flushed the journal since the markers were queued.
        segment.write_queued_aborts(&mut files);
        Ok(())
    }

    /// Replaces all entries of the transaction index.
    pub(crate) fn replace_aborted(&mut self, entries: Vec<AbortedTransaction>) -> Result<(), Error> {
        let segment = &self.segment;
        segment.files.lock().replace_transactions(&*segment.storage, &segment.location(), &entries)?;
        segment.set_transactions(entries);
        Ok(())
    }

    /// Syncs the batches and indexes.
    ///
    /// # Errors
    /// Same as [`Segment::flush`].
    pub fn flush(&mut self) -> Result<(), Error> {
        self.segment.flush()?;
        self.pending_entries = 0;
        Ok(())
    }

    /// Finishes the segment before a roll: appends the closing time index entry and trims the files. It does not
    /// sync.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn seal(self) -> Result<Arc<Segment>, Error> {
        self.seal_in_place()
    }

    /// The Unix time in ms from which the age of a segment without timestamps counts.
    pub(crate) fn created_ms(&self) -> i64 {
        self.created_ms
    }

    /// Allows appends again after [`seal_in_place`](Self::seal_in_place), whether or not that succeeded.
    pub(crate) fn unseal(&self) -> Result<(), Error> {
        self.segment.allow_appends()
    }

    /// Like [`seal`](Self::seal), but keeps the writer in case the next segment cannot be created.
    pub(crate) fn seal_in_place(&self) -> Result<Arc<Segment>, Error> {
        self.segment.is_sealing.store(true, Ordering::Release);
        seal(&self.segment).map(|()| Arc::clone(&self.segment))
    }

    /// [Seals](Self::seal) and flushes the segment.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn close(self) -> Result<Arc<Segment>, Error> {
        let segment = self.seal()?;
        segment.flush()?;
        Ok(segment)
    }
}

/// Completes the indexes and trims the files.
pub(super) fn seal(segment: &Segment) -> Result<(), Error> {
    append_closing_entry(segment)?;
    segment.write_indexes()?;
    segment.files.lock().trim(&*segment.storage, &segment.location())?;
    segment.trim_log()?;
    segment.release_transactions_to_file()
}

/// Appends the time index's closing entry with the segment's largest timestamp, even if the index is full.
pub(super) fn append_closing_entry(segment: &Segment) -> Result<(), Error> {
    let max = segment.max_timestamp_so_far()?;
    let entry = TimeIndexEntry { timestamp: max.timestamp, offset: max.offset };
    segment.time_index_end()?.append_closing(entry).map_err(|refusal| Error::Index {
        path: segment.path(super::SegmentFileKind::TimeIndex),
        reason: refusal.to_string(),
    })
}
