//! Truncation of the active segment.

use std::sync::Arc;

use super::files::Location;
use super::index::TimeIndexEntry;
use super::{Segment, SegmentFileKind, SegmentFileState, SegmentWriter, TimestampOffset};
use crate::batch::cursor::BatchCursor;
use crate::error::Error;
use crate::io::{WritableFile, remove_if_there};
use crate::types::Offset;

/// Which files a recovery writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebuildFiles {
    /// The indexes, and the batches where some of them are truncated.
    AsNeeded,
    /// All files, because after a failed sync even a successful one does not make the cached batches durable.
    All,
}

impl SegmentWriter {
    /// Removes every batch that ends at or after `offset`, with its index entries, and preallocates the indexes
    /// again. Returns the number of bytes removed. The truncation is durable on return.
    ///
    /// Existing readers are unaffected, because the retained bytes are copied to a new file, which costs time and
    /// disk space in proportion. [`segment`](Self::segment) returns the new segment afterwards.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch.
    pub fn truncate_to(&mut self, offset: Offset, now_ms: i64) -> Result<u64, Error> {
        let segment = &self.segment;
        let size = segment.size();
        let kept = segment.find(offset)?.map_or(size, |found| found.position);
        let index_bytes = self.config.index_bytes_max as usize;
        let offset_index = segment.offset_index()?.truncated(offset, index_bytes);
        let time_index = segment.time_index()?.truncated(offset, index_bytes);
        let transactions: Vec<_> =
            segment.aborted_transactions()?.take_while(|entry| entry.last_offset < offset).collect();
        let max_before = segment.max_timestamp_so_far()?;

        // The indexes first: shorter than they could be, they are still right if this ends half-way.
        let (storage, location) = (Arc::clone(&segment.storage), segment.location());
        {
            let mut files = segment.files.lock();
            files.keep(&*storage, &location, offset_index.len(), time_index.len())?;
            files.write(&*storage, &location, &offset_index, &time_index)?;
            // Readers may have mapped it.
            files.replace_transactions(&*storage, &location, &transactions)?;
            files.grow(&*storage, &location, offset_index.capacity(), time_index.capacity())?;
            for (path, file) in files.open_files(&*storage, &location)? {
                file.sync_data().map_err(Error::sync(path))?;
            }
            // A flush of the segment as it was must not write the entries again that have just been truncated.
            files.is_detached = true;
        }
        let log = truncate_log_file(segment, kept, RebuildFiles::AsNeeded)
            .inspect_err(|_| segment.files.lock().is_detached = false)?;
        let cut = Segment::new(storage, location, log, kept);
        cut.log.reserve(self.config.segment_bytes_max.into());
        cut.set_indexes(offset_index, time_index);
        cut.set_transactions(transactions);
        *cut.files.lock() = segment.files.lock().detach();
        cut.set_max_timestamp(if max_before.timestamp >= 0 { largest_of(&cut)? } else { max_before });
        self.segment = Arc::new(cut);
        self.bytes_since_entry = 0;
        self.pending_entries = 0;
        if kept == 0 {
            self.created_ms = now_ms;
            self.roll_reference = None;
        }
        Ok(size - kept)
    }
}

/// The largest timestamp by the last entry of the time index and the batches after it.
fn largest_of(segment: &Segment) -> Result<TimestampOffset, Error> {
    let TimeIndexEntry { timestamp, offset } = segment.time_index()?.last_entry();
    let mut largest = TimestampOffset { timestamp, offset };
    let bytes = segment.bytes()?;
    let position = segment.offset_index()?.lookup(offset).position;
    let mut cursor = BatchCursor::new(&bytes, u64::try_from(position).unwrap_or(0));
    while let Some(found) = segment.next_batch(&mut cursor)? {
        if found.frame.max_timestamp() > largest.timestamp {
            let offset = found.frame.last_offset();
            largest = TimestampOffset { timestamp: found.frame.max_timestamp(), offset };
        }
    }
    Ok(largest)
}

/// Durably replaces the `.log` file with a copy of its first `kept` bytes. Keeps the file if nothing is removed and
/// no rewrite is required.
pub(super) fn truncate_log_file(
    segment: &Segment,
    kept: u64,
    files: RebuildFiles,
) -> Result<Arc<dyn WritableFile>, Error> {
    let path = segment.path(SegmentFileKind::Log);
    let size = segment.log.size().map_err(Error::io("get the size of", &path))?;
    if kept == size && files == RebuildFiles::AsNeeded {
        return Ok(Arc::clone(&segment.log));
    }
    let location = segment.location();
    // Recovery removes a `.cleaned` file if this is interrupted.
    let copy_path =
        Location { state: SegmentFileState::Cleaned, ..location.clone() }.path(SegmentFileKind::Log);
    let storage = &*segment.storage;
    remove_if_there(storage, &copy_path).map_err(Error::io("remove", &copy_path))?;
    let copy = storage.copy_start(&path, &copy_path, kept).map_err(Error::io("copy the start of", &path))?;
    copy.sync_data().map_err(Error::sync(&copy_path))?;
    storage.rename(&copy_path, &path).map_err(Error::io("rename", &copy_path))?;
    storage.sync_directory(&location.directory).map_err(Error::sync(&location.directory))?;
    Ok(copy)
}

impl Segment {
    /// Removes unused preallocated space.
    pub(super) fn trim_log(&self) -> Result<(), Error> {
        let size = self.size();
        let len = self.log.size().map_err(|e| self.io("get the size of", e))?;
        if len > size {
            self.log.set_len(size).map_err(|e| self.io("truncate", e))?;
        }
        Ok(())
    }
}
