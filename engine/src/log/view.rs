//! Concurrent reads of a log.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::core::{Core, SegmentList};
use super::log::Log;
use super::offsets::LogOffsets;
use super::segment::TimestampedRecord;
use super::segment::segment::{Segment, SegmentRead};
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::read_committed::Isolation;
use crate::sys::io::Region;

/// The upper bound of a read (Kafka's FetchIsolation).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadUpTo {
    /// The log end offset, for followers. In the synced modes, the durable offset.
    LogEnd,
    /// The high watermark, for consumers.
    HighWatermark,
    /// The last stable offset, for `read_committed` consumers.
    LastStable,
}

impl ReadUpTo {
    pub(super) fn of(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadUncommitted => Self::HighWatermark,
            Isolation::ReadCommitted => Self::LastStable,
        }
    }
}

/// The result of a read (Kafka's FetchDataInfo).
#[derive(Clone, Debug)]
pub struct LogRead {
    /// Bytes of one segment, not copied, starting at a batch boundary. The first batch may start before the requested
    /// offset, and the last may be incomplete. Empty if there is nothing to read.
    pub bytes: Region,
    /// The base offset of the first batch, or the requested offset if there is none.
    pub offset: Offset,
    /// Base offset of its segment, and its byte position there; `None` if there is no batch.
    pub position: Option<(Offset, u64)>,
    /// Whether the bytes do not hold the whole first batch.
    pub is_first_batch_incomplete: bool,
    /// The offsets that bounded the log when it was read.
    pub offsets: LogOffsets,
}

/// A view of a log's segments and offsets, unaffected by later appends, rolls, truncation or deletion. It pins
/// the descriptors of its segments, and so the disk space of those that are deleted.
#[derive(Clone, Debug)]
pub struct LogView {
    pub(super) view: Arc<SegmentList>,
    pub(super) offsets: LogOffsets,
    /// The offset up to which readers may see the log.
    visible: Offset,
    pub(crate) limits: Limits,
}

/// Tells with a single atomic load whether a log's offsets have changed.
#[derive(Debug)]
pub(crate) struct OffsetsWatch(Arc<Core>);

impl OffsetsWatch {
    /// While this stamp stays the same, the offsets that were read after the stamp are still current.
    #[inline]
    pub(crate) fn stamp(&self) -> u64 {
        self.0.offsets.stamp()
    }
}

impl Log {
    pub(crate) fn watch_offsets(&self) -> OffsetsWatch {
        OffsetsWatch(Arc::clone(&self.core))
    }

    /// A consistent set of the log's offsets.
    pub fn offsets(&self) -> LogOffsets {
        self.core.offsets.read()
    }

    /// Returns a view, for several consistent reads.
    pub fn view(&self) -> LogView {
        loop {
            let before = self.core.view.load_full();
            let offsets = self.offsets();
            let visible = self.core.visible(offsets.log_end_offset);
            // Retry if the segment list was replaced while the offsets were read. The two might then not belong
            // together: after a truncation, the same offsets could refer to other records.
            let view = self.core.view.load();
            if Arc::ptr_eq(&before, &view) {
                return LogView { limits: self.limits(), view: before, offsets, visible };
            }
        }
    }

    /// Whether the log has neither rolled nor replaced or deleted a segment since it gave this view.
    pub(crate) fn has_segments_of(&self, view: &LogView) -> bool {
        Arc::ptr_eq(&self.core.view.load(), &view.view)
    }

