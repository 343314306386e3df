//! Tracks whether a file or directory has changed since its last sync, so that needless syncs can be skipped.

use std::sync::atomic::Ordering;

use crate::sys::machine::sync::AtomicU64;

/// Counts the changes to one file or directory, and how many of them a sync has covered.
///
/// A dirty flag would not do. If a sync cleared it at its start, another thread would consider the changes durable too
/// early. If a sync cleared it at its end, the changes made during that sync would be forgotten.
#[derive(Debug)]
pub(crate) struct Changes {
    made: AtomicU64,
    synced: AtomicU64,
}

impl Changes {
    /// Starts with one unsynced change, for a file that another process may have left unsynced.
    pub(crate) fn unknown() -> Self {
        Self { made: AtomicU64::new(1), synced: AtomicU64::new(0) }
    }

    pub(crate) fn none() -> Self {
        Self { made: AtomicU64::new(0), synced: AtomicU64::new(0) }
    }

    /// Counts a change. Call it after the change, even if the change has failed.
    pub(crate) fn add(&self) {
        self.made.fetch_add(1, Ordering::AcqRel);
    }

    /// The number of changes so far, synced or not.
    pub(crate) fn count(&self) -> u64 {
        self.made.load(Ordering::Acquire)
    }

    pub(crate) fn are_synced(&self) -> bool {
        let made = self.made.load(Ordering::Acquire);
        self.synced.load(Ordering::Acquire) >= made
    }

    /// Calls `sync`. If that succeeds, the changes from before the call count as synced.
    pub(crate) fn sync<E>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let made = self.made.load(Ordering::Acquire);
        sync()?;
        self.synced.fetch_max(made, Ordering::AcqRel);
        Ok(())
    }

    /// Like [`sync`](Self::sync), but does nothing if all changes are synced.
    pub(crate) fn sync_if_needed<E>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        if self.are_synced() { Ok(()) } else { self.sync(sync) }
    }

    /// Records that a file of [`unknown`](Self::unknown) state had been synced by the other process. Later changes
    /// still count.
    pub(crate) fn assume_found_synced(&self) {
        self.synced.fetch_max(1, Ordering::AcqRel);
    }
}
