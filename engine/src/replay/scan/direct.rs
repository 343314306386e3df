//! Scans segments by direct I/O through io_uring, which is the fastest way to read a log that is not in the page cache.
//!
//! A segment is read in *blocks*, several of which are in flight while the current one is scanned. A block's bytes are
//! valid only until the next block is taken.
//!
//! The candidates that the scan collects may refer to the bytes of their block.

use std::io;
use std::path::PathBuf;

use super::io_mode::unavailable;
use super::scan::{BatchScanner, Candidates, ScanWindow, SegmentContext, Stop};
use crate::format::error::Error;
use crate::log::SegmentInfo;
use crate::sys::io::Storage;
use crate::sys::machine::uring::{Block, DirectReader, ReadError};

/// Reads in flight.
const DEPTH: usize = 4;
/// A block has four times the scan's chunk size, clamped to these bounds and rounded up to a multiple of the minimum.
const BLOCK_BYTES_MIN: usize = 4 << 10;
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// One worker's reads. Near the end of its current segment it also reads the next, which may be in another partition.
#[derive(Debug)]
pub(crate) struct Direct {
    chunk_bytes: usize,
    /// Created on first use, and again after a segment is abandoned.
    reader: Option<DirectReader>,
    /// The reader's file number for the current segment.
    file: Option<usize>,
    /// The path of the next segment, and its file number.
    queued: Option<(PathBuf, usize)>,
}

impl Direct {
    /// Allocates nothing until the first read.
    pub(crate) fn new(chunk_bytes: usize) -> Self {
        Self { chunk_bytes, reader: None, file: None, queued: None }
    }

    /// Whether the disk will go idle unless [`Self::queue`] adds a segment.
    pub(crate) fn needs_next_segment(&self) -> bool {
        let has_nothing_to_request = || self.reader.as_ref().is_none_or(DirectReader::is_all_requested);
        self.queued.is_none() && has_nothing_to_request()
    }

    /// Queues the segment that is likely to be next. An error is ignored here: it recurs when that segment begins.
    pub(crate) fn queue(&mut self, storage: &dyn Storage, segment: &SegmentInfo) {
        self.queued = self.push(storage, segment).ok().map(|file| (segment.path.clone(), file));
    }

    /// Starts a segment.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::IoUnavailable`].
    pub(crate) fn begin(&mut self, storage: &dyn Storage, segment: &SegmentInfo) -> Result<(), Error> {
        let file = match self.queued.take() {
            Some((path, file)) if path == segment.path => file,
            Some(_) => {
                // Another worker has taken the queued segment, or it is not needed. Drop the reader to cancel its
                // reads.
                self.reader = None;
                self.push(storage, segment)?
            }
            None => self.push(storage, segment)?,
        };
        self.file = Some(file);
        Ok(())
    }

    /// Opens a segment and adds it to the reader's queue. Returns its file number.
    fn push(&mut self, storage: &dyn Storage, segment: &SegmentInfo) -> Result<usize, Error> {
        let path = &segment.path;
        let direct = storage.open_direct(path).map_err(|source| match source.kind() {
            io::ErrorKind::Unsupported => unavailable(Some(path), source),
            _ => Error::io("open", path)(source),
        })?;

        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => {
                let block_bytes = self.chunk_bytes.saturating_mul(4).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX);
                let block_bytes = block_bytes.next_multiple_of(BLOCK_BYTES_MIN);
                let reader = DirectReader::new(DEPTH, block_bytes);
                none.insert(reader.map_err(|source| unavailable(None, source))?)
            }
        };
        reader.push(direct.into_inner(), 0..segment.len).map_err(|source| unavailable(Some(path), source))
    }

    /// The current block, if it belongs to the current segment.
    fn block(&self) -> Option<Block<'_>> {
        let block = self.reader.as_ref()?.current()?;
        (Some(block.file) == self.file).then_some(block)
    }

    /// The bytes of the current block, which the last scan has read.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.block().map_or(&[], |block| block.bytes)
    }

    /// Scans from byte `from`, where the last scan stopped, until a batch starts at or after `until` or the block ends.
    /// Returns where it stopped, and why. `Stop::Full` asks the caller to apply the candidates and then call again.
    pub(crate) fn scan(
        &mut self,
        scan: &mut BatchScanner<'_, impl Candidates>,
        segment: &SegmentContext<'_>,
        from: u64,
        until: u64,
    ) -> Result<(u64, Stop), ReadError> {
        loop {
            // The next block must start with this many bytes from the end of the current one: the first part of a
            // batch.
            let mut carried_over = 0;
            if let Some(Block { position, bytes, last: is_last_block, .. }) = self.block() {
                let block_end = position + bytes.len() as u64;
                let unscanned = (block_end - from) as usize;
                if unscanned > 0 {
                    // `start`, `boundary` and `stopped` are indexes into the block.
                    let start = bytes.len() - unscanned;
                    let boundary = (until.min(block_end) - position) as usize;
                    let (stopped, stop) =
                        scan.run(segment, ScanWindow::exact(bytes, position), start, boundary);
                    match stop {
                        // The scan has found candidates in this block. The caller must apply them before the next block
                        // replaces their bytes.
                        Stop::NeedsBytes if stopped > start => {
                            return Ok((position + stopped as u64, Stop::Full));
                        }
                        // The batch at `from` continues in the next block.
                        Stop::NeedsBytes if !is_last_block => carried_over = unscanned,
                        // The segment ends in the middle of the batch at `from`.
                        Stop::NeedsBytes => return Ok((from, Stop::Problem)),
                        _ => return Ok((position + stopped as u64, stop)),
                    }
                }
            }

            let Some(reader) = &mut self.reader else { return Ok((from, Stop::Problem)) };
            let next_block = reader.next(carried_over)?;
            if next_block.is_none() {
                return Ok((from, Stop::Problem));
            }
        }
    }

    /// Ends the current segment. If it was not read to its end, drops the reader to cancel the reads in flight.
    pub(crate) fn end(&mut self) {
        let is_read_to_end = self.block().is_some_and(|block| block.last);
        let ended_file = self.file.take();
        if ended_file.is_some() && !is_read_to_end {
            self.reader = None;
            self.queued = None;
        }
    }
}
