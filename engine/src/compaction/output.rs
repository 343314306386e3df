//! The segments that take the place of a group.

use std::ops::Range;
use std::sync::Arc;

use super::filter::{Rules, Verdict};
use super::records::{Batch, Reader, header};
use super::{CleaningReport, Pace};
use crate::batch::BatchFrame;
use crate::error::{Error, Reason};
use crate::log::{Log, LogConfig};
use crate::producer_state::AbortedTransaction;
use crate::segment::{AppendFault, BatchFacts, Segment, SegmentFileKind, SegmentWriter};
use crate::types::Offset;

/// Bytes that are written at once.
const PIECE: usize = 1 << 20;

/// Writes batches to new segments: to one, unless that has no room left.
#[derive(Debug)]
pub(super) struct Output<'a> {
    log: &'a Log,
    /// The segments whose place they take.
    group: &'a [Arc<Segment>],
    writer: Option<SegmentWriter>,
    sealed: Vec<Arc<Segment>>,
    /// Batches that are to be written, where they do not lie behind each other in the old segment.
    buffer: Vec<u8>,
    facts: Vec<BatchFacts>,
    /// Entries of the transaction index of the segment that is written to.
    aborted: Vec<AbortedTransaction>,
    /// Bytes that were handed over.
    pub(super) bytes: u64,
    /// Whether nothing is written, only counted.
    is_plan: bool,
    is_begun: bool,
}

impl<'a> Output<'a> {
    pub(super) fn new(log: &'a Log, group: &'a [Arc<Segment>], is_plan: bool) -> Self {
        Self {
            is_plan,
            is_begun: false,
            log,
            group,
            writer: None,
            sealed: Vec::new(),
            buffer: Vec::new(),
            facts: Vec::new(),
            aborted: Vec::new(),
            bytes: 0,
        }
    }

    /// Whether there is anything that is not as it was.
    pub(super) fn is_begun(&self) -> bool {
        self.is_begun
    }

    /// Begins the first segment, with the base offset of the group.
    ///
    /// # Errors
    /// [`Error::Cancelled`] where the log was cut meanwhile; [`Error::Io`]
    pub(super) fn begin(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_begun, true) || self.is_plan {
            return Ok(());
        }
        self.group.first().map_or(Ok(()), |first| self.begin_at(first.base_offset()))
    }

    fn begin_at(&mut self, base_offset: Offset) -> Result<(), Error> {
        let created = self.log.create_cleaned(self.group, base_offset)?;
        self.writer = Some(created.ok_or(Error::Cancelled)?);
        Ok(())
    }

    /// Writes batches that lie one behind the other.
    pub(super) fn copy(&mut self, batches: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        self.bytes += batches.len() as u64;
        if self.is_plan {
            return Ok(());
        }
        if batches.len() < PIECE / 16 {
            self.buffer.extend_from_slice(batches);
            return if self.buffer.len() >= PIECE { self.write_buffer(pace) } else { Ok(()) };
        }
        self.write_buffer(pace)?;
        self.write(batches, pace)
    }

    /// Notes an aborted transaction whose marker was written last.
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

    fn write(&mut self, mut batches: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        while let Some(writer) = self.writer.as_mut().filter(|_| !batches.is_empty()) {
            let piece = whole_batches(batches);
            pace.spend(piece as u64)?;
            let written = match writer.append_some(&batches[..piece], &mut self.facts) {
                Ok(written) => written,
                Err(AppendFault::Storage(error)) => return Err(error),
                Err(fault) if writer.size() == 0 => {
                    let path = writer.segment().path(SegmentFileKind::Log);
                    return Err(Error::Index { path, reason: fault.to_string() });
                }
                Err(_) => 0,
            };
            batches = &batches[written..];
            if written < piece {
                // Repacked batches can take more room than they had, and several segments more offsets than one reaches.
                let base_offset = match BatchFrame::parse(batches) {
                    Ok((frame, _)) => frame.base_offset(),
                    // Of a compressed message of magic 0 or 1 only the last offset is known.
                    Err(_) => writer.segment().next_offset()?,
                };
                self.seal(Some(base_offset))?;
                self.begin_at(base_offset)?;
            }
        }
        Ok(())
    }

    /// Ends the segment that is written to. `next` is the base offset of the one that follows.
    fn seal(&mut self, next: Option<Offset>) -> Result<(), Error> {
        let Some(mut writer) = self.writer.take() else { return Ok(()) };
        // First: should the rest fail, it is removed with the others.
        self.sealed.push(Arc::clone(writer.segment()));
        let own = self.aborted.partition_point(|aborted| next.is_none_or(|next| aborted.last_offset < next));
        writer.append_aborted(&self.aborted[..own])?;
        self.aborted.drain(..own);
        writer.close()?;
        Ok(())
    }

    /// Ends the writing; the new segments are on the device then.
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
        // What cannot be removed now is removed by the next start.
        let _ = self.log.discard_cleaned(&self.sealed);
    }
}

