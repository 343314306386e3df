//! The sweep of a compaction pass whose caller already knows the positions of the live records, as a coordinator's
//! index does. It needs no key map, and reads only the batches that have a live record.
//!
//! A *sweep* reads a group of old segments and writes their retained records to new segments. The *swap* then replaces
//! the group with those segments, and the caller is told where its records have moved.

use std::ops::Range;
use std::sync::Arc;

use super::filter::{BatchMarks, BatchVerdict, Rules};
use super::marks::Marks;
use super::output::{Liveness, Output, SegmentSweep};
use super::records::{RecordReader, header, read_single};
use super::sum::Sum;
use super::transactions::BatchRole;
use super::types::{LivePosition, Moved};
use super::{CleaningReport, Pace};
use crate::batch::BatchFrame;
use crate::error::{Error, Reason};
use crate::machine::prefetch::prefetch_ahead;
use crate::segment::segment::Segment;
use crate::segment::{Frame, FrameAt, SegmentFileKind};
use crate::types::Offset;

/// Prefetch distance in records.
const AHEAD: usize = 16;

/// Determines liveness from a list of positions.
pub(super) struct ByPositions<'a> {
    /// In ascending order.
    pub(super) live: &'a [LivePosition],
    pub(super) reader: &'a mut RecordReader,
    /// Called after a group's swap, for each range of batches that has moved.
    pub(super) moved: &'a mut dyn FnMut(Moved),
    /// A digest of the current group's live records, which the new segments must match.
    pub(super) expected: Sum,
    /// The group's retained ranges, in order.
    pub(super) spans: Vec<RetainedSpan>,
}

/// Where retained batches came from and where they were written: a run of copied batches, or one rewritten batch.
#[derive(Debug)]
pub(super) struct RetainedSpan {
    /// Base offset of their segment.
    base_offset: Offset,
    /// Their byte range in that segment.
    range: Range<usize>,
    /// Their byte position in the group's output.
    written: u64,
    is_copied: bool,
    /// Whether the batch was rewritten after its delete horizon, so that any tombstones in it are gone.
    drops_tombstones: bool,
}

impl<'a> ByPositions<'a> {
    /// The live records of a segment.
    fn in_segment(&self, segment: &Segment) -> &'a [LivePosition] {
        let base_offset = segment.base_offset();
        let from = self.live.partition_point(|live| live.base_offset < base_offset);
        let to = self.live.partition_point(|live| live.base_offset <= base_offset);
        &self.live[from..to]
    }

    /// The slow path: filters the batch that holds the records `live`. Returns the batch's old range and its position
    /// in the output, even if nothing of it is retained.
    fn filter_batch(
        &mut self,
        segment: &Segment,
        live: &[LivePosition],
        rules: &Rules<'_>,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<RetainedSpan, Error> {
        let base_offset = segment.base_offset();
        let position = u64::from(live[0].position);
        let (frame, _) = BatchFrame::parse(sweep.bytes.get(position as usize..).unwrap_or_default())
            .map_err(|fault| segment.corrupt(position, base_offset, Reason::Frame(fault)))?;
        let found = FrameAt { position, size: frame.size() as u64, frame: Frame::Batch(frame) };
        let batch = self.reader.check(segment, &found)?;
        sweep.reach(&batch)?;

        let mut marks = Marks::default();
        let mut live = live.iter().peekable();
        let is_due = rules.is_due(&frame);
        self.reader.each(&batch, |record| {
            // `marks.len()` is the index of this record in its batch.
            let is_live = live.next_if(|live| live.index as usize == marks.len()).is_some();
            marks.push(!is_live, record.value.is_none());
            if is_live && !(is_due && record.value.is_none()) {
                self.expected.add(&record);
            }
        })?;
        // A position that is left over names a record that the batch does not have.
        if let Some(last) = live.next_back() {
            let reason = format!("record {} is missing from a batch of {} records", last.index, marks.len());
            return Err(Error::Changed { path: segment.path(SegmentFileKind::Log), position, reason });
        }

        let records = BatchMarks { marks: &marks, numbers: 0..marks.len(), known_end: usize::MAX };
        let written = sweep.position();
        let verdict = rules.decide(&frame, BatchRole::Data, &records);
        let stays = |index| records.survives(index, is_due);
        let left = sweep.apply(verdict, &batch, &frame, stays, (self.reader, rules.config), pace)?;
        report.records_before += marks.len() as u64;
        report.records_after += left as u64;
        let is_copied = verdict == BatchVerdict::Keep;
        Ok(RetainedSpan {
            base_offset,
            range: batch.range(),
            written,
            is_copied,
            drops_tombstones: is_due && !is_copied,
        })
    }

    /// Records a retained batch, and merges adjacent copies.
    #[inline]
    fn add_span(&mut self, span: RetainedSpan) {
        let is_adjacent =
            |last: &RetainedSpan| (last.base_offset, last.range.end) == (span.base_offset, span.range.start);
        match self.spans.last_mut() {
            Some(last) if last.is_copied && span.is_copied && is_adjacent(last) => {
                last.range.end = span.range.end
            }
            _ => self.spans.push(span),
        }
    }
}

