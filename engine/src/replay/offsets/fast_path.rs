//! The fast path for the usual batches of `__consumer_offsets`: uncompressed batches of offset commits and their
//! tombstones, and transaction markers.
//!
//! # The simple loop
//!
//! It has the effect of this loop, which is what [`records`](super::records) runs:
//!
//! ```text
//! while the next batch starts before the end of the chunk:
//!     check its length, header, offsets and CRC
//!     for each record:
//!         parse it, check its offset, and validate the key and the value
//!         copy both, hash the key, and add an update
//! ```
//!
//! # Why the code differs
//!
//! The outer loop is unchanged. The inner one does not parse each record, but compares it with a [shape](super::shape):
//! the layout of an earlier record. Its updates point into the window instead of to copies. It reports no errors: it
//! stops at the first batch that it does not accept, and takes back that batch's updates.
//!
//! The inner loop, [`read_commits`], has two variants, which differ in when they hash a key's [stem](super). The
//! [filter](super::repeats) of repeated commits chooses between them.
//!
//! ```text
//! BY_STEM                                     BY_SHAPE
//! for each run with one shape and stem:       for each run with one shape:
//!     hash the stem                               for each record:
//!     for each record:                                add an update with an unfinished hash
//!         add an update with its row's hash       for each of those updates:
//!     list the run for the filter                     finish the hash
//! ```
//!
//! # Why it cannot read past its chunk
//!
//! The loops are safe Rust, and the window that they are given has only bytes of the segment.
//!
//! - No batch is taken that starts at or after the end of the chunk, or that `BatchFrame::new` does not find whole in
//!   the window.
//! - A record is read through a [`RecordView`] of fixed size, which is taken from the window with a bounds check. That
//!   one check replaces those of the fields. Near the end of the window there is no view, and the slow path takes the
//!   batch.
//! - A view extends past its record, but a shape's mask is 0 there, and a key is hashed only up to its length.
//! - A record is not checked against the end of its batch, so the loop may run into the next batch. But the position
//!   only moves forward, and the batch is accepted only if the last record ends exactly at the end of the batch.

use std::ops::Range;

use super::candidates::OffsetCandidates;
use super::repeats::StemRun;
use super::row::row_hash;
use super::shape::{RECORD_BYTES_MIN, RecordView};
use super::transactions::ProducerEvent;
use super::update::{Effect, Update};
use crate::format::batch::{BatchFrame, Compression, ControlRecord, HEADER_LEN, Records, has_valid_crc};
use crate::format::types::Offset;
use crate::replay::scan::{BatchScanner, FastRead};
use crate::sys::hash::{IdHasher, finish_quick};
use crate::sys::machine::cpu::{BLOCK, Cpu, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_far};

/// The bounds of the distance at which the log is prefetched.
const AHEAD_MIN: usize = 8 << 10;
const AHEAD_MAX: usize = 256 << 10;
/// The number of cache lines that are prefetched for each record. A typical record is about that long.
const AHEAD_LINES: usize = 2;
/// A lower bound for the size of a record that is cheap to divide by.
const RECORD_BYTES_BOUND: usize = 16;

// The values for the parameter of `read_commits`.
const BY_SHAPE: bool = false;
const BY_STEM: bool = true;

const _: () = assert!(RECORD_BYTES_BOUND <= RECORD_BYTES_MIN);
// A key's position in its record fits one byte. A block that is loaded from any such position must be in the view.
const _: () = assert!(u8::MAX as usize + BLOCK <= size_of::<RecordView>());

/// Reads and counts the batches that start within `positions`, a range of `window`.
pub(super) struct ReadOffsetBatches<'a, 's> {
    pub(super) scan: &'a mut BatchScanner<'s, OffsetCandidates>,
    pub(super) window: &'a [u8],
    pub(super) positions: Range<usize>,
    /// The highest offset that the segment can hold.
    pub(super) last_offset: Offset,
}

