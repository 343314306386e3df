//! Lets recovery start in the middle of a segment, instead of scanning it from its first byte.
//!
//! A [`ResumePoint`] is recorded while the log is open. After a crash, it is used only if the batches just before it
//! are unchanged, and the index files still have the entries that it counts.

use std::sync::Arc;

use super::config::SegmentConfig;
use super::files::{load_offset_index, load_time_index};
use super::index::{OffsetIndexEntry, TimeIndexEntry};
use super::recover::{Recovered, RecoveryScan};
use super::segment::{Segment, TimestampOffset};
use super::truncate::RebuildFiles;
use super::writer;
use crate::format::batch::cursor::BatchCursor;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::machine::crc::crc32c;
use crate::sys::machine::mapping::prefetch_pages;

/// A batch boundary, with what a recovery scan would know on reaching it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    /// The base offset of the segment.
    pub(crate) base_offset: Offset,
    /// The offset after the last batch before the point.
    pub(crate) next_offset: Offset,
    /// The largest timestamp before the point, and the last offset of the batch that has it.
    pub(crate) max: TimestampOffset,
    /// The byte position of the point in the segment.
    pub(crate) position: u32,
    /// The position in the last offset index entry, or 0.
    pub(crate) last_indexed: u32,
    /// CRC-32C of the bytes from `last_indexed` to `position`. Unlike a batch's own CRC, it covers base offsets and
    /// leader epochs.
    pub(crate) tail_crc: u32,
    /// The numbers of entries that the offset, time and transaction indexes had at the point, in that order.
    pub(crate) entries: [u32; 3],
}

impl Segment {
    /// The point at the segment's current end. The caller must exclude appends.
    pub(crate) fn resume_point(&self) -> Result<ResumePoint, Error> {
        let index = self.offset_index_end()?;
        let bytes = self.bytes()?;
        let last_indexed = self.index_entry(index.last_offset())?.position.cast_unsigned();
        Ok(ResumePoint {
            base_offset: self.base_offset(),
            next_offset: self.next_offset()?,
            max: self.max_timestamp_so_far()?,
            position: bytes.len() as u32,
            last_indexed,
            tail_crc: crc32c(bytes.get(last_indexed as usize..).unwrap_or_default()),
            entries: [index.len(), self.time_index_end()?.len(), self.transactions_count()?]
                .map(|len| len as u32),
        })
    }

    /// Whether the batches just before `point` are still the same, and at the same position.
    pub(crate) fn matches(&self, point: &ResumePoint) -> Result<bool, Error> {
        let bytes = self.bytes()?;
        let tail = bytes.get(point.last_indexed as usize..point.position as usize);
        // A page fault would read the whole read-ahead window around these few batches.
        prefetch_pages(tail.unwrap_or_default());
        Ok(tail.is_some_and(|tail| !tail.is_empty() && crc32c(tail) == point.tail_crc))
    }

    /// The state of a scan at `point`, from the index files. Returns `None` if they no longer have its entries.
    pub(crate) fn scanned_to(
        &self,
        point: &ResumePoint,
        config: &SegmentConfig,
    ) -> Result<Option<RecoveryScan>, Error> {
        let [offset_entries, time_entries, aborted_entries] = point.entries.map(|count| count as usize);
        let storage = &*self.storage;
        let location = self.location();
        let kept = point.position.into();
        let offset_prefix = Some(offset_entries * OffsetIndexEntry::BYTES);
        let time_prefix = Some(time_entries * TimeIndexEntry::BYTES);
        let offset_index = load_offset_index(storage, &location, kept, offset_prefix)?;
        let time_index = load_time_index(storage, &location, time_prefix)?;
        let transactions: Vec<_> = self.aborted_transactions()?.take(aborted_entries).collect();

        // The loaded entries must be complete, in order, and before the point.
        let last_entry = offset_index.lookup(offset_index.last_offset());
        let is_offset_index_intact = offset_index.len() == offset_entries
            && last_entry.position.cast_unsigned() == point.last_indexed
            && last_entry.offset < point.next_offset;
        let last_time_entry = time_index.last_entry();
        let is_time_index_intact = time_index.len() == time_entries
            && last_time_entry.timestamp <= point.max.timestamp
            && last_time_entry.offset <= point.max.offset;
        let marker_offsets = transactions.iter().map(|entry| entry.last_offset);
        let are_markers_in_order = marker_offsets.chain([point.next_offset]).is_sorted_by(|a, b| a < b);
        let is_transaction_index_intact = transactions.len() == aborted_entries && are_markers_in_order;

        // The last offset entry must also match the batch that it points to. Older brokers index the last offset of an
        // append at its first batch. So the entry's offset may be above the batch's last offset, but never below.
        let bytes = self.bytes()?;
        let indexed_batch = BatchCursor::new(&bytes, point.last_indexed.into()).next().ok().flatten();
        let is_last_entry_right = offset_entries == 0
            || indexed_batch.is_some_and(|batch| batch.frame.last_offset() <= last_entry.offset);
        let is_intact = is_offset_index_intact
            && is_time_index_intact
            && is_transaction_index_intact
            && is_last_entry_right;

        offset_index.resize(config.index_bytes_max as usize);
        time_index.resize(config.index_bytes_max as usize);
        let max = point.max;
        let next_offset = point.next_offset;
        let empty = self.unscanned(config);
        Ok(is_intact.then_some(RecoveryScan {
            offset_index,
            time_index,
            transactions,
            max,
            kept,
            next_offset,
            ..empty
        }))
    }

