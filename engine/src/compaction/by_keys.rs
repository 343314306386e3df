//! The sweep of a normal compaction pass, which decides by key which records to keep.
//!
//! The key scan has put the keys of the dirty range into the key map, and has set the [`RecordFlags`] of its records.
//! The sweep gives the older records flags too, by looking up their keys, and then copies, rewrites or drops each
//! batch.
//!
//! Flags are indexed by a record's `number`: its position among the data records of the dirty range, or among the older
//! data records of its segment.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::check::Check;
use super::dirty::Dirty;
use super::filter::{ALL_FINAL, BatchFlags, BatchVerdict, Rules};
use super::key_map::KeyMap;
use super::output::{Liveness, Output, SegmentSweep};
use super::record_flags::RecordFlags;
use super::records::{AHEAD, RecordFields, RecordReader, SegmentBatch};
use super::sum::Sum;
use super::transactions::{BatchRole, CleanedTransactions};
use super::{CleaningRange, CleaningReport, Pace};
use crate::batch::single_header;
use crate::error::Error;
use crate::log::{LogConfig, LogView};
use crate::machine::prefetch::prefetch_ahead;
use crate::producer_state::AbortedTransaction;
use crate::segment::segment::Segment;
use crate::segment::{Consumed, Frame};
use crate::types::Offset;

/// Decides which records are live from the keys of the dirty range.
pub(super) struct ByKeys<'a> {
    view: &'a LogView,
    range: CleaningRange,
    dirty: &'a Dirty,
    map: &'a mut KeyMap,
    reader: &'a mut RecordReader,
    transactions: CleanedTransactions,
    /// The transaction state at the start of the current group. `expected` reads the group again from this state, to
    /// check the new segments before they replace it.
    transactions_before: CleanedTransactions,
    /// Tombstones of magic 0 and 1 are kept if their segment was modified after this Unix time in ms.
    legacy_tombstones_from_ms: i64,
    /// The byte ranges of live batches that have been prefetched, but not yet passed to the output.
    live_ranges: Vec<Range<usize>>,
}

/// Totals for a run of single-record batches.
#[derive(Default)]
struct SingleBatchTotals {
    bytes: usize,
    records: usize,
    /// The number of those records that are retained.
    retained: usize,
}

impl<'a> ByKeys<'a> {
    pub(super) fn new(
        view: &'a LogView,
        range: CleaningRange,
        dirty: &'a Dirty,
        config: &'a LogConfig,
        map: &'a mut KeyMap,
        reader: &'a mut RecordReader,
    ) -> Result<Self, Error> {
        Ok(Self {
            view,
            range,
            dirty,
            map,
            reader,
            transactions: CleanedTransactions::default(),
            transactions_before: CleanedTransactions::default(),
            legacy_tombstones_from_ms: legacy_tombstones_from_ms(view.pinned_segments(), range, config)?,
            live_ranges: Vec::new(),
        })
    }

