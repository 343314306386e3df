//! Inputs and results of a compaction pass.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::states::Uncleanable;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::Log;

/// Called with the time of a pass, after its range is chosen and before it holds any lock of the log.
pub(crate) type BeforePass = Box<dyn Fn(&Log, i64) + Send + Sync>;

/// The offset range of a compaction pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleaningRange {
    /// The cleaner checkpoint: all lower offsets are already compacted.
    pub first_dirty_offset: Offset,
    /// Base offset of the first segment that must not be compacted.
    pub first_uncleanable_offset: Offset,
}

/// Settings of one cleaner thread.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CleanerConfig {
    /// Size of the key map (`log.cleaner.dedupe.buffer.size` divided by `log.cleaner.threads`). Three keys take 64
    /// bytes. Default 128 MiB.
    ///
    /// The map grows on demand, to at most 31 bytes per dirty offset. If it fills, or after 2²⁷ records, the rest of
    /// the log waits for the next pass. It stores 128-bit keyed hashes, because comparing keys would mean reading and
    /// decompressing older records again. Collisions cannot be crafted, and have a probability of 2⁻¹²⁶ per pair.
    pub dedupe_buffer_bytes: usize,
    /// `log.cleaner.io.buffer.load.factor`: the map's maximum load, above 0 and at most 1. Default 0.9.
    pub load_factor: f64,
    /// Whether to verify new segments before they replace old ones. They are read back, and must have exactly the
    /// retained records. `__transaction_state` is always verified. Default false.
    pub checks_all: bool,
}

impl Default for CleanerConfig {
    fn default() -> Self {
        Self { dedupe_buffer_bytes: 128 << 20, load_factor: 0.9, checks_all: false }
    }
}

/// The settings of background compaction. Kafka's settings have Kafka's defaults.
#[derive(Clone, Debug)]
pub struct LogCleanerConfig {
    /// `log.cleaner.threads`: the most passes at once. With 0, only
    /// [`Logs::compact`](crate::Logs::compact) compacts. Default 1.
    pub threads: usize,
    /// `log.cleaner.backoff.ms`: the sleep when there is nothing to compact. Default 15,000.
    pub backoff_ms: u64,
    /// `log.cleaner.io.max.bytes.per.second`: the combined read and write throughput of all threads, above 0. Default
    /// unlimited.
    pub io_max_bytes_per_second: f64,
    /// Backoff in ms after a partition fails, at least 1. It doubles with each consecutive failure, up to a day. Kafka
    /// does not retry until a restart. Default 60,000.
    pub retry_ms: i64,
    /// The settings of each thread.
    pub cleaner: CleanerConfig,
}

impl LogCleanerConfig {
    pub(crate) fn check(&self) -> Result<(), Error> {
        let is_valid = self.io_max_bytes_per_second > 0.0 && self.retry_ms >= 1;
        let reason = "log.cleaner.io.max.bytes.per.second must be above 0, and retry_ms at least 1";
        is_valid.then_some(()).ok_or_else(|| Error::Config { reason: reason.to_owned() })
    }
}

impl Default for LogCleanerConfig {
    fn default() -> Self {
        Self {
            threads: 1,
            backoff_ms: 15_000,
            io_max_bytes_per_second: f64::MAX,
            retry_ms: 60_000,
            cleaner: CleanerConfig::default(),
        }
    }
}

/// Compaction metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CleanerMetrics {
    /// `txnlog_cleaner_max_dirty_ratio`: the largest dirty ratio (0 to 1) at the last selection.
    pub max_dirty_ratio: f64,
    /// `txnlog_cleaner_max_compaction_delay_seconds`: the largest delay beyond `max.compaction.lag.ms` at the last
    /// selection.
    pub max_compaction_delay_seconds: f64,
    /// `txnlog_cleaner_recopy_ratio`: the fraction of bytes retained by the latest passes, one per thread.
    pub recopy_ratio: f64,
    /// Partitions with compaction or retention in progress.
    pub in_progress: BTreeSet<TopicPartition>,
    /// Partitions whose compaction failed. `txnlog_cleaner_uncleanable_partitions` is their number.
    pub uncleanable: BTreeMap<TopicPartition, Uncleanable>,
    /// The cleanable bytes of those partitions, or their full size if that is unknown.
    pub uncleanable_bytes: u64,
}

/// The result of a compaction pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CleaningReport {
    /// The new first dirty offset. It is before the end of the requested range if the key map filled up.
    pub end_offset: Offset,
    /// Distinct keys in the dirty range.
    pub keys: usize,
    /// Segments scanned.
    pub segments: usize,
    /// Segments replaced.
    pub replaced: usize,
    /// Segments written.
    pub written: usize,
    /// Size of the scanned segments before compaction.
    pub bytes_before: u64,
    /// Their size after compaction.
    pub bytes_after: u64,
    /// Records scanned, including markers.
    pub records_before: u64,
    /// Records retained.
    pub records_after: u64,
    /// Records without a key, which are removed.
    pub invalid_records: u64,
}

/// Bytes between calls to the throttle.
const STRIDE: u64 = 1 << 20;

/// Counts I/O bytes and periodically calls the throttle, which may cancel.
pub(super) struct Pace<'a> {
    /// Receives the bytes since its last call. It may block, and cancels by returning `Break`.
    pub(super) throttle: &'a dyn Fn(u64) -> ControlFlow<()>,
    /// The bytes that the throttle has not been told about yet.
    pub(super) spent: u64,
}

impl Pace<'_> {
    /// Counts `bytes`, and reports the total to the throttle once it reaches `STRIDE`.
    ///
    /// # Errors
    /// [`Error::Cancelled`]
    #[inline]
    pub(super) fn spend(&mut self, bytes: u64) -> Result<(), Error> {
        self.spent += bytes;
        if self.spent < STRIDE { Ok(()) } else { self.settle() }
    }

    /// Reports the outstanding bytes now.
    ///
    /// # Errors
    /// [`Error::Cancelled`]
    pub(super) fn settle(&mut self) -> Result<(), Error> {
        match (self.throttle)(std::mem::take(&mut self.spent)) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(Error::Cancelled),
        }
    }
}
