//! The work on a partition's index that grows with its keys: merges, rebuilds and checkpoints.
//!
//! Each starts from one version, and runs without the `progress` lock while readers publish later ones. Its result is then
//! applied to the latest version, or discarded if the partition was loaded again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::budget::is_out_of_memory;
use super::partition::{Progress, TablePartition, Version};
use crate::replay::{Merge, Rebuilt, TableSnapshot};
use crate::store::error::Result;
use crate::threshold::Threshold;
use crate::types::Offset;

/// The most entries of a merge that may delay following the logs.
const SHORT_MERGE_ENTRIES_MAX: Threshold<usize> = Threshold::new(1 << 18, &[0, 10]);
/// The pause after work that has failed, and may be long and fail again.
const RETRY_DELAY: Threshold<Duration> =
    Threshold::new(Duration::from_secs(10), &[Duration::from_millis(50)]);
/// A checkpoint is about as large as the index. One is due when the log has grown by this many times that size.
const CHECKPOINT_GROWTH: Threshold<u64> = Threshold::new(16, &[0]);
/// The growth that is enough once the last checkpoint is [`LATE_CHECKPOINT_MS`] old.
const LATE_CHECKPOINT_GROWTH: u64 = 2;
const LATE_CHECKPOINT_MS: i64 = 10_000;

/// Which checkpoints are worth their writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    Periodic,
    /// The table or its store is being closed.
    Last,
    Requested,
}

impl TablePartition {
    /// The short work: catches up, merges small layers, and frees the versions that are no longer read.
    pub(super) fn follow(&self) {
        // Its holder is catching up, and may be loading the whole partition.
        let Some(mut progress) = self.progress.try_lock_for(Duration::from_millis(5)) else { return };
        let version = self.catch_up_if_loaded(&mut progress);
        version.iter().for_each(|version| progress.retain(version));
        let unused = Vec::from_iter(progress.retained.extract_if(.., |old| Arc::strong_count(old) == 1));
        drop(progress);
        drop(unused);
        // After a failure the merge stays due, and `maintain` deals with its error.
        let _ = self.merge(|snapshot| snapshot.claim_due_layers(SHORT_MERGE_ENTRIES_MAX.get()));
    }

    /// Whether another thread is loading, rebuilding or checkpointing it. Waiting for that would hold up all other tables.
    pub(super) fn is_being_indexed(&self) -> bool {
        self.maintaining.is_locked() || self.version.load().is_none() && self.progress.is_locked()
    }

    /// The long work, except for checkpoints.
    pub(super) fn maintain(&self) {
        // A pass replaces one group of segments after another, and one rebuild after it is enough.
        if !self.partition.log().compaction.is_running() {
            self.rebuild_if(|snapshot| {
                let live_offsets = snapshot.offset().0.abs_diff(snapshot.log_start_offset().0);
                snapshot.has_old_segments() || snapshot.deleted_offsets() > live_offsets
            });
        }
        let merged = self.merge(|snapshot| snapshot.claim_due_layers(usize::MAX));
        let partition = self.partition.topic_partition();
        match merged {
            Ok(_) => {}
            Err(error) if is_out_of_memory(&error) => self.unload_unless_smallest(),
            Err(error) => {
                tracing::warn!(%partition, %error, "cannot merge a table's layers; lookups may get slower");
                self.progress.lock().merge_failed_at = Some(Instant::now());
            }
        }
        if let Err(error) = self.check_placement() {
            tracing::warn!(%partition, %error, "cannot check a table's keys; lookups will not skip this partition");
            self.progress.lock().check_failed_at = Some(Instant::now());
        }
        if self.version.load().is_none()
            && let Some(mut progress) = self.progress.try_lock().filter(|progress| !progress.has_failed)
            && let Err(error) = self.catch_up(&mut progress)
        {
            tracing::warn!(%partition, %error, "cannot load a table; its next read will try again");
        }
    }

    /// Returns the current version, unless that takes a load or has failed. A failed partition releases its replaced segments.
    fn catch_up_if_loaded(&self, progress: &mut Progress) -> Option<Arc<Version>> {
        if !progress.has_failed {
            match self.scan_tail(progress) {
                Ok(version) => return version,
                // A new load may fit, and the long work tries that.
                Err(error) if is_out_of_memory(&error) => {
                    self.unload(progress);
                    progress.is_short_of_memory = true;
                }
                Err(error) => {
                    let partition = self.partition.topic_partition();
                    tracing::warn!(%partition, %error, "a table cannot follow its log; its next read will try again");
                    progress.has_failed = true;
                }
            }
        }
        let old = self.version.load_full()?;
        if old.snapshot.has_old_segments() || old.snapshot.is_outdated(self.partition.log()) {
            self.unload(progress);
        }
        None
    }

    /// The latest version, unless the work that wants it has failed recently.
    fn version_to_maintain(&self, progress: &Progress, failed_at: Option<Instant>) -> Option<Arc<Version>> {
        let is_paused = failed_at.is_some_and(|time| time.elapsed() < RETRY_DELAY.get());
        self.version.load_full().filter(|_| !is_paused && !progress.has_failed)
    }

    /// Merges the layers that `claim` chooses, if any, and returns the snapshot that it chose from with the new layer.
    fn merge(&self, claim: impl FnOnce(&TableSnapshot) -> Option<Merge>) -> Result<Option<TableSnapshot>> {
        let progress = self.progress.lock();
        let Some(first) = self.version_to_maintain(&progress, progress.merge_failed_at) else {
            return Ok(None);
        };
        let Some(merge) = claim(&first.snapshot) else { return Ok(None) };
        drop(progress);
        let merged = merge.run(self.budget.free())?;

        let mut progress = self.progress.lock();
        if let Some(latest) = self.version.load_full()
            && let Some(snapshot) = latest.snapshot.with_merged(&merged)
        {
            progress.retain(&latest);
            self.publish(&mut progress, Version { snapshot, ..*latest }, 0)?;
            tracing::debug!(partition = %self.partition.topic_partition(), "merged layers of a table");
        }
        Ok(first.snapshot.with_merged(&merged))
    }

