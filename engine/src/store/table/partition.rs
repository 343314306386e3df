//! Keeps a table's index of one partition up to date with the log.
//!
//! After appends, the index catches up. If the log has changed in another way, the partition is loaded again. These
//! steps run under the `progress` lock, where readers wait for them. Slower work, such as a rebuild, is in
//! [`upkeep`](super::upkeep).

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::budget::TableBudget;
use super::options::TableOptions;
use super::unstable::UnstableKeys;
use crate::format::types::Offset;
use crate::replay::table::{Placement, RecentRecords};
use crate::replay::{TableCheckpoint, TableSettings, TableSnapshot};
use crate::runtime::checkpoint::Checkpoint;
use crate::store::error::Result;
use crate::store::partition::partition::Partition;
use crate::store::partition::partitioner::partition_for;
use crate::sys::lock_order::{OrderedMutex, TableMaintenance, TableProgress, TableUnstableKeys};
use crate::sys::machine::sync::{ArcSwapOption, AtomicBool, AtomicI32};
use crate::sys::threshold::Threshold;

/// Above this many layers, a reader merges some itself. That happens when commits and reads alternate so fast that the
/// background merges cannot keep up.
const LAYERS_MAX: Threshold<usize> = Threshold::new(24, &[1, 3]);
/// The most entries that a reader merges or checks, besides those of new records.
const READER_ENTRIES_MAX: Threshold<usize> = Threshold::new(4096, &[0, 6]);
/// A lookup searches up to this many new offsets in a plain list, instead of adding a layer for them.
const RECENT_OFFSETS_MAX: Threshold<i64> = Threshold::new(512, &[0, 3]);
/// While another thread is catching up, the list may be this many times as long, because waiting would take longer.
const RECENT_GROWTH_MAX: i64 = 8;

/// A partition at one moment.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) number: i32,
    pub(crate) snapshot: TableSnapshot,
    /// The number of loads so far. Two versions of the same load differ only by the records between their offsets, and
    /// by keys that retention or compaction has removed from the later version.
    pub(super) loads: u64,
    /// The number of rebuilds since the load. If this and the log start offset are unchanged, a later version has lost
    /// no keys.
    pub(super) rebuilds: u64,
    /// `None` until the keys have been checked.
    pub(super) placement: Option<Placement>,
}

impl Version {
    /// The placement of the keys that have a record at or above `from`.
    pub(super) fn placement_from(&self, from: Offset, partition_count: i32) -> Result<Placement> {
        let belongs_here = |key: &[u8]| partition_for(key, partition_count) == self.number;
        Ok(Placement { partition_count, is_default: self.snapshot.all_keys_from(from, belongs_here)? })
    }
}

#[derive(Debug)]
pub(crate) struct TablePartition {
    pub(super) partition: Partition,
    /// The topic's number of partitions.
    pub(super) partition_count: AtomicI32,
    pub(super) settings: TableSettings,
    pub(super) budget: Arc<TableBudget>,
    /// `None` until a load has succeeded. It is replaced under the `progress` lock, and read without a lock.
    pub(super) version: ArcSwapOption<Version>,
    /// Held during a rebuild or a checkpoint.
    pub(super) maintaining: OrderedMutex<TableMaintenance, ()>,
    /// Held during a catch-up.
    pub(crate) progress: OrderedMutex<TableProgress, PartitionProgress>,
    pub(super) unstable: OrderedMutex<TableUnstableKeys, UnstableKeys>,
    /// Whether the last catch-up failed. Only a read then repeats it, because it may take long and fail again. It is
    /// set under `progress`.
    has_failed: AtomicBool,
}

/// The bookkeeping of a partition's index.
#[derive(Debug, Default)]
pub(crate) struct PartitionProgress {
    loads: u64,
    /// The partition's share of the budget.
    memory_bytes: u64,
    /// The bytes of the log that all scans have read.
    pub(crate) scanned_bytes: u64,
    /// The part of `scanned_bytes` that the existing checkpoint covers. With a new checkpoint, the next load would not
    /// have to scan the rest either.
    pub(super) checkpointed_bytes: u64,
    /// When a checkpoint of this index was last read or written.
    pub(super) checkpointed_at: Option<Instant>,
    /// The placement in that checkpoint.
    pub(super) checkpointed_placement: Option<Placement>,
    /// Whether that checkpoint [should be replaced](TableSnapshot::checkpoint_needs_rewrite) even if the log has not
    /// grown.
    pub(super) checkpoint_needs_rewrite: bool,
    /// Whether the last merge failed. Only the job for long merges repeats it, after a backoff.
    pub(super) has_merge_failed: bool,
    /// Whether the next load must make the smallest possible index. It then ignores the checkpoint, because a key that
    /// was updated after the checkpoint would have an entry in two layers.
    pub(super) is_short_of_memory: bool,
    /// Old versions, kept for the background to free, so that no reader has to unmap an index or a segment.
    pub(super) retained: Vec<Arc<Version>>,
}

