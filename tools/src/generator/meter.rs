//! Sums up the progress of the threads that write partitions, and tells them when to stop.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::error::GenerateError;
use super::summary::PartitionSummary;

/// Shared counters and the cancellation flag.
#[derive(Debug, Default)]
pub(super) struct Meter {
    pub(super) bytes: AtomicU64,
    pub(super) records: AtomicU64,
    pub(super) ids: AtomicU64,
    pub(super) partitions: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Meter {
    /// Adds the progress since `reported`, and checks for cancellation.
    pub(super) fn report(
        &self,
        reported: &mut PartitionSummary,
        now: &PartitionSummary,
    ) -> Result<(), GenerateError> {
        let ids = |summary: &PartitionSummary| summary.ids + summary.tombstoned_ids;
        self.bytes.fetch_add(now.bytes - reported.bytes, Ordering::Relaxed);
        self.records.fetch_add(now.records - reported.records, Ordering::Relaxed);
        self.ids.fetch_add(ids(now) - ids(reported), Ordering::Relaxed);
        reported.clone_from(now);
        self.check()
    }

    pub(super) fn check(&self) -> Result<(), GenerateError> {
        if self.is_stopped.load(Ordering::Relaxed) { Err(GenerateError::Cancelled) } else { Ok(()) }
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
