//! Supplies the bytes of a segment to a scan, in any of the three I/O modes: mapped, direct or positioned reads.
//!
//! With positioned reads, one step of a chunk may take several reads, called *pieces*.

use std::io::ErrorKind;
use std::ops::Range;

use super::buffer::ReadBuffer;
use super::context::LoadContext;
use super::direct::Direct;
use super::io_mode::IoUsed;
use super::mappings::{Mappings, UNBUFFERED};
use super::scan::{BatchScanner, Candidates, ScanWindow, SegmentContext, Stop, WINDOW_LEAD};
use crate::format::batch::{FramePrefix, HEADER_LEN};
use crate::format::error::Error;
use crate::log::segment::SegmentReader;
use crate::log::{LogListing, SegmentInfo};
use crate::sys::io::Region;
use crate::sys::machine::cpu::BLOCK;

/// The size of a piece, if the candidates do not refer to the buffer. The buffer then stays in the L2 cache.
const PIECE_BYTES: u64 = 226 << 10;
/// The longest step, in nominal chunk sizes. It bounds the buffers of a thread.
const AWAITED_STEP_CHUNKS_MAX: u64 = 4;
/// Bytes read past the end of a chunk, for the batch that crosses it.
const OVERLAP: u64 = 1 << 10;

/// A worker's buffers, reused from chunk to chunk.
#[derive(Debug)]
pub(crate) struct Worker<'a, C> {
    pub(crate) scan: BatchScanner<'a, C>,
    pub(crate) buffer: ReadBuffer,
    pub(crate) direct: Direct,
}

impl<'a, C: Candidates> Worker<'a, C> {
    pub(crate) fn new(context: &'a LoadContext<'a>) -> Self {
        let scan = BatchScanner::new(&context.config, context.hasher);
        let direct = Direct::new(context.chunk_bytes);
        Self { scan, buffer: ReadBuffer::default(), direct }
    }

    /// Drops whatever belongs to the current partition.
    pub(crate) fn leave(&mut self) {
        self.scan.found.leave();
    }
}

/// Where the bytes that were just scanned are. The candidates may refer to them until they are applied.
#[derive(Debug)]
pub(crate) enum ScannedBytes {
    /// A mapped segment.
    Mapped(Region),
    /// The worker's buffer.
    ReadBuffer,
    /// The current block of the worker's direct I/O.
    Direct,
}

impl ScannedBytes {
    pub(crate) fn bytes<'w>(&'w self, buffer: &'w ReadBuffer, direct: &'w Direct) -> &'w [u8] {
        match self {
            Self::Mapped(region) => region,
            Self::ReadBuffer => buffer.bytes(),
            Self::Direct => direct.bytes(),
        }
    }
}

/// The result of scanning one step.
#[derive(Debug)]
pub(crate) struct ScannedStep {
    pub(crate) bytes: ScannedBytes,
    /// The position in the segment at which the scan stopped.
    pub(crate) end: u64,
    /// Why it stopped.
    pub(crate) stop: Stop,
}

/// One open segment, from which a worker scans its chunks.
#[derive(Debug)]
pub(crate) struct SegmentSource<'a> {
    /// The index of the segment in the log's listing.
    pub(crate) number: usize,
    /// The nominal size of a chunk.
    chunk_bytes: usize,
    reader: SegmentReader,
    /// The segment's bytes, if it is mapped.
    region: Option<Region>,
    /// Whether the worker reads by direct I/O.
    is_direct: bool,
    segment: &'a SegmentInfo,
}

impl<'a> SegmentSource<'a> {
    pub(crate) fn open<C: Candidates>(
        context: &LoadContext<'_>,
        mappings: &Mappings<'_>,
        listing: &'a LogListing,
        number: usize,
        worker: &mut Worker<'_, C>,
    ) -> Result<Self, Error> {
        let segment = &listing.segments[number];
        let SegmentInfo { path, base_offset, len, .. } = segment;
        let (reader, region) = if context.io == IoUsed::Mmap {
            let (reader, region) = mappings.open(number)?;
            (reader, Some(region))
        } else {
            (SegmentReader::open(context.storage, path, *base_offset, *len, UNBUFFERED)?, None)
        };

        let is_direct = context.io == IoUsed::Uring && *len > 0;
        if is_direct {
            worker.direct.begin(context.storage, segment)?;
        }
        Ok(Self { number, chunk_bytes: context.chunk_bytes, reader, region, is_direct, segment })
    }

