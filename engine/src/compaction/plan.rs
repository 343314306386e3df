//! Turns the flags of a [part](super::parts) into a *plan*: which of its batches to copy, and what replaces the others.
//!
//! Any thread can make a plan, because it assumes that every transaction has committed. The sweep corrects that, since
//! it follows the transactions in the order of the log.

use std::ops::Range;

use super::filter::{BatchFlags, Rules};
use super::records::{AHEAD, Decompressed, Outcome, RecordReader, SegmentBatch};
use super::transactions::BatchRole;
use crate::format::error::{Error, Reason};
use crate::log::segment::segment::Segment;
use crate::log::segment::{Frame, SegmentWalk};
use crate::sys::machine::prefetch::prefetch_ahead;
use crate::sys::threshold::Threshold;

/// A plan for the clean part ends once it has this many new bytes. Recompression can grow a batch.
const REWRITTEN_BYTES_MAX: Threshold<usize> = Threshold::new(1 << 20, &[50]);

/// What becomes of consecutive batches.
#[derive(Debug, Default)]
pub(super) struct Plan<'s> {
    /// In order. A batch without a step is dropped.
    pub(super) steps: Vec<Step<'s>>,
    /// The batches that replace old ones.
    pub(super) rewritten: Vec<u8>,
    /// The records of the old batches, including markers.
    pub(super) records: usize,
}

/// What becomes of one batch, or of a run of batches that are all copied.
#[derive(Debug)]
pub(super) struct Step<'s> {
    /// The bytes in the old segment.
    pub(super) old: Range<usize>,
    pub(super) outcome: Outcome,
    /// The number of records that remain.
    pub(super) retained: usize,
    /// The batch, if it is a transactional or control batch.
    pub(super) in_transaction: Option<SegmentBatch<'s>>,
}

impl Plan<'_> {
    pub(super) fn is_full(&self) -> bool {
        self.rewritten.len() >= REWRITTEN_BYTES_MAX.get()
    }

    /// Copies batches outside transactions.
    #[inline]
    fn keep(&mut self, old: Range<usize>, retained: usize) {
        match self.steps.last_mut() {
            Some(last @ Step { outcome: Outcome::Keep, in_transaction: None, .. })
                if last.old.end == old.start =>
            {
                last.old.end = old.end;
                last.retained += retained;
            }
            _ => self.steps.push(Step { old, outcome: Outcome::Keep, retained, in_transaction: None }),
        }
    }
}

/// Makes the plans for one segment, whose CRCs the scanner has checked.
#[derive(Clone, Copy)]
pub(super) struct Planner<'s, 'r> {
    pub(super) segment: &'s Segment,
    pub(super) rules: &'r Rules<'r>,
    pub(super) keeps_legacy_tombstones: bool,
}