impl PartitionProgress {
    pub(super) fn retain(&mut self, version: &Arc<Version>) {
        if !self.retained.iter().any(|other| Arc::ptr_eq(other, version)) {
            self.retained.push(Arc::clone(version));
        }
    }

    /// Resets the checkpoint's bookkeeping for a new index. No checkpoint covers what was scanned to make it.
    pub(super) fn start_index(&mut self, snapshot: &TableSnapshot) {
        self.checkpointed_bytes = self.scanned_bytes - snapshot.scanned_bytes();
        self.checkpointed_at = snapshot.checkpoint().is_used.then(Instant::now);
        self.checkpointed_placement = snapshot.checkpointed_placement();
        self.checkpoint_needs_rewrite = snapshot.checkpoint_needs_rewrite();
    }
}

/// The settings for one of a topic's `count` partitions.
pub(super) fn settings(partition: &Partition, count: usize, options: &TableOptions) -> TableSettings {
    let log = partition.log();
    let has_checkpoints = options.has_checkpoints && partition.0.context.settings.has_checkpoints();
    let checkpoint =
        TableCheckpoint { storage: log.storage(), path: Checkpoint::Table.path_in(&log.directory()) };
    let threads = NonZero::new(options.threads).unwrap_or_else(|| partition.0.context.settings.cores());
    TableSettings {
        memory_budget: options.memory_bytes_max,
        cache_bytes: options.cache_bytes / count,
        checkpoint: has_checkpoints.then_some(checkpoint),
        ..TableSettings::with_threads(threads)
    }
}

impl TablePartition {
    /// Creates a partition that has not loaded its index yet. `count` is the topic's number of partitions.
    pub(super) fn new(
        partition: Partition,
        count: usize,
        options: &TableOptions,
        budget: Arc<TableBudget>,
    ) -> Self {
        Self {
            settings: settings(&partition, count, options),
            partition,
            partition_count: AtomicI32::new(count as i32),
            budget,
            version: ArcSwapOption::empty(),
            maintaining: OrderedMutex::default(),
            progress: OrderedMutex::default(),
            unstable: OrderedMutex::default(),
            has_failed: AtomicBool::new(false),
        }
    }

    pub(super) fn number(&self) -> i32 {
        self.partition.topic_partition().partition
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_failed(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Ordering::Relaxed);
    }

    /// The records that the log has gained since `version`, if they are so few that a lookup can search them instead of
    /// catching up.
    #[inline]
    pub(super) fn recent_records(&self, version: &Version) -> Option<Arc<RecentRecords>> {
        let is_catching_up = self.progress.is_locked();
        let offsets_max = if self.has_failed() {
            // Force a catch-up, because the background work resumes only after one has succeeded.
            0
        } else if is_catching_up {
            RECENT_GROWTH_MAX * RECENT_OFFSETS_MAX.get()
        } else {
            RECENT_OFFSETS_MAX.get()
        };
        version.snapshot.recent_records(self.partition.log(), offsets_max)
    }

    /// The latest version and its [recent records](Self::recent_records). Returns `None` if that version is current, or
    /// too far behind.
    pub(super) fn version_with_recent(&self) -> Option<(Arc<Version>, Arc<RecentRecords>)> {
        let log = self.partition.log();
        let version = self.version.load_full().filter(|version| !version.snapshot.is_current(log))?;
        let recent = self.recent_records(&version)?;
        Some((version, recent))
    }

    /// Returns a version that has every record that was visible before this call.
    pub(super) fn catch_up(&self, progress: &mut PartitionProgress) -> Result<Arc<Version>> {
        let caught_up = match self.scan_tail(progress) {
            Ok(Some(version)) => Ok(version),
            Ok(None) => self.load(progress),
            Err(error) => Err(error),
        };
        self.set_failed(caught_up.is_err());
        caught_up
    }

