//! The point in a log at which a scan starts: its beginning, or the end of what a checkpoint or an earlier load covers.

use super::stats::PartitionStats;
use crate::format::types::Offset;
use crate::log::LogListing;

/// A batch boundary, and what a scan of the log up to it has found. The default is the start of the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanStart {
    /// The index of the segment in the log's listing.
    pub(crate) segment: usize,
    /// The byte position in that segment.
    pub(crate) position: u64,
    /// The offset after the previous batch.
    pub(crate) last_batch_end: Option<Offset>,
    /// The statistics up to this point. Only the counters that [`PartitionStats::add`] sums are used.
    pub(crate) stats: PartitionStats,
}

/// The point of entry at which a scan starts to read a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentEntry {
    /// The byte position of the first batch to scan.
    pub(super) position: u64,
    /// The lowest offset that this batch may have.
    pub(super) offset: Offset,
}

impl ScanStart {
    /// Where the scan enters a segment: at this point if it is in that segment, and otherwise at the segment's start.
    pub(super) fn entry(&self, log: &LogListing, segment: usize) -> SegmentEntry {
        let base_offset = log.segments[segment].base_offset;
        match self.last_batch_end {
            Some(end) if segment == self.segment => {
                SegmentEntry { position: self.position, offset: end.max(base_offset) }
            }
            _ => SegmentEntry { position: 0, offset: base_offset },
        }
    }

    /// The bytes of the log after this point.
    pub(crate) fn remaining(&self, log: &LogListing) -> u64 {
        log.segments[self.segment..].iter().map(|segment| segment.len).sum::<u64>() - self.position
    }

    /// Whether a part of the log is skipped.
    pub(crate) fn is_resumed(&self) -> bool {
        self.segment > 0 || self.position > 0
    }
}
