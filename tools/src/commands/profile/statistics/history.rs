//! Statistics of the superseded records, and whether Kafka's cleaner could remove them. A record is live if it is the
//! latest of its key, and otherwise superseded.
//!
//! Amounts of records are given as `Work`: the counts that determine how long Kafka takes to load them.

use std::cmp::Ordering;
use std::hint::select_unpredictable;

use redrive::log::SegmentInfo;
use redrive::types::Offset;

use super::ids::BusiestId;
use super::latest::WideRecordStats;
use crate::load_model::Work;

/// The least number of records for each sampled timestamp.
const SAMPLE_RECORDS_MIN: u64 = 256;
/// A long log has more records for each sample, so that it has no more samples than this.
const SAMPLES_MAX: u64 = 1 << 14;

/// Where the closed segments of a log end.
pub(crate) struct Layout<'a> {
    pub(crate) segments: &'a [SegmentInfo],
    /// The segment and the byte position at which the broker's active segment starts. In a mirror, that can be within a
    /// file.
    active_segment: usize,
    active_position: u64,
}

impl<'a> Layout<'a> {
    /// `closed_bytes` is the number of bytes before the broker's active segment.
    pub(super) fn new(segments: &'a [SegmentInfo], closed_bytes: u64) -> Self {
        let mut layout = Self { segments, active_segment: 0, active_position: closed_bytes };
        for segment in segments {
            let Some(position) = layout.active_position.checked_sub(segment.len) else { break };
            layout.active_segment += 1;
            layout.active_position = position;
        }
        layout
    }

    /// The number of a segment's bytes that are before the broker's active segment.
    pub(super) fn closed_bytes_in(&self, segment: usize) -> u64 {
        match segment.cmp(&self.active_segment) {
            Ordering::Less => self.segments[segment].len,
            Ordering::Equal => self.active_position,
            Ordering::Greater => 0,
        }
    }

    /// The index of the segment that holds an offset.
    pub(super) fn segment_of(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset <= offset).saturating_sub(1)
    }
}

/// The part of a log that all records of a [chunk](super::chunks) are in.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) segment: usize,
    /// Whether they are in the broker's active segment.
    pub(super) is_active: bool,
}

/// Statistics of the records that are not live.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The superseded records that a compaction pass would remove.
    pub(crate) cleanable: Work,
    /// The superseded records that it could remove only after the active segment has rolled.
    pub(crate) active: Work,
    /// The tombstones and transaction markers, which stay for `delete.retention.ms` after their first compaction pass.
    pub(crate) tombstones: Work,
    /// The time of the first record that is both in the active segment and at or after `last_gap`.
    pub(crate) active_since_ms: Option<i64>,
    /// The offset after the last gap in the offsets. Only compaction leaves gaps, so the cleaner has reached this
    /// offset.
    pub(crate) last_gap: i64,
    /// The first timestamp of each segment that has records.
    pub(crate) first_ms: Vec<Option<i64>>,
    /// The timestamps of evenly spaced records.
    pub(crate) sampled_ms: Vec<i64>,
    /// The superseded records that list very many partitions.
    pub(crate) wide: WideRecordStats,
    pub(crate) busiest: Vec<BusiestId>,
}

impl History {
    /// The share of the records that were written after a time.
    pub(crate) fn share_after(&self, ms: i64) -> f64 {
        self.sampled_ms.iter().filter(|sample| **sample > ms).count() as f64
            / self.sampled_ms.len().max(1) as f64
    }

    /// Moves about `keys` records from `cleanable` to `active`.
    ///
    /// `keys` is the number of keys that have records in the closed segments, but whose live record is in the active
    /// segment. The cleaner does not read the active segment. It therefore takes each such key's last record in the
    /// closed segments for the live one, and keeps it.
    pub(crate) fn keep_cleanable(&mut self, keys: u64) {
        let kept_share = (keys as f64 / self.cleanable.records.max(1) as f64).min(1.0);
        let kept = self.cleanable.scaled(kept_share);
        self.active += kept;
        self.cleanable = self.cleanable - kept;
    }
}

