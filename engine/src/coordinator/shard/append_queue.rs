//! Records that wait to be appended, many at once.

use std::ops::Range;

use super::replies::Reply;
use crate::coordinator::state_machine::TransitMetadata;
use crate::log::CoordinatorRecord;
use crate::transaction_log::{ValueVersion, encode_key};

/// A transaction whose next record is on its way.
pub(super) struct Change {
    /// Whose.
    pub(super) slot: usize,
    pub(super) transit: TransitMetadata,
    /// Who waits for it; nobody for what the coordinator does by itself.
    pub(super) reply: Option<Reply>,
}

/// Changes with the keys and values of their records, in the order of the log.
#[derive(Default)]
pub(super) struct AppendQueue {
    changes: Vec<Change>,
    records: Vec<Record>,
    bytes: Vec<u8>,
}

struct Record {
    timestamp_ms: i64,
    key: Range<usize>,
    value: Range<usize>,
}

impl AppendQueue {
    /// Adds a change with its record; gives it back if that cannot be encoded.
    pub(super) fn push(
        &mut self,
        id: &[u8],
        change: Change,
        version: ValueVersion,
        now_ms: i64,
    ) -> Option<Change> {
        let start = self.bytes.len();
        let keyed = encode_key(id, &mut self.bytes).is_ok();
        let key = start..self.bytes.len();
        if !keyed || change.transit.target().encode(version, &mut self.bytes).is_err() {
            self.bytes.truncate(start);
            return Some(change);
        }
        self.records.push(Record { timestamp_ms: now_ms, value: key.end..self.bytes.len(), key });
        self.changes.push(change);
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Numbers of records that can be appended together: some, or one that is larger than that.
    pub(super) fn pieces(&self, bytes_max: usize) -> Vec<Range<usize>> {
        let mut pieces: Vec<Range<usize>> = Vec::new();
        let mut start = 0;
        for (number, record) in self.records.iter().enumerate() {
            match pieces.last_mut().filter(|_| record.value.end - start <= bytes_max) {
                Some(piece) => piece.end = number + 1,
                None => {
                    pieces.push(number..number + 1);
                    start = record.key.start;
                }
            }
        }
        pieces
    }

    pub(super) fn records(&self, numbers: Range<usize>) -> impl Iterator<Item = CoordinatorRecord<'_>> {
        self.records[numbers].iter().map(|record| CoordinatorRecord {
            timestamp_ms: record.timestamp_ms,
            key: &self.bytes[record.key.clone()],
            value: Some(&self.bytes[record.value.clone()]),
        })
    }

    /// Takes the changes out, and keeps the memory.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Change> {
        self.records.clear();
        self.bytes.clear();
        self.changes.drain(..)
    }
}