    /// Catches up, and replaces the index if `is_due` holds for it. After a failure, the partition is left unloaded.
    pub(super) fn rebuild_if(&self, is_due: impl Fn(&TableSnapshot) -> bool) {
        let is_due = || {
            let version = self.catch_up_if_loaded(&mut self.progress.lock());
            version.is_some_and(|version| is_due(&version.snapshot))
        };
        if !is_due() {
            return;
        }
        let _maintaining = self.maintaining.lock();
        // Another thread may have rebuilt it by now.
        if is_due()
            && let Err(error) = self.rebuild()
        {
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
        // The keys that belong elsewhere may be gone.
        let placement = latest.placement.filter(|placement| placement.is_default);
        let version = Version { snapshot, rebuilds: latest.rebuilds + 1, placement, ..*latest };
        progress.retain(&latest);
        let version = self.publish(&mut progress, version, scanned_bytes)?;
        progress.start_index(&version.snapshot);
        tracing::debug!(partition = %self.partition.topic_partition(), "rebuilt the index of a table");
        Ok(())
    }

    /// Finds the [placement](Version::placement) of the keys, after a load or after partitions were added.
    fn check_placement(&self) -> Result<()> {
        let count = self.partition_count.load(Ordering::Relaxed);
        let progress = self.progress.lock();
        let Some(first) = self.version_to_maintain(&progress, progress.check_failed_at) else {
            return Ok(());
        };
        drop(progress);
        if count == 1 || first.placement.is_some_and(|placement| placement.partition_count == count) {
            return Ok(());
        }
        let mut placement = first.placement_from(Offset(0), count)?;

        let mut progress = self.progress.lock();
        let Some(latest) = self.version.load_full().filter(|latest| latest.loads == first.loads) else {
            return Ok(());
        };
        if placement.is_default {
            placement = latest.placement_from(first.snapshot.offset(), count)?;
        }
        self.publish(&mut progress, Version { placement: Some(placement), ..Version::clone(&latest) }, 0)
            .map(drop)
    }

    /// Catches up, and writes a checkpoint if that spares the next load enough. The caller keeps the directory in place.
    pub(super) fn checkpoint(&self, occasion: Occasion) -> Result<()> {
        let Some(file) = &self.settings.checkpoint else { return Ok(()) };
        if occasion == Occasion::Requested {
            self.rebuild_if(TableSnapshot::has_old_segments);
            self.catch_up(&mut self.progress.lock())?;
        } else if occasion == Occasion::Last && self.partition.log().size() >= self.checkpoint_bytes_min() {
            self.rebuild_if(TableSnapshot::has_old_segments);
        }
        let _maintaining = self.maintaining.lock();
        let mut progress = self.progress.lock();
        // A load here would cost as much as the load that it is to spare.
        let Some(version) = self.catch_up_if_loaded(&mut progress) else { return Ok(()) };
        if version.snapshot.has_old_segments() || !self.is_checkpoint_due(&progress, &version, occasion) {
            return Ok(());
        }
        let scanned_bytes = progress.scanned_bytes;
        progress.attempted_bytes = scanned_bytes;
        progress.attempted_at = Some(Instant::now());
        drop(progress);

        // The file has one layer, and lookups gain from that merge too. If it fails, writing merges outside the budget.
        let merged = self.merge(TableSnapshot::claim_all_layers).ok().flatten();
        // With old segments, its batches and the log's aborted transactions might not belong together.
        let snapshot =
            merged.as_ref().filter(|merged| !merged.has_old_segments()).unwrap_or(&version.snapshot);
        if !self.partition.0.context.options.durability.is_synced() {
            // Otherwise a power loss could keep the checkpoint, and take the records that it points to.
            self.partition.watch(self.partition.log().sync())?;
        }
        if let Err(error) = snapshot.write_checkpoint(file) {
            // On a full disk, the partial file would take the space that writers still had.
            let _ = file.storage.remove_file(&file.path.with_extension("tmp"));
            return Err(error.into());
        }
        let mut progress = self.progress.lock();
        progress.checkpointed_bytes = progress.checkpointed_bytes.max(scanned_bytes);
        Ok(())
    }

    fn checkpoint_bytes_min(&self) -> u64 {
        self.partition.0.context.settings.standby.checkpoint_bytes_min.max(1)
    }

    fn is_checkpoint_due(&self, progress: &Progress, version: &Version, occasion: Occasion) -> bool {
        let settings = &self.partition.0.context.settings;
        let bytes_min = self.checkpoint_bytes_min();
        let spared_bytes = progress.scanned_bytes - progress.checkpointed_bytes;
        match (occasion, progress.attempted_at) {
            (Occasion::Requested, _) => spared_bytes > 0,
            (Occasion::Last, _) | (Occasion::Periodic, None) => spared_bytes >= bytes_min,
            (Occasion::Periodic, Some(attempted_at)) => {
                let late_ms = settings.checkpoint_interval_ms.clamp(0, LATE_CHECKPOINT_MS);
                let is_late = attempted_at.elapsed() >= Duration::from_millis(late_ms.unsigned_abs());
                let growth = if is_late { LATE_CHECKPOINT_GROWTH } else { CHECKPOINT_GROWTH.get() };
                let grown_bytes = spared_bytes.min(progress.scanned_bytes - progress.attempted_bytes);
                grown_bytes >= bytes_min.max(growth * version.snapshot.memory_bytes())
            }
        }
    }
}
