//! The settings and counters that all partitions of a load share, and the decisions that depend only on those.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::MapBudget;
use super::io_mode::IoUsed;
use super::progress::{Cancel, Totals};
use super::scan::ScanConfig;
use crate::log::LogListing;
use crate::runtime::pieces::Threads;
use crate::sys::hash::IdHasher;
use crate::sys::io::Storage;

/// Maximum segments of a partition that stay mapped.
const MAPPED_SEGMENTS_MAX: usize = 256;
/// Maximum segments of a whole load that stay mapped. Linux allows a process 65,530 mappings by default.
const MAPPED_TOTAL_MAX: usize = 30_000;

/// State shared by all partitions of a load.
#[derive(Debug)]
pub(crate) struct LoadContext<'a> {
    pub(crate) storage: &'a dyn Storage,
    /// How segments are read.
    pub(crate) io: IoUsed,
    pub(crate) config: ScanConfig,
    /// Hashes the keys for the partitions' maps.
    pub(crate) hasher: &'a Arc<IdHasher>,
    /// Threads that may work on one partition.
    pub(crate) threads: usize,
    /// The number of segments in all partitions.
    pub(crate) segments: usize,
    /// The total size of those segments.
    pub(crate) bytes: u64,
    /// The bytes that a thread scans before it applies their records to the map.
    pub(crate) chunk_bytes: usize,
    /// The memory that all maps together may use.
    pub(crate) budget: &'a MapBudget,
    pub(crate) cancel: &'a Cancel,
    /// Set when the caller no longer waits for the result.
    pub(crate) is_abandoned: &'a AtomicBool,
    /// The progress of the whole load.
    pub(crate) totals: &'a Totals,
}

impl LoadContext<'_> {
    /// Whether all segments of a partition can stay mapped during the load.
    pub(crate) fn can_keep_mappings(&self, log: &LogListing) -> bool {
        self.io == IoUsed::Mmap
            && log.segments.len() <= MAPPED_SEGMENTS_MAX
            && self.segments <= MAPPED_TOTAL_MAX
    }

    /// About how many threads will work on a partition for much of the load. Other threads join a partition only once
    /// all partitions have been started, so one that is within a thread's share of the load is mostly loaded by one.
    pub(crate) fn threads_sharing(&self, log: &LogListing) -> usize {
        let bytes_per_thread = (self.bytes / self.threads as u64).max(self.chunk_bytes as u64);
        (log.bytes().div_ceil(bytes_per_thread) as usize).clamp(1, self.threads)
    }

    /// The threads that may work on one table.
    pub(crate) fn pool(&self) -> Threads {
        if self.threads > 1 { Threads::Pool } else { Threads::One }
    }

    /// Whether the load was cancelled or abandoned.
    pub(crate) fn is_stopped(&self) -> bool {
        self.cancel.is_cancelled() || self.is_abandoned.load(Ordering::Relaxed)
    }
}
