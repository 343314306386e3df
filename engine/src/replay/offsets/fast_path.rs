//! The fast path for what fills `__consumer_offsets`: uncompressed batches of offset commits and their tombstones, and
//! transaction markers.
//!
//! It makes the checks of [`records`](super::records), but copies nothing, reports no errors, and compares
//! records with [shapes](super::shape) instead of parsing them. It stops at the first batch that it does not accept.

use std::ops::Range;

use super::candidates::OffsetCandidates;
use super::shape::View;
use super::table::{Effect, Update};
use super::transactions::Event;
use crate::batch::{
    BatchFrame, Compression, ControlRecord, HEADER_LEN, Records, has_valid_crc, short_varint,
};
use crate::hash::{IdHasher, short_hash};
use crate::machine::cpu::{BLOCK, Cpu, Work};
use crate::machine::prefetch::prefetch_far;
use crate::replay::scan::{FastRead, OffsetTracker, Scan};
use crate::types::Offset;

/// How far ahead the log is prefetched.
const AHEAD: usize = 8 << 10;

/// Reads and counts the batches that start within `positions`.
pub(super) struct ReadBatches<'a, 's> {
    pub(super) scan: &'a mut Scan<'s, OffsetCandidates>,
    pub(super) window: &'a [u8],
    pub(super) positions: Range<usize>,
    /// The highest offset that the segment can hold.
    pub(super) last_offset: Offset,
}

impl Work for ReadBatches<'_, '_> {
    type Output = FastRead;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> FastRead {
        let Self { scan: Scan { hasher, found, stats, tracker, .. }, window, positions, last_offset } = self;
        let mut at = positions.start;
        let mut batches = 0;
        while at < positions.end {
            let Ok(frame) = BatchFrame::new(&window[at..]) else { break };
            let base = frame.base_offset();
            let first = found.updates.len();
            if base < tracker.expected
                || frame.last_offset() > last_offset
                || frame.compression() != Ok(Compression::None)
                || frame.records_count() == 0
                || !has_valid_crc(frame.bytes(), cpu)
            {
                break;
            }
            if frame.is_control() {
                let Some(committed) = marker(&frame) else { break };
                found.events.push(Event::Marker { producer_id: frame.producer_id(), committed });
                stats.control_batches += 1;
            } else if let Some(tombstones) = cpu.call(
                #[inline(always)]
                || commits(cpu, hasher, window, at, &frame, found),
            ) {
                found.end_batch(&frame, first);
                stats.records += u64::from(frame.records_count().unsigned_abs());
                stats.tombstones += tombstones;
            } else {
                found.updates.truncate(first);
                break;
            }
            stats.gaps += u64::from(base > tracker.expected);
            stats.gap_offsets += base.0.abs_diff(tracker.expected.0);
            let expected = frame.last_offset().next();
            let expected_before = tracker.expected;
            *tracker = OffsetTracker { expected, expected_before, end: Some(expected), ..*tracker };
            at += frame.size();
            batches += 1;
        }
        stats.batches += batches as u64;
        if batches > 0 { FastRead::Accepted { end: at } } else { FastRead::Declined { until: at } }
    }
}

/// Whether a control batch of one marker commits.
#[inline(always)]
fn marker(frame: &BatchFrame<'_>) -> Option<bool> {
    let record = Records::uncompressed(frame).next()?.ok()?;
    let end = ControlRecord::parse(&record).ok()?.marker?;
    (frame.records_count() == 1 && record.offset == frame.base_offset()).then_some(end.committed)
}

/// Adds the updates of the batch at `start` in the window, and returns how many are tombstones.
#[inline(always)]
fn commits(
    cpu: impl Cpu,
    hasher: &IdHasher,
    window: &[u8],
    start: usize,
    frame: &BatchFrame<'_>,
    OffsetCandidates { updates, shapes, .. }: &mut OffsetCandidates,
) -> Option<u64> {
    let mut at = start + HEADER_LEN;
    let end = start + frame.size();
    let keys = hasher.short_keys()?;
    let first = updates.len();
    let base = frame.base_offset().0;
    let count = frame.records_count() as usize;
    // Deltas stay zigzag-encoded: 2n for n, and odd if negative.
    let mut next_delta = 0;
    let mut all_deltas = 0;
    let mut tombstones = 0;
    let mut done = 0;
    // The count is not trusted until the records are read, and each of them has more than 16 bytes.
    updates.resize(first + count.min(frame.size() / 16), Update::NONE);
    let slots = &mut updates[first..];
    while done < slots.len() {
        let mut record: &View = window.get(at..)?.first_chunk()?;
        let shape = shapes.find(cpu, record)?;
        let run_start = done;
        let key_at = usize::from(shape.update.key_at as u8);
        let key_len = shape.update.key_len as usize;
        // The records of one topic usually have one shape.
        while let Some(slot) = slots.get_mut(done) {
            prefetch_far(record, AHEAD, 2);
            let (delta, _) = short_varint(record, shape.delta_at.into())?;
            if delta < next_delta {
                return None;
            }
            next_delta = delta + 2;
            all_deltas |= delta;
            *slot = shape.update;
            slot.hash = short_hash(cpu, keys, record[key_at..].first_chunk()?, key_len).0;
            slot.offset = Offset(base.wrapping_add((delta / 2) as i64));
            slot.key_at = (at + key_at) as u32;
            at += shape.size;
            done += 1;
            record = window.get(at..at + size_of::<View>())?.first_chunk()?;
            if !shape.matches(cpu, record) {
                break;
            }
        }
        if key_len > BLOCK {
            for slot in &mut slots[run_start..done] {
                slot.hash = hasher.hash_prefix(cpu, &window[slot.key_at as usize..], key_len).0;
            }
        }
        if shape.update.effect == Effect::Delete {
            tombstones += (done - run_start) as u64;
        }
    }
    let is_ordered = all_deltas & 1 == 0 && next_delta as i64 / 2 <= i64::from(frame.last_offset_delta()) + 1;
    (at == end && done == count && is_ordered).then_some(tombstones)
}
