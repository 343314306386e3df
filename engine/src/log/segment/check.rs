//! A cheap check of a segment's index files against its batches, for segments that recovery does not scan.
//!
//! Lookups verify each index entry that they use. But the last entries are trusted without that: they give the
//! segment's end offset and its largest timestamp, on which retention and timestamp searches depend. So this file
//! checks only the last entries of the offset and time indexes.
//!
//! The active segment keeps those entries in memory, because appends need them. This file also checks the last batch of a cleanly
//! closed log.

use super::index::live::{LiveOffsetIndex, LiveTimeIndex};
use super::index::{OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry};
use super::name::SegmentFileKind;
use super::reader::{Next, SegmentReader};
use super::segment::{Segment, TimestampOffset};
use crate::format::batch::cursor::BatchCursor;
use crate::format::error::{Error, Reason};
use crate::format::types::{NO_TIMESTAMP, Offset};
use crate::sys::io::storage::read_full_at;
use crate::sys::threshold::Threshold;

/// Number of entries that are read from the end of each index. The value in brackets is an alternative for tests.
const LAST_ENTRIES: Threshold<u64> = Threshold::new(512, &[2]);
const READ_BYTES: usize = 8 << 10;

/// The result of [`Segment::check_indexes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexCheck {
    /// The indexes agree with the batches. `end` is the offset after the last readable batch.
    Consistent { end: Offset },
    /// This index contradicts the batches.
    Wrong(SegmentFileKind),
}

/// The last entries of an index file.
struct LastEntries {
    bytes: Vec<u8>,
    /// The number of entries in the file before `bytes`.
    skipped: usize,
}

/// The last entries of an offset index that agrees with the batches, and what the batches after them contain.
struct CheckedOffsetIndex {
    entries: Vec<OffsetIndexEntry>,
    /// The number of entries before `entries`.
    skipped: usize,
    /// The offset after the last readable batch.
    end: Offset,
    /// The largest timestamp in the batch of the last entry, and in all later batches.
    max_timestamp: i64,
}

/// The byte position of an entry's batch, or the start of the segment.
fn position_of(entry: Option<&OffsetIndexEntry>) -> u64 {
    entry.map_or(0, |entry| entry.position as u64)
}

/// Whether the batch at the offset of a time index entry is missing, or has a max timestamp other than the entry's.
///
/// Finding that batch needs a position to scan from. That is one of the last entries of the offset index, or the
/// segment's start if those are the whole index. Without either, the scan could be long, so the entry is accepted
/// unchecked.
fn batch_contradicts(
    time_entry: TimeIndexEntry,
    offsets: &CheckedOffsetIndex,
    reader: &mut SegmentReader,
) -> Result<bool, Error> {
    let start = offsets.entries.iter().rfind(|entry| entry.offset <= time_entry.offset);
    if start.is_none() && offsets.skipped > 0 {
        return Ok(false);
    }

    reader.skip_to(position_of(start));
    while let Next::Frame(found) = reader.next()? {
        if found.frame.last_offset() >= time_entry.offset {
            return Ok(found.frame.max_timestamp() != time_entry.timestamp);
        }
    }
    Ok(true)
}

impl Segment {
    /// Checks the ends of the three indexes against the batches. Costs a few small reads, and does not map the segment. If it
    /// `is_active` and passes, the ends of its offset and time indexes stay loaded.
    pub(crate) fn check_indexes(&self, is_active: bool) -> Result<IndexCheck, Error> {
        let Some((offsets, mut reader)) = self.check_offset_index()? else {
            return Ok(IndexCheck::Wrong(SegmentFileKind::OffsetIndex));
        };
        let times = self.last_entries(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES)?;
        if !self.check_and_load_max_timestamp(&times.bytes, &offsets, &mut reader)? {
            return Ok(IndexCheck::Wrong(SegmentFileKind::TimeIndex));
        }
        if !self.check_transaction_index(offsets.end)? {
            return Ok(IndexCheck::Wrong(SegmentFileKind::TransactionIndex));
        }

        if is_active {
            self.load_index_ends(&offsets, &times);
        }
        Ok(IndexCheck::Consistent { end: offsets.end })
    }

    /// Checks the last entries of the offset index, by reading the batch of its last entry and all later batches.
    /// Returns `None` if the index is wrong. If it is right, returns the findings, and the reader for the next check.
    fn check_offset_index(&self) -> Result<Option<(CheckedOffsetIndex, SegmentReader)>, Error> {
        let base_offset = self.base_offset();
        let LastEntries { bytes, skipped } =
            self.last_entries(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES)?;
        let entries: Vec<_> = OffsetIndex::new(base_offset, &bytes).entries_used(self.size()).collect();
        // `entries_used` stops at the first invalid entry, so a shorter list means that there is one.
        if entries.len() * OffsetIndexEntry::BYTES != bytes.len() {
            return Ok(None);
        }

        let path = self.path(SegmentFileKind::Log);
        let mut reader = SegmentReader::of_open(self.file(), path, base_offset, self.size(), READ_BYTES);
        reader.skip_to(position_of(entries.last()));
        let mut first_offset = None;
        let mut end = base_offset;
        let mut max_timestamp = NO_TIMESTAMP;
        while let Next::Frame(found) = reader.next()? {
            first_offset.get_or_insert(found.frame.base_offset());
            end = end.max(found.frame.last_offset().next());
            max_timestamp = max_timestamp.max(found.frame.max_timestamp());
        }

        // The last entry's offset may be in any of the batches just read, because older brokers index the last offset
        // of an append at the position of its first batch.
        let offsets_read = first_offset.unwrap_or(end)..end;
        if let Some(last_entry) = entries.last()
            && !offsets_read.contains(&last_entry.offset)
        {
            return Ok(None);
        }
        Ok(Some((CheckedOffsetIndex { entries, skipped, end, max_timestamp }, reader)))
    }

