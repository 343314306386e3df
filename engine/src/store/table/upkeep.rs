//! The background work on a table's index of one partition: merges of its layers, rebuilds and checkpoints. The time of
//! this work grows with the number of keys, so readers must not wait for it.
//!
//! Each job starts from one immutable version of the index, and runs without the `progress` lock, while readers publish
//! later versions. Its result is then applied to the latest version, or discarded if the partition was loaded again.
//!
//! An index has *old segments* if it still reads, and so pins, segments that compaction has replaced or retention has
//! deleted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::budget::is_out_of_memory;
use super::partition::{PartitionProgress, TablePartition, Version};
use crate::format::types::Offset;
use crate::replay::table::{Merge, Rebuilt};
use crate::replay::{TableCheckpoint, TableSnapshot};
use crate::runtime::scheduler::{Discount, Due, Occasion, Payoff};
use crate::store::context::job::Work;
use crate::store::error::Result;
use crate::sys::lock_order::OrderedGuard;
use crate::sys::threshold::Threshold;

/// The most entries that the follow job merges itself. A larger merge would delay following the logs, and is left to
/// another job.
const SHORT_MERGE_ENTRIES_MAX: Threshold<usize> = Threshold::new(1 << 18, &[0, 10]);
/// A checkpoint is about as large as the index. One is due when the log has grown by this many times that size.
const CHECKPOINT_GROWTH: Threshold<u64> = Threshold::new(16, &[0]);
/// Replaces `CHECKPOINT_GROWTH` once the last checkpoint is [`LATE_CHECKPOINT_MS`] old.
const LATE_CHECKPOINT_GROWTH: u64 = 2;
const LATE_CHECKPOINT_MS: i64 = 10_000;
/// How long the follow job waits for the `progress` lock before it tries again later.
const LOCK_TIMEOUT: Duration = Duration::from_millis(5);
/// The `scanned_bytes` of a new version for which no part of the log was scanned.
const NOTHING_SCANNED: u64 = 0;

impl TablePartition {
    /// The follow job, which must be short: catches up, merges small layers, and schedules the long work that is due.
    pub(super) fn follow(&self) {
        // Do not wait long for the lock. Its holder is catching up, and may be loading the whole partition.
        let Some(mut progress) = self.progress.try_lock_for(LOCK_TIMEOUT) else {
            return self.partition.follow_soon();
        };

        let latest = self.catch_up_if_loaded(&mut progress);
        // `retained` keeps a reference to each version, so that a reader never drops the last one and has to free it.
        // Take the outdated ones out, and add the latest.
        let is_outdated = |old: &mut Arc<Version>| match &latest {
            Some(latest) => !Arc::ptr_eq(latest, old),
            None => true,
        };
        let outdated = Vec::from_iter(progress.retained.extract_if(.., is_outdated));
        if let Some(latest) = latest {
            progress.retain(&latest);
        }

        if progress.has_merge_failed {
            drop(progress);
        } else {
            // Ignore an error. The merge then stays due, so the job for long merges repeats it and handles the error.
            let _ = self.merge(progress, |snapshot| snapshot.claim_due_layers(SHORT_MERGE_ENTRIES_MAX.get()));
        }

        // A version that a reader still uses is freed by a later job. The others are freed here.
        for old in outdated.into_iter().filter(|old| Arc::strong_count(old) > 1) {
            self.partition.0.context.core.free_later(old);
        }
        self.schedule_long_work();
    }

    fn schedule_long_work(&self) {
        let Some(progress) = self.progress.try_lock_for(LOCK_TIMEOUT) else {
            return self.partition.follow_soon();
        };
        if self.has_failed() {
            return;
        }
        let Some(version) = self.version.load_full() else {
            return self.partition.schedule(Work::RebuildTables, Due::Now);
        };

        let jobs = [
            (Work::RebuildTables, is_rebuild_due(&version.snapshot)),
            // The claim only tests for due layers, and is dropped at once.
            (Work::MergeTables, version.snapshot.claim_due_layers(usize::MAX).is_some()),
            (Work::CheckPlacement, self.lacks_placement(&version)),
        ];
        for (work, is_due) in jobs {
            if is_due {
                self.partition.schedule(work, Due::Now);
            }
        }
        if let Some(due) = self.checkpoint_due(&progress, &version, Occasion::Running) {
            self.partition.schedule(Work::CheckpointTables, due);
        }
    }

