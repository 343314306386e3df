//! The slow path of a load: single-threaded, one batch at a time, with full diagnostics.
//!
//! The parallel scan only notices that a batch is bad. The partition then switches to this path, which reads the batch
//! again and describes the [`Problem`]. `corruption.rs` decides whether to tolerate it, skip it or refuse the
//! partition.
//!
//! Like the parallel scan, this path collects candidates and applies them in groups.

use std::ops::Range;

use super::context::LoadContext;
use super::error::ScanError;
use super::intact_batches::Inspection;
use super::io_mode::IoUsed;
use super::map_builder::{MapBuilder, ScannedChunk};
use super::partition_context::PartitionContext;
use super::progress::Meter;
use super::scan::{BatchScanner, Candidates, OffsetTracker, SegmentContext};
use super::stats::PartitionStats;
use crate::format::batch::BatchFrame;
use crate::format::batch::legacy::LegacyMessage;
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::{Access, Frame, FrameAt, Next, SegmentReader};
use crate::sys::threshold::Threshold;

/// Candidates that are collected before they are applied. Tests may use 2 instead.
const CANDIDATES_MAX: Threshold<usize> = Threshold::new(1024, &[2]);

/// A sequential scan of one partition, with the map that it fills.
pub(crate) struct SlowPath<'a, B: MapBuilder> {
    pub(crate) listing: &'a LogListing,
    pub(crate) context: &'a LoadContext<'a>,
    pub(crate) partition: &'a PartitionContext<'a>,
    pub(crate) builder: B,
    /// The scanner, with the candidates that are not applied yet and the partition's statistics so far.
    pub(crate) scan: BatchScanner<'a, B::Candidates>,
    /// The range of addresses that was read or skipped since the candidates were last applied.
    pub(crate) unapplied: Option<Range<u64>>,
    pub(crate) log_start: Offset,
    /// Reports the progress.
    pub(crate) meter: Meter<'a>,
}

/// A batch or record that cannot be used, and what is known about it.
pub(crate) struct Problem {
    pub(crate) fault: ScanError,
    /// Offset of the batch, or the expected offset.
    pub(crate) offset: Offset,
    pub(crate) position: u64,
    /// Size of the batch in bytes, if its length field is plausible.
    pub(crate) size: Option<u64>,
    /// The name that an error message gives to the record, such as its transactional id.
    pub(crate) record_name: Option<Vec<u8>>,
}

