//! Compaction from known live positions. Only batches with a live record are read.

use std::ops::Range;
use std::sync::Arc;

use super::filter::{BatchMarks, Rules, Verdict};
use super::marks::Marks;
use super::output::{Liveness, Output, Sweep};
use super::records::{Reader, header};
use super::sum::Sum;
use super::transactions::Role;
use super::{CleaningReport, LivePosition, Moved, Pace};
use crate::batch::BatchFrame;
use crate::error::{Error, Reason};
use crate::machine::prefetch::prefetch;
use crate::segment::{Frame, FrameAt, Segment, SegmentFileKind};
use crate::types::Offset;

/// Prefetch distance in records.
const AHEAD: usize = 16;

/// Determines liveness from a list of positions.
pub(super) struct ByPositions<'a> {
    /// In ascending order.
    pub(super) live: &'a [LivePosition],
    pub(super) reader: &'a mut Reader,
    /// Called for each relocation after the swap.
    pub(super) moved: &'a mut dyn FnMut(Moved),
    /// Digest of the current group's live records.
    pub(super) expected: Sum,
    /// The group's retained ranges, in order.
    pub(super) places: Vec<Place>,
}

/// A run of copied batches, or one rewritten batch.
#[derive(Debug)]
pub(super) struct Place {
    /// Base offset of their segment.
    base_offset: Offset,
    /// Their byte range in that segment.
    range: Range<usize>,
    /// Their byte position in the group's output.
    written: u64,
    is_copied: bool,
    drops_tombstones: bool,
}

impl ByPositions<'_> {
    /// The live records of a segment.
    fn in_segment(&self, segment: &Segment) -> &[LivePosition] {
        let base_offset = segment.base_offset();
        let from = self.live.partition_point(|live| live.base_offset < base_offset);
        let to = self.live.partition_point(|live| live.base_offset <= base_offset);
        &self.live[from..to]
    }
}

impl Liveness for ByPositions<'_> {
    fn begin_group(&mut self) {
        self.expected = Sum::default();
        self.places.clear();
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
        let live = self.in_segment(segment).to_vec();
        let mut sweep = Sweep::new(segment.base_offset(), &bytes, output);
        let mut marks = Marks::default();
        let (mut at, mut end) = (0, 0);
        while let Some(first) = live.get(at) {
            if let Some(soon) = live.get(at + AHEAD).and_then(|soon| bytes.get(soon.position as usize..)) {
                soon.chunks(64).take(4).for_each(|line| prefetch(&line[0]));
            }
            let of_batch = live[at..].iter().take_while(|other| other.position == first.position);
            let indexes: Vec<usize> = of_batch.map(|live| live.index as usize).collect();
            at += indexes.len();
            let place = first.position as usize;
            let rest = bytes.get(place..).unwrap_or_default();
            let frame = BatchFrame::parse(rest)
                .map_err(|fault| segment.corrupt(place as u64, segment.base_offset(), Reason::Frame(fault)))?
                .0;
            let found =
                FrameAt { position: place as u64, size: frame.size() as u64, frame: Frame::Batch(frame) };
            let (batch, place) = (self.reader.check(segment, &found)?, place..place + frame.size());
            pace.spend(found.size)?;
            sweep.reach(&batch)?;
            end = place.end;

            marks.clear();
            let (mut index, is_due) = (0, rules.is_due(&frame));
            self.reader.each(&batch, |record| {
                let is_live = indexes.binary_search(&index).is_ok();
                marks.push(!is_live, record.value.is_none());
                if is_live && !(is_due && record.value.is_none()) {
                    self.expected.add(&record);
                }
                index += 1;
            })?;
            if let Some(last) = indexes.last().filter(|last| **last >= index) {
                let path = segment.path(SegmentFileKind::Log);
                let reason = format!("record {last} is missing from a batch of {index} records");
                return Err(Error::Changed { path, position: found.position, reason });
            }
            let records = BatchMarks { marks: &marks, numbers: 0..index, known_end: usize::MAX };
            report.records_before += index as u64;
            let written = sweep.position();
            let verdict = rules.judge(&frame, Role::Data, &records);
            let is_copied = verdict == Verdict::Keep;
            let stays = |index| records.survives(index, is_due);
            let left = sweep.apply(verdict, &batch, &frame, stays, (self.reader, rules.config), pace)?;
            report.records_after += left as u64;
            if left == 0 {
                continue;
            }
            let base_offset = segment.base_offset();
            let goes_on = |last: &&mut Place| {
                last.base_offset == base_offset && last.range.end == place.start && last.is_copied
            };
            match self.places.last_mut().filter(|_| is_copied).filter(goes_on) {
                Some(last) => last.range.end = place.end,
                None => {
                    let drops_tombstones = is_due && !is_copied;
                    let place = Place { base_offset, range: place, written, is_copied, drops_tombstones };
                    self.places.push(place);
                }
            }
        }
        // The log must not end below the high watermark.
        if let Some(last) = segment.find(Offset(rules.high_watermark.0 - 1))?
            && last.last_offset.next() == rules.high_watermark
            && last.position as usize >= end
            && let Ok((frame, _)) = BatchFrame::parse(&bytes[last.position as usize..])
        {
            let found = FrameAt { position: last.position, size: last.size, frame: Frame::Batch(frame) };
            let batch = self.reader.check(segment, &found)?;
            let place = last.position as usize..(last.position + last.size) as usize;
            if frame.records_count() == 0 && frame.delete_horizon_ms().is_none() {
                // It was emptied before.
                sweep.keep(place, pace)?;
            } else {
                sweep.put(place, &header(&batch, &frame)?, pace)?;
            }
        }
        sweep.end(pace)
    }

    fn expected(&mut self, _: &[Arc<Segment>], _: i64, _: &mut Pace<'_>) -> Result<Sum, Error> {
        Ok(self.expected)
    }

    fn reader(&mut self) -> &mut Reader {
        self.reader
    }

    fn replaced(&mut self, new: &[Arc<Segment>]) {
        let (mut new, mut start) = (new.iter().peekable(), 0);
        for Place { base_offset, range, written, is_copied, drops_tombstones } in &self.places {
            let (mut done, len) = (0, range.len() as u64);
            while done < len {
                // A copied run may span output segments.
                let Some(segment) = new.peek() else { return };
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
