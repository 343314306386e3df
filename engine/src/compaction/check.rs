//! Verifies that the segments written by a compaction pass hold exactly the latest record of each key, unchanged. It
//! runs before they replace the old segments.
//!
//! This file computes what the new segments must hold, from a second read of the old files. It looks up each key in the
//! key map itself, so it does not depend on the flags, rules or writer that produced the new segments. It uses the
//! general record parser, so it also catches a fault in the single-record parser. The old and new records are compared
//! by order-independent sums of their hashes.
//!
//! The key map has the [number](super::record_flags) of each key's latest record in the dirty range. An older record
//! has no number.

use std::ops::ControlFlow;

use super::dirty::Dirty;
use super::key_map::{KeyMap, QUEUE};
use super::records::{AHEAD, RecordFields, RecordReader, SegmentBatch};
use super::sum::Sum;
use super::transactions::{BatchRole, CleanedTransactions};
use super::{CleaningRange, Pace};
use crate::batch::{BatchFrame, Record, Records, single_header_on};
use crate::error::Error;
use crate::machine::cpu::{Cpu, Work, loops};
use crate::machine::prefetch::prefetch_ahead;
use crate::segment::segment::Segment;
use crate::segment::{Consumed, Frame};
use crate::types::Offset;

/// The inputs of the check.
pub(super) struct Check<'a> {
    pub(super) range: CleaningRange,
    pub(super) dirty: &'a Dirty,
    pub(super) map: &'a KeyMap,
    pub(super) now_ms: i64,
    /// Tombstones of magic 0 and 1 are kept if their segment was modified after this Unix time in ms.
    pub(super) legacy_tombstones_from_ms: i64,
}

impl Check<'_> {
    /// Adds the records of `segment` that must be retained to `sum`. `transactions` is the state at the segment's
    /// start.
    pub(super) fn add_newest(
        &self,
        segment: &Segment,
        transactions: &mut CleanedTransactions,
        reader: &mut RecordReader,
        sum: &mut Sum,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        // The number of the next dirty record.
        let mut number = self.dirty.first_number(segment.base_offset());
        let keeps_legacy_tombstones = segment.modified_ms()? > self.legacy_tombstones_from_ms;
        segment.visit_runs_from(Offset(0), |at, rest| {
            pace.spend(at.size)?;
            let batch = SegmentBatch::checked(segment, at);
            let is_past_horizon = match &batch.frame {
                Frame::Batch(frame) => frame.delete_horizon_ms().is_some_and(|ms| ms <= self.now_ms),
                Frame::Legacy(_) => !keeps_legacy_tombstones,
            };
            let role = batch.role(transactions)?;
            if batch.is_control() {
                return Ok(ControlFlow::Continue(Consumed::NOTHING));
            }

            let is_dirty = batch.last_offset() >= self.range.first_dirty_offset;
            reader.each(&batch, |record| {
                let own_number = is_dirty.then_some(number);
                number += usize::from(is_dirty);
                let is_latest = |key| is_newest(own_number, self.map.newest(key));
                let is_expired_tombstone = record.value.is_none() && is_past_horizon;
                let stays = self.is_unmapped(own_number)
                    || (record.key.is_some_and(is_latest) && !is_expired_tombstone);
                if stays && role == BatchRole::Data {
                    sum.add(&record);
                }
            })?;

            // Let the fast path take the single-record batches that follow, until it consumes no more bytes.
            let mut consumed = 0;
            loop {
                let run = CheckSingles { check: self, bytes: &rest[consumed..], number: &mut number, sum };
                let checked_bytes = self.map.cpu().run(run);
                if checked_bytes == 0 {
                    return Ok(ControlFlow::Continue(Consumed::unchecked(consumed)));
                }
                pace.spend(checked_bytes as u64)?;
                consumed += checked_bytes;
            }
        })
    }

    /// Whether a record comes after the point at which the key map became full. Such a record is always retained.
    #[inline(always)]
    fn is_unmapped(&self, own_number: Option<usize>) -> bool {
        own_number.is_some_and(|number| number >= self.dirty.mapped_end)
    }
}

/// Whether the record with `own_number` is the latest of its key. `newest_number` is the key map's entry. A key without
/// an entry has no dirty record that could supersede this one.
#[inline(always)]
fn is_newest(own_number: Option<usize>, newest_number: Option<usize>) -> bool {
    newest_number.is_none() || newest_number == own_number
}

/// Fast path: checks up to [`QUEUE`] single-record batches with prefetched lookups, and returns their size. Such a
/// batch has no producer, compression or delete horizon.
struct CheckSingles<'a> {
    check: &'a Check<'a>,
    bytes: &'a [u8],
    /// The number of the next dirty record.
    number: &'a mut usize,
    sum: &'a mut Sum,
}

impl Work for CheckSingles<'_> {
    type Output = usize;
    type Loop = loops::CheckCleanedBatches;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { check, bytes, number, sum } = self;
        if single_header_on(bytes, cpu).is_none() {
            return 0;
        }

        // Collect the keys of the next batches, so that their lookups can be prefetched together. `keys` has the
        // position and length of each key in `bytes`, and `starts` has the position of each batch.
        let mut keys = [(0, 0); QUEUE];
        let mut starts = [0; QUEUE + 1];
        let mut len = 0;
        let mut end = 0;
        let first_dirty = check.range.first_dirty_offset.0;
        // How many of these records are below the dirty range.
        let mut old = 0;
        let records = |batch| Records::uncompressed(&BatchFrame::already_parsed(batch));
        while len < QUEUE
            && let Some((size, last_offset)) = single_header_on(&bytes[end..], cpu)
            // Records below the first dirty offset must come first, so that `old` can count them.
            && (last_offset >= first_dirty || old == len)
            && let Some(key) = records(&bytes[end..end + size]).peek_key()
        {
            prefetch_ahead(bytes, end + AHEAD);
            old += usize::from(last_offset < first_dirty);
            keys[len] = (key.as_ptr().addr() - bytes.as_ptr().addr(), key.len());
            len += 1;
            end += size;
            starts[len] = end;
        }

        let hashes = check.map.hash_all(cpu, bytes, &keys[..len]);
        for (index, hash) in hashes[..len].iter().enumerate() {
            // The first `old` records are below the dirty range, and have no number.
            let own_number = index.checked_sub(old).map(|index| *number + index);
            // A parse error cannot occur, because the pass has already parsed the whole record.
            if (check.is_unmapped(own_number) || is_newest(own_number, check.map.newest_of(*hash)))
                && let Some(Ok(Record { offset, timestamp, key, value, .. })) =
                    records(&bytes[starts[index]..starts[index + 1]]).next()
            {
                sum.add(&RecordFields { offset, timestamp, key, value });
            }
        }
        *number += len - old;
        end
    }
}