/// Goes through the batches of a segment and hands on what stays. Those that lie behind each other are written at once;
/// and where nothing is missing in the end, nothing is written.
pub(super) struct Sweep<'s, 'o, 'l> {
    pub(super) bytes: &'s [u8],
    /// Batches that stay and were not handed on yet.
    kept: Range<usize>,
    /// The next batch lies here or above.
    pub(super) next_offset: Offset,
    pub(super) output: &'o mut Output<'l>,
}

impl<'s, 'o, 'l> Sweep<'s, 'o, 'l> {
    /// Begins with a segment of this base offset.
    pub(super) fn new(base_offset: Offset, bytes: &'s [u8], output: &'o mut Output<'l>) -> Self {
        Self { bytes, kept: 0..0, next_offset: base_offset, output }
    }

    /// Comes to the next batch. No checksum covers its offset; were it wrong, a new segment might begin there, and readers
    /// not find what lies behind.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for one that lies below the end of the one before.
    pub(super) fn reach(&mut self, batch: &Batch<'_>) -> Result<(), Error> {
        let (expected, found) = (self.next_offset, batch.frame.base_offset());
        if found < expected {
            return Err(batch.corrupt(Reason::OffsetGoesBack { expected, found }));
        }
        self.next_offset = batch.last_offset().next();
        Ok(())
    }

    /// How many bytes stay so far, of all segments of the group.
    pub(super) fn position(&self) -> u64 {
        self.output.bytes + self.kept.len() as u64
    }

    /// The next batch that stays as it is.
    #[inline]
    pub(super) fn keep(&mut self, batch: Range<usize>, pace: &mut Pace<'_>) -> Result<(), Error> {
        if batch.start != self.kept.end {
            self.hand_on(pace)?;
            self.kept.start = batch.start;
        }
        self.kept.end = batch.end;
        Ok(())
    }

    /// Puts something else in the place of the next batch.
    pub(super) fn put(&mut self, batch: Range<usize>, new: &[u8], pace: &mut Pace<'_>) -> Result<(), Error> {
        self.hand_on(pace)?;
        self.kept = batch.end..batch.end;
        self.output.copy(new, pace)
    }

    /// Does with the next batch what was decided. `stays` is about its records, by their numbers in it; says how many are
    /// left.
    pub(super) fn apply(
        &mut self,
        verdict: Verdict,
        batch: &Batch<'_>,
        frame: &BatchFrame<'_>,
        stays: impl Fn(usize) -> bool,
        (reader, config): (&mut Reader, &LogConfig),
        pace: &mut Pace<'_>,
    ) -> Result<usize, Error> {
        let count = frame.records_count() as usize;
        match verdict {
            Verdict::Keep => self.keep(batch.place(), pace).map(|()| count),
            Verdict::Drop => Ok(0),
            Verdict::Empty => self.put(batch.place(), &header(batch, frame)?, pace).map(|()| 0),
            Verdict::Rewrite { delete_horizon_ms } => {
                let new = reader.rewrite(batch, frame, config, delete_horizon_ms, &stays)?;
                self.put(batch.place(), &new, pace)?;
                Ok((0..count).filter(|index| stays(*index)).count())
            }
        }
    }

    /// There are no more batches.
    pub(super) fn end(mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        let is_whole = self.kept == (0..self.bytes.len());
        if is_whole && !self.output.is_begun() { Ok(()) } else { self.hand_on(pace) }
    }

    fn hand_on(&mut self, pace: &mut Pace<'_>) -> Result<(), Error> {
        self.output.begin()?;
        self.output.copy(&self.bytes[self.kept.clone()], pace)
    }
}

/// As many of the bytes as are whole batches and not much more than a piece.
fn whole_batches(batches: &[u8]) -> usize {
    let mut end = 0;
    while end < PIECE
        && let Ok(prefix) = crate::batch::FramePrefix::parse(&batches[end..], (batches.len() - end) as u64)
    {
        end += prefix.size as usize;
    }
    end
}

/// How it is known which records stay.
pub(super) trait Liveness {
    /// Segments that become one come next.
    fn begin_group(&mut self) {}

    /// The log begins behind the group at hand by now, which may not have been gone through to its end.
    fn deleted(&mut self) {}

    /// Writes what is left of the next segment.
    fn sweep(
        &mut self,
        segment: &Segment,
        rules: &Rules<'_>,
        output: &mut Output<'_>,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error>;

    /// These segments have taken the place of the group.
    fn replaced(&mut self, new: &[Arc<Segment>]) {
        let _ = new;
    }

    /// What is wrong with the segments that are to take the place of the group, in words.
    fn difference(
        &mut self,
        group: &[Arc<Segment>],
        new: &[Arc<Segment>],
        rules: &Rules<'_>,
        pace: &mut Pace<'_>,
    ) -> Result<Option<String>, Error>;
}