/// The timestamps of a chunk's records, and the last gap in their offsets.
#[derive(Default)]
pub(super) struct ChunkTimes {
    timestamps: Vec<i64>,
    /// The offset after the last record.
    next_offset: i64,
    /// The index of the record from which the offsets have no gap.
    gapless_from: usize,
}

impl ChunkTimes {
    pub(super) fn clear(&mut self) {
        self.timestamps.clear();
        self.gapless_from = 0;
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.timestamps)
    }

    #[inline(always)]
    pub(super) fn add(&mut self, offset: Offset, timestamp: i64) {
        self.add_timestamp(timestamp);
        self.add_offsets(offset, 1);
    }

    /// Adds a record whose offset follows in [`add_offsets`](Self::add_offsets).
    #[inline(always)]
    pub(super) fn add_timestamp(&mut self, timestamp: i64) {
        self.timestamps.push(timestamp);
    }

    /// Notes that the last `count` records, at least one, have consecutive offsets from `first` on.
    #[inline(always)]
    pub(super) fn add_offsets(&mut self, first: Offset, count: usize) {
        // In a compacted log, gaps come at random, so a branch on `is_gap` would often be mispredicted.
        let is_gap = first.0 != self.next_offset;
        self.gapless_from = select_unpredictable(is_gap, self.timestamps.len() - count, self.gapless_from);
        self.next_offset = first.0.wrapping_add(count as i64);
    }
}

/// The position of a pass in the log. It fills in the times and the last gap of a [`History`].
pub(super) struct Cursor {
    /// The offset of the next record if there is no gap.
    next_offset: i64,
    /// The number of records so far.
    records: u64,
    /// The number of records for each sampled timestamp.
    sample_records: u64,
}

impl Cursor {
    /// Starts a pass over about `records` records.
    pub(super) fn new(layout: &Layout<'_>, records: u64) -> (Self, History) {
        let history = History { first_ms: vec![None; layout.segments.len()], ..History::default() };
        let sample_records = records.div_ceil(SAMPLES_MAX).max(SAMPLE_RECORDS_MIN);
        (Self { next_offset: 0, records: 0, sample_records }, history)
    }

    /// Moves past the next chunk. Returns whether it has the first record of the active segment.
    pub(super) fn advance(&mut self, chunk: &ChunkTimes, place: Place, history: &mut History) -> bool {
        let ChunkTimes { ref timestamps, next_offset, gapless_from } = *chunk;
        let Some(first_ms) = timestamps.first() else { return false };
        history.first_ms[place.segment].get_or_insert(*first_ms);

        let first_sample = self.sample_records - 1 - self.records % self.sample_records;
        history
            .sampled_ms
            .extend(timestamps.iter().skip(first_sample as usize).step_by(self.sample_records as usize));
        self.records += timestamps.len() as u64;

        let gapless_offset = next_offset.wrapping_sub((timestamps.len() - gapless_from) as i64);
        let has_gap = gapless_offset != self.next_offset;
        self.next_offset = next_offset;
        if has_gap {
            history.last_gap = gapless_offset;
        }

        let enters_active_segment = place.is_active && history.active_since_ms.is_none();
        if enters_active_segment || (place.is_active && has_gap) {
            history.active_since_ms = Some(timestamps[gapless_from]);
        }
        enters_active_segment
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_of_a_billion_records_samples_one_in_61036() {
        let segments =
            [SegmentInfo { base_offset: Offset(0), path: "0.log".into(), len: 1, has_index: false }];
        let (mut cursor, mut history) = Cursor::new(&Layout::new(&segments, 0), 1_000_000_000);
        for start in (0..150_000).step_by(1000) {
            let mut chunk = ChunkTimes::default();
            (start..start + 1000).for_each(|offset| chunk.add(Offset(offset), offset + 1));
            cursor.advance(&chunk, Place::default(), &mut history);
        }
        assert_eq!(history.sampled_ms, [61_036, 122_072]);
    }
}
