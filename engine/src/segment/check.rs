//! A cheap check of a segment's index files against its batches, for segments that recovery does not scan.
//!
//! Lookups verify each index entry that they use, but the last entries are trusted: they give the end offset and the largest
//! timestamp, on which retention and timestamp searches depend.

use super::index::live::{LiveOffsetIndex, LiveTimeIndex};
use super::index::{OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry};
use super::name::SegmentFileKind;
use super::reader::{Access, Next, SegmentReader};
use super::segment::{Segment, TimestampOffset};
use crate::batch::cursor::BatchCursor;
use crate::error::{Error, Reason};
use crate::io::storage::read_full_at;
use crate::threshold::Threshold;
use crate::types::Offset;

/// Number of entries that are read from the end of each index.
const TAIL_ENTRIES: Threshold<u64> = Threshold::new(512, &[2]);
const ACCESS: Access = Access::Positioned { buffer_bytes: 8 << 10 };

impl Segment {
    /// Returns the offset after the last readable batch, or the index that contradicts the batches. Costs a few small reads,
    /// and neither maps the segment nor loads its offset and time indexes.
    pub(crate) fn check_indexes(&self) -> Result<Result<Offset, SegmentFileKind>, Error> {
        let base_offset = self.base_offset();
        let (bytes, skipped) = self.index_tail(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES)?;
        let offsets: Vec<_> = OffsetIndex::new(base_offset, &bytes).entries_used(self.size()).collect();
        if offsets.len() * OffsetIndexEntry::BYTES != bytes.len() {
            return Ok(Err(SegmentFileKind::OffsetIndex));
        }
        let position = |entry: Option<&OffsetIndexEntry>| entry.map_or(0, |entry| entry.position as u64);
        let path = self.path(SegmentFileKind::Log);
        let mut reader = SegmentReader::open(&*self.storage, &path, base_offset, self.size(), ACCESS)?;
        reader.skip_to(position(offsets.last()));
        let mut first = None;
        let mut end = base_offset;
        let mut max_timestamp = -1;
        while let Next::Frame(found) = reader.next()? {
            first.get_or_insert(found.frame.base_offset());
            end = end.max(found.frame.last_offset().next());
            max_timestamp = max_timestamp.max(found.frame.max_timestamp());
        }
        // Older brokers index the last offset of an append at the position of its first batch.
        if offsets.last().is_some_and(|last| !(first.unwrap_or(end)..end).contains(&last.offset)) {
            return Ok(Err(SegmentFileKind::OffsetIndex));
        }

        let (bytes, _) = self.index_tail(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES)?;
        // One zero entry at the start is a record with timestamp 0.
        let entries = bytes.strip_prefix(&[0; TimeIndexEntry::BYTES]).unwrap_or(&bytes);
        let times: Vec<_> = TimeIndex::new(base_offset, entries).entries_used().collect();
        let none = TimeIndexEntry { timestamp: if bytes.is_empty() { -1 } else { 0 }, offset: base_offset };
        let TimeIndexEntry { timestamp, offset } = times.last().copied().unwrap_or(none);
        let mut matches = times.len() * TimeIndexEntry::BYTES == entries.len() && timestamp >= max_timestamp;
        let start = offsets.iter().rfind(|entry| entry.offset <= offset);
        if matches && !bytes.is_empty() && (start.is_some() || skipped == 0) {
            reader.skip_to(position(start));
            matches = loop {
                let Next::Frame(found) = reader.next()? else { break false };
                if found.frame.last_offset() >= offset {
                    break found.frame.max_timestamp() == timestamp;
                }
            };
        }
        if !matches {
            return Ok(Err(SegmentFileKind::TimeIndex));
        }
        if !times.is_empty() {
            // Loading the index would stop at a corrupt entry before the tail.
            self.set_max_timestamp(TimestampOffset { timestamp, offset });
        }

        let mut next = base_offset;
        for aborted in self.aborted_transactions()? {
            if !(next..end).contains(&aborted.last_offset) || aborted.first_offset >= aborted.last_offset {
                return Ok(Err(SegmentFileKind::TransactionIndex));
            }
            next = aborted.last_offset.next();
        }
        Ok(Ok(end))
    }

