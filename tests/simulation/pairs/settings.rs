//! The fixed settings in which all pairs run.

use redrive::Durability::{self, EachAppend, OnFlush, PageCache};
use redrive::GroupCommit;

use self::Feature::{
    Callbacks, Coalesces, Compacted, Flushed, ManyProducers, Overlay, Preallocates, SmallCache, Threads,
};
use self::Owner::{Logs, Manual, Replica, Store};
use crate::history::FileSystem;

/// The handle that has the directory open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// `Logs` in the manual mode, whose jobs run only in a step.
    Manual,
    /// `Logs` with the threads of its jobs.
    Logs,
    /// A store without replicas, which has a journal.
    Store,
    /// A replicated store, whose partitions are followers most of the time.
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    Preallocates,
    /// A replica always coalesces, and a store never.
    Coalesces,
    /// The files pass through a `FileCache` with four descriptors.
    SmallCache,
    /// The logs treat their few producers as many, and have recovery checkpoints.
    ManyProducers,
    /// The directories of the partitions cannot be renamed.
    Overlay,
    /// Compaction has several threads, and the engine's thresholds are low enough for it to use them.
    Threads,
    /// The callback of each ticket uses the handle of the directory.
    Callbacks,
    /// The sealed segments are flushed when the first operation starts.
    Flushed,
    /// The first segment has been compacted.
    Compacted,
}

#[derive(Debug)]
pub(super) struct Setting {
    pub(super) name: &'static str,
    pub(super) owner: Owner,
    pub(super) durability: Durability,
    features: &'static [Feature],
}

const GROUP: Durability =
    Durability::Group(GroupCommit { appends: 1, bytes: 1 << 20, interval: std::time::Duration::ZERO });

/// A seed of `vary_thresholds` with which the parts of a compaction pass, and the appends that bypass a journal, are small.
const LOW_THRESHOLDS: u64 = 50;

pub(super) static SETTINGS: [Setting; 16] = [
    Setting::new("manual-page-cache", Manual, PageCache, &[]),
    Setting::new("manual-preallocate", Manual, PageCache, &[Preallocates, Flushed]),
    Setting::new("manual-small-cache", Manual, PageCache, &[SmallCache, ManyProducers, Flushed, Compacted]),
    Setting::new("manual-overlay", Manual, PageCache, &[Overlay]),
    Setting::new("manual-on-flush", Manual, OnFlush, &[Flushed, Compacted]),
    Setting::new("manual-coalescing", Manual, OnFlush, &[Coalesces, SmallCache, Preallocates, ManyProducers]),
    Setting::new("manual-each-append", Manual, EachAppend, &[]),
    Setting::new("manual-group", Manual, GROUP, &[Coalesces, Callbacks]),
    Setting::new("logs-page-cache", Logs, PageCache, &[Compacted]),
    Setting::new("logs-on-flush", Logs, OnFlush, &[Compacted, Overlay, SmallCache]),
    Setting::new("logs-group", Logs, GROUP, &[Compacted, Coalesces, Preallocates, ManyProducers, Threads]),
    Setting::new("store-group", Store, GROUP, &[Threads]),
    Setting::new("store-each-append", Store, EachAppend, &[SmallCache, Overlay, ManyProducers]),
    Setting::new("store-page-cache", Store, PageCache, &[Preallocates, Compacted]),
    Setting::new("replica-group", Replica, GROUP, &[ManyProducers, Threads]),
    Setting::new("replica-page-cache", Replica, PageCache, &[SmallCache, Overlay, Preallocates]),
];

impl Setting {
    const fn new(
        name: &'static str,
        owner: Owner,
        durability: Durability,
        features: &'static [Feature],
    ) -> Self {
        Self { name, owner, durability, features }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(super) fn is_store(&self) -> bool {
        matches!(self.owner, Store | Replica)
    }

    /// Whether the durable offset of a log stands only for the page cache, so that a power loss may get the store refused.
    pub(super) fn has_unsynced_journal(&self) -> bool {
        self.owner == Store && self.durability == PageCache
    }

    pub(super) fn file_system(&self) -> FileSystem {
        if self.has(Overlay) { FileSystem::Overlay } else { FileSystem::Local }
    }

    pub(super) fn thresholds(&self) -> u64 {
        if self.has(Threads) { LOW_THRESHOLDS } else { 0 }
    }

    pub(super) fn cleaner_threads(&self) -> usize {
        if self.has(Threads) { 2 } else { 1 }
    }
}