    /// Reads from one segment, starting at the first batch that ends at or after `start`. Returns at most `bytes_max`
    /// bytes, or the whole first batch if it is larger and `at_least_one` is set.
    ///
    /// The first read of a batch that this process has not written checks its length and offsets, and ends before a
    /// corrupt header. Later reads trust the headers after their first. CRCs are left to the consumer.
    ///
    /// Cost, apart from that check: an index lookup and a header scan up to the next index entry, twice if the limit
    /// has moved, and neither for a reader that has caught up. It does not grow with the size of the result. A read
    /// copies nothing, never waits for an append, and makes system calls only on the first read of a segment.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] below the log start or above the log end; [`Error::Io`] and [`Error::Corrupt`] if
    /// a segment cannot be read.
    pub fn read(
        &self,
        start: Offset,
        bytes_max: u32,
        up_to: ReadUpTo,
        at_least_one: bool,
    ) -> Result<LogRead, Error> {
        let LogOffsets { log_start_offset, log_end_offset, .. } = self.offsets();
        if start < log_start_offset || start > log_end_offset {
            return Err(self.out_of_range(start));
        }
        self.view().read(start, bytes_max, up_to, at_least_one)
    }

    /// Finds the first record within `up_to` whose timestamp is at least `timestamp` (ListOffsets). Unlike in Kafka
    /// 4.4, the search continues after a segment whose only such records are below the log start offset (KAFKA-21317).
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`] and [`Error::Unsupported`] if a batch cannot be read.
    pub fn find_by_timestamp(
        &self,
        timestamp: i64,
        up_to: ReadUpTo,
        limits: &Limits,
    ) -> Result<Option<TimestampedRecord>, Error> {
        self.view().find_by_timestamp(timestamp, up_to, limits)
    }

    /// Finds the first record with the largest timestamp (ListOffsets −3). Unlike in Kafka 4.4, records below the log
    /// start offset do not count (KAFKA-21425). If one of them has its segment's largest timestamp, that segment is
    /// scanned.
    ///
    /// # Errors
    /// Same as [`find_by_timestamp`](Self::find_by_timestamp).
    pub fn find_max_timestamp(&self, limits: &Limits) -> Result<Option<TimestampedRecord>, Error> {
        self.view().find_max_timestamp(limits)
    }
}

impl LogView {
    /// The log's offsets when the view was taken.
    pub fn offsets(&self) -> LogOffsets {
        self.offsets
    }

    /// The same view, in which `read_committed` goes on to the high watermark, as if every open transaction had
    /// committed.
    pub(crate) fn with_open_transactions(mut self) -> Self {
        self.offsets.last_stable_offset = self.offsets.high_watermark;
        self
    }

    /// The segments, by ascending base offset. The last may have grown since the view was taken.
    #[doc(hidden)]
    pub fn segments(&self) -> &[Arc<Segment>] {
        &self.view.segments
    }

    /// The number of the segment that holds an offset, or 0 if the offset is below the first segment.
    pub(crate) fn segment_number(&self, offset: Offset) -> usize {
        self.view.segments.partition_point(|segment| segment.base_offset() <= offset).saturating_sub(1)
    }

    /// Like [`Log::read`], on this view.
    ///
    /// # Errors
    /// [`Error::Io`] and [`Error::Corrupt`] if a segment cannot be read. An offset outside the log reads nothing.
    pub fn read(
        &self,
        start: Offset,
        bytes_max: u32,
        up_to: ReadUpTo,
        at_least_one: bool,
    ) -> Result<LogRead, Error> {
        let nothing = || LogRead {
            bytes: Region::from(Vec::new()),
            offset: start,
            position: None,
            is_first_batch_incomplete: false,
            offsets: self.offsets,
        };

        let limit = self.limit(up_to);
        let segments = &self.view.segments;
        let Some(first) = segments.partition_point(|segment| segment.base_offset() <= start).checked_sub(1)
        else {
            return Ok(nothing());
        };
        if start < self.offsets.log_start_offset || start >= limit {
            return Ok(nothing());
        }

        // `last` is the segment that holds the limit. The segments before it can be read to their ends.
        let last = segments.partition_point(|segment| segment.base_offset() <= limit).saturating_sub(1);
        for (number, segment) in segments.iter().enumerate().take(last + 1).skip(first) {
            let position_max =
                if number < last { segment.size() } else { segment.position_of_limit(limit)? };
            let found = segment.read(start, bytes_max, Some(position_max), at_least_one)?;
            // Batches after the limit are invisible.
            if let Some(found) = found.filter(|found| found.position < position_max) {
                let SegmentRead { bytes, offset, position, is_first_batch_incomplete } = found;
                let position = Some((segment.base_offset(), position));
                return Ok(LogRead {
                    bytes,
                    offset,
                    position,
                    is_first_batch_incomplete,
                    offsets: self.offsets,
                });
            }
        }
        Ok(nothing())
    }

    pub(super) fn limit(&self, up_to: ReadUpTo) -> Offset {
        match up_to {
            ReadUpTo::LogEnd => self.visible,
            ReadUpTo::HighWatermark => self.offsets.high_watermark,
            ReadUpTo::LastStable => self.offsets.last_stable_offset,
        }
    }

    /// Like [`Log::find_by_timestamp`], on this view.
    ///
    /// # Errors
    /// The same errors as the corresponding method of [`Log`].
    pub fn find_by_timestamp(
        &self,
        timestamp: i64,
        up_to: ReadUpTo,
        limits: &Limits,
    ) -> Result<Option<TimestampedRecord>, Error> {
        let found = self.first_record_at_time(timestamp, limits)?;
        Ok(found.filter(|found| found.offset < self.limit(up_to)))
    }

    /// The first offset with at least this timestamp, whether or not it is visible yet.
    pub(crate) fn first_at_time(&self, timestamp: i64) -> Result<Option<Offset>, Error> {
        Ok(self.first_record_at_time(timestamp, &self.limits)?.map(|found| found.offset))
    }

    fn first_record_at_time(
        &self,
        timestamp: i64,
        limits: &Limits,
    ) -> Result<Option<TimestampedRecord>, Error> {
        let start = self.offsets.log_start_offset;
        for segment in &self.view.segments {
            if segment.largest_timestamp()? >= timestamp
                && let Some(found) = segment.find_by_timestamp(timestamp, start, limits)?
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Like [`Log::find_max_timestamp`], on this view.
    ///
    /// # Errors
    /// The same errors as the corresponding method of [`Log`].
    pub fn find_max_timestamp(&self, limits: &Limits) -> Result<Option<TimestampedRecord>, Error> {
        let start = self.offsets.log_start_offset;
        // The largest timestamp so far, and the first segment that has it.
        let mut largest: Option<(i64, &Arc<Segment>)> = None;
        for segment in &self.view.segments {
            let mut timestamp = segment.max_timestamp_so_far()?.timestamp;
            let is_largest = |timestamp: i64| match largest {
                Some((so_far, _)) => timestamp > so_far,
                None => timestamp >= 0,
            };
            // If the segment starts below the log start, its maximum may come from a record that no longer counts.
            if is_largest(timestamp) && segment.base_offset() < start {
                timestamp = max_timestamp_from(segment, timestamp, start, limits)?;
            }
            if is_largest(timestamp) {
                largest = Some((timestamp, segment));
            }
        }
        match largest {
            Some((timestamp, segment)) if segment.base_offset() < start => {
                segment.find_by_timestamp(timestamp, start, limits)
            }
            Some((_, segment)) => segment.find_max_timestamp(limits),
            None => Ok(None),
        }
    }
}

/// The largest timestamp of a segment's records from `start` on, or -1. `overall` is the largest timestamp of all its
/// records.
fn max_timestamp_from(segment: &Segment, overall: i64, start: Offset, limits: &Limits) -> Result<i64, Error> {
    if segment.find_by_timestamp(overall, start, limits)?.is_some() {
        return Ok(overall);
    }
    let mut largest = -1;
    segment.visit_from(start, |found| {
        segment.check_crc(found)?;
        if found.frame.base_offset() >= start {
            largest = largest.max(found.frame.max_timestamp());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    // The scan has skipped the header of a batch that begins below `start`, because its maximum includes deleted
    // records. Search the records themselves for a larger timestamp, until there is none.
    while largest < overall
        && let Some(later) = segment.find_by_timestamp(largest + 1, start, limits)?
    {
        largest = later.timestamp;
    }
    Ok(largest)
}