    /// Scans one step, which starts at byte `from`. It ends at the first batch that starts at or after `until`, or
    /// earlier if the range is longer than a step. `is_alone` says that no other thread works on the partition.
    pub(crate) fn scan<C: Candidates>(
        &mut self,
        segment: &SegmentContext<'_>,
        worker: &mut Worker<'_, C>,
        from: u64,
        until: u64,
        is_alone: bool,
    ) -> Result<ScannedStep, Error> {
        let Worker { scan, buffer, direct, .. } = worker;
        scan.clear();

        // The candidates may prefer steps that are shorter than a chunk. That is allowed only if no other thread can be
        // waiting for this chunk.
        let is_awaited = !is_alone && until < segment.len;
        let step_bytes =
            if is_awaited { self.chunk_bytes } else { self.chunk_bytes.min(scan.found.step_bytes()) } as u64;

        // A chunk ends at an index entry, which in a sparse index can be well after its nominal size. A second step for
        // that rest would make the next chunk wait until the first step is applied.
        let last_step_bytes = if is_awaited {
            step_bytes.saturating_mul(AWAITED_STEP_CHUNKS_MAX)
        } else {
            step_bytes.saturating_add(step_bytes / 4)
        };
        let is_last_step = until.saturating_sub(from) <= last_step_bytes;
        let step_end = if is_last_step { until.max(from) } else { from + step_bytes };

        if let Some(region) = &self.region {
            let (end, stop) =
                scan.run(segment, ScanWindow::exact(region, 0), from as usize, step_end as usize);
            return Ok(ScannedStep { bytes: ScannedBytes::Mapped(region.clone()), end: end as u64, stop });
        }
        if self.is_direct {
            let (end, stop) =
                direct.scan(scan, segment, from, step_end).map_err(|fault| match fault.source.kind() {
                    ErrorKind::UnexpectedEof => self.reader.shrunk(fault.position),
                    _ => Error::io("read", &self.segment.path)(fault.source),
                })?;
            return Ok(ScannedStep { bytes: ScannedBytes::Direct, end, stop });
        }
        let (end, stop) = self.scan_positioned(segment, scan, buffer, from..step_end, step_bytes)?;
        Ok(ScannedStep { bytes: ScannedBytes::ReadBuffer, end, stop })
    }

    /// Scans the batches that start within `positions`, with positioned reads into `buffer`. `step_bytes` is the
    /// nominal size of that range. Returns where the scan stopped, and why.
    fn scan_positioned<C: Candidates>(
        &self,
        segment: &SegmentContext<'_>,
        scan: &mut BatchScanner<'_, C>,
        buffer: &mut ReadBuffer,
        positions: Range<u64>,
        step_bytes: u64,
    ) -> Result<(u64, Stop), Error> {
        let Range { start: from, end: until } = positions;
        let piece_bytes = if C::NEEDS_WINDOW { u64::MAX } else { PIECE_BYTES };
        // The position of the next batch to scan.
        let mut position = from;
        // Where a read must end, at the least, to hold that batch. It is 0 until a batch has not fitted.
        let mut read_end_min = 0;
        loop {
            // Read to the end of the step, within the segment and one piece, but always enough for the next batch.
            let read_end = (until + OVERLAP.min(step_bytes / 4))
                .min(segment.len)
                .min(position.saturating_add(piece_bytes))
                .max(read_end_min)
                .max(position);
            // The scan's fast path wants `WINDOW_LEAD` bytes before the batch. The kernel copies faster from the start
            // of a cache line, so round down to a multiple of its size, `BLOCK`.
            let read_start = position.saturating_sub(WINDOW_LEAD as u64) & !(BLOCK as u64 - 1);

            buffer.begin(read_start);
            let window = buffer.fill_window(self.reader.file(), (read_end - read_start) as usize);
            let window = window.map_err(Error::io("read", &self.segment.path))?;
            let window_end = read_start + window.len as u64;
            if window_end < read_end {
                return Err(self.reader.shrunk(window_end));
            }

            // `first`, `boundary` and `stopped` are indexes into the buffer.
            let first = (position - read_start) as usize;
            let boundary = (until.min(read_end) - read_start) as usize;
            let (stopped, stop) = scan.run(segment, window, first, boundary);
            position = read_start + stopped as u64;
            match stop {
                // Not even the first batch is completely in the buffer. Read again with space for it, or for its header
                // if its size is not known yet.
                Stop::NeedsBytes if stopped == first => {
                    let left = segment.len - position;
                    let prefix = FramePrefix::parse(&buffer.bytes()[first..], left);
                    let needed_bytes = prefix.map_or(left.min(HEADER_LEN as u64), |prefix| prefix.size);
                    // Each read must reach further than the last, so that this loop ends.
                    read_end_min = (position + needed_bytes).max(read_end + 1);
                    if read_end_min > segment.len {
                        return Ok((position, Stop::Problem));
                    }
                }
                // The last batch is only partly in the buffer, and the next read starts with it. Candidates that refer
                // to the buffer must be applied first.
                Stop::NeedsBytes if C::NEEDS_WINDOW => return Ok((position, Stop::Full)),
                // The piece has ended, in a batch or between two. Continue with the next piece.
                Stop::NeedsBytes => {}
                Stop::Boundary if position < until => {}
                _ => return Ok((position, stop)),
            }
        }
    }

    /// Checks that the file was not truncated during the scan.
    pub(crate) fn check_not_shrunk(&self) -> Result<(), Error> {
        // A segment that took one positioned read needs no check: that read would have come up short.
        let is_one_read = self.region.is_none()
            && !self.is_direct
            && self.segment.len <= PIECE_BYTES.min(self.chunk_bytes as u64);
        if is_one_read { Ok(()) } else { self.reader.check_not_shrunk() }
    }
}
