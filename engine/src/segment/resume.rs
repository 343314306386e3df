//! Lets recovery start in the middle of a segment, instead of scanning it from its first byte.
//!
//! A [`ResumePoint`] is recorded while the log is open. After a crash, it is used only if the batches just before it are
//! unchanged, and the index files still have the entries that it counts.

use std::sync::Arc;

use super::config::SegmentConfig;
use super::files::{load_offset_index, load_time_index};
use super::index::{OffsetIndexEntry, TimeIndexEntry};
use super::recover::{Recovered, RecoveryScan};
use super::segment::{Segment, TimestampOffset};
use super::truncate::RebuildFiles;
use super::writer;
use crate::batch::cursor::BatchCursor;
use crate::error::Error;
use crate::machine::crc::crc32c;
use crate::machine::mapping::prefetch_pages;
use crate::types::Offset;

/// A batch boundary, with what a recovery scan would know on reaching it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResumePoint {
    pub(crate) base_offset: Offset,
    pub(crate) next_offset: Offset,
    pub(crate) max: TimestampOffset,
    pub(crate) position: u32,
    /// The position in the last offset index entry, or 0.
    pub(crate) last_indexed: u32,
    /// CRC-32C of the bytes from `last_indexed` to `position`. Unlike a batch's own CRC, it covers base offsets and
    /// leader epochs.
    pub(crate) tail_crc: u32,
    /// Entries in the offset, time and transaction indexes.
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
        // The numbers of entries that the offset, time and transaction indexes had at the point.
        let entries @ [offsets, times, aborts] = point.entries.map(|count| count as usize);
        let storage = &*self.storage;
        let location = self.location();
        let kept = point.position.into();
        let offset_index =
            load_offset_index(storage, &location, kept, Some(offsets * OffsetIndexEntry::BYTES))?;
        let time_index = load_time_index(storage, &location, Some(times * TimeIndexEntry::BYTES))?;
        let transactions: Vec<_> = self.aborted_transactions()?.take(aborts).collect();

        // The loaded entries must be complete, in order, and before the point.
        let last = offset_index.lookup(offset_index.last_offset());
        let last_time = time_index.last_entry();
        let bytes = self.bytes()?;
        // `last_batch` is the batch that the last offset entry points to. Older brokers index the last offset of an
        // append at its first batch. So the entry's offset may be above the batch's last offset, but never below.
        let last_batch = BatchCursor::new(&bytes, point.last_indexed.into()).next().ok().flatten();
        let are_aborts_in_order = transactions
            .iter()
            .map(|entry| entry.last_offset)
            .chain([point.next_offset])
            .is_sorted_by(|a, b| a < b);
        let is_intact = [offset_index.len(), time_index.len(), transactions.len()] == entries
            && last.position.cast_unsigned() == point.last_indexed
            && last.offset < point.next_offset
            && (offsets == 0 || last_batch.is_some_and(|batch| batch.frame.last_offset() <= last.offset))
            && last_time.timestamp <= point.max.timestamp
            && last_time.offset <= point.max.offset
            && are_aborts_in_order;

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

    /// Like [`rebuild`](Self::rebuild) after a scan from `point`, but keeps the start of each file. If `is_active`, the
    /// segment is left unsealed, with unflushed indexes.
    pub(crate) fn rebuild_from(
        self: Arc<Self>,
        point: &ResumePoint,
        mut scan: RecoveryScan,
        is_active: bool,
    ) -> Result<Recovered, Error> {
        if scan.is_truncated() && !self.truncate_in_place(scan.kept)? {
            return self.rebuild(scan, RebuildFiles::AsNeeded);
        }

        let transactions = std::mem::take(&mut scan.transactions);
        let has_same_aborts = self.aborted_transactions()?.eq(transactions.iter().copied());
        let recovered = self.replace_with(Arc::clone(&self.log), scan);
        let segment = &recovered.segment;
        let location = self.location();

        let [offsets, times, _] = point.entries.map(|count| count as usize);
        let mut files = segment.files.lock();
        files.loaded(offsets, times);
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
