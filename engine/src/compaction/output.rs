//! Writes the output of a compaction pass: the `.cleaned` segments that will replace one group of old segments.
//!
//! If the group is a single segment, no file is created until one of its batches changes.

use std::sync::Arc;
use std::thread;

use super::Pace;
use crate::format::batch::BatchFrame;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::log::producer_state::AbortedTransaction;
use crate::log::segment::SegmentFileKind;
use crate::log::segment::segment::Segment;
use crate::log::segment::writer::{BatchFacts, SegmentAppendError, SegmentWriter};
use crate::sys::io::Pacer;
use crate::sys::threshold::Threshold;

/// Bytes per write.
const WRITE_BYTES: Threshold<usize> = Threshold::new(1 << 20, &[256, 2048]);
/// A run of batches is buffered if it is smaller than `WRITE_BYTES` divided by this.
const SMALL_RUN_DIVISOR: usize = 16;
/// Bytes per write and sync while commits arrive. A commit's sync has to wait for any output that is queued for the disk.
const BUSY_SYNC_BYTES: Threshold<usize> = Threshold::new(256 << 10, &[128, 500]);
/// The bytes of output for each appended byte below which a pass stops giving way to commits. So the logs grow by at
/// most a sixteenth of the output while it does.
const LEAD_MIN: u64 = 16;
/// Bytes per sync at other times, which bounds the wait of the first commit.
const SYNC_BYTES: Threshold<u64> = Threshold::new(4 << 20, &[1000]);

