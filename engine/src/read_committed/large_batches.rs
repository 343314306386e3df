//! A cache of the large batches that readers are paging through.
//!
//! A reader that starts inside a batch must check its CRC, decompress it and walk to its record. Repeating that for
//! every page of records would take quadratic time. The first such reader only registers the batch, because it may be a
//! single lookup. The second one caches the decompressed records, divided into *blocks* of about 2 KiB, so that later
//! readers check and read only the blocks that they need. A reader that reaches the end of the batch removes it from
//! the cache.

use std::ops::Range;
use std::sync::Arc;

use crate::format::batch::{BatchFrame, HEADER_LEN, all_spans};
use crate::sys::machine::crc::crc32c;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// The minimum size of a cached batch's records. A smaller batch is simply read again.
pub(super) const LARGE_BATCH_BYTES: Threshold<usize> = Threshold::new(16 << 10, &[0]);
/// A block ends once it has this size.
const BLOCK_BYTES: Threshold<usize> = Threshold::new(2 << 10, &[20]);
/// The limits of one log's cache, which bound the memory that unfinished reads leave behind. The newest batch is always
/// kept.
const BATCHES_MAX: usize = 16;
const BYTES_MAX: usize = 8 << 20;

/// Consecutive records of a cached batch, which a reader can check and read without the rest of the batch.
#[derive(Debug)]
pub(super) struct RecordBlock {
    /// Byte positions in the batch's records, after decompression.
    pub(super) bytes: Range<usize>,
    /// The indexes of the records within the batch.
    pub(super) indexes: Range<i32>,
    /// The offset delta of the last record.
    last_delta: i32,
    /// The checksum of the bytes, computed just after the batch's CRC was verified. Readers check it, because the
    /// kernel may since have evicted the mapped bytes and read them from the disk again.
    crc: u32,
}

impl RecordBlock {
    pub(super) fn is_intact(&self, records: &[u8]) -> bool {
        crc32c(&records[self.bytes.clone()]) == self.crc
    }
}

/// A batch whose CRC and records have been checked.
#[derive(Debug)]
pub(super) struct CheckedBatch {
    /// The records if the batch is compressed, and otherwise empty.
    pub(super) decompressed: Vec<u8>,
    blocks: Vec<RecordBlock>,
}

impl CheckedBatch {
    /// Divides a batch's decompressed records into blocks. Returns `None` if a record is malformed or out of order.
    fn new(frame: &BatchFrame<'_>, records: &[u8]) -> Option<Self> {
        let block_bytes = BLOCK_BYTES.get();
        let mut blocks = Vec::new();
        // The first byte and the record indexes of the block that is being collected.
        let mut start = 0;
        let mut indexes = 0..0;
        let is_valid = all_spans(frame, records, |span| {
            indexes.end += 1;
            if span.end - start >= block_bytes || span.end == records.len() {
                let crc = crc32c(&records[start..span.end]);
                blocks.push(RecordBlock {
                    bytes: start..span.end,
                    indexes: indexes.clone(),
                    last_delta: span.offset_delta,
                    crc,
                });
                start = span.end;
                indexes.start = indexes.end;
            }
        });

        // An uncompressed batch is read from the log, so only a compressed one needs a copy of its records.
        let decompressed = if frame.needs_decompression() { records } else { &[] };
        is_valid.then(|| Self { decompressed: decompressed.to_vec(), blocks })
    }

    /// The first block with a record at or after an offset delta.
    pub(super) fn block_from(&self, delta: i64) -> Option<&RecordBlock> {
        self.blocks.get(self.blocks.partition_point(|block| i64::from(block.last_delta) < delta))
    }

    fn memory_bytes(&self) -> usize {
        self.decompressed.len() + size_of_val(&self.blocks[..])
    }
}

/// An entry of the cache.
#[derive(Debug)]
struct LargeBatch {
    /// The header as it was checked, which identifies the batch within its log.
    header: Vec<u8>,
    /// `None` until a second reader starts inside the batch.
    checked: Option<Arc<CheckedBatch>>,
}

impl LargeBatch {
    fn is_of(&self, frame: &BatchFrame<'_>) -> bool {
        frame.bytes().starts_with(&self.header)
    }

    fn memory_bytes(&self) -> usize {
        self.checked.as_deref().map_or(0, CheckedBatch::memory_bytes)
    }
}

/// The cache for one list of a log's segments, oldest entry first.
#[derive(Debug, Default)]
pub(crate) struct LargeBatches(Mutex<Vec<LargeBatch>>);

impl LargeBatches {
    pub(super) fn get(&self, frame: &BatchFrame<'_>) -> Option<Arc<CheckedBatch>> {
        self.0.lock().iter().find(|entry| entry.is_of(frame))?.checked.clone()
    }

    /// Records that a reader starts inside a batch whose CRC it has verified. The first such call only registers the
    /// batch, and returns `None`. A later call caches and returns the checked batch.
    pub(super) fn insert(&self, frame: &BatchFrame<'_>, records: &[u8]) -> Option<Arc<CheckedBatch>> {
        let is_repeated = self.0.lock().iter().any(|entry| entry.is_of(frame));
        let checked = if is_repeated { CheckedBatch::new(frame, records).map(Arc::new) } else { None };

        let mut entries = self.0.lock();
        entries.retain(|entry| !entry.is_of(frame));
        entries.push(LargeBatch { header: frame.bytes()[..HEADER_LEN].to_vec(), checked: checked.clone() });

        // Evict the oldest entries until the cache is within its limits, but never the one that was just added.
        let mut bytes: usize = entries.iter().map(LargeBatch::memory_bytes).sum();
        while entries.len() > BATCHES_MAX || (entries.len() > 1 && bytes > BYTES_MAX) {
            bytes -= entries.remove(0).memory_bytes();
        }
        checked
    }

    pub(super) fn remove(&self, finished: &BatchFrame<'_>) {
        self.0.lock().retain(|entry| !entry.is_of(finished));
    }
}
