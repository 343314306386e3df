//! The cancellation flag and progress counters that the threads of a load share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Stops a load from another thread or a signal handler. Clones stop the same load.
#[derive(Clone, Debug, Default)]
pub struct Cancel(Arc<AtomicBool>);

impl Cancel {
    /// Not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the load fail with [`Error::Cancelled`](crate::Error::Cancelled). Threads check after every chunk (1 MiB
    /// by default) and while searching a corrupt range.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether [`cancel`](Self::cancel) was called.
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// The flag itself, for signal handlers that can only set an atomic boolean.
    pub fn flag(&self) -> Arc<AtomicBool> {
        self.0.clone()
    }
}

/// Progress counters shared by all threads.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) bytes: AtomicU64,
    pub(crate) records: AtomicU64,
}

impl Totals {
    pub(crate) fn add(&self, bytes: u64, records: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.records.fetch_add(records, Ordering::Relaxed);
    }

    /// Subtracts bytes that will be scanned again.
    pub(crate) fn take_back(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// One thread's unreported progress. It is added to the shared counters only every `FLUSH_BYTES` and on drop, to avoid
/// cache line contention.
#[derive(Debug)]
pub(crate) struct Meter<'a> {
    /// The counters of the whole load.
    totals: &'a Totals,
    /// The counter of the bytes that were scanned in the thread's current partition.
    partition_bytes: &'a AtomicU64,
    bytes: u64,
    records: u64,
}

const FLUSH_BYTES: u64 = 256 << 10;

impl<'a> Meter<'a> {
    pub(crate) fn new(totals: &'a Totals, partition_bytes: &'a AtomicU64) -> Self {
        Self { totals, partition_bytes, bytes: 0, records: 0 }
    }

    pub(crate) fn add(&mut self, bytes: u64, records: u64) {
        self.bytes += bytes;
        self.records += records;
        if self.bytes >= FLUSH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.partition_bytes.fetch_add(self.bytes, Ordering::Relaxed);
        self.totals.add(self.bytes, self.records);
        self.bytes = 0;
        self.records = 0;
    }
}

impl Drop for Meter<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}
