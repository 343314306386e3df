//! Segment recovery after an unclean shutdown: check every batch, truncate at the first invalid one, and rebuild the
//! indexes.
//!
//! Recovery has two halves. The *scan* only reads, and builds the indexes in memory. The *rebuild* changes the files,
//! and returns a new segment that replaces the old one. An intact active segment can skip the rebuild, and
//! [keep its files](Segment::keep_files).

use std::sync::Arc;

use super::SegmentFileKind;
use super::config::SegmentConfig;
use super::index::live::{IndexRefusal, LiveOffsetIndex, LiveTimeIndex};
use super::index::{AbortedTransaction, OffsetIndexEntry, OffsetOutOfIndex, TimeIndexEntry};
use super::segment::{Segment, TimestampOffset};
use super::truncate::{RebuildFiles, truncate_log_file};
use super::writer::append_closing_entry;
use crate::format::batch::cursor::{BatchCursor, Frame, FrameAt};
use crate::format::batch::{BatchFrame, CrcMismatch, FrameError};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::sys::io::WritableFile;

/// A scan maps this many bytes ahead in one system call, instead of taking a fault for each page.
const POPULATE_BYTES: u64 = 4 << 20;
/// The alignment of such a range: the largest page size of any supported system.
const PAGE_BYTES: u64 = 64 << 10;

/// The reason why a segment was truncated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TruncationReason {
    /// The batch is incomplete or has an invalid header.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The batch's checksum is wrong.
    #[error(transparent)]
    Crc(#[from] CrcMismatch),
    /// The batch begins at or below the last offset of the previous batch.
    #[error("offset {found} follows a batch that ends at {last}")]
    OffsetGoesBack {
        /// Last offset of the previous batch.
        last: Offset,
        /// Base offset of this batch.
        found: Offset,
    },
    /// The batch reaches into the next segment, which has this base offset.
    #[error("the batch overlaps the segment with base offset {0}; recovery keeps a redrive-overlap-* copy")]
    Overlap(Offset),
}

/// A truncation made by recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncation {
    /// The new length of the segment in bytes.
    pub position: u64,
    /// The number of bytes removed.
    pub bytes: u64,
    /// The problem at that position.
    pub reason: TruncationReason,
}

/// A segment that was recovered.
#[derive(Debug)]
pub struct Recovered {
    /// The recovered segment, which replaces the original.
    pub segment: Arc<Segment>,
    /// The truncation, if any.
    pub cut: Option<Truncation>,
    /// Batches that were kept.
    pub batches: u64,
    /// The offset after the last batch, or the base offset.
    pub next_offset: Offset,
    /// The number of index entries omitted because an index was full.
    pub not_indexed: u64,
}

/// The reason why a segment cannot be recovered as it is. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// A batch's relative offset overflows, so the segment must be split.
    #[error("at byte {position}: {fault}")]
    OffsetOverflow {
        /// Where the batch begins.
        position: u64,
        /// Its offset.
        fault: OffsetOutOfIndex,
    },
    /// An I/O error, or an error from the observer.
    #[error(transparent)]
    Other(#[from] Error),
}

/// The state of a recovery scan: the indexes and totals of the valid batches so far.
pub(crate) struct RecoveryScan {
    pub(super) offset_index: LiveOffsetIndex,
    pub(super) time_index: LiveTimeIndex,
    pub(super) transactions: Vec<AbortedTransaction>,
    /// The largest timestamp so far, and the last offset of the first batch that has it.
    pub(super) max: TimestampOffset,
    /// The size of the valid batches, which is the position where the scan continues or the segment is truncated.
    pub(super) kept: u64,
    /// Why the bytes at `kept` are invalid, if the scan stopped before the end.
    pub(super) reason: Option<TruncationReason>,
    /// The number of valid batches that this scan has read.
    pub(super) batches: u64,
    /// The offset after the last valid batch, or the base offset.
    pub(crate) next_offset: Offset,
    /// The number of index entries omitted because an index was full.
    pub(super) not_indexed: u64,
}

