//! The state of the model, and the operations that change it.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::logs::{BatchSpec, CONTROL, TRANSACTIONAL};

/// The key of a commit marker: version 0 and type 1, of 16 bits each.
const COMMIT_KEY: [u8; 4] = [0, 0, 0, 1];

// The positions in an entry of `Partition::epochs`.
const EPOCH: usize = 0;
const START_OFFSET: usize = 1;

/// A batch as it is stored, with its description. Clones are cheap.
#[derive(Clone)]
pub struct Batch(Arc<(BatchSpec, Vec<u8>)>);

impl Batch {
    /// Encodes a batch.
    pub fn new(spec: BatchSpec) -> Self {
        let bytes = spec.encode();
        Self::encoded_as(spec, bytes)
    }

    /// A batch that a cleaner has encoded.
    pub(super) fn encoded_as(spec: BatchSpec, bytes: Vec<u8>) -> Self {
        Self(Arc::new((spec, bytes)))
    }

    /// Its description.
    pub fn spec(&self) -> &BatchSpec {
        &self.0.0
    }

    /// Its bytes in a segment.
    pub fn bytes(&self) -> &[u8] {
        &self.0.1
    }

    /// Whether it is a marker, or the empty header of one.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Whether it is a data batch of a transaction.
    pub fn is_in_transaction(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0 && !self.is_control()
    }

    /// Whether it commits its transaction, or `None` if it ends none.
    pub fn commits(&self) -> Option<bool> {
        let key = self.records.first().filter(|_| self.is_control())?.key.as_deref()?;
        Some(key == COMMIT_KEY)
    }

    /// The sequence number of its producer's next batch.
    pub fn next_sequence(&self) -> i32 {
        self.base_sequence + (self.last_offset() - self.base_offset) as i32 + 1
    }
}

impl Deref for Batch {
    type Target = BatchSpec;

    fn deref(&self) -> &BatchSpec {
        self.spec()
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.commits() {
            Some(true) => "commit",
            Some(false) => "abort",
            None if self.is_in_transaction() => "transactional",
            None => "data",
        };
        let BatchSpec { base_offset, producer_id, producer_epoch, .. } = self.spec();
        write!(f, "{base_offset}..={} {kind} of {producer_id}.{producer_epoch}", self.last_offset())
    }
}

/// The operation that was begun and has not succeeded.
#[derive(Clone, Debug, Default)]
pub enum Pending {
    /// No batch may have changed.
    #[default]
    Nothing,
    /// Any prefix of these batches may be present.
    Append(Vec<Batch>),
    /// Batches from this offset on may be gone, the last ones first.
    Truncate(i64),
    /// All batches may be gone, the last ones first, and the log may end here.
    Reset(i64),
    /// Batches below this offset may be deleted.
    Delete(i64),
    /// Batches below this offset may be compacted.
    Compact(i64),
}

/// One partition.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    /// All batches by rising offset, also those below the log start offset.
    pub batches: Vec<Batch>,
    /// The same without the effects of compaction.
    pub uncompacted: Vec<Batch>,
    /// The log start offset.
    pub start: i64,
    /// The log end offset.
    pub end: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// Each leader epoch and its start offset.
    pub epochs: Vec<Vec<i64>>,
    /// The end of the last compaction pass, or 0.
    pub first_dirty: i64,
    /// Batches below this offset were deleted. A crash may bring back those whose segment is still there.
    pub deleted: i64,
    /// The offset below which batches are guaranteed to survive a power loss.
    pub promised: i64,
    /// The offset up to which a reader saw batches in a synced mode.
    pub seen: i64,
    /// The durable offset that the log reported.
    pub durable: i64,
    /// The operation in progress.
    pub pending: Pending,
    /// The base offsets of the batches whose marker compaction has removed. Their transactions can never be open again.
    pub ended_for_good: BTreeSet<i64>,
    /// The end offset if there is no batch.
    pub(super) floor: i64,
    /// The offsets at which a segment may begin: earlier log ends, and the base offsets of batches.
    pub(super) boundaries: BTreeSet<i64>,
    /// The batches that an interrupted truncation has removed. A power loss may bring them back until the log is next changed.
    pub(super) unsynced_cut: Vec<Batch>,
}

impl Partition {
    /// An empty partition at an offset.
    pub fn starting_at(offset: i64) -> Self {
        Self {
            start: offset,
            end: offset,
            high_watermark: offset,
            deleted: offset,
            promised: offset,
            seen: offset,
            durable: offset,
            floor: offset,
            boundaries: BTreeSet::from([offset]),
            ..Self::default()
        }
    }

    /// Appends a batch at or after the end.
    pub fn append(&mut self, batch: Batch) {
        assert!(batch.base_offset >= self.end, "{batch:?} is below the end, {}", self.end);
        self.unsynced_cut.clear();
        self.start_epoch(batch.partition_leader_epoch, batch.base_offset);
        self.boundaries.extend([self.end, batch.base_offset]);
        self.end = batch.last_offset() + 1;
        self.uncompacted.push(batch.clone());
        self.batches.push(batch);
    }

    /// Starts a leader epoch, unless it has started already.
    pub fn start_epoch(&mut self, epoch: i32, offset: i64) {
        let epoch = i64::from(epoch);
        if self.epochs.last().is_none_or(|last| last[EPOCH] != epoch || last[START_OFFSET] > offset) {
            self.epochs.retain(|entry| entry[EPOCH] < epoch && entry[START_OFFSET] < offset);
            self.epochs.push(vec![epoch, offset]);
        }
    }

    /// Removes every batch with an offset at or after `offset`.
    pub fn truncate(&mut self, offset: i64) {
        self.unsynced_cut.clear();
        self.end = self.end.min(offset);
        self.batches.retain(|batch| batch.last_offset() < offset);
        self.uncompacted.retain(|batch| batch.last_offset() < offset);
        self.ended_for_good.retain(|base| self.uncompacted.iter().any(|batch| batch.base_offset == *base));
        self.epochs.retain(|entry| entry[START_OFFSET] < self.end);

        self.high_watermark = self.high_watermark.min(self.end);
        self.floor = self.floor.min(self.end);
        let data_end = self.data_end();
        for offset in [&mut self.first_dirty, &mut self.promised, &mut self.seen, &mut self.durable] {
            *offset = data_end.min(*offset);
        }
    }

    /// Raises the log start offset.
    pub fn raise_start(&mut self, offset: i64) {
        if offset <= self.start {
            return;
        }
        self.start = offset;
        self.deleted = self.deleted.max(offset);

        // The epoch that holds the new start becomes the first, and starts there.
        if let Some(at) = self.epochs.iter().rposition(|entry| entry[START_OFFSET] <= offset) {
            self.epochs.drain(..at);
            self.epochs[0][START_OFFSET] = offset;
        }
    }

    /// The end of the last batch. After a truncation inside a batch, the log ends above it until it is reopened.
    pub fn data_end(&self) -> i64 {
        self.data_end_below(self.end)
    }

    /// The end of the last batch below an offset.
    pub fn data_end_below(&self, offset: i64) -> i64 {
        let last = self.batches.iter().rfind(|batch| batch.last_offset() < offset);
        last.map_or(self.floor.min(offset), |batch| batch.last_offset() + 1)
    }

    /// Whether compaction has changed any batch.
    pub fn is_compacted(&self) -> bool {
        !self.batches.iter().map(Batch::bytes).eq(self.uncompacted.iter().map(Batch::bytes))
    }
}
