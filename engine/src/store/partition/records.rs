//! The iterator over a partition's committed records. It reads ahead, so that one loop decodes many records.

use std::ops::Range;

use super::record::{DecodedRecords, Record};
use crate::format::types::Offset;
use crate::log::LogRecords;
use crate::read_committed::RecordSink;
use crate::store::error::{Result, StoreError};

/// The size of the first read-ahead: one record to return, and one more for [`Records::next_offset`].
const FIRST_READ_AHEAD: usize = 2;
/// The bytes of log that a read-ahead may cover for each of its records.
const READ_AHEAD_BYTES_PER_RECORD: usize = 512;

/// An iterator over committed records. It checks each batch's length, offsets and CRC, and ends after an error.
#[derive(Debug)]
pub struct Records {
    decoded: DecodedRecords,
    /// The error that follows the decoded records.
    error: Option<StoreError>,
    /// `None` once nothing follows the decoded records.
    source: Option<LogRecords>,
    /// The number of records that were decoded so far.
    count: usize,
    /// The offset after the decoded records.
    next_offset: i64,
    /// The offset at which the iteration ends, exclusive.
    end: i64,
    removed: Option<Range<i64>>,
}

impl Records {
    /// The requested offsets that retention or [`Topic::delete_records`](crate::store::Topic::delete_records) has
    /// removed, and that the iterator therefore skips. It is `None` if the requested range has no start.
    ///
    /// Removed offsets may have held only markers. To avoid reporting those, resume a reader at
    /// [`next_offset`](Self::next_offset), not at a record's offset plus one.
    pub fn removed(&self) -> Option<Range<i64>> {
        self.removed.clone()
    }

    /// Returns the offset at which to continue after the records so far. It skips the markers and aborted records that
    /// follow them, so a reader that has caught up is at the end of the partition.
    pub fn next_offset(&mut self) -> i64 {
        self.fill();
        self.decoded.offsets().next().unwrap_or(self.next_offset)
    }

    /// `source` starts at the start of `offsets`.
    pub(crate) fn new(mut source: LogRecords, offsets: Range<i64>, removed: Option<Range<i64>>) -> Self {
        source.stop_at(Offset(offsets.end));
        Self {
            decoded: DecodedRecords::default(),
            error: None,
            source: Some(source),
            count: 0,
            next_offset: offsets.start,
            end: offsets.end,
            removed,
        }
    }

    /// Decodes until a record is ready or the source has ended.
    fn fill(&mut self) {
        let Some(source) = self.source.as_mut().filter(|_| self.decoded.is_empty()) else { return };
        // The read-ahead grows with what the caller has taken, so for a reader that stops early, few records are
        // decoded in vain.
        let count_max = (FIRST_READ_AHEAD + self.count / 4).min(DecodedRecords::READ_AHEAD_MAX.get());
        let mut taken =
            source.take_run(count_max, count_max * READ_AHEAD_BYTES_PER_RECORD, &mut self.decoded);

        let past_end = self.decoded.offsets().rev().take_while(|offset| *offset >= self.end).count();
        if past_end > 0 {
            self.decoded.take_back(past_end);
            // The range has ended. Drop any error too, because it is about a record after that end.
            taken = Ok(0);
        }

        if let Some(last) = self.decoded.offsets().next_back() {
            self.next_offset = last + 1;
        }
        self.count += self.decoded.offsets().len();
        // `taken` is the number of records in the read-ahead, which is 0 only at the end.
        match taken {
            Ok(0) => self.next_offset = self.next_offset.max(self.end),
            Ok(_) => return,
            Err(error) => self.error = Some(error.into()),
        }

        // An iterator that has ended pins no segments.
        self.source = None;
        if self.decoded.is_empty() {
            self.decoded = DecodedRecords::default();
        }
    }
}

impl Iterator for Records {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.decoded.is_empty() {
            self.fill();
        }
        match self.decoded.pop() {
            Some(record) => Some(Ok(record)),
            None => self.error.take().map(Err),
        }
    }
}