impl<'s> Planner<'s, '_> {
    /// Checks that a walk from the segment's start has reached the position at which the key scan has found a batch.
    pub(super) fn check_position(self, walk: &SegmentWalk<'_>, expected: u64) -> Result<(), Error> {
        if walk.position() == expected {
            return Ok(());
        }
        let reason =
            format!("the offset index has a batch at byte {expected}, which is inside another batch");
        Err(self.segment.corrupt(walk.position(), walk.order().next, Reason::Records(reason)))
    }

    /// Adds the batches that start before `end` to `plan`. The flags of their records begin where `records` ends.
    pub(super) fn plan(
        self,
        reader: &mut RecordReader,
        walk: &mut SegmentWalk<'s>,
        end: u64,
        mut records: BatchFlags<'_>,
        decompressed: Decompressed,
        plan: &mut Plan<'s>,
    ) -> Result<(), Error> {
        let first_number = records.numbers.end;
        // The live records that the plan retains, or removes because their delete horizon has passed.
        let mut accounted = 0;
        while walk.position() < end {
            prefetch_ahead(walk.rest(), AHEAD);
            let Some(found) = walk.next_usual_first()? else { break };
            let batch = SegmentBatch::checked(self.segment, &found);
            let count = reader.count(&batch)?;
            plan.records += count;

            // Control records have no flags.
            let first = records.numbers.end;
            records.numbers = first..first + if batch.is_control() { 0 } else { count };
            let (outcome, retained) =
                self.filter(reader, &batch, &records, decompressed, &mut plan.rewritten)?;
            let in_transaction = batch.is_in_transaction().then_some(batch);
            match (&outcome, in_transaction) {
                (Outcome::Drop, None) => {}
                (Outcome::Keep, None) => plan.keep(batch.range(), retained),
                _ => plan.steps.push(Step { old: batch.range(), outcome, retained, in_transaction }),
            }

            if !batch.is_control() {
                accounted += retained + self.expired_tombstones(&batch, &records);
            }

            let (next_number, retained) = plan_singles(walk, end, &records, plan);
            records.numbers.end = next_number;
            accounted += retained;
        }

        let numbers = first_number..records.numbers.end;
        if reader.checked.is_some() && accounted + records.flags.dead_count(numbers.clone()) != numbers.len()
        {
            return Err(reader.differs("the sweep does not retain exactly the live records"));
        }
        Ok(())
    }

    /// The number of a data batch's live tombstones that this pass removes.
    fn expired_tombstones(self, batch: &SegmentBatch<'_>, records: &BatchFlags<'_>) -> usize {
        let is_past_horizon = match &batch.frame {
            Frame::Batch(frame) => self.rules.is_past_horizon(frame),
            Frame::Legacy(_) => !self.keeps_legacy_tombstones,
        };
        if !is_past_horizon {
            return 0;
        }
        let mapped = records.numbers.clone().filter(|number| *number < records.mapped_end);
        mapped.filter(|number| records.flags.is_tombstone(*number) && !records.flags.is_dead(*number)).count()
    }

    /// Decides about one batch, and returns the outcome and the number of records retained.
    #[inline]
    fn filter(
        self,
        reader: &mut RecordReader,
        batch: &SegmentBatch<'_>,
        records: &BatchFlags<'_>,
        decompressed: Decompressed,
        rewritten: &mut Vec<u8>,
    ) -> Result<(Outcome, usize), Error> {
        match &batch.frame {
            // The sweep decides about a marker.
            Frame::Batch(frame) if frame.is_control() => Ok((Outcome::Keep, frame.records_count() as usize)),
            Frame::Batch(frame) => {
                let verdict = self.rules.decide(frame, BatchRole::Data, records);
                let is_past_horizon = self.rules.is_past_horizon(frame);
                let stays = |index| records.survives(index, is_past_horizon);
                reader.filter(verdict, batch, stays, decompressed, self.rules.config, rewritten)
            }
            Frame::Legacy(message) => {
                let stays = |index| records.survives(index, !self.keeps_legacy_tombstones);
                reader.filter_legacy(batch, message, stays, rewritten)
            }
        }
    }
}

/// The fast path: steps over the single-record batches after `records` without reading them, and keeps the live ones.
/// It stops at a live tombstone, which needs a delete horizon. Returns the number of the next record, and how many it
/// has kept.
///
/// No header of such a batch has to outlive its record. It has no producer, and the batch that ends at the high
/// watermark is the last of the range, which nothing supersedes.
#[inline]
fn plan_singles(
    walk: &mut SegmentWalk<'_>,
    end: u64,
    records: &BatchFlags<'_>,
    plan: &mut Plan<'_>,
) -> (usize, usize) {
    let flags = records.flags;
    let bytes = walk.rest();
    let start = walk.position() as usize;
    let mut position = start;
    let mut number = records.numbers.end;

    // The run of live batches that ends at `position`.
    let mut live_start = position;
    let mut live_first = number;
    let mut kept = 0;
    let mut keep_run = |live: Range<usize>, count| {
        if count > 0 {
            prefetch_ahead(bytes, live.start - start);
            plan.keep(live, count);
            kept += count;
        }
    };
    while position < end as usize
        && let Some(size) = flags.single_size(number)
    {
        if flags.is_dead(number) {
            keep_run(live_start..position, number - live_first);
            live_start = position + size;
            live_first = number + 1;
        } else if flags.is_tombstone(number) {
            break;
        }
        position += size;
        number += 1;
    }
    keep_run(live_start..position, number - live_first);

    plan.records += number - records.numbers.end;
    // The walk's next offset stays too low. That is harmless, because the scanner has checked these offsets.
    walk.jump_to(position as u64, walk.order().next);
    (number, kept)
}
