//! The sweep of a compaction pass whose caller already knows the positions of the live records, as a coordinator's
//! index does. It needs no key map, and reads only the batches that have a live record.

use std::ops::Range;

use super::filter::{ALL_FINAL, BatchFlags, BatchVerdict, Rules};
use super::parts::PartReader;
use super::record_flags::RecordFlags;
use super::records::{Decompressed, RecordReader, single_with_value};
use super::sweep::{Liveness, SegmentSweep};
use super::transactions::BatchRole;
use super::{CleaningReport, Pace};
use crate::format::batch::BatchFrame;
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::segment::{Frame, FrameAt, SegmentFileKind};
use crate::replay::transactions::query::LivePosition;
use crate::sys::machine::prefetch::prefetch_ahead;

/// Prefetch distance in records.
const AHEAD: usize = 16;

/// Determines liveness from a list of positions.
pub(super) struct ByPositions<'a> {
    /// In ascending order.
    pub(super) live: &'a [LivePosition],
    /// The lowest offset that the segment's next batch may have.
    pub(super) next_offset: Offset,
}

impl<'a> ByPositions<'a> {
    /// The live records of a segment.
    fn in_segment(&self, segment: &Segment) -> &'a [LivePosition] {
        let base_offset = segment.base_offset();
        let from = self.live.partition_point(|live| live.base_offset < base_offset);
        let to = self.live.partition_point(|live| live.base_offset <= base_offset);
        &self.live[from..to]
    }

    /// The slow path: filters the batch that holds the records `live`. Returns the batch's old range.
    fn filter_batch(
        &mut self,
        reader: &mut RecordReader,
        live: &[LivePosition],
        rules: &Rules<'_>,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<Range<usize>, Error> {
        let segment = sweep.segment;
        let base_offset = segment.base_offset();
        let position = u64::from(live[0].position);
        let (frame, _) = BatchFrame::parse(sweep.bytes.get(position as usize..).unwrap_or_default())
            .map_err(|fault| segment.corrupt(position, base_offset, Reason::Frame(fault)))?;
        let found = FrameAt { position, size: frame.size() as u64, frame: Frame::Batch(frame) };
        let batch = reader.check(segment, &found)?;
        // No CRC covers the base offset. A wrong one could become a new segment's base offset and hide later records.
        if frame.base_offset() < self.next_offset {
            let reason = Reason::OffsetGoesBack { expected: self.next_offset, found: frame.base_offset() };
            return Err(batch.corrupt(reason));
        }
        self.next_offset = frame.last_offset().next();

        // Give each record its flags.
        let mut flags = RecordFlags::default();
        let mut unmatched = live.iter().peekable();
        let is_past_horizon = rules.is_past_horizon(&frame);
        reader.each(&batch, |record| {
            // `flags.len()` is the index of this record in its batch.
            let is_live = unmatched.next_if(|live| live.index as usize == flags.len()).is_some();
            flags.push(!is_live, record.value.is_none());
        })?;
        // A position that is left over names a record that the batch does not have.
        if let Some(last) = unmatched.next_back() {
            let reason = format!("record {} is missing from a batch of {} records", last.index, flags.len());
            return Err(Error::Changed { path: segment.path(SegmentFileKind::Log), position, reason });
        }

        // All of these flags are final. The rules decide what becomes of the batch, and the sweep writes the records
        // that stay.
        let records = BatchFlags { flags: &flags, numbers: 0..flags.len(), mapped_end: ALL_FINAL };
        let verdict = rules.decide(&frame, BatchRole::Data, &records);
        let stays = |index| records.survives(index, is_past_horizon);
        let retained =
            sweep.apply(verdict, &batch, stays, Decompressed::Yes, (reader, rules.config), pace)?;
        report.records_before += flags.len() as u64;
        report.records_after += retained as u64;
        Ok(batch.range())
    }

    /// Keeps the header of the batch that ends at the high watermark, if that batch is in this segment and has no live
    /// record. Without it, the log would end below the high watermark. `swept_end` is the byte position after the
    /// segment's last batch that has a live record.
    fn keep_last_header(
        reader: &mut RecordReader,
        swept_end: usize,
        rules: &Rules<'_>,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let segment = sweep.segment;
        let high_watermark = rules.high_watermark;
        let Some(last) = segment.find(Offset(high_watermark.0 - 1))? else { return Ok(()) };
        let start = last.position as usize;
        if last.last_offset.next() != high_watermark || start < swept_end {
            return Ok(());
        }
        let bytes = sweep.bytes;
        let Ok((frame, _)) = BatchFrame::parse(&bytes[start..]) else { return Ok(()) };

        let found = FrameAt { position: last.position, size: last.size, frame: Frame::Batch(frame) };
        let batch = reader.check(segment, &found)?;
        let is_already_empty = frame.records_count() == 0 && frame.delete_horizon_ms().is_none();
        let verdict = if is_already_empty { BatchVerdict::Keep } else { BatchVerdict::Empty };
        sweep.apply(verdict, &batch, |_| false, Decompressed::No, (reader, rules.config), pace).map(drop)
    }
}

impl Liveness for ByPositions<'_> {
    fn sweep(
        &mut self,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        rules: &Rules<'_>,
        parts: &mut PartReader,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let bytes = sweep.bytes;
        let live = self.in_segment(sweep.segment);
        self.next_offset = sweep.segment.base_offset();

        let mut live_seen = 0;
        // The byte position after the last batch that was read.
        let mut swept_end = 0;
        for of_batch in live.chunk_by(|one, next| one.position == next.position) {
            live_seen += of_batch.len();
            if let Some(upcoming) = live.get(live_seen + AHEAD) {
                prefetch_ahead(bytes, upcoming.position as usize);
            }

            let start = of_batch[0].position as usize;
            // The fast path copies a single-record batch that is not a tombstone.
            let batch_range = if let [LivePosition { index: 0, .. }] = of_batch
                && let Some((size, offset)) = bytes.get(start..).and_then(single_with_value)
                && offset >= self.next_offset
            {
                let range = start..start + size;
                self.next_offset = offset.next();
                sweep.keep(range.clone(), pace)?;
                report.records_before += 1;
                report.records_after += 1;
                range
            } else {
                self.filter_batch(&mut parts.reader, of_batch, rules, sweep, report, pace)?
            };

            pace.spend(batch_range.len() as u64)?;
            swept_end = batch_range.end;
        }

        Self::keep_last_header(&mut parts.reader, swept_end, rules, sweep, pace)
    }
}