    /// Fails if damage in a closed log's last batch has moved the log end offset. No later batch can contradict the last batch, but the
    /// previous batch and the recovery point can.
    pub(crate) fn check_last_batch(&self, recovery_point: Offset) -> Result<(), Error> {
        let before_last_entry = Offset(self.offset_index_end()?.last_offset().0 - 1);
        let start = self.index_entry(before_last_entry)?;
        let bytes = self.bytes()?;
        let mut cursor = BatchCursor::new(&bytes, self.checked_start(&bytes, start));

        let mut expected = self.base_offset();
        let last = loop {
            let Ok(Some(batch)) = cursor.next() else { return Ok(()) };
            if cursor.rest().is_empty() {
                break batch;
            }
            expected = batch.frame.last_offset().next();
        };

        let found = last.frame.base_offset();
        let last_offset = last.frame.last_offset();
        if last_offset.next() < recovery_point {
            // A corrupt, larger length field may have made the following batches part of this batch.
            self.check_crc(&last)?;
        }

        // The base offset is wrong if the batch would end exactly at the recovery point had it followed its predecessor without a gap.
        let last_without_gap = Offset(expected.0.saturating_add(last_offset.0 - found.0));
        if found == expected || last_without_gap.next() != recovery_point {
            return Ok(());
        }
        let reason = if found < expected {
            Reason::OffsetGoesBack { expected, found }
        } else {
            Reason::OffsetTooLarge { found: last_offset, last: last_without_gap }
        };
        Err(self.corrupt(last.position, expected, reason))
    }

    /// Loads only the last entries of each long index, which [`check_indexes`](Self::check_indexes) has accepted. A short index is
    /// loaded whole on first use.
    pub(crate) fn load_index_ends(&self) -> Result<(), Error> {
        let base_offset = self.base_offset();
        let (bytes, skipped) = self.index_tail(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES)?;
        let end = Vec::from_iter(OffsetIndex::new(base_offset, &bytes).entries_used(self.size()));
        if skipped > 0 && !end.is_empty() && end.len() * OffsetIndexEntry::BYTES == bytes.len() {
            let index = LiveOffsetIndex::of_end(base_offset, skipped + end.len(), &end);
            self.files.lock().loaded(self.offset_index.get_or_init(|| index).len(), 0);
        }

        let (bytes, skipped) = self.index_tail(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES)?;
        let end = Vec::from_iter(TimeIndex::new(base_offset, &bytes).entries_used());
        if skipped > 0 && !end.is_empty() && end.len() * TimeIndexEntry::BYTES == bytes.len() {
            let index = LiveTimeIndex::of_end(base_offset, skipped + end.len(), &end);
            self.files.lock().loaded(0, self.time_index.get_or_init(|| index).len());
        }
        Ok(())
    }

    /// Reads the last [`TAIL_ENTRIES`] entries of an index file. Returns their bytes, and the number of entries before them.
    fn index_tail(&self, kind: SegmentFileKind, entry_bytes: usize) -> Result<(Vec<u8>, usize), Error> {
        let path = self.path(kind);
        let entry_bytes = entry_bytes as u64;
        let tail = self.storage.open(&path).and_then(|file| {
            let len = file.size()?;
            let start = (len / entry_bytes).saturating_sub(TAIL_ENTRIES.get()) * entry_bytes;
            let mut bytes = vec![0; (len - start) as usize];
            read_full_at(&*file, start, &mut bytes)?;
            Ok((bytes, (start / entry_bytes) as usize))
        });
        tail.map_err(Error::io("read", path))
    }
}