impl Liveness for ByPositions<'_> {
    fn begin_group(&mut self) {
        self.expected = Sum::default();
        self.spans.clear();
    }

    fn sweep(
        &mut self,
        segment: &Segment,
        rules: &Rules<'_>,
        output: &mut Output<'_>,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let bytes = segment.bytes()?;
        let live = self.in_segment(segment);
        let base_offset = segment.base_offset();
        let mut sweep = SegmentSweep::new(base_offset, &bytes, output);

        // `at` counts the live records so far, and `end` is the byte position after the last batch that was read.
        let mut at = 0;
        let mut end = 0;
        for of_batch in live.chunk_by(|one, next| one.position == next.position) {
            at += of_batch.len();
            if let Some(soon) = live.get(at + AHEAD) {
                prefetch_ahead(&bytes, soon.position as usize);
            }

            let start = of_batch[0].position as usize;
            let retained = report.records_after;
            // The fast path copies a single-record batch that is not a tombstone.
            let span = if let [LivePosition { index: 0, .. }] = of_batch
                && let Some((size, record)) = bytes.get(start..).and_then(read_single)
                && record.value.is_some()
                && record.offset >= sweep.next_offset
            {
                let range = start..start + size;
                let written = sweep.position();
                self.expected.add(&record);
                sweep.next_offset = record.offset.next();
                sweep.keep(range.clone(), pace)?;
                report.records_before += 1;
                report.records_after += 1;
                RetainedSpan { base_offset, range, written, is_copied: true, drops_tombstones: false }
            } else {
                self.filter_batch(segment, of_batch, rules, &mut sweep, report, pace)?
            };

            pace.spend(span.range.len() as u64)?;
            end = span.range.end;
            if report.records_after > retained {
                self.add_span(span);
            }
        }

        // The log must not end below the high watermark, so the batch before that offset keeps at least its header.
        if let Some(last) = segment.find(Offset(rules.high_watermark.0 - 1))?
            && last.last_offset.next() == rules.high_watermark
            && last.position as usize >= end
            && let Ok((frame, _)) = BatchFrame::parse(&bytes[last.position as usize..])
        {
            let found = FrameAt { position: last.position, size: last.size, frame: Frame::Batch(frame) };
            let batch = self.reader.check(segment, &found)?;
            let range = last.position as usize..(last.position + last.size) as usize;
            if frame.records_count() == 0 && frame.delete_horizon_ms().is_none() {
                // An earlier pass has already emptied this batch.
                sweep.keep(range, pace)?;
            } else {
                sweep.put(range, &header(&batch, &frame)?, pace)?;
            }
        }
        sweep.end(pace)
    }

    fn expected(&mut self, _: &[Arc<Segment>], _: i64, _: &mut Pace<'_>) -> Result<Sum, Error> {
        Ok(self.expected)
    }

    fn reader(&mut self) -> &mut RecordReader {
        self.reader
    }

    /// Reports each retained span to `moved`, with its segment and position after the swap.
    fn replaced(&mut self, new: &[Arc<Segment>]) {
        let mut new = new.iter().peekable();
        // The position of the current output segment in the group's whole output.
        let mut start = 0;
        for RetainedSpan { base_offset, range, written, is_copied, drops_tombstones } in &self.spans {
            let mut done = 0;
            let len = range.len() as u64;
            while done < len {
                // A copied run may span output segments.
                let Some(segment) = new.peek() else { return };
                // The bytes of this output segment that follow the part of the span already reported.
                let left = (start + segment.size()).saturating_sub(written + done);
                if left == 0 {
                    start += segment.size();
                    new.next();
                    continue;
                }
                let moved = if *is_copied { left.min(len - done) } else { len };
                (self.moved)(Moved {
                    from: (*base_offset, (range.start as u64 + done) as u32),
                    len: moved as u32,
                    to: (segment.base_offset(), (written + done - start) as u32),
                    drops_tombstones: *drops_tombstones,
                });
                done += moved;
            }
        }
    }
}