impl Segment {
    /// Checks the size, CRC and offsets of every batch, and truncates at the first invalid one. Rebuilds and trims
    /// the three indexes, with the entries that appending the same batches would produce. The result is durable on
    /// return.
    ///
    /// `observe` gets each valid format 2 batch with its byte position, and returns the aborted transaction that the
    /// batch ends, if any. The caller tracks producer state and leader epochs. An error stops the scan.
    ///
    /// Cost: one scan of the bytes, with no allocation per batch. A truncation copies the retained bytes to a new
    /// file.
    ///
    /// # Errors
    /// [`RecoveryError`]
    pub fn recover(
        self: Arc<Self>,
        config: &SegmentConfig,
        observe: impl FnMut(&BatchFrame<'_>, u64) -> Result<Option<AbortedTransaction>, Error>,
    ) -> Result<Recovered, RecoveryError> {
        let next_base = None;
        let scan = self.scan_for_recovery(self.unscanned(config), config, next_base, observe)?;
        Ok(self.rebuild(scan, RebuildFiles::AsNeeded)?)
    }

    /// Sets the segment's largest timestamp from its readable batch headers. It is for a segment whose time index
    /// cannot be rebuilt.
    pub(crate) fn scan_max_timestamp(&self) -> Result<(), Error> {
        let bytes = self.bytes()?;
        let mut max = self.max_timestamp_so_far()?;
        let mut cursor = BatchCursor::new(&bytes, 0);
        while let Ok(Some(FrameAt { frame, .. })) = cursor.next() {
            if frame.max_timestamp() > max.timestamp {
                max = TimestampOffset { timestamp: frame.max_timestamp(), offset: frame.last_offset() };
            }
        }
        self.set_max_timestamp(max);
        Ok(())
    }

    /// Removes an invalid tail in place, unless a reader or a socket holds the file. [`rebuild`](Self::rebuild) then
    /// need not copy the file, which would fail on a full disk.
    pub(crate) fn truncate_tail(&self, scan: &RecoveryScan) -> Result<(), Error> {
        if scan.is_truncated() {
            self.truncate_in_place(scan.kept)?;
        }
        Ok(())
    }

    /// The second half of [`recover`](Self::recover): changes the files.
    pub(crate) fn rebuild(
        self: Arc<Self>,
        mut scan: RecoveryScan,
        rebuild_files: RebuildFiles,
    ) -> Result<Recovered, Error> {
        let log = truncate_log_file(&self, scan.kept, rebuild_files)?;
        let transactions = std::mem::take(&mut scan.transactions);
        let recovered = self.replace_with(log, scan);

        let segment = &recovered.segment;
        let location = self.location();
        // The closing entry is the last entry of the time index. It has the segment's largest timestamp.
        append_closing_entry(segment)?;
        {
            // A crash here is safe. The transaction index is replaced atomically. The offset index is missing until the
            // time index is complete, so the next startup recovers the segment again.
            let mut files = segment.files.lock();
            files.replace_transactions(&*segment.storage, &location, &transactions)?;
            files.reset(&*segment.storage, &location)?;
        }

        segment.set_transactions(transactions);
        segment.write_indexes()?;
        segment.files.lock().trim(&*segment.storage, &location)?;
        segment.flush()?;
        Ok(recovered)
    }

    /// Creates the segment that takes over from this one, with the scan's offset and time indexes.
    pub(super) fn replace_with(&self, log: Arc<dyn WritableFile>, scan: RecoveryScan) -> Recovered {
        let RecoveryScan { kept, batches, next_offset, not_indexed, .. } = scan;
        // Keep this segment from changing the index files again. The new segment reopens them.
        self.files.lock().detach();
        // After a power loss, the file may still own the disk blocks of the appends that were lost.
        log.free_unused();
        let segment = Arc::new(Self::new(Arc::clone(&self.storage), self.location(), log, kept));
        segment.set_indexes(scan.offset_index, scan.time_index);
        segment.set_max_timestamp(scan.max);
        let cut = scan.reason.map(|reason| Truncation { position: kept, bytes: self.size() - kept, reason });
        Recovered { segment, cut, batches, next_offset, not_indexed }
    }

    /// The state of a scan at the first byte.
    pub(crate) fn unscanned(&self, config: &SegmentConfig) -> RecoveryScan {
        let base_offset = self.base_offset();
        let index_bytes = config.index_bytes_max as usize;
        RecoveryScan {
            offset_index: LiveOffsetIndex::new(base_offset, index_bytes),
            time_index: LiveTimeIndex::new(base_offset, index_bytes),
            transactions: Vec::new(),
            max: TimestampOffset { timestamp: -1, offset: base_offset },
            kept: 0,
            reason: None,
            batches: 0,
            next_offset: base_offset,
            not_indexed: 0,
        }
    }

    /// The read-only first half of [`recover`](Self::recover). It continues the scan whose state is `scan`. A batch
    /// that reaches `next_base`, the base offset of the next segment, is invalid.
    pub(crate) fn scan_for_recovery(
        &self,
        mut scan: RecoveryScan,
        config: &SegmentConfig,
        next_base: Option<Offset>,
        mut observe: impl FnMut(&BatchFrame<'_>, u64) -> Result<Option<AbortedTransaction>, Error>,
    ) -> Result<RecoveryScan, RecoveryError> {
        let base_offset = self.base_offset();
        let bytes = self.bytes()?;
        let mut cursor = BatchCursor::new(&bytes, scan.kept);
        // The position of the last batch that has an index entry.
        let mut last_indexed =
            u64::try_from(scan.offset_index.lookup(scan.next_offset).position).unwrap_or(0);
        // The position up to which the file's pages have been mapped ahead.
        let mut populated = 0;

        loop {
            if cursor.position() >= populated {
                let from = cursor.position() - cursor.position() % PAGE_BYTES;
                populated = cursor.position() + POPULATE_BYTES;
                self.log.populate(from..populated);
            }

            let found = match cursor.next() {
                Ok(Some(found)) => found,
                Ok(None) => break,
                Err(fault) => {
                    let position = cursor.position();
                    // The cursor has refused these bytes. If they are a batch with a correct CRC whose offsets are
                    // below the base offset, they are not a torn write, and must be reported instead of truncated.
                    if let Ok(frame) = BatchFrame::unchecked_fields(&bytes[position as usize..])
                        && frame.last_offset() < base_offset
                        && frame.verify().is_ok()
                    {
                        // This check always fails for such an offset. It is called to get the error.
                        super::index::check_relative_offset(frame.last_offset(), base_offset)
                            .map_err(|fault| RecoveryError::OffsetOverflow { position, fault })?;
                    }
                    scan.reason = Some(fault.into());
                    break;
                }
            };

            if let Err(mismatch) = found.frame.verify() {
                scan.reason = Some(mismatch.into());
                break;
            }
            let last_offset = found.frame.last_offset();
            let first_offset = found.frame.base_offset();
            if scan.kept > 0 && first_offset < scan.next_offset {
                // Keeping this batch would let readers see offsets out of order. Kafka empties the whole segment
                // instead.
                let last = Offset(scan.next_offset.0 - 1);
                scan.reason = Some(TruncationReason::OffsetGoesBack { last, found: first_offset });
                break;
            }
            if let Some(next_base) = next_base
                && last_offset >= next_base
            {
                scan.reason = Some(TruncationReason::Overlap(next_base));
                break;
            }
            super::index::check_relative_offset(last_offset, base_offset)
                .map_err(|fault| RecoveryError::OffsetOverflow { position: found.position, fault })?;

            if found.frame.max_timestamp() > scan.max.timestamp {
                scan.max = TimestampOffset { timestamp: found.frame.max_timestamp(), offset: last_offset };
            }
            if found.position - last_indexed > config.index_interval_bytes.into() {
                // The index cannot refuse the offset: a batch whose offsets go back has ended the scan above.
                scan.index(&found).map_err(|refusal| Error::Index {
                    path: self.path(SegmentFileKind::OffsetIndex),
                    reason: refusal.to_string(),
                })?;
                last_indexed = found.position;
            }

            if let Frame::Batch(frame) = &found.frame {
                scan.transactions.extend(observe(frame, found.position)?);
            }
            scan.batches += 1;
            scan.next_offset = last_offset.next();
            scan.kept = found.position + found.size;
        }
        Ok(scan)
    }
}

impl RecoveryScan {
    /// Whether the scan has found an invalid tail to truncate.
    pub(crate) fn is_truncated(&self) -> bool {
        self.reason.is_some()
    }

    /// The position and cause of the truncation, if the scan has found an invalid tail.
    pub(crate) fn truncation(&self) -> Option<(u64, &TruncationReason)> {
        self.reason.as_ref().map(|reason| (self.kept, reason))
    }

    /// Adds entries for a batch to the offset and time indexes, unless either is full.
    fn index(&mut self, found: &FrameAt<'_>) -> Result<(), IndexRefusal> {
        if self.offset_index.is_full() || self.time_index.is_full() {
            self.not_indexed += 1;
            return Ok(());
        }
        // The position fits, because `Segment::open` refuses a file of 2^31 bytes.
        let entry = OffsetIndexEntry { offset: found.frame.last_offset(), position: found.position as i32 };
        self.offset_index.append(entry)?;
        let TimestampOffset { timestamp, offset } = self.max;
        self.time_index.append(TimeIndexEntry { timestamp, offset })
    }
}
