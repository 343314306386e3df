//! Remembers which batch headers of a segment a fetch need not check.
//!
//! No CRC covers a batch's length or base offset, so a consumer cannot notice damage there. A fetch therefore checks
//! each header that it returns, unless this process has written that header or checked it before.

use std::ops::Range;

use crate::format::types::Offset;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// The most ranges that a segment remembers, at 24 bytes each. Beyond that, ranges still grow and merge, but a new one
/// is forgotten, and its headers are checked again. The values in brackets are alternatives for tests.
const RANGES_MAX: Threshold<usize> = Threshold::new(4096, &[0, 2]);

/// Consecutive whole batches whose headers have been checked, and which a valid header or the segment's end follows.
///
/// Only what follows a batch confirms its length and its last offset. Without that, a range could reach into the next
/// batch, or merge with the next range and hide that their offsets overlap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckedRange {
    /// Their byte positions in the segment.
    pub(super) bytes: Range<u64>,
    /// The offset after the last of them, from which the check of the next header continues.
    pub(super) next_offset: Offset,
}

/// The parts of one segment whose headers need no check.
#[derive(Debug)]
pub(super) struct CheckedHeaders {
    /// This process has written all batches from this position on.
    pub(super) written_from: u64,
    /// In ascending order. No range overlaps or touches another.
    ranges: Mutex<Vec<CheckedRange>>,
}

impl CheckedHeaders {
    /// The state of a segment that was found with `size` bytes.
    pub(super) fn new(size: u64) -> Self {
        Self { written_from: size, ranges: Mutex::default() }
    }

    /// The state of the same segment after a truncation to `size` bytes.
    pub(super) fn truncated(&self, size: u64) -> Self {
        let mut ranges = self.ranges.lock().clone();
        ranges.retain(|range| range.bytes.end <= size);
        Self { written_from: self.written_from.min(size), ranges: Mutex::new(ranges) }
    }

    /// The range that contains `position`, or else the next one.
    pub(super) fn range_from(&self, position: u64) -> Option<CheckedRange> {
        let ranges = self.ranges.lock();
        ranges.get(ranges.partition_point(|range| range.bytes.end <= position)).cloned()
    }

    /// Adds a range, and merges it with those that it overlaps or touches.
    pub(super) fn insert(&self, mut new: CheckedRange) {
        let mut ranges = self.ranges.lock();
        let first = ranges.partition_point(|range| range.bytes.end < new.bytes.start);
        let end = ranges.partition_point(|range| range.bytes.start <= new.bytes.end);
        if first == end && ranges.len() >= RANGES_MAX.get() {
            return;
        }

        for old in ranges.drain(first..end) {
            new.bytes.start = new.bytes.start.min(old.bytes.start);
            if old.bytes.end > new.bytes.end {
                new.bytes.end = old.bytes.end;
                new.next_offset = old.next_offset;
            }
        }
        ranges.insert(first, new);
    }
}