    /// Like [`catch_up`](Self::catch_up), but if that would need a load, it leaves the partition unloaded and returns
    /// `None`.
    pub(super) fn scan_tail(&self, progress: &mut PartitionProgress) -> Result<Option<Arc<Version>>> {
        let log = self.partition.log();
        let Some(old) = self.version.load_full() else { return Ok(None) };
        if old.snapshot.is_current(log) {
            return Ok(Some(old));
        }

        let Some(snapshot) = old.snapshot.follow(log)? else {
            self.unload(progress);
            return Ok(None);
        };
        let mut version = Version { snapshot, ..*old };
        // If all old keys belong in this partition, only the new keys need a check.
        if let Some(Placement { partition_count, is_default: true }) = old.placement {
            version.placement = Some(version.placement_from(old.snapshot.offset(), partition_count)?);
        }

        let scanned_bytes = version.snapshot.scanned_bytes();
        if version.snapshot.layer_count() > LAYERS_MAX.get()
            && let Some(merge) = version.snapshot.claim_due_layers(READER_ENTRIES_MAX.get())
        {
            let merged = merge.run(self.budget.free())?;
            if let Some(snapshot) = version.snapshot.with_merged(&merged) {
                version.snapshot = snapshot;
            }
        }
        self.publish(progress, version, scanned_bytes).map(Some)
    }

    fn load(&self, progress: &mut PartitionProgress) -> Result<Arc<Version>> {
        let mut settings = self.settings.clone();
        if progress.is_short_of_memory {
            settings.checkpoint = None;
        }
        let snapshot = TableSnapshot::start_following(self.partition.log(), &settings)?;
        let scanned_bytes = snapshot.scanned_bytes();
        progress.loads += 1;
        let mut version =
            Version { number: self.number(), snapshot, loads: progress.loads, rebuilds: 0, placement: None };
        version.placement = self.placement_if_cheap(&version)?;

        let version = self.publish(progress, version, scanned_bytes)?;
        progress.start_index(&version.snapshot);
        progress.is_short_of_memory = false;
        // Schedule the background job that finds out whether the new index needs a merge, a checkpoint or a placement.
        self.partition.follow_soon();
        Ok(version)
    }

    /// The placement of a version that was just loaded. Returns `None` if finding it would take long. A background job
    /// then finds it later.
    fn placement_if_cheap(&self, version: &Version) -> Result<Option<Placement>> {
        let count = self.partition_count.load(Ordering::Relaxed);
        let checkpoint = version.snapshot.checkpoint();
        // With one partition, a lookup has none to skip.
        if count == 1 {
            return Ok(None);
        }

        if let Some(stored) = version.snapshot.checkpointed_placement()
            && stored.partition_count == count
        {
            if !stored.is_default {
                return Ok(Some(stored));
            }
            // All keys in the checkpoint belong here, so only the later keys need a check.
            return version.placement_from(checkpoint.end_offset, count).map(Some);
        }

        // All keys need a check. That takes too long if there are many, or if it would have to read the batches that
        // the checkpoint has let the load skip.
        if checkpoint.is_used || version.snapshot.entries() > READER_ENTRIES_MAX.get() {
            return Ok(None);
        }
        version.placement_from(Offset(0), count).map(Some)
    }

    /// Makes a version the one that readers get, unless it exceeds the budget.
    pub(super) fn publish(
        &self,
        progress: &mut PartitionProgress,
        version: Version,
        scanned_bytes: u64,
    ) -> Result<Arc<Version>> {
        let snapshot = &version.snapshot;
        debug_assert_eq!(version.loads, progress.loads, "a version is of the latest load");
        debug_assert!(
            self.version.load().as_ref().is_none_or(|old| old.snapshot.offset() <= snapshot.offset()),
            "a table goes back only by a load"
        );
        let keys = || snapshot.len().unwrap_or(0);
        self.budget.resize(&mut progress.memory_bytes, snapshot.memory_bytes(), &self.partition, keys)?;
        progress.scanned_bytes += scanned_bytes;
        let version = Arc::new(version);
        self.version.store(Some(Arc::clone(&version)));
        Ok(version)
    }

    /// Frees the index at once, so that the next load does not need the memory for two.
    pub(super) fn unload(&self, progress: &mut PartitionProgress) {
        let was_loaded = self.version.swap(None).is_some();
        progress.retained.clear();
        self.budget.release(&mut progress.memory_bytes);
        if was_loaded {
            // Have the background load the partition again.
            self.partition.follow_soon();
        }
    }

    /// Frees the index, unless a new load would be no smaller: it is current, has one layer, and holds nothing that was
    /// deleted.
    pub(super) fn unload_unless_smallest(&self) {
        let mut progress = self.progress.lock();
        let is_smallest = |version: &Arc<Version>| {
            let snapshot = &version.snapshot;
            snapshot.is_current(self.partition.log())
                && snapshot.layer_count() <= 1
                && snapshot.deleted_offsets() == 0
                && !snapshot.needs_new_index()
        };
        if !self.version.load().as_ref().is_some_and(is_smallest) {
            self.unload(&mut progress);
            progress.is_short_of_memory = true;
        }
    }
}