    /// Flags the records below the first dirty offset that the dirty range supersedes.
    fn flag_older(&mut self, segment: &Segment, pace: &mut Pace<'_>) -> Result<RecordFlags, Error> {
        let mut flags = RecordFlags::default();
        if segment.base_offset() >= self.range.first_dirty_offset {
            return Ok(flags);
        }
        segment.visit_from(Offset(0), |found| {
            if found.frame.last_offset() >= self.range.first_dirty_offset {
                return Ok(ControlFlow::Break(()));
            }
            pace.spend(found.size)?;
            let batch = self.reader.check(segment, found)?;
            if !batch.is_control() {
                self.reader.each(&batch, |RecordFields { key, value, .. }| {
                    let is_dead = key.is_none();
                    let is_tombstone = value.is_none();
                    let number = flags.push(is_dead, is_tombstone);
                    if let Some(key) = key {
                        self.map.look_up(key, number, &mut flags);
                    }
                })?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.map.finish_look_ups(&mut flags);
        Ok(flags)
    }

    /// The fast path for the consecutive single-record batches that start at byte `position`. It drops superseded
    /// batches and keeps live ones. It stops at a live tombstone, or at a batch of another shape. `first_number` is the
    /// first record's number in the dirty range.
    fn sweep_singles(
        &mut self,
        sweep: &mut SegmentSweep<'_, '_, '_>,
        position: usize,
        first_number: usize,
        rules: &Rules<'_>,
        pace: &mut Pace<'_>,
    ) -> Result<SingleBatchTotals, Error> {
        let Dirty { flags, mapped_end, .. } = self.dirty;
        let bytes = &sweep.bytes[position..];
        let mut singles = SingleBatchTotals::default();
        while let Some((size, offset)) = single_header(&bytes[singles.bytes..]) {
            let number = first_number + singles.records;
            // Only the dirty records whose keys are in the map have final flags. The batch that ends at the high
            // watermark is left to the slow path too, because it must keep its header even if it is superseded.
            let has_final_flags = offset >= self.range.first_dirty_offset.0 && number < *mapped_end;
            let is_in_order = offset >= sweep.next_offset.0;
            if !has_final_flags || !is_in_order || Offset(offset).next() == rules.high_watermark {
                break;
            }

            if !flags.is_dead(number) {
                if flags.is_tombstone(number) {
                    break;
                }
                let start = position + singles.bytes;
                sweep.keep(start..start + size, pace)?;
                singles.retained += 1;
            }
            sweep.next_offset = Offset(offset).next();
            singles.records += 1;
            singles.bytes += size;

            self.skip_sized(sweep.bytes, position, number + 1, &mut singles);
            self.live_ranges.drain(..).try_for_each(|range| sweep.keep(range, pace))?;
            prefetch_ahead(bytes, singles.bytes + AHEAD);
        }
        Ok(singles)
    }

    /// Advances `singles` over the following batches without reading them. That is possible as long as the key scan
    /// has recorded their sizes. `number` is the next record's number. The live batches are prefetched and added to
    /// `live_ranges`.
    fn skip_sized(&mut self, bytes: &[u8], position: usize, number: usize, singles: &mut SingleBatchTotals) {
        let Dirty { flags, sizes, .. } = self.dirty;
        // A size of 0 means that the key scan has recorded none.
        let sizes = sizes.get(number..).unwrap_or_default().iter().take_while(|size| **size > 0);
        for (size, number) in sizes.zip(number..) {
            let start = position + singles.bytes;
            let size = usize::from(*size);
            if !flags.is_dead(number) {
                singles.retained += 1;
                match self.live_ranges.last_mut() {
                    Some(last) if last.end == start => last.end += size,
                    _ => {
                        prefetch_ahead(bytes, start);
                        self.live_ranges.push(start..start + size);
                    }
                }
            }
            singles.records += 1;
            singles.bytes += size;
        }
    }
}

impl Liveness for ByKeys<'_> {
    fn begin_group(&mut self) {
        self.transactions_before = self.transactions.clone();
    }

    fn deleted(&mut self) {
        // Retention has deleted the group during its sweep, which may therefore have missed markers. Forget all
        // transactions. The next segment adds those that are still open.
        self.transactions = CleanedTransactions::default();
    }

    fn sweep(
        &mut self,
        segment: &Segment,
        rules: &Rules<'_>,
        output: &mut Output<'_>,
        report: &mut CleaningReport,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let base_offset = segment.base_offset();
        self.transactions.add_aborted(aborted_in(self.view, self.range, segment)?);
        let older_flags = self.flag_older(segment, pace)?;
        let keeps_legacy_tombstones = segment.modified_ms()? > self.legacy_tombstones_from_ms;
        // The next record's number in `older_flags`, and in the flags of the dirty range.
        let mut older_number = 0;
        let mut dirty_number = self.dirty.first_number(base_offset);

        let bytes = segment.bytes()?;
        let mut sweep = SegmentSweep::new(base_offset, &bytes, output);
        segment.visit_runs_from(Offset(0), |found, _| {
            let batch = SegmentBatch::checked(segment, found);
            sweep.advance_to(&batch)?;
            let role = batch.role(&mut self.transactions)?;
            let count = match &batch.frame {
                Frame::Batch(frame) => frame.records_count() as usize,
                Frame::Legacy(_) => self.reader.count(&batch)?,
            };

            // Find the batch's flags. Control records have none, and so use up no numbers.
            let is_data = matches!(role, BatchRole::Data | BatchRole::AbortedData);
            let records = if batch.last_offset() < self.range.first_dirty_offset {
                let from = older_number;
                older_number += if is_data { count } else { 0 };
                BatchFlags { flags: &older_flags, numbers: from..from + count, mapped_end: ALL_FINAL }
            } else {
                let from = dirty_number;
                dirty_number += if is_data { count } else { 0 };
                BatchFlags {
                    flags: &self.dirty.flags,
                    numbers: from..from + count,
                    mapped_end: self.dirty.mapped_end,
                }
            };

            report.records_before += count as u64;
            let retained = match &batch.frame {
                Frame::Batch(frame) => {
                    let verdict = rules.decide(frame, role, &records);
                    if let (BatchVerdict::Keep, BatchRole::Marker(Some(aborted))) = (verdict, role) {
                        sweep.output.add_aborted(aborted);
                    }
                    if verdict == BatchVerdict::Drop && rules.drops_markers {
                        self.transactions.discount(frame);
                    }
                    let is_past_horizon = rules.is_past_horizon(frame);
                    let stays = |index| role != BatchRole::Data || records.survives(index, is_past_horizon);
                    sweep.apply(verdict, &batch, frame, stays, (self.reader, rules.config), pace)?
                }
                Frame::Legacy(message) => {
                    let stays = |index| records.survives(index, !keeps_legacy_tombstones);
                    match self.reader.rewrite_legacy(&batch, message, stays)? {
                        None => {
                            sweep.keep(batch.range(), pace)?;
                            count
                        }
                        Some((rewritten, retained)) => {
                            sweep.replace(batch.range(), &rewritten, pace)?;
                            retained
                        }
                    }
                }
            };

            let singles = self.sweep_singles(&mut sweep, batch.range().end, dirty_number, rules, pace)?;
            dirty_number += singles.records;
            report.records_before += singles.records as u64;
            report.records_after += (retained + singles.retained) as u64;
            // `skip_sized` reads no offsets, so `next_offset` may be too low. That is harmless, because the key scan
            // has already checked the offsets of the skipped batches and of the batch after them.
            Ok(ControlFlow::Continue(Consumed { bytes: singles.bytes, end_offset: Some(sweep.next_offset) }))
        })?;
        sweep.end(pace)
    }

    fn expected(&mut self, group: &[Arc<Segment>], now_ms: i64, pace: &mut Pace<'_>) -> Result<Sum, Error> {
        let Self { view, range, dirty, legacy_tombstones_from_ms, .. } = *self;
        let check = Check { range, dirty, map: self.map, now_ms, legacy_tombstones_from_ms };
        let mut transactions = std::mem::take(&mut self.transactions_before);
        let mut sum = Sum::default();
        for segment in group {
            transactions.add_aborted(aborted_in(view, range, segment)?);
            check.add_newest(segment, &mut transactions, self.reader, &mut sum, pace)?;
        }
        Ok(sum)
    }

    fn reader(&mut self) -> &mut RecordReader {
        self.reader
    }
}

/// Returns the time that decides when tombstones of magic 0 and 1 expire, since those formats have no delete horizon.
/// Such a tombstone is kept if its segment was modified after this time.
fn legacy_tombstones_from_ms(
    segments: &[Arc<Segment>],
    range: CleaningRange,
    config: &LogConfig,
) -> Result<i64, Error> {
    // As in Kafka, the time is measured from the last segment that starts below the dirty range.
    let clean_count = segments.partition_point(|segment| segment.base_offset() < range.first_dirty_offset);
    match clean_count.checked_sub(1) {
        Some(last) => Ok(segments[last].modified_ms()?.saturating_sub(config.delete_retention_ms)),
        None => Ok(0),
    }
}

/// The aborted transactions with data or a marker in a segment.
fn aborted_in(
    view: &LogView,
    range: CleaningRange,
    segment: &Segment,
) -> Result<Vec<AbortedTransaction>, Error> {
    let segments = view.pinned_segments();
    let later = segments.partition_point(|other| other.base_offset() <= segment.base_offset());
    let next = segments.get(later).map_or(range.first_uncleanable_offset, |next| next.base_offset());
    view.aborted_between(segment.base_offset(), next)
}
