//! The queue in which a shard collects encoded records, so that it can append many with one write.

use std::ops::Range;

use super::replies::Reply;
use crate::coordinator::state_machine::TransitMetadata;
use crate::format::transaction_log::{ValueVersion, encode_key};
use crate::log::append::CoordinatorRecord;

/// A transition whose record is in flight.
pub(super) struct IdChange {
    /// The index of the id among the shard's decoded ids.
    pub(super) slot: usize,
    pub(super) transit: TransitMetadata,
    /// `None` for changes that the coordinator initiates.
    pub(super) reply: Option<Reply>,
}

/// Changes with their encoded records, in log order.
#[derive(Default)]
pub(super) struct AppendQueue {
    changes: Vec<IdChange>,
    records: Vec<QueuedRecord>,
    bytes: Vec<u8>,
}

/// The timestamp of a queued record, and the ranges of its key and value in `AppendQueue::bytes`.
struct QueuedRecord {
    timestamp_ms: i64,
    key: Range<usize>,
    value: Range<usize>,
}

impl AppendQueue {
    /// Queues a change, or returns it if its record cannot be encoded.
    pub(super) fn push(
        &mut self,
        id: &[u8],
        change: IdChange,
        version: ValueVersion,
        now_ms: i64,
    ) -> Option<IdChange> {
        let start = self.bytes.len();
        let is_key_encoded = encode_key(id, &mut self.bytes).is_ok();
        let key = start..self.bytes.len();
        let is_encoded = is_key_encoded && change.transit.target().encode(version, &mut self.bytes).is_ok();
        if !is_encoded {
            self.bytes.truncate(start);
            return Some(change);
        }

        let timestamp_ms = now_ms.max(change.transit.target().last_update_timestamp_ms());
        self.records.push(QueuedRecord { timestamp_ms, value: key.end..self.bytes.len(), key });
        self.changes.push(change);
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Splits the records into ranges of record numbers, each with at most `bytes_max` of keys and values. A larger
    /// record gets its own range.
    pub(super) fn pieces(&self, bytes_max: usize) -> Vec<Range<usize>> {
        let mut pieces: Vec<Range<usize>> = Vec::new();
        let mut piece_start_byte = 0;
        for (number, record) in self.records.iter().enumerate() {
            match pieces.last_mut() {
                Some(piece) if record.value.end - piece_start_byte <= bytes_max => piece.end = number + 1,
                _ => {
                    pieces.push(number..number + 1);
                    piece_start_byte = record.key.start;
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

    /// Removes all changes and keeps the capacity.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = IdChange> {
        self.records.clear();
        self.bytes.clear();
        self.changes.drain(..)
    }
}
