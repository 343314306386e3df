//! Truncates the active segment while readers may still use it.
//!
//! A reader that has mapped the file would crash if the file shrank. A socket that still has
//! [sent bytes](crate::sys::machine::sending) would deliver wrong ones. So the file is truncated in place only if neither
//! holds it. Otherwise the retained bytes are copied to a new file, and they keep the old one.
//!
//! In both cases the writer continues with a new `Segment`, which takes over the index files. The readers keep the old
//! `Segment`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::SegmentFileKind;
use super::files::UnsyncedFile;
use super::index::TimeIndexEntry;
use super::segment::{Segment, TimestampOffset};
use super::writer::SegmentWriter;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::WritableFile;
use crate::sys::io::storage::remove_if_there;

/// Before a truncation copies a segment that readers hold, it waits for them: 1 ms for each 16 MiB. That is a small
/// fraction of the time that the copy would take.
const BYTES_PER_WAIT: u64 = 16 << 20;

/// The temporary name of a truncated copy. It ends in `.cleaned`, so that recovery removes it, as Kafka's does. It has
/// the highest possible offset instead of the segment's base offset, because a compaction pass may be writing a
/// `.cleaned` file with that base offset.
const COPY_NAME: &str = "09223372036854775807.log.cleaned";

/// Which files a recovery writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebuildFiles {
    /// The indexes, and the `.log` file only if it is truncated.
    AsNeeded,
    /// All files. This is for recovery after a failed sync. Even a later successful sync would not make the batches in
    /// the page cache durable, so they must be written again.
    All,
}

impl SegmentWriter {
    /// Removes every batch that ends at or after `offset`, with its index entries, and preallocates the indexes
    /// again. Returns the number of bytes removed. The truncation is durable on return.
    ///
    /// Existing readers are unaffected: if one holds the segment, the retained bytes are copied to a new file, which
    /// costs time and disk space in proportion. [`segment`](Self::segment) returns a new segment afterwards.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] for an unreadable batch.
    pub fn truncate_to(&mut self, offset: Offset, now_ms: i64) -> Result<u64, Error> {
        let removed = self.truncate_indexes(offset, now_ms)?;
        self.truncate_file()?;
        Ok(removed)
    }

    /// The first half of [`truncate_to`](Self::truncate_to): replaces the segment with one that ends before `offset`,
    /// and truncates the index files. The `.log` file keeps its length. Returns the number of bytes to be removed.
    pub(crate) fn truncate_indexes(&mut self, offset: Offset, now_ms: i64) -> Result<u64, Error> {
        let segment = &self.segment;
        segment.write_buffered()?;
        let size = segment.size();
        let kept = segment.position_of_truncation(offset)?;
        let storage = &*segment.storage;
        let location = segment.location();
        let log = if segment.file_size()? == kept {
            Arc::clone(&segment.log)
        } else {
            // Only the old handle knows of a sync that has failed when a file cache closed it.
            segment.sync_written()?;
            // Give the new segment a handle of its own. The storage can then tell whether readers still hold the old
            // segment's handle.
            storage.open_writable(&location.path(SegmentFileKind::Log)).map_err(|e| segment.io("open", e))?
        };
        let prefix = self.prefix(log, offset, kept)?;
        let offset_index = prefix.offset_index()?;
        let time_index = prefix.time_index()?;

        // Truncate the indexes before the log file. After a crash in between, they lack some entries, but have no wrong
        // ones.
        let mut files = segment.files.lock();
        files.truncate(storage, &location, offset_index.len(), time_index.len())?;
        files.write(storage, &location, offset_index, time_index)?;
        files.truncate_transactions(storage, &location, prefix.transactions()?)?;
        files.grow(storage, &location, offset_index.capacity(), time_index.capacity())?;
        let unsynced = files.unsynced(storage, &location)?;
        unsynced
            .iter()
            .try_for_each(UnsyncedFile::sync)
            .map_err(|error| segment.note_if_failed_sync(error))?;
        // Hand the index files over to the new segment.
        *prefix.files.lock() = files.detach();
        drop(files);

        self.segment = Arc::new(prefix);
        self.bytes_since_entry = 0;
        self.pending_entries = 0;
        if kept == 0 {
            // The segment is empty, so its age for time-based rolling starts again.
            self.created_ms = now_ms;
            self.roll_reference = None;
        }
        Ok(size - kept)
    }

    /// The second half of [`truncate_to`](Self::truncate_to): removes the bytes after the segment's batches. Drop all
    /// references to the old segment first. If one remains, this has to copy the file and replace the segment again.
    pub(crate) fn truncate_file(&mut self) -> Result<(), Error> {
        let segment = &self.segment;
        let kept = self.size();
        if segment.file_size()? == kept {
            return Ok(());
        }
        let is_truncated_in_place = segment.truncate_in_place(kept)?;
        if is_truncated_in_place {
            return Ok(());
        }

        let log = truncate_log_file(segment, kept, RebuildFiles::AsNeeded)?;
        // The first half has already truncated the indexes, so the copy keeps all their entries.
        let above_all_offsets = Offset(i64::MAX);
        let copy = self.prefix(log, above_all_offsets, kept)?;
        *copy.files.lock() = segment.files.lock().detach();
        self.segment = Arc::new(copy);
        Ok(())
    }

