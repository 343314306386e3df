//! The settings and counters that all partitions of a load share.

use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::Budget;
use super::io_mode::IoUsed;
use super::progress::{Cancel, Totals};
use super::scan::ScanConfig;
use crate::hash::IdHasher;
use crate::io::Storage;

/// State shared by all partitions of a load.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) storage: &'a dyn Storage,
    /// How segments are read.
    pub(super) io: IoUsed,
    pub(super) rules: ScanConfig,
    pub(super) hasher: &'a IdHasher,
    /// Threads that may work on one partition.
    pub(super) threads: usize,
    /// Segments of all partitions.
    pub(super) segments: usize,
    /// Bytes that are scanned before they are applied.
    pub(super) chunk_bytes: usize,
    pub(super) budget: &'a Budget,
    pub(super) cancel: &'a Cancel,
    /// Set when the caller no longer waits for the result.
    pub(super) is_abandoned: &'a AtomicBool,
    pub(super) totals: &'a Totals,
}

impl Context<'_> {
    pub(super) fn is_stopped(&self) -> bool {
        self.cancel.is_cancelled() || self.is_abandoned.load(Ordering::Relaxed)
    }
}