    /// Whether another thread is loading, rebuilding or checkpointing the partition. A job that waited for it would
    /// hold up all other tables.
    pub(super) fn is_being_indexed(&self) -> bool {
        let is_loading = || self.version.load().is_none() && self.progress.is_locked();
        self.maintaining.is_locked() || is_loading()
    }

    /// Replaces an index that pins old segments or has a damaged checkpoint, or loads a partition that has no index.
    /// Returns when to try again.
    pub(super) fn rebuild_or_load(&self) -> Result<Option<Due>> {
        // A compaction pass replaces one group of segments after another. Wait for its end, so that one rebuild is
        // enough.
        let is_compacting = self.partition.log().compaction.is_running();
        if !is_compacting {
            self.rebuild_if(is_rebuild_due);
        }
        if self.version.load().is_none() {
            let mut progress = self.progress.lock();
            if !self.has_failed() {
                self.catch_up(&mut progress)?;
            }
        }
        Ok(is_compacting.then(|| self.partition.0.context.core.next_tick()))
    }

    /// The job for long merges. If the merge exceeds the budget, the index is freed, so that a smaller one is loaded.
    pub(super) fn merge_due_layers(&self) -> Result<()> {
        let claim = |snapshot: &TableSnapshot| snapshot.claim_due_layers(usize::MAX);
        let result = match self.merge(self.progress.lock(), claim) {
            Ok(_) => Ok(()),
            Err(error) if is_out_of_memory(&error) => {
                self.unload_unless_smallest();
                Ok(())
            }
            Err(error) => Err(error),
        };
        self.progress.lock().has_merge_failed = result.is_err();
        result
    }

    /// Catches up and returns the current version. Returns `None` if that needs a load, or if this or the last catch-up
    /// has failed.
    fn catch_up_if_loaded(&self, progress: &mut PartitionProgress) -> Option<Arc<Version>> {
        if !self.has_failed() {
            match self.scan_tail(progress) {
                Ok(version) => return version,
                // A new load may fit in the budget, and a long job will try that.
                Err(error) if is_out_of_memory(&error) => {
                    self.unload(progress);
                    progress.is_short_of_memory = true;
                }
                Err(error) => {
                    let partition = self.partition.topic_partition();
                    tracing::warn!(%partition, %error, "a table cannot follow its log; its next read will try again");
                    self.set_failed(true);
                }
            }
        }

        // The index cannot follow the log. Free it if it pins old segments, or if only a load could bring it up to
        // date.
        let old = self.version.load_full()?;
        if old.snapshot.has_old_segments() || old.snapshot.is_outdated(self.partition.log()) {
            self.unload(progress);
        }
        None
    }

    /// The latest version, unless it could not follow the log.
    fn version_to_maintain(&self) -> Option<Arc<Version>> {
        self.version.load_full().filter(|_| !self.has_failed())
    }

    /// Merges the layers that `claim` chooses, if any, and publishes the result. The `progress` lock is released during
    /// the merge. Returns the version that the merge started from, with the merged layer in place.
    fn merge(
        &self,
        progress: OrderedGuard<'_, PartitionProgress>,
        claim: impl FnOnce(&TableSnapshot) -> Option<Merge>,
    ) -> Result<Option<Version>> {
        let Some(original) = self.version_to_maintain() else { return Ok(None) };
        let Some(merge) = claim(&original.snapshot) else { return Ok(None) };
        drop(progress);
        let merged = merge.run(self.budget.free())?;

        let mut progress = self.progress.lock();
        if let Some(latest) = self.version.load_full()
            && let Some(snapshot) = latest.snapshot.with_merged(&merged)
        {
            self.replace(&mut progress, &latest, Version { snapshot, ..*latest }, NOTHING_SCANNED)?;
            tracing::debug!(partition = %self.partition.topic_partition(), "merged layers of a table");
        }
        Ok(original.snapshot.with_merged(&merged).map(|snapshot| Version { snapshot, ..*original }))
    }

    /// Publishes the result of background work. It schedules the follow job, which frees the `old` version and finds
    /// what else is due.
    fn replace(
        &self,
        progress: &mut PartitionProgress,
        old: &Arc<Version>,
        new: Version,
        scanned_bytes: u64,
    ) -> Result<Arc<Version>> {
        progress.retain(old);
        self.partition.follow_soon();
        self.publish(progress, new, scanned_bytes)
    }

