//! Finds a segment's records by timestamp. The time index gives the place to start, and the search scans the batches
//! that follow.

use super::segment::Segment;
use crate::format::batch::cursor::{Frame, FrameAt};
use crate::format::batch::{Decompressor, Limits};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;

/// The result of a timestamp search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedRecord {
    /// The record's timestamp, Unix time in ms.
    pub timestamp: i64,
    /// The record's offset.
    pub offset: Offset,
    /// Leader epoch of its batch, if it has one.
    pub leader_epoch: Option<i32>,
}

impl Segment {
    /// Finds the first record at or after `start` whose timestamp is at least `timestamp`. Cost: a lookup in both
    /// indexes, the CRCs of the batches after that entry, and decoding one batch.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Corrupt`] and [`Error::Unsupported`] if a batch cannot be read.
    pub fn find_by_timestamp(
        &self,
        timestamp: i64,
        start: Offset,
        limits: &Limits,
    ) -> Result<Option<TimestampedRecord>, Error> {
        let from = self.time_search_start(timestamp, start)?;
        let wants_batch = |batch_max: i64| batch_max >= timestamp;
        let wants_record =
            |record_timestamp: i64, offset: Offset| record_timestamp >= timestamp && offset >= start;
        self.first_record(from, wants_batch, limits, wants_record)
    }

    /// The first record that has the largest timestamp of the segment; `None` if no record has one.
    ///
    /// # Errors
    /// Same as [`find_by_timestamp`](Self::find_by_timestamp).
    pub fn find_max_timestamp(&self, limits: &Limits) -> Result<Option<TimestampedRecord>, Error> {
        let max = self.max_timestamp_so_far()?.timestamp;
        if max < 0 {
            return Ok(None);
        }
        let from = self.time_search_start(max, self.base_offset())?;
        let wants_batch = |batch_max: i64| batch_max == max;
        let wants_record = |record_timestamp: i64, _: Offset| record_timestamp == max;
        self.first_record(from, wants_batch, limits, wants_record)
    }

    /// Starts at the offset index entry for `from`, and returns the first record that `wants_record` accepts. A batch
    /// is decoded only if `wants_batch` accepts its max timestamp.
    fn first_record(
        &self,
        from: Offset,
        wants_batch: impl Fn(i64) -> bool,
        limits: &Limits,
        wants_record: impl Fn(i64, Offset) -> bool,
    ) -> Result<Option<TimestampedRecord>, Error> {
        let mut decompressor = Decompressor::new();
        let start = self.index_entry(from)?;
        let bytes = self.bytes()?;
        let mut walk = self.walk_from(&bytes, start)?;
        while let Some(found) = walk.next()? {
            // A skipped batch is checked too, because a corrupt max timestamp could be the reason for skipping it.
            self.check_crc(&found)?;
            if wants_batch(found.frame.max_timestamp())
                && let Some(record) = self.record_of(&found, &mut decompressor, limits, &wants_record)?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// The offset at which a search for `timestamp` begins. All records between `start` and that offset have earlier
    /// timestamps.
    fn time_search_start(&self, timestamp: i64, start: Offset) -> Result<Offset, Error> {
        let hint = self.time_index()?.lookup(timestamp);
        if hint.timestamp < 0 {
            // The index has no entry that early, so the hint is the segment's base offset.
            return Ok(hint.offset.max(start));
        }

        // Trust the index entry only if the batch at its offset has its timestamp. If not, search from `start`.
        let entry = self.index_entry(hint.offset)?;
        let bytes = self.bytes()?;
        let is_right = self.walk_from(&bytes, entry)?.skip_to(hint.offset)?.is_some_and(|found| {
            found.frame.base_offset() <= hint.offset && found.frame.max_timestamp() == hint.timestamp
        });
        Ok(if is_right { hint.offset.max(start) } else { start })
    }

    /// The first record of a batch that `wants` accepts. The caller has checked the batch's CRC.
    fn record_of(
        &self,
        found: &FrameAt<'_>,
        decompressor: &mut Decompressor,
        limits: &Limits,
        wants: impl Fn(i64, Offset) -> bool,
    ) -> Result<Option<TimestampedRecord>, Error> {
        let corrupt = |reason| self.corrupt(found.position, found.frame.base_offset(), reason);
        match found.frame {
            Frame::Batch(frame) => {
                let epoch = frame.partition_leader_epoch();
                let batch = frame.without_crc_check();
                let records =
                    batch.records(decompressor, limits).map_err(|fault| corrupt(Reason::records(fault)))?;
                for record in records {
                    let record = record.map_err(|fault| corrupt(Reason::Record(fault)))?;
                    if wants(record.timestamp, record.offset) {
                        return Ok(Some(TimestampedRecord {
                            timestamp: record.timestamp,
                            offset: record.offset,
                            leader_epoch: (epoch >= 0).then_some(epoch),
                        }));
                    }
                }
                Ok(None)
            }
            Frame::Legacy(message) => {
                let records =
                    message.records(decompressor, limits).map_err(|fault| corrupt(Reason::legacy(fault)))?;
                let record = records.iter().find(|record| wants(record.timestamp, record.offset));
                Ok(record.map(|record| TimestampedRecord {
                    timestamp: record.timestamp,
                    offset: record.offset,
                    leader_epoch: None,
                }))
            }
        }
    }
}