    /// Whether the transaction index has only entries that `scan` has found, and lacks at most the last ones. A crash
    /// between a marker and its entry leaves that.
    pub(crate) fn has_first_aborts_of(&self, scan: &RecoveryScan) -> Result<bool, Error> {
        let stored = match self.transactions() {
            Err(Error::Index { .. }) => return Ok(false),
            stored => stored?,
        };
        let is_found = |number| stored.get(number) == scan.transactions.get(number).copied();
        Ok(stored.fault().is_none() && (0..stored.len()).all(is_found))
    }

    /// Completes the recovery of an intact active segment without a sync. `point` is where the scan has started, and the
    /// transaction index must have the scan's [first entries](Self::has_first_aborts_of).
    ///
    /// The scan's indexes stay in memory, like the newest entries of a running log. That is safe, because each recovery
    /// repeats this scan until a flush has written and synced them.
    pub(crate) fn keep_files(
        self: Arc<Self>,
        point: Option<ResumePoint>,
        mut scan: RecoveryScan,
    ) -> Result<Recovered, Error> {
        assert!(!scan.is_truncated(), "a segment with a torn tail must be rebuilt");
        let stored_count = self.transactions_count()?;
        let transactions = std::mem::take(&mut scan.transactions);
        let recovered = self.replace_with(Arc::clone(&self.log), scan);

        // The scan has verified the entries before the point, and no others.
        let [offset_entries, time_entries, _] = point.map_or([0; 3], |point| point.entries);
        let mut files = recovered.segment.files.lock();
        files.mark_offset_entries_written(offset_entries as usize);
        files.mark_time_entries_written(time_entries as usize);
        files.mark_ends_stale();

        // Other programs may read the transaction index of a running log, so its entries do not wait for a flush.
        let missing = &transactions[stored_count..];
        if !missing.is_empty() {
            files.append_transactions(&*self.storage, &self.location(), stored_count, missing)?;
        }
        drop(files);

        recovered.segment.set_transactions(transactions);
        Ok(recovered)
    }

    /// Completes a recovery whose scan has started at `point`. Unlike [`rebuild`](Self::rebuild), it keeps the index
    /// entries before the point in their files. If `is_active`, the segment stays open for appends, and its indexes are
    /// not flushed.
    pub(crate) fn rebuild_from(
        self: Arc<Self>,
        point: &ResumePoint,
        mut scan: RecoveryScan,
        is_active: bool,
    ) -> Result<Recovered, Error> {
        if scan.is_truncated() {
            let is_truncated_in_place = self.truncate_in_place(scan.kept)?;
            if !is_truncated_in_place {
                // A reader or a socket holds the file, so the valid batches must be copied to a new one.
                return self.rebuild(scan, RebuildFiles::AsNeeded);
            }
        }

        let transactions = std::mem::take(&mut scan.transactions);
        let has_same_aborts = self.aborted_transactions()?.eq(transactions.iter().copied());
        let recovered = self.replace_with(Arc::clone(&self.log), scan);
        let segment = &recovered.segment;
        let location = self.location();

        let [offset_entries, time_entries, _] = point.entries.map(|count| count as usize);
        let mut files = segment.files.lock();
        files.mark_offset_entries_written(offset_entries);
        files.mark_time_entries_written(time_entries);
        if !has_same_aborts {
            files.replace_transactions(&*self.storage, &location, &transactions)?;
        }
        drop(files);
        segment.set_transactions(transactions);

        if is_active {
            segment.sync()?;
        } else {
            writer::seal(segment)?;
            segment.flush()?;
        }
        Ok(recovered)
    }
}