    /// Returns whether the last entry of the time index agrees with the batches. If it does, this also sets the
    /// segment's largest timestamp from that entry.
    fn check_and_load_max_timestamp(
        &self,
        last_entries: &[u8],
        offsets: &CheckedOffsetIndex,
        reader: &mut SegmentReader,
    ) -> Result<bool, Error> {
        let base_offset = self.base_offset();
        if last_entries.is_empty() {
            // An empty index is right only if the batches have no timestamps.
            return Ok(offsets.max_timestamp <= NO_TIMESTAMP);
        }

        // The first entry may be all zeros without being padding: it then stands for a record with timestamp 0 at the
        // base offset. `entries_used` would stop at that entry, so parse only the bytes after it.
        let zero_entry = TimeIndexEntry { timestamp: 0, offset: base_offset };
        let entry_bytes = last_entries.strip_prefix(&[0; TimeIndexEntry::BYTES]).unwrap_or(last_entries);
        let entries: Vec<_> = TimeIndex::new(base_offset, entry_bytes).entries_used().collect();
        let has_invalid_entry = entries.len() * TimeIndexEntry::BYTES != entry_bytes.len();
        if has_invalid_entry {
            return Ok(false);
        }

        // The last entry must have the segment's largest timestamp, and so must the batch that it points to.
        let last_entry = entries.last().copied().unwrap_or(zero_entry);
        if last_entry.timestamp < offsets.max_timestamp || batch_contradicts(last_entry, offsets, reader)? {
            return Ok(false);
        }

        if !entries.is_empty() {
            // Set the largest timestamp now. Taking it from the whole index later could give a lower timestamp, because
            // loading an index stops at the first corrupt entry.
            self.set_max_timestamp(TimestampOffset {
                timestamp: last_entry.timestamp,
                offset: last_entry.offset,
            });
        }
        Ok(true)
    }

    /// Whether the markers in the transaction index are in order, below `end`, and each after its transaction's first
    /// offset.
    fn check_transaction_index(&self, end: Offset) -> Result<bool, Error> {
        let mut next = self.base_offset();
        for aborted in self.aborted_transactions()? {
            if !(next..end).contains(&aborted.last_offset) || aborted.first_offset >= aborted.last_offset {
                return Ok(false);
            }
            next = aborted.last_offset.next();
        }
        Ok(true)
    }

    /// Fails if damage in the last batch of a cleanly closed log has moved the log end offset.
    ///
    /// The CRC does not cover a batch's base offset, and the last batch has no successor that could contradict a wrong
    /// one. But a close sets the recovery point to the log end offset. So the base offset is checked against the
    /// previous batch and the recovery point.
    pub(crate) fn check_last_batch(&self, recovery_point: Offset) -> Result<(), Error> {
        // Start one index entry early, so that the scan also sees the batch before the last. `expected` becomes the
        // offset after that batch.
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

        if found == expected {
            return Ok(());
        }

        // The batch does not directly follow the previous one. That alone is no proof, because a log may have gaps.
        // The base offset is wrong only if the batch, moved to follow directly, would end at the recovery point.
        let last_without_gap = Offset(expected.0.saturating_add(last_offset.0 - found.0));
        if last_without_gap.next() != recovery_point {
            return Ok(());
        }
        let reason = if found < expected {
            Reason::OffsetGoesBack { expected, found }
        } else {
            Reason::OffsetTooLarge { found: last_offset, last: last_without_gap }
        };
        Err(self.corrupt(last.position, expected, reason))
    }

    /// Loads the last entries of the indexes, which have passed their checks. The files then stay closed until they get an entry.
    fn load_index_ends(&self, offsets: &CheckedOffsetIndex, times: &LastEntries) {
        let base_offset = self.base_offset();
        let mut files = self.files.lock();

        let count = offsets.skipped + offsets.entries.len();
        if self.offset_index.set(LiveOffsetIndex::of_end(base_offset, count, &offsets.entries)).is_ok() {
            files.mark_offset_index_exact(count);
        }

        // The check accepts a first entry of zeros, at which a load stops. Such a file is loaded on first use, and trimmed.
        let entries = Vec::from_iter(TimeIndex::new(base_offset, &times.bytes).entries_used());
        let is_whole = entries.len() * TimeIndexEntry::BYTES == times.bytes.len();
        let count = times.skipped + entries.len();
        if is_whole && self.time_index.set(LiveTimeIndex::of_end(base_offset, count, &entries)).is_ok() {
            files.mark_time_index_exact(count);
        }
    }

    /// Reads up to [`LAST_ENTRIES`] entries from the end of an index file.
    fn last_entries(&self, kind: SegmentFileKind, entry_bytes: usize) -> Result<LastEntries, Error> {
        let path = self.path(kind);
        let entry_bytes = entry_bytes as u64;
        let last_entries = self.storage.open(&path).and_then(|file| {
            let len = file.size()?;
            let start = (len / entry_bytes).saturating_sub(LAST_ENTRIES.get()) * entry_bytes;
            let mut bytes = vec![0; (len - start) as usize];
            read_full_at(&*file, start, &mut bytes)?;
            Ok(LastEntries { bytes, skipped: (start / entry_bytes) as usize })
        });
        last_entries.map_err(Error::io("read", path))
    }
}