/// Writes batches to a new segment, rolling when it is full.
#[derive(Debug)]
pub(super) struct Output<'a> {
    log: &'a Log,
    /// The segments being replaced.
    group: &'a [Arc<Segment>],
    writer: Option<SegmentWriter>,
    sealed: Vec<Arc<Segment>>,
    /// Coalesces small runs of batches into larger writes.
    buffer: Vec<u8>,
    /// Scratch space in which the writer describes the batches that it appends.
    facts: Vec<BatchFacts>,
    /// Transaction index entries for the current segment.
    aborted: Vec<AbortedTransaction>,
    /// Total bytes of output.
    pub(super) bytes: u64,
    /// Dry run: count without writing.
    is_dry_run: bool,
    is_begun: bool,
    pacer: Pacer,
    /// The part of `bytes` that is in the files.
    written_bytes: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(log: &'a Log, group: &'a [Arc<Segment>], is_dry_run: bool) -> Self {
        Self {
            is_dry_run,
            is_begun: false,
            log,
            group,
            writer: None,
            sealed: Vec::new(),
            buffer: Vec::new(),
            facts: Vec::new(),
            aborted: Vec::new(),
            bytes: 0,
            pacer: Pacer::default(),
            written_bytes: 0,
        }
    }

    /// Whether `begin` has been called, which means that the output differs from the input.
    pub(super) fn is_begun(&self) -> bool {
        self.is_begun
    }

    /// Creates the first segment at the group's base offset.
    ///
    /// # Errors
    /// [`Error::Cancelled`] if the log was truncated concurrently, or [`Error::Io`].
    pub(super) fn begin(&mut self) -> Result<(), Error> {
        let was_begun = std::mem::replace(&mut self.is_begun, true);
        if was_begun || self.is_dry_run {
            return Ok(());
        }
        self.group.first().map_or(Ok(()), |first| self.begin_at(first.base_offset()))
    }

    fn begin_at(&mut self, base_offset: Offset) -> Result<(), Error> {
        let created = self.log.create_cleaned(self.group, base_offset)?;
        self.writer = Some(created.ok_or(Error::Cancelled)?);
        Ok(())
    }

    /// Writes contiguous batches.
    pub(super) fn copy(&mut self, batches: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        self.bytes += batches.len() as u64;
        if self.is_dry_run {
            return Ok(());
        }
        if batches.len() < WRITE_BYTES.get() / SMALL_RUN_DIVISOR {
            self.buffer.extend_from_slice(batches);
            return if self.buffer.len() >= WRITE_BYTES.get() { self.write_buffer(pace) } else { Ok(()) };
        }
        self.write_buffer(pace)?;
        self.write(batches, pace)
    }

    /// Records the aborted transaction whose marker was just written.
    pub(super) fn add_aborted(&mut self, aborted: AbortedTransaction) {
        self.aborted.push(aborted);
    }

    fn write_buffer(&mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let written = self.write(&buffer, pace);
        buffer.clear();
        self.buffer = buffer;
        written
    }

    /// Appends batches to the current segment in pieces, and rolls to a new segment when the current one is full.
    fn write(&mut self, mut batches: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        while !batches.is_empty()
            && let Some(writer) = &mut self.writer
        {
            // Small steps are slow, so they are taken only while the output stays well ahead of the appends.
            let is_ahead =
                self.written_bytes + WRITE_BYTES.get() as u64 >= LEAD_MIN * self.pacer.appended_bytes();
            let is_busy = self.pacer.is_busy() && is_ahead;
            let piece =
                whole_batches(batches, if is_busy { BUSY_SYNC_BYTES.get() } else { WRITE_BYTES.get() });
            pace.spend(piece as u64)?;
            let written = match writer.append_some(&batches[..piece], &mut self.facts) {
                Ok(written) => written,
                Err(SegmentAppendError::Storage(error)) => return Err(error),
                Err(fault) if writer.size() == 0 => {
                    let path = writer.segment().path(SegmentFileKind::Log);
                    return Err(Error::Index { path, reason: fault.to_string() });
                }
                // The segment has data and refuses the next batch, so the code below rolls to an empty segment.
                Err(_) => 0,
            };

            batches = &batches[written..];
            self.written_bytes += written as u64;
            if is_busy {
                // The time that the sweep has taken since the last sync counts as a pause.
                if let Some(pause) = self.pacer.pause() {
                    thread::sleep(pause);
                }
                self.pacer.step(|| writer.segment().sync())?;
            } else {
                write_back(writer, written as u64)?;
            }
            if written < piece {
                // The segment is full, so roll. Recompression can grow batches, and merged segments can overflow
                // relative offsets.
                let base_offset = match BatchFrame::parse(batches) {
                    Ok((frame, _)) => frame.base_offset(),
                    // A compressed message of magic 0 or 1 stores only its last offset.
                    Err(_) => writer.segment().next_offset()?,
                };
                self.seal(Some(base_offset))?;
                self.begin_at(base_offset)?;
            }
        }
        Ok(())
    }

    /// Closes the current segment. `next` is the following segment's base offset, or `None` if this is the last one.
    fn seal(&mut self, next: Option<Offset>) -> Result<(), Error> {
        let Some(mut writer) = self.writer.take() else { return Ok(()) };
        // Register the segment first, so that it is discarded if a later step fails.
        self.sealed.push(Arc::clone(writer.segment()));
        // The segment's transaction index gets the aborted transactions whose markers are in this segment.
        let count = match next {
            Some(next) => self.aborted.partition_point(|aborted| aborted.last_offset < next),
            None => self.aborted.len(),
        };
        writer.append_aborted(&self.aborted[..count])?;
        self.aborted.drain(..count);
        writer.close()?;
        Ok(())
    }

    /// Finishes and syncs the new segments. They get the modification time of the last segment that they replace.
    pub(super) fn finish(&mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        self.write_buffer(pace)?;
        self.seal(None)?;
        if let Some(last) = self.group.last() {
            let modified_ms = last.modified_ms()?;
            self.sealed.iter().try_for_each(|segment| segment.set_modified_ms(modified_ms))?;
        }
        Ok(())
    }

    /// The segments that are finished.
    pub(super) fn sealed(&self) -> &[Arc<Segment>] {
        &self.sealed
    }

    /// Removes what was written.
    pub(super) fn discard(mut self) {
        self.sealed.extend(self.writer.take().map(|writer| Arc::clone(writer.segment())));
        // Startup deletes any files that remain.
        let _ = self.log.discard_cleaned(&self.sealed);
    }
}

/// Syncs the segment if its size has just crossed a multiple of `SYNC_BYTES`, or starts writeback if it has just
/// crossed a multiple of `WRITE_BYTES`. `written` is the number of bytes that were just appended.
fn write_back(writer: &SegmentWriter, written: u64) -> Result<(), Error> {
    let has_crossed = |step: u64| writer.size() % step < written;
    if has_crossed(SYNC_BYTES.get()) {
        writer.segment().sync()?;
    } else if has_crossed(WRITE_BYTES.get() as u64) {
        writer.segment().start_writeback();
    }
    Ok(())
}

/// Returns the length of a prefix of whole batches of about `bytes` bytes.
fn whole_batches(batches: &[u8], bytes: usize) -> usize {
    // A full buffer is a little longer than a write, and needs no walk over its batches.
    if batches.len() <= bytes + bytes / SMALL_RUN_DIVISOR {
        return batches.len();
    }
    let mut end = 0;
    while end < bytes
        && let Ok(prefix) =
            crate::format::batch::FramePrefix::parse(&batches[end..], (batches.len() - end) as u64)
    {
        end += prefix.size as usize;
    }
    end
}
