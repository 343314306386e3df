//! The large batches that readers are paging through.
//!
//! A reader that starts inside a batch must check its CRC, decompress it and walk to its record. Doing that for every page would
//! take quadratic time. So the first such reader leaves its results here, and a reader that reaches the end of the batch removes them.

use std::sync::Arc;

use crate::batch::{BatchFrame, HEADER_LEN, all_spans};
use crate::machine::sync::Mutex;
use crate::threshold::Threshold;

/// A batch with fewer bytes of records is simply read again.
pub(super) const LARGE_BATCH_BYTES: Threshold<usize> = Threshold::new(16 << 10, &[0]);
/// The number of records from one noted position to the next.
const STRIDE: Threshold<i32> = Threshold::new(16, &[2]);
/// The limits for one log. They bound what readers leave behind if they never finish their batches. The newest batch always stays.
const BATCHES_MAX: usize = 16;
const BYTES_MAX: usize = 4 << 20;

/// A position between two records of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordPosition {
    /// The byte position in the records, after decompression.
    pub(super) byte: usize,
    /// The number of earlier records.
    pub(super) index: i32,
    /// The offset delta of the previous record.
    pub(super) last_delta: i32,
}

impl RecordPosition {
    pub(super) const FIRST: Self = Self { byte: 0, index: 0, last_delta: -1 };
}

/// A batch whose CRC and records have been checked.
#[derive(Debug)]
pub(super) struct CheckedBatch {
    /// The header as it was checked, which identifies the batch within its log.
    header: Vec<u8>,
    /// The records of a compressed batch.
    pub(super) decompressed: Vec<u8>,
    positions: Vec<RecordPosition>,
}

impl CheckedBatch {
    /// A position shortly before the record with an offset delta.
    pub(super) fn position_before(&self, delta: i64) -> RecordPosition {
        let earlier = self.positions.partition_point(|position| i64::from(position.last_delta) < delta);
        self.positions[..earlier].last().copied().unwrap_or(RecordPosition::FIRST)
    }

    fn memory_bytes(&self) -> usize {
        self.decompressed.len() + size_of_val(&self.positions[..])
    }
}

/// The checked batches of one list of segments, oldest first.
#[derive(Debug, Default)]
pub(crate) struct LargeBatches(Mutex<Vec<Arc<CheckedBatch>>>);

impl LargeBatches {
    pub(super) fn get(&self, frame: &BatchFrame<'_>) -> Option<Arc<CheckedBatch>> {
        self.0.lock().iter().find(|batch| frame.bytes().starts_with(&batch.header)).cloned()
    }

    /// Adds a batch whose CRC is right, unless one of its `records` is malformed.
    pub(super) fn insert(&self, frame: &BatchFrame<'_>, records: &[u8]) -> Option<Arc<CheckedBatch>> {
        let stride = STRIDE.get();
        let mut positions = Vec::new();
        let mut index = 0;
        let is_valid = all_spans(frame, records, |span| {
            index += 1;
            if index % stride == 0 {
                positions.push(RecordPosition { byte: span.end, index, last_delta: span.offset_delta });
            }
        });
        if !is_valid {
            return None;
        }
        let header = frame.bytes()[..HEADER_LEN].to_vec();
        let decompressed = if frame.is_packed() { records.to_vec() } else { Vec::new() };
        let batch = Arc::new(CheckedBatch { header, decompressed, positions });

        let mut batches = self.0.lock();
        batches.push(Arc::clone(&batch));
        let mut bytes: usize = batches.iter().map(|batch| batch.memory_bytes()).sum();
        while batches.len() > BATCHES_MAX || batches.len() > 1 && bytes > BYTES_MAX {
            bytes -= batches.remove(0).memory_bytes();
        }
        Some(batch)
    }

    pub(super) fn remove(&self, finished: &CheckedBatch) {
        self.0.lock().retain(|batch| batch.header != finished.header);
    }
}