impl Work for ReadOffsetBatches<'_, '_> {
    type Output = FastRead;
    type Loop = loops::ReadOffsetBatches;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> FastRead {
        let Self { scan: BatchScanner { hasher, found, stats, tracker, .. }, window, positions, last_offset } =
            self;
        let mut at = positions.start;
        while at < positions.end {
            let Ok(frame) = BatchFrame::new(&window[at..]) else { break };
            fault_ahead(window, at);
            let base = frame.base_offset();
            let updates_before = found.updates.len();
            // Leave the batch to the slow path if it is out of order, compressed, empty or corrupt.
            if base < tracker.expected
                || frame.last_offset() > last_offset
                || frame.compression() != Ok(Compression::None)
                || frame.records_count() == 0
                || !has_valid_crc(frame.bytes(), cpu)
            {
                break;
            }

            if frame.is_control() {
                let Some(committed) = read_marker(&frame) else { break };
                found.events.push(ProducerEvent::Marker { producer_id: frame.producer_id(), committed });
                stats.control_batches += 1;
            } else {
                let runs_before = found.runs.len();
                let read = if found.repeats.needs_runs() {
                    cpu.call(
                        loops::ReadOffsetCommits,
                        #[inline(always)]
                        || read_commits::<BY_STEM>(cpu, hasher, window, at, &frame, found),
                    )
                } else {
                    cpu.call(
                        loops::ReadOffsetCommits,
                        #[inline(always)]
                        || read_commits::<BY_SHAPE>(cpu, hasher, window, at, &frame, found),
                    )
                };
                let Some(tombstones) = read else {
                    found.updates.truncate(updates_before);
                    found.runs.truncate(runs_before);
                    break;
                };
                found.end_batch(&frame, updates_before);
                stats.records += u64::from(frame.records_count().unsigned_abs());
                stats.tombstones += tombstones;
            }

            tracker.accept(&frame, stats);
            at += frame.size();
        }

        if at > positions.start { FastRead::Accepted { end: at } } else { FastRead::Declined { until: at } }
    }
}

/// Reads a control batch of one marker. Returns whether it commits, or `None` if the batch is anything else.
#[inline(always)]
fn read_marker(frame: &BatchFrame<'_>) -> Option<bool> {
    // The pattern is a marker as a broker writes it. Lengths are zigzag-encoded, and therefore doubled.
    //
    //   32                    the record has 16 bytes
    //   0, 0, 0               no attributes, timestamp delta or offset delta
    //   8, 0, 0, 0, kind      a key of 4 bytes: version 0, and the type (0 aborts, 1 commits)
    //   12, 0, 0, _, _, _, _  a value of 6 bytes: version 0, and the coordinator epoch
    //   0                     no headers
    match frame.bytes()[HEADER_LEN..] {
        [32, 0, 0, 0, 8, 0, 0, 0, kind @ (0 | 1), 12, 0, 0, _, _, _, _, 0] if frame.records_count() == 1 => {
            Some(kind == 1)
        }
        _ => parse_marker(frame),
    }
}

/// [`read_marker`] for any encoding. For example, compaction gives a marker a timestamp delta.
#[inline(never)]
fn parse_marker(frame: &BatchFrame<'_>) -> Option<bool> {
    let record = Records::uncompressed(frame).next()?.ok()?;
    let end = ControlRecord::parse(&record).ok()?.marker?;
    (frame.records_count() == 1 && record.offset == frame.base_offset()).then_some(end.committed)
}