    /// Catches up, and replaces the index if `is_due` holds for it. After a failure, the partition is left unloaded.
    pub(crate) fn rebuild_if(&self, is_due: impl Fn(&TableSnapshot) -> bool) {
        let catch_up_and_test = || {
            let version = self.catch_up_if_loaded(&mut self.progress.lock());
            version.is_some_and(|version| is_due(&version.snapshot))
        };
        if !catch_up_and_test() {
            return;
        }
        let _maintaining = self.maintaining.lock();
        // Check again, because another thread may have rebuilt the index by now.
        if !catch_up_and_test() {
            return;
        }
        if let Err(error) = self.rebuild() {
            let partition = self.partition.topic_partition();
            tracing::info!(%partition, %error, "cannot build a table's index beside the old one; reads will wait for it");
            self.unload_unless_smallest();
        }
    }

    fn rebuild(&self) -> Result<()> {
        let rebuilt = Rebuilt::load(self.partition.log(), &self.settings, self.budget.free())?;

        let mut progress = self.progress.lock();
        let Some(latest) = self.scan_tail(&mut progress)? else { return Ok(()) };
        let Some(snapshot) = latest.snapshot.with_index(&rebuilt)? else { return Ok(()) };
        let scanned_bytes = snapshot.scanned_bytes();
        // If some keys were outside their default partition, they may be gone now, so have the placement checked again.
        let placement = latest.placement.filter(|placement| placement.is_default);
        let version = Version { snapshot, rebuilds: latest.rebuilds + 1, placement, ..*latest };
        let version = self.replace(&mut progress, &latest, version, scanned_bytes)?;
        progress.start_index(&version.snapshot);
        tracing::debug!(partition = %self.partition.topic_partition(), "rebuilt the index of a table");
        Ok(())
    }

    fn lacks_placement(&self, version: &Version) -> bool {
        let count = self.partition_count.load(Ordering::Relaxed);
        let is_known = version.placement.is_some_and(|placement| placement.partition_count == count);
        count > 1 && !is_known
    }

    /// Finds out whether all keys are in their default partition, which is the version's
    /// [placement](Version::placement). That is unknown after some loads, and after partitions were added.
    pub(super) fn check_placement(&self) -> Result<()> {
        let count = self.partition_count.load(Ordering::Relaxed);
        // Wait for any load that is running, because it may end without knowing the placement.
        let progress = self.progress.lock();
        let original = self.version_to_maintain();
        drop(progress);
        let Some(original) = original.filter(|original| self.lacks_placement(original)) else {
            return Ok(());
        };
        let mut placement = original.placement_from(Offset(0), count)?;

        let mut progress = self.progress.lock();
        // Discard the result if the partition was loaded again during the check.
        let Some(latest) = self.version.load_full().filter(|latest| latest.loads == original.loads) else {
            return Ok(());
        };
        // Also check the keys that were added during the check above.
        if placement.is_default {
            placement = latest.placement_from(original.snapshot.offset(), count)?;
        }
        let version = Version { placement: Some(placement), ..Version::clone(&latest) };
        self.replace(&mut progress, &latest, version, NOTHING_SCANNED).map(drop)
    }

    /// Catches up, and writes a checkpoint if that saves the next load enough time. Otherwise returns when it will be
    /// due. The caller must keep the directory from being moved.
    pub(super) fn checkpoint(&self, occasion: Occasion) -> Result<Option<Due>> {
        let Some(file) = &self.settings.checkpoint else { return Ok(None) };
        // An index with old segments or a damaged checkpoint is never checkpointed. While the store runs, another job
        // rebuilds it. A request or a close cannot wait for that job, so it rebuilds the index here.
        if occasion == Occasion::Requested {
            self.rebuild_if(TableSnapshot::needs_new_index);
            self.catch_up(&mut self.progress.lock())?;
        } else if occasion == Occasion::Closing && self.partition.log().size() >= self.checkpoint_bytes_min()
        {
            self.rebuild_if(TableSnapshot::needs_new_index);
        }

        let _maintaining = self.maintaining.lock();
        let mut progress = self.progress.lock();
        // Do not load a table only to checkpoint it.
        let Some(version) = self.catch_up_if_loaded(&mut progress) else { return Ok(None) };
        match self.checkpoint_due(&progress, &version, occasion) {
            Some(Due::Now) => {}
            later => return Ok(later),
        }
        let scanned_bytes = progress.scanned_bytes;
        drop(progress);
        self.write_checkpoint(file, &version, scanned_bytes)?;
        Ok(None)
    }

