//! The iterator over a partition's committed records.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::record::Record;
use crate::io::Region;
use crate::log::LogRecords;
use crate::store::error::{Result, StoreError};
use crate::threshold::Threshold;

/// The records that are decoded in one loop. They fit in the L1 cache, and a reader that stops early wastes little.
const DECODED_MAX: Threshold<usize> = Threshold::new(128, &[1, 3]);

/// An iterator over committed records. It checks each batch's CRC, and ends after an error.
#[derive(Debug)]
pub struct Records {
    /// The next records, all from one batch.
    decoded: VecDeque<Record>,
    /// The error that follows them.
    error: Option<StoreError>,
    /// `None` once nothing follows them.
    source: Option<LogRecords>,
    /// The bytes of the latest fetch, which its records share.
    fetched: Option<Arc<Region>>,
    /// The offset after the decoded records.
    next_offset: i64,
    end: i64,
    removed: Option<Range<i64>>,
    beyond_end: Option<i64>,
}

impl Records {
    /// The requested offsets that retention or [`Topic::delete_records`](crate::store::Topic::delete_records) has removed, and
    /// that the iterator therefore skips. A range without a start asks for none of them. They may have held only markers,
    /// so resume at [`next_offset`](Self::next_offset), not at a record's offset plus one.
    pub fn removed(&self) -> Option<Range<i64>> {
        self.removed.clone()
    }

    /// The log end offset, if the requested range starts beyond it. Such a reader gets no records, but has not caught up:
    /// its offset is from before the topic was recreated, restored or truncated.
    /// [`strict_offsets`](crate::store::StoreOptions::strict_offsets) makes this an error, also in waits.
    pub fn beyond_end(&self) -> Option<i64> {
        self.beyond_end
    }

    /// Returns the offset at which to continue after the records so far. It skips the markers and aborted records that
    /// follow them, so a reader that has caught up is at the end of the partition.
    pub fn next_offset(&mut self) -> i64 {
        self.fill();
        self.decoded.front().map_or(self.next_offset, Record::offset)
    }

    /// `source` starts at the start of `offsets`.
    pub(crate) fn new(source: LogRecords, offsets: Range<i64>, removed: Option<Range<i64>>) -> Self {
        Self {
            decoded: VecDeque::new(),
            error: None,
            beyond_end: source.beyond_end().map(|end| end.0),
            source: Some(source),
            fetched: None,
            next_offset: offsets.start,
            end: offsets.end,
            removed,
        }
    }

    /// Decodes until a record is ready or the source has ended.
    fn fill(&mut self) {
        while self.decoded.is_empty() && self.source.is_some() {
            let result = self.decode();
            if let Some(last) = self.decoded.back() {
                self.next_offset = last.offset() + 1;
            }
            match result {
                Ok(true) => continue,
                Ok(false) => self.next_offset = self.next_offset.max(self.end),
                Err(error) => self.error = Some(error),
            }
            // An iterator that has ended pins no segments.
            self.source = None;
            self.fetched = None;
        }
    }

    /// Decodes records of the next batch, and returns whether more may follow.
    fn decode(&mut self) -> Result<bool> {
        let Some(source) = &mut self.source else { return Ok(false) };
        let Some(region) = source.next_region()? else { return Ok(false) };
        self.fetched.take_if(|fetched| !std::ptr::eq::<[u8]>(&***fetched, &**region));
        let fetched = &*self.fetched.get_or_insert_with(|| Arc::new(region.clone()));
        let mut is_at_end = false;
        let taken = source.take_from_batch(DECODED_MAX.get(), |record, is_compressed| {
            if record.offset.0 >= self.end {
                is_at_end = true;
            } else if is_compressed {
                self.decoded.push_back(Record::copied(record));
            } else {
                self.decoded.push_back(Record::shared(record, fetched));
            }
        });
        // A malformed record after the end of the range is not this reader's concern.
        if is_at_end {
            return Ok(false);
        }
        taken?;
        Ok(true)
    }
}

impl Iterator for Records {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.decoded.is_empty() {
            self.fill();
        }
        match self.decoded.pop_front() {
            Some(record) => Some(Ok(record)),
            None => self.error.take().map(Err),
        }
    }
}