impl<B: MapBuilder> SlowPath<'_, B> {
    /// Takes over the parallel scan's progress in the next segment, which must not overlap the previous one.
    pub(crate) fn join(&mut self, base_offset: Offset, tracker: &OffsetTracker, stats: &PartitionStats) {
        self.scan.tracker.expected = base_offset;
        // The join cannot fail, because the parallel scan accepts no batch below the base offset of its segment.
        let is_joined = self.scan.tracker.join(tracker, &mut self.scan.stats);
        debug_assert!(is_joined, "a batch below the base offset of its segment");
        self.scan.stats.add(stats);
    }

    /// Scans segment number `index` from the batch at byte `from` to its end.
    pub(crate) fn scan_segment(&mut self, index: usize, from: u64) -> Result<(), Error> {
        let segment = &self.listing.segments[index];
        let segment_context =
            SegmentContext::new(self.listing, self.partition.addresses, index, self.log_start);
        let mut reader = self.open_segment(index)?;
        // A scan that starts inside the segment has already checked its base offset.
        if from == 0 {
            self.check_base_offset(&reader, index)?;
        }
        self.scan.tracker.expected = self.scan.tracker.expected.max(segment.base_offset);
        reader.skip_to(from);

        let mut inspection = Inspection::new(segment.len);
        loop {
            if self.context.is_stopped() {
                return Err(Error::Cancelled);
            }

            let position = reader.position();
            self.apply_if_full(segment_context.address + position)?;

            // A valid batch continues the loop. Anything else is a problem.
            let problem = match reader.next()? {
                Next::End => break,
                Next::Frame(FrameAt { frame: Frame::Batch(frame), position, size }) => {
                    let records_before = self.scan.stats.records;
                    match self.scan.batch(&frame, &segment_context, position, None) {
                        Ok(()) => {
                            self.meter.add(size, self.scan.stats.records - records_before);
                            continue;
                        }
                        Err((fault, record_name)) => Problem {
                            fault,
                            offset: frame.base_offset(),
                            position,
                            size: Some(size),
                            record_name,
                        },
                    }
                }
                Next::Frame(FrameAt { frame: Frame::Legacy(message), position, size }) => {
                    let records_before = self.scan.stats.records;
                    match self.scan_legacy(message, &segment_context, position) {
                        Ok(()) => {
                            self.meter.add(size, self.scan.stats.records - records_before);
                            continue;
                        }
                        Err(fault) => {
                            let offset = message.offset();
                            Problem { fault, offset, position, size: Some(size), record_name: None }
                        }
                    }
                }
                Next::Bad(fault) => Problem {
                    fault: fault.into(),
                    offset: self.scan.tracker.expected,
                    position,
                    size: None,
                    record_name: None,
                },
            };

            if let Some(tail) = self.tolerable_tail(&mut inspection, &reader, index, &problem)? {
                self.scan.stats.tail = Some(tail);
                break;
            }
            if !self.context.config.lenient {
                return Err(self.refusal(&reader, index, problem));
            }
            self.skip(&mut inspection, &mut reader, &problem)?;
        }

        self.scan.stats.bytes += reader.position();
        reader.check_not_shrunk()
    }

    /// Extends the unapplied range to `address`, where the next batch starts. Then applies the candidates, if enough of
    /// them have been collected.
    #[inline(always)]
    fn apply_if_full(&mut self, address: u64) -> Result<(), Error> {
        let unapplied = self.unapplied.get_or_insert(address..address);
        unapplied.end = address;
        if self.scan.found.len() >= CANDIDATES_MAX.get() || self.scan.found.is_full() {
            self.apply()?;
            self.unapplied = Some(address..address);
        }
        Ok(())
    }

    fn open_segment(&self, index: usize) -> Result<SegmentReader, Error> {
        let segment = &self.listing.segments[index];
        let access = if self.context.io == IoUsed::Mmap {
            // Keep the segment mapped, because the map's builder may later read the keys of its records.
            self.partition.mappings.open(index)?;
            Access::Mapped
        } else {
            Access::Positioned { buffer_bytes: self.context.chunk_bytes }
        };
        SegmentReader::open(self.context.storage, &segment.path, segment.base_offset, segment.len, access)
    }

    /// Refuses a segment that begins below the end of the previous one. A lenient load records the problem instead.
    fn check_base_offset(&mut self, reader: &SegmentReader, index: usize) -> Result<(), Error> {
        let segment = &self.listing.segments[index];
        let expected = self.scan.tracker.expected;
        if segment.base_offset >= expected {
            return Ok(());
        }

        let problem = Problem {
            fault: Reason::OffsetGoesBack { expected, found: segment.base_offset }.into(),
            offset: segment.base_offset,
            position: 0,
            size: None,
            record_name: None,
        };
        if !self.context.config.lenient {
            return Err(self.refusal(reader, index, problem));
        }
        self.scan.record_skip(&segment.path, problem.offset, 0, &problem.fault);
        if self.scan.tracker.is_previous_batch_suspect(segment.base_offset) {
            self.scan.tracker.rewind_to(segment.base_offset);
        }
        Ok(())
    }

    /// Scans a message of format 0 or 1.
    fn scan_legacy(
        &mut self,
        message: LegacyMessage<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
    ) -> Result<(), ScanError> {
        message.verify()?;
        if !B::Candidates::ACCEPTS_LEGACY {
            return Err(Reason::LegacyFormat(message.magic()).into());
        }
        // A follower's log can start inside a compressed message. So the first message of a log, and no other, may
        // begin below the base offset of its segment. Converting it leaves out the records below that offset.
        let is_first = position == 0 && segment.base_offset == self.listing.segments[0].base_offset;
        let start = if is_first { segment.base_offset } else { Offset(0) };
        let batch = message.to_batch(start, &self.context.config.limits).map_err(|fault| {
            if fault.is_unsupported() {
                ScanError::Unsupported(fault.to_string())
            } else {
                Reason::Records(fault.to_string()).into()
            }
        })?;
        let frame = BatchFrame::new(&batch)?;
        self.scan.batch(&frame, segment, position, None).map_err(|(fault, _record_name)| fault)
    }

    /// Applies the candidates.
    pub(crate) fn apply(&mut self) -> Result<(), Error> {
        let addresses = self.unapplied.take().unwrap_or_default();
        // The batches were not read from a window in memory, so no candidate refers to one.
        let scanned = ScannedChunk { window: &[], addresses, is_alone: true };
        self.builder.apply(self.partition, &mut self.scan.found, scanned)?;
        self.scan.found.clear();
        Ok(())
    }
}