    /// Writes the checkpoint of `version`, or of a later version with merged layers. `scanned_bytes` is the partition's
    /// total at `version`. The caller holds the `maintaining` lock.
    fn write_checkpoint(&self, file: &TableCheckpoint, version: &Version, scanned_bytes: u64) -> Result<()> {
        // The file holds one layer, so merge all layers first, which also speeds up lookups. If that fails, the write
        // does its own merge, outside the budget.
        let merged = self.merge(self.progress.lock(), TableSnapshot::claim_all_layers).ok().flatten();
        // The merge started from the latest version, which may have old segments by now. The log may no longer list
        // the aborted transactions in those, so such a version must not be written.
        let written = match &merged {
            Some(merged) if !merged.snapshot.has_old_segments() => merged,
            _ => version,
        };

        if !self.partition.0.context.options.durability.is_synced() {
            // Sync the log first, or a power loss could keep the checkpoint, but lose the records that it points to.
            // `check_write` stops the store if a failed sync has poisoned the log.
            self.partition.check_write(self.partition.log().sync())?;
        }
        written.snapshot.write_checkpoint_with(file, written.placement)?;

        let mut progress = self.progress.lock();
        progress.checkpointed_bytes = progress.checkpointed_bytes.max(scanned_bytes);
        progress.checkpointed_at = Some(Instant::now());
        progress.checkpointed_placement = written.placement;
        progress.checkpoint_needs_rewrite = false;
        Ok(())
    }

    fn checkpoint_bytes_min(&self) -> u64 {
        self.partition.0.context.settings.standby.checkpoint_bytes_min.max(1)
    }

    fn checkpoint_due(
        &self,
        progress: &PartitionProgress,
        version: &Version,
        occasion: Occasion,
    ) -> Option<Due> {
        if self.settings.checkpoint.is_none() || version.snapshot.needs_new_index() {
            return None;
        }
        self.payoff(progress, version).due(occasion, self.checkpoint_bytes_min())
    }

    /// Weighs the bytes that a new checkpoint would save the next load against the bytes that it would write.
    fn payoff(&self, progress: &PartitionProgress, version: &Version) -> Payoff {
        let saved_bytes = progress.scanned_bytes - progress.checkpointed_bytes;
        let Some(checkpointed_at) = progress.checkpointed_at else {
            return Payoff { saved_bytes, cost_bytes: 0, discount: None };
        };

        let stored_count = progress.checkpointed_placement.map(|placement| placement.partition_count);
        // A checkpoint that lacks the placement is worth replacing, because the next start would read every key again.
        let lacks_placement =
            version.placement.is_some_and(|placement| Some(placement.partition_count) != stored_count);
        if lacks_placement || progress.checkpoint_needs_rewrite {
            return Payoff {
                saved_bytes: self.partition.log().appended_size(),
                cost_bytes: 0,
                discount: None,
            };
        }

        // The cost is a multiple of the index size. From `late_at` on, the discount lowers that multiple, so that a log
        // with little traffic also gets a checkpoint.
        let index_bytes = version.snapshot.memory_bytes();
        let late_ms = self.partition.0.context.settings.checkpoint_interval_ms.clamp(0, LATE_CHECKPOINT_MS);
        let late_at = checkpointed_at + Duration::from_millis(late_ms.unsigned_abs());
        let from = if Instant::now() >= late_at { Due::Now } else { Due::At(late_at) };
        let discount = Some(Discount { cost_bytes: LATE_CHECKPOINT_GROWTH * index_bytes, from });
        Payoff { saved_bytes, cost_bytes: CHECKPOINT_GROWTH.get() * index_bytes, discount }
    }
}

/// Whether the index has old segments or a damaged checkpoint, or covers more deleted offsets than live ones.
fn is_rebuild_due(snapshot: &TableSnapshot) -> bool {
    let live_offsets = snapshot.offset().0.abs_diff(snapshot.log_start_offset().0);
    snapshot.needs_new_index() || snapshot.deleted_offsets() > live_offsets
}
