//! The accessors of a segment's indexes, which load them as far as the caller needs.
//!
//! Appends and searches near the log end use only the last index entries. So opening a log loads only the end of the
//! active segment's indexes, and reads a few pages whatever the segment's size. The entries before that end are skipped
//! until a search needs them.
//!
//! In a large segment, the first few searches for an entry that is not loaded read single entries from the file. The
//! next such search loads the whole index.

use std::sync::atomic::Ordering;

use super::files::{load_offset_index, load_time_index, search_offset_index};
use super::index::live::{LiveOffsetIndex, LiveTimeIndex};
use super::index::{OffsetIndexEntry, TimeIndexEntry};
use super::segment::Segment;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::threshold::Threshold;

/// Only segments of at least this size have their index searched in the file. A smaller segment's index has a few
/// pages, and is loaded at once. The value in brackets is an alternative for tests.
const SEARCHED_SEGMENT_BYTES_MIN: Threshold<u64> = Threshold::new(8 << 20, &[0]);
/// The number of searches in the file before the index is loaded. Each search reads several pages one after another, so
/// many searches would cost more than one load.
const FILE_SEARCHES_MAX: u32 = 4;
/// The `prefix` argument that loads a whole index file.
const WHOLE_FILE: Option<usize> = None;

impl Segment {
    /// The segment's whole offset index.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be loaded.
    pub fn offset_index(&self) -> Result<&LiveOffsetIndex, Error> {
        let index = self.offset_index_end()?;
        if index.skipped() > 0 {
            let prefix = Some(index.skipped() * OffsetIndexEntry::BYTES);
            let start = load_offset_index(&*self.storage, &self.location(), self.written_size(), prefix)?;
            // `complete` fills in the skipped entries. The lock keeps two threads from mixing their entries.
            let _files = self.files.lock();
            index.complete(&start);
        }
        Ok(index)
    }

    /// The segment's whole time index.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be loaded.
    pub fn time_index(&self) -> Result<&LiveTimeIndex, Error> {
        let index = self.time_index_end()?;
        if index.skipped() > 0 {
            let prefix = Some(index.skipped() * TimeIndexEntry::BYTES);
            let start = load_time_index(&*self.storage, &self.location(), prefix)?;
            let _files = self.files.lock();
            index.complete(&start);
        }
        Ok(index)
    }

    /// The offset index entry from which a search for `target` starts.
    pub(super) fn index_entry(&self, target: Offset) -> Result<OffsetIndexEntry, Error> {
        let loaded = self.offset_index.get();
        if let Some(entry) = loaded.and_then(|index| index.lookup_in_end(target)) {
            return Ok(entry);
        }
        let is_large = self.written_size() >= SEARCHED_SEGMENT_BYTES_MIN.get();
        if is_large {
            let earlier_searches = self.file_searches.fetch_add(1, Ordering::Relaxed);
            if earlier_searches < FILE_SEARCHES_MAX {
                return search_offset_index(&*self.storage, &self.location(), self.written_size(), target);
            }
        }
        Ok(self.offset_index()?.lookup(target))
    }

    /// The segment's offset index, whose first entries may be [skipped](LiveOffsetIndex::skipped).
    pub(crate) fn offset_index_end(&self) -> Result<&LiveOffsetIndex, Error> {
        if let Some(index) = self.offset_index.get() {
            return Ok(index);
        }
        let index = load_offset_index(&*self.storage, &self.location(), self.size(), WHOLE_FILE)?;
        self.files.lock().mark_offset_entries_written(index.len());
        Ok(self.offset_index.get_or_init(|| index))
    }

    /// The segment's time index, whose first entries may be [skipped](LiveTimeIndex::skipped).
    pub(crate) fn time_index_end(&self) -> Result<&LiveTimeIndex, Error> {
        if let Some(index) = self.time_index.get() {
            return Ok(index);
        }
        let index = load_time_index(&*self.storage, &self.location(), WHOLE_FILE)?;
        self.files.lock().mark_time_entries_written(index.len());
        Ok(self.time_index.get_or_init(|| index))
    }
}