/// Adds the updates of the batch at `start` in the window, and returns how many are tombstones. Returns `None` if the
/// batch needs the slow path.
///
/// It reads the records in runs that have one shape. If `IS_BY_STEM`, a run also has one [stem](super), as the
/// partitions of a topic do. That stem is hashed once, and the run is listed for the [filter](super::repeats). Where
/// neighbours have different stems, this is half again as slow, so it is done only while the filter asks for it.
#[inline(always)]
fn read_commits<const IS_BY_STEM: bool>(
    cpu: impl Cpu,
    hasher: &IdHasher,
    window: &[u8],
    start: usize,
    frame: &BatchFrame<'_>,
    OffsetCandidates { updates, runs, shapes, .. }: &mut OffsetCandidates,
) -> Option<u64> {
    let mut at = start + HEADER_LEN;
    let end = start + frame.size();
    // The CRC reads a whole batch before its records are parsed. So the loop prefetches one batch ahead.
    let prefetch_distance = frame.size().clamp(AHEAD_MIN, AHEAD_MAX);
    // A copy can stay in vector registers.
    let hash_keys = &hasher.short_keys().copied()?;
    let first = updates.len();
    let base_offset = frame.base_offset().0;
    let count = frame.records_count() as usize;

    let mut deltas = DeltaOrder::default();
    let mut tombstones = 0;
    let mut done = 0;

    // The count is not trusted until the records are read, so it is limited by what the batch can hold.
    updates.resize(first + count.min(frame.size() / RECORD_BYTES_BOUND), Update::NONE);
    let new_updates = &mut updates[first..];

    while done < new_updates.len() {
        let mut unread = window.get(at..)?;
        let mut record: &RecordView = unread.first_chunk()?;
        let shape = shapes.find(cpu, record)?;
        let first_record = record;
        let run_start = done;
        // The two casts to `u8` lose nothing. They show the compiler that the key's first and last byte are in the
        // view.
        debug_assert!(shape.update.key_at <= u8::MAX.into());
        let key_at = usize::from(shape.update.key_at as u8);
        let stem_len = shape.update.key_len as usize - 1;
        let last_byte_at = usize::from((key_at + stem_len) as u8);

        let mut stem_hash = 0;
        if IS_BY_STEM {
            let (sum, _is_ascii) = cpu.nh32(record[key_at..].first_chunk()?, stem_len, hash_keys);
            stem_hash = finish_stem_hash(cpu, hasher, sum, window, at + key_at, stem_len);
        }

        // This loop is short of registers, so it advances only `unread`, from which `at` follows afterwards.
        while let Some(update) = new_updates.get_mut(done) {
            prefetch_far(record, prefetch_distance, AHEAD_LINES);
            let delta = deltas.accept(shape.encoded_delta(record))?;

            *update = shape.update;
            update.last_byte = record[last_byte_at];
            if IS_BY_STEM {
                update.hash = row_hash(stem_hash, update.last_byte);
            } else {
                // Until the run ends, `update.hash` holds only the sum that `finish_stem_hash` takes.
                (update.hash, _) = cpu.nh32(record[key_at..].first_chunk()?, stem_len, hash_keys);
            }
            update.offset = Offset(base_offset.wrapping_add(delta as i64));
            // A segment is smaller than 2³¹ bytes, so the position fits.
            update.key_at = (window.len() + key_at - unread.len()) as u32;

            done += 1;
            unread = unread.get(shape.size..)?;
            record = unread.first_chunk()?;
            let continues_run = if IS_BY_STEM {
                shape.matches_with_stem(cpu, record, first_record)
            } else {
                shape.matches(cpu, record)
            };
            if !continues_run {
                break;
            }
        }

        at = window.len() - unread.len();

        if IS_BY_STEM {
            let last_key_at = (at - shape.size + key_at) as u32;
            runs.push(StemRun { last_key_at, len: (done - run_start) as u32 });
        } else {
            // The last steps of a hash depend on each other, so in the loop above they would stall the next record.
            for update in &mut new_updates[run_start..done] {
                let stem_hash =
                    finish_stem_hash(cpu, hasher, update.hash, window, update.key_at as usize, stem_len);
                update.hash = row_hash(stem_hash, update.last_byte);
            }
        }
        if shape.update.effect == Effect::Delete {
            tombstones += (done - run_start) as u64;
        }
    }

    // The checks that the loop left out: no delta is negative, the last is within the batch, and the records fill it.
    let is_ordered = deltas.is_valid(frame.last_offset_delta());
    (at == end && done == count && is_ordered).then_some(tombstones)
}

/// Decodes and checks a batch's offset deltas.
#[derive(Default)]
struct DeltaOrder {
    /// The lowest delta that may follow.
    next_min: u64,
}

impl DeltaOrder {
    /// Decodes the next delta. Returns `None` if it does not rise.
    #[inline(always)]
    fn accept(&mut self, encoded: u64) -> Option<u64> {
        // The zigzag encoding stores n as 2n, and a negative delta as an odd number. The rotation halves the one, and makes
        // the other at least 2⁶³. Deltas only rise, so `is_valid` then fails.
        let delta = encoded.rotate_right(1);
        if delta < self.next_min {
            return None;
        }
        self.next_min = delta + 1;
        Some(delta)
    }

    /// Whether no delta was negative, and none was above the `last_offset_delta` of the batch's header.
    #[inline(always)]
    fn is_valid(&self, last_offset_delta: i32) -> bool {
        u64::try_from(last_offset_delta).is_ok_and(|last| self.next_min <= last + 1)
    }
}

/// The hash of the stem at `key_at`, from the `sum` over its first block. A longer stem is hashed again from its start.
#[inline(always)]
fn finish_stem_hash(
    cpu: impl Cpu,
    hasher: &IdHasher,
    sum: u64,
    window: &[u8],
    key_at: usize,
    stem_len: usize,
) -> u64 {
    if stem_len <= BLOCK {
        return finish_quick(sum.wrapping_add(stem_len as u64));
    }
    let (hash, _is_ascii) = hasher.hash_prefix(cpu, &window[key_at..], stem_len);
    hash
}
