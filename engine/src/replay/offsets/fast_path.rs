//! The fast path for what fills `__consumer_offsets`: uncompressed batches of offset commits and their tombstones, and
//! transaction markers.
//!
//! It makes the checks of [`candidates`](super::candidates), but copies nothing and reports no errors. It stops at the
//! first batch that it does not accept.

use std::ops::Range;

use super::candidates::{Event, OffsetCandidates, PARTITION_LEN, finish_hash};
use super::table::{Effect, Update};
use crate::batch::{BatchFrame, Compression, ControlRecord, Records, has_valid_crc};
use crate::hash::IdHasher;
use crate::machine::cpu::{Cpu, Work};
use crate::machine::prefetch::prefetch_far;
use crate::offsets_log::{Key, OffsetCommit};
use crate::replay::scan::{Group, OffsetTracker, Scan};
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
    type Output = Group;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Group {
        let Self { scan: Scan { hasher, found, stats, tracker, .. }, window, positions, last_offset } = self;
        let (mut at, mut batches) = (positions.start, 0);
        while at < positions.end {
            let Ok(frame) = BatchFrame::new(&window[at..]) else { break };
            let (base, first) = (frame.base_offset(), found.updates.len());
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
            } else if let Some(tombstones) = commits(cpu, hasher, window, &frame, &mut found.updates) {
                found.end_batch(&frame, first);
                stats.records += u64::from(frame.records_count().unsigned_abs());
                stats.tombstones += tombstones;
            } else {
                found.updates.truncate(first);
                break;
            }
            stats.gaps += u64::from(base > tracker.expected);
            stats.gap_offsets += base.0.abs_diff(tracker.expected.0);
            let (expected, expected_before) = (frame.last_offset().next(), tracker.expected);
            *tracker = OffsetTracker { expected, expected_before, end: Some(expected), ..*tracker };
            (at, batches) = (at + frame.size(), batches + 1);
        }
        stats.batches += batches as u64;
        Group { end: at, batches, ..Group::default() }
    }
}

/// Whether a control batch of one marker commits.
#[inline(always)]
fn marker(frame: &BatchFrame<'_>) -> Option<bool> {
    let record = Records::uncompressed(frame).next()?.ok()?;
    let end = ControlRecord::parse(&record).ok()?.marker?;
    (frame.records_count() == 1 && record.offset == frame.base_offset()).then_some(end.committed)
}

/// Adds the updates of a batch, and returns how many are tombstones.
#[inline(always)]
fn commits(
    cpu: impl Cpu,
    hasher: &IdHasher,
    window: &[u8],
    frame: &BatchFrame<'_>,
    updates: &mut Vec<Update>,
) -> Option<u64> {
    let position = |part: &[u8]| part.as_ptr().addr() - window.as_ptr().addr();
    let (mut expected, mut tombstones) = (frame.base_offset(), 0);
    for record in Records::uncompressed(frame) {
        let record =
            record.ok().filter(|record| (expected..=frame.last_offset()).contains(&record.offset))?;
        expected = record.offset.next();
        let (key, key_at) = (record.key?, position(record.key?));
        prefetch_far(window, key_at + AHEAD, 2);
        let Ok(Key::Offset(names)) = Key::parse(key) else { return None };
        let names_len = 6 + names.group.len() + names.topic.len();
        if key[1] != 1 || key.len() != names_len + PARTITION_LEN {
            return None;
        }
        let (hash, is_ascii) = hasher.hash_prefix(cpu, &window[key_at..], names_len);
        if !is_ascii && (str::from_utf8(names.group).is_err() || str::from_utf8(names.topic).is_err()) {
            return None;
        }
        record.value.map_or(Ok(()), OffsetCommit::check).ok()?;
        tombstones += u64::from(record.value.is_none());
        updates.push(Update {
            hash: finish_hash(hash.position, names.partition.to_be_bytes()),
            offset: record.offset,
            key_at: key_at as u32,
            key_len: key.len() as u32,
            value_len: record.value.map_or(0, <[u8]>::len) as u32,
            gap: record.value.map_or(0, |value| position(value) - key_at - key.len()) as u8,
            is_copied: false,
            effect: if record.value.is_some() { Effect::Commit } else { Effect::Delete },
        });
    }
    Some(tombstones)
}
