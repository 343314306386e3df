//! A cheap check of a segment's index files against its batches, for segments that recovery does not scan.
//!
//! Lookups verify each index entry that they use. But the last entries are trusted without that: they give the
//! segment's end offset and its largest timestamp, on which retention and timestamp searches depend. So this file
//! checks only the *tail* of the offset and time indexes, their last entries.
//!
//! It also checks the last batch of a cleanly closed log, and loads the tails of long indexes into memory.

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

/// The result of [`Segment::check_indexes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexCheck {
    /// The indexes agree with the batches. `end` is the offset after the last readable batch.
    Consistent { end: Offset },
    /// This index contradicts the batches.
    Wrong(SegmentFileKind),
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

impl Segment {
    /// Checks the ends of the three indexes against the batches. Costs a few small reads, and neither maps the segment
    /// nor loads its offset and time indexes.
    pub(crate) fn check_indexes(&self) -> Result<IndexCheck, Error> {
        let Some((offsets, mut reader)) = self.check_offset_index()? else {
            return Ok(IndexCheck::Wrong(SegmentFileKind::OffsetIndex));
        };
        if !self.check_time_index(&offsets, &mut reader)? {
            return Ok(IndexCheck::Wrong(SegmentFileKind::TimeIndex));
        }
        if !self.check_transaction_index(offsets.end)? {
            return Ok(IndexCheck::Wrong(SegmentFileKind::TransactionIndex));
        }
        Ok(IndexCheck::Consistent { end: offsets.end })
    }

    /// Checks the tail of the offset index, by reading the batch of its last entry and all later batches. Returns
    /// `None` if the index is wrong. If it is right, returns the findings, and the reader for the next check.
    fn check_offset_index(&self) -> Result<Option<(CheckedOffsetIndex, SegmentReader)>, Error> {
        let base_offset = self.base_offset();
        let (bytes, skipped) = self.index_tail(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES)?;
        let entries: Vec<_> = OffsetIndex::new(base_offset, &bytes).entries_used(self.size()).collect();
        // `entries_used` stops at the first invalid entry, so a shorter list means that there is one.
        if entries.len() * OffsetIndexEntry::BYTES != bytes.len() {
            return Ok(None);
        }

        let path = self.path(SegmentFileKind::Log);
        let mut reader = SegmentReader::open(&*self.storage, &path, base_offset, self.size(), ACCESS)?;
        reader.skip_to(position_of(entries.last()));
        let mut first = None;
        let mut end = base_offset;
        let mut max_timestamp = -1;
        while let Next::Frame(found) = reader.next()? {
            first.get_or_insert(found.frame.base_offset());
            end = end.max(found.frame.last_offset().next());
            max_timestamp = max_timestamp.max(found.frame.max_timestamp());
        }

        // The entry's offset may be in any of these batches: older brokers index the last offset of an append at the
        // position of its first batch.
        if entries.last().is_some_and(|last| !(first.unwrap_or(end)..end).contains(&last.offset)) {
            return Ok(None);
        }
        Ok(Some((CheckedOffsetIndex { entries, skipped, end, max_timestamp }, reader)))
    }

    /// Returns whether the time index's last entry agrees with the batches. As a side effect, it then sets the
    /// segment's largest timestamp from that entry.
    fn check_time_index(
        &self,
        offsets: &CheckedOffsetIndex,
        reader: &mut SegmentReader,
    ) -> Result<bool, Error> {
        let base_offset = self.base_offset();
        let (bytes, _) = self.index_tail(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES)?;
        // An all-zero entry at the start is not padding: it stands for a record with timestamp 0 at the base offset.
        // But `entries_used` would stop there, so strip it. `entries` is the remaining bytes, and `times` the valid
        // entries in them.
        let entries = bytes.strip_prefix(&[0; TimeIndexEntry::BYTES]).unwrap_or(&bytes);
        let times: Vec<_> = TimeIndex::new(base_offset, entries).entries_used().collect();
        // `none` stands in for the last entry if `times` is empty. It is the stripped entry, or for an empty file
        // timestamp −1, which means no timestamp.
        let none = TimeIndexEntry { timestamp: if bytes.is_empty() { -1 } else { 0 }, offset: base_offset };
        let TimeIndexEntry { timestamp, offset } = times.last().copied().unwrap_or(none);
        // The index is wrong if it has an invalid entry, or if one of the last batches has a larger timestamp.
        if times.len() * TimeIndexEntry::BYTES != entries.len() || timestamp < offsets.max_timestamp {
            return Ok(false);
        }

        // The entry's batch must have the entry's timestamp. Finding that batch needs a position to scan from: an entry
        // in the tail of the offset index, or the segment's start if that tail is the whole index. Without either, the
        // scan could be long, so this check is skipped.
        let start = offsets.entries.iter().rfind(|entry| entry.offset <= offset);
        if !bytes.is_empty() && (start.is_some() || offsets.skipped == 0) {
            reader.skip_to(position_of(start));
            let batch_timestamp = loop {
                let Next::Frame(found) = reader.next()? else { return Ok(false) };
                if found.frame.last_offset() >= offset {
                    break found.frame.max_timestamp();
                }
            };
            if batch_timestamp != timestamp {
                return Ok(false);
            }
        }

        if !times.is_empty() {
            // Set it now. Taking it from the whole index later could give a lower timestamp, because loading an index
            // stops at the first corrupt entry.
            self.set_max_timestamp(TimestampOffset { timestamp, offset });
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

    /// Fails if damage in a closed log's last batch has moved the log end offset. The CRC does not cover the base
    /// offset, and no later batch can contradict it. So this compares it with the previous batch and with the recovery
    /// point, which a close sets to the log end offset.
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

        // Compute where the batch would end if it directly followed the previous one.
        let last_without_gap = Offset(expected.0.saturating_add(last_offset.0 - found.0));
        // Accept a batch that does follow directly. Any other base offset is proven wrong only if following directly
        // would make the batch end exactly at the recovery point.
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

    /// Loads only the tail of each long index into memory. [`check_indexes`](Self::check_indexes) must have accepted
    /// the indexes. A short index is loaded whole on first use.
    pub(crate) fn load_index_ends(&self) -> Result<(), Error> {
        let base_offset = self.base_offset();
        let (bytes, skipped) = self.index_tail(SegmentFileKind::OffsetIndex, OffsetIndexEntry::BYTES)?;
        // `end` is the valid entries of the tail. Use them only if the index has earlier entries, and the whole tail is
        // valid.
        let end = Vec::from_iter(OffsetIndex::new(base_offset, &bytes).entries_used(self.size()));
        if skipped > 0 && !end.is_empty() && end.len() * OffsetIndexEntry::BYTES == bytes.len() {
            let index = LiveOffsetIndex::of_end(base_offset, skipped + end.len(), &end);
            // Install the index, and record how many offset entries the file already has. The 0 is for time entries.
            self.files.lock().loaded(self.offset_index.get_or_init(|| index).len(), 0);
        }

        let (bytes, skipped) = self.index_tail(SegmentFileKind::TimeIndex, TimeIndexEntry::BYTES)?;
        let end = Vec::from_iter(TimeIndex::new(base_offset, &bytes).entries_used());
        if skipped > 0 && !end.is_empty() && end.len() * TimeIndexEntry::BYTES == bytes.len() {
            let index = LiveTimeIndex::of_end(base_offset, skipped + end.len(), &end);
            // The same for the time index, with 0 for the offset entries.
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
