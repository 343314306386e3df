//! The result of a salvage.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use crate::format::types::TopicPartition;

/// The changes to a store's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvageReport {
    /// Whether this run completed an interrupted salvage. If so, the report has only the lost offsets, and those
    /// include the losses of earlier salvages.
    pub was_resumed: bool,
    /// Whether the store had crashed and its journal was damaged or missing, so that the latest commits may be lost.
    pub has_lost_journal: bool,
    /// The malformed small files that were set aside.
    pub removed_files: Vec<PathBuf>,
    /// The logs that were damaged.
    pub logs: BTreeMap<TopicPartition, SalvagedLog>,
}

/// The changes to a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SalvagedLog {
    /// The offsets of the damaged or missing batches, in order. An empty range stands for an unknown number of offsets
    /// at the end of the log.
    pub lost_offsets: Vec<Range<i64>>,
    /// For each transaction that was aborted because its outcome is unknown, the offsets from its first record to its last.
    pub aborted_offsets: Vec<Range<i64>>,
    /// The number of batches whose only damage was outside their CRC, and was repaired.
    pub repaired_batches: usize,
}

impl SalvageReport {
    /// Whether anything that was acknowledged may be gone.
    pub fn has_loss(&self) -> bool {
        self.was_resumed
            || self.has_lost_journal
            || !self.removed_files.is_empty()
            || self.logs.values().any(SalvagedLog::has_loss)
    }
}

impl SalvagedLog {
    /// Whether records were dropped or aborted.
    pub fn has_loss(&self) -> bool {
        !self.lost_offsets.is_empty() || !self.aborted_offsets.is_empty()
    }
}
