//! Supplies the bytes of a segment to a scan, in any of the three I/O modes: mapped, direct or positioned reads.
//!
//! A worker claims a *chunk* of a segment, and scans it in one or more *steps*. Each step yields *candidates*, the
//! records that the worker then applies to the partition's map.

use std::io::ErrorKind;
use std::ops::Range;

use super::buffer::ReadBuffer;
use super::context::LoadContext;
use super::direct::Direct;
use super::io_mode::IoUsed;
use super::mappings::{Mappings, UNBUFFERED};
use super::scan::{BatchScanner, Candidates, ScanWindow, SegmentContext, Stop, WINDOW_LEAD};
use crate::batch::{FramePrefix, HEADER_LEN};
use crate::error::Error;
use crate::io::Region;
use crate::log::{LogListing, SegmentInfo};
use crate::machine::cpu::BLOCK;
use crate::segment::SegmentReader;

/// The size of a positioned read, if a chunk can be read in pieces. The buffer then stays in the L2 cache.
const PIECE_BYTES: u64 = 226 << 10;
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

/// One open segment, from which a worker scans its chunks.
#[derive(Debug)]
pub(crate) struct SegmentSource<'a> {
    chunk_bytes: usize,
    reader: SegmentReader,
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
        Ok(Self { chunk_bytes: context.chunk_bytes, reader, region, is_direct, segment })
    }

    /// Scans one step, which starts at byte `from`. It ends at the first batch that starts at or after `until`, or
    /// earlier if the range is longer than a step. Returns where the scanned bytes are, where the scan stopped, and
    /// why. `is_alone` says that no other thread works on the partition.
    pub(crate) fn scan<C: Candidates>(
        &mut self,
        segment: &SegmentContext<'_>,
        worker: &mut Worker<'_, C>,
        from: u64,
        until: u64,
        is_alone: bool,
    ) -> Result<(ScannedBytes, u64, Stop), Error> {
        let Worker { scan, buffer, direct, .. } = worker;
        scan.clear();

        // A chunk ends at an index entry, a little after its nominal size. A second step for that rest would make the
        // next chunk wait until the first step is applied. So a step may be a quarter longer than its nominal size.
        let step = if is_alone || self.is_direct {
            self.chunk_bytes.min(scan.found.step_bytes())
        } else {
            self.chunk_bytes
        } as u64;
        let until = if until.saturating_sub(from) <= step.saturating_add(step / 4) {
            until.max(from)
        } else {
            from + step
        };

        if let Some(region) = &self.region {
            let (end, stop) = scan.run(segment, ScanWindow::exact(region, 0), from as usize, until as usize);
            return Ok((ScannedBytes::Mapped(region.clone()), end as u64, stop));
        }
        if self.is_direct {
            let scanned =
                direct.scan(scan, segment, from, until).map_err(|fault| match fault.source.kind() {
                    ErrorKind::UnexpectedEof => self.reader.shrunk(fault.position),
                    _ => Error::io("read", &self.segment.path)(fault.source),
                });
            return scanned.map(|(end, stop)| (ScannedBytes::Direct, end, stop));
        }
        self.scan_positioned(segment, scan, buffer, from..until, step)
    }

    /// Scans the batches that start within `positions`, with positioned reads into `buffer`. `step` is the nominal size
    /// of that range.
    fn scan_positioned<C: Candidates>(
        &self,
        segment: &SegmentContext<'_>,
        scan: &mut BatchScanner<'_, C>,
        buffer: &mut ReadBuffer,
        positions: Range<u64>,
        step: u64,
    ) -> Result<(ScannedBytes, u64, Stop), Error> {
        let Range { start: from, end: until } = positions;
        let mut end = from;
        let piece_bytes = if C::NEEDS_WINDOW { u64::MAX } else { PIECE_BYTES };
        // Where the buffer must reach to hold the next batch, if that is known.
        let mut needed = 0;
        loop {
            // Read to the end of the step, within the segment and one piece, but always enough for the next batch.
            let filled = (until + OVERLAP.min(step / 4))
                .min(segment.len)
                .min(end.saturating_add(piece_bytes))
                .max(needed)
                .max(end);

            // The kernel copies faster from the start of a cache line, so round down to one.
            let start = end.saturating_sub(WINDOW_LEAD as u64) & !(BLOCK as u64 - 1);
            buffer.begin(start);
            let window = buffer.fill_window(self.reader.file(), (filled - start) as usize);
            let window = window.map_err(Error::io("read", &self.segment.path))?;
            if start + (window.len as u64) < filled {
                return Err(self.reader.shrunk(start + window.len as u64));
            }

            let at = (end - start) as usize;
            let boundary = (until.min(filled) - start) as usize;
            let (stopped, stop) = scan.run(segment, window, at, boundary);
            end = start + stopped as u64;
            match stop {
                // The next batch is larger than the buffer. Read again with space for it.
                Stop::NeedsBytes if stopped == at => {
                    let left = segment.len - end;
                    let prefix = FramePrefix::parse(&buffer.bytes()[at..], left);
                    needed = (end + prefix.map_or(left.min(HEADER_LEN as u64), |prefix| prefix.size))
                        .max(filled + 1);
                    if needed > segment.len {
                        return Ok((ScannedBytes::ReadBuffer, end, Stop::Problem));
                    }
                }
                // The last batch is only partly in the buffer, and the next read starts with it. Candidates that refer
                // to the buffer must be applied first.
                Stop::NeedsBytes if C::NEEDS_WINDOW => {
                    return Ok((ScannedBytes::ReadBuffer, end, Stop::Full));
                }
                Stop::NeedsBytes => {}
                Stop::Boundary if end < until => {}
                _ => return Ok((ScannedBytes::ReadBuffer, end, stop)),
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
