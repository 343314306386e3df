//! Helpers for segments on an in-memory storage that the test can inspect.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::internals::index::AbortedTransaction;
use redrive::internals::{Segment, SegmentConfig, SegmentFileName, SegmentFileState, SegmentWriter};
use redrive::segment::SegmentFileKind;
use redrive::testing::MemoryStorage;
use redrive::types::{Offset, ProducerId};

use super::support::{DIRECTORY, SegmentDir};

pub(crate) const INDEXES: [SegmentFileKind; 3] =
    [SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex, SegmentFileKind::TransactionIndex];

/// The position of a marker's key: after the batch header, and one byte each for the record's length, attributes, two
/// deltas and key length.
const MARKER_KEY_AT: usize = 61 + 5;
/// Version 0 and the type ABORT.
const ABORT_KEY: [u8; 4] = [0; 4];

pub(crate) fn memory() -> MemoryStorage {
    let memory = MemoryStorage::new();
    memory.create_directory(DIRECTORY);
    memory
}

pub(crate) fn create(storage: &MemoryStorage, base: i64, config: &SegmentConfig) -> SegmentWriter {
    SegmentDir::on(Arc::new(storage.clone())).create(base, config)
}

pub(crate) fn open(storage: &MemoryStorage, base: i64) -> Arc<Segment> {
    SegmentDir::on(Arc::new(storage.clone())).open(base)
}

pub(crate) fn path(base: i64, kind: SegmentFileKind) -> PathBuf {
    let name = SegmentFileName { offset: Offset(base), kind, state: SegmentFileState::Live };
    Path::new(DIRECTORY).join(name.to_string())
}

/// A recovery callback that reports no aborted transaction.
pub(crate) fn no_producers(_: &BatchFrame<'_>, _: u64) -> Result<Option<AbortedTransaction>, Error> {
    Ok(None)
}

/// A minimal producer state: the first offset of each producer's open transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenTransactions(pub(crate) BTreeMap<i64, i64>);

impl OpenTransactions {
    /// Applies a batch. Returns the transaction index entry if the batch aborts an open transaction.
    pub(crate) fn observe(&mut self, frame: &BatchFrame<'_>) -> Option<AbortedTransaction> {
        let producer = frame.producer_id().0;
        if !frame.is_transactional() {
            return None;
        }
        if !frame.is_control() {
            self.0.entry(producer).or_insert(frame.base_offset().0);
            return None;
        }

        let first = self.0.remove(&producer)?;
        let is_abort = frame.bytes()[MARKER_KEY_AT..][..ABORT_KEY.len()] == ABORT_KEY;
        let stable = self.0.values().min().copied().unwrap_or(frame.last_offset().0 + 1);
        is_abort.then_some(AbortedTransaction {
            producer_id: ProducerId(producer),
            first_offset: Offset(first),
            last_offset: frame.last_offset(),
            last_stable_offset: Offset(stable),
        })
    }
}