    /// A segment over the first `size` bytes of `log`, with the index entries below `offset`.
    fn prefix(&self, log: Arc<dyn WritableFile>, offset: Offset, size: u64) -> Result<Segment, Error> {
        let segment = &self.segment;
        let index_bytes = self.config.index_bytes_max as usize;
        assert!(size <= segment.size(), "a truncation to byte {size} extends the segment");
        log.reserve(self.config.segment_bytes_max.into());

        let mut prefix = Segment::new(Arc::clone(&segment.storage), segment.location(), log, size);
        prefix.checked_headers = segment.checked_headers.truncated(size);
        let offset_max = segment.offset_max.load(Ordering::Acquire);
        prefix.set_offset_max(Offset(offset_max.min(offset.0.saturating_sub(1))));
        prefix.set_indexes(
            segment.offset_index()?.truncated(offset, index_bytes),
            segment.time_index()?.truncated(offset, index_bytes),
        );
        prefix.transactions.store(Some(Arc::new(segment.transactions()?.truncated(offset))));

        let max = segment.max_timestamp_so_far()?;
        // Keep the largest timestamp, unless the batch that has it is removed.
        prefix.set_max_timestamp(if max.timestamp < 0 || max.offset < offset {
            max
        } else {
            find_largest_timestamp(&prefix)?
        });
        Ok(prefix)
    }
}

/// Finds a segment's largest timestamp, from the last entry of its time index and the batches after that entry.
fn find_largest_timestamp(segment: &Segment) -> Result<TimestampOffset, Error> {
    let TimeIndexEntry { timestamp, offset } = segment.time_index()?.last_entry();
    let mut largest = TimestampOffset { timestamp, offset };
    let bytes = segment.bytes()?;
    // Each offset index entry comes with a time index entry, unless the largest timestamp is unchanged. So the time
    // index covers all batches up to the last offset entry, and the scan can start there. With an empty time index,
    // scan the whole segment.
    let index = segment.offset_index()?;
    let is_time_index_empty = timestamp < 0;
    let entry = index.lookup(if is_time_index_empty { offset } else { index.last_offset() });
    let mut walk = segment.walk_from(&bytes, entry)?;
    while let Some(found) = walk.next()? {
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
    if kept == segment.file_size()? && files == RebuildFiles::AsNeeded {
        return Ok(Arc::clone(&segment.log));
    }

    let location = segment.location();
    let copy_path = location.directory.join(COPY_NAME);
    let storage = &*segment.storage;
    // Make earlier renames durable first. A power loss could otherwise bring back a `.swap` file, and startup would
    // then replace the copy with it.
    storage.sync_directory(&location.directory).map_err(Error::sync(&location.directory))?;

    remove_if_there(storage, &copy_path).map_err(Error::io("remove", &copy_path))?;
    let copy = storage.copy_start(&path, &copy_path, kept).map_err(Error::io("copy the start of", &path))?;
    copy.sync_data().map_err(Error::sync(&copy_path))?;
    storage.rename(&copy_path, &path).map_err(Error::io("rename", &copy_path))?;
    storage.sync_directory(&location.directory).map_err(Error::sync(&location.directory))?;
    Ok(copy)
}

impl Segment {
    /// Durably truncates the `.log` file unless a reader or a socket holds it, and returns whether it did.
    pub(super) fn truncate_in_place(&self, len: u64) -> Result<bool, Error> {
        let try_truncate = || self.log.try_truncate(len).map_err(|e| self.io("truncate", e));
        let mut is_truncated = try_truncate()?;
        if !is_truncated {
            // The storage cannot tell an unsynced page from one that a socket holds.
            self.sync_written()?;
            is_truncated = try_truncate()?;
        }

        let mut waits_left = len / BYTES_PER_WAIT;
        while !is_truncated && waits_left > 0 {
            waits_left -= 1;
            std::thread::sleep(Duration::from_millis(1));
            is_truncated = try_truncate()?;
        }

        if is_truncated {
            self.buffer.changes.add();
            self.sync()?;
        }
        Ok(is_truncated)
    }

    fn file_size(&self) -> Result<u64, Error> {
        self.log.size().map_err(|e| self.io("get the size of", e))
    }

    /// Frees unused space, whether it was preallocated within the file or allocated past its end.
    pub(super) fn trim_log(&self) -> Result<(), Error> {
        let size = self.size();
        if self.file_size()? > size {
            let truncated = self.log.set_len(size);
            self.buffer.changes.add();
            truncated.map_err(|e| self.io("truncate", e))?;
        } else {
            self.log.free_unused();
        }
        Ok(())
    }
}
