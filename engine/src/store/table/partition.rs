//! Keeps the snapshot of one partition current, and checkpoints it.

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwapOption, Guard};
use parking_lot::Mutex;

use super::options::TableOptions;
use crate::error::Error;
use crate::replay::{TableCheckpoint, TableSettings, TableSnapshot};
use crate::store::error::Result;
use crate::store::topic::partition::Partition;

const CHECKPOINT_FILE: &str = "redrive-table-checkpoint";

/// The memory that the parts of one table hold together.
#[derive(Debug)]
pub(super) struct Budget {
    limit: Option<u64>,
    used: AtomicU64,
}

impl Budget {
    pub(super) fn new(limit: Option<u64>) -> Self {
        Self { limit, used: AtomicU64::new(0) }
    }

    pub(super) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Changes a part's share from `held` to `wanted`, or changes nothing. `keys` is for the error, and runs only then.
    pub(super) fn resize(
        &self,
        held: &mut u64,
        wanted: u64,
        partition: &Partition,
        keys: impl FnOnce() -> usize,
    ) -> Result<()> {
        let limit = self.limit.unwrap_or(u64::MAX);
        let total = |used: u64| used - *held + wanted;
        let fitting = |used| Some(total(used)).filter(|total| *total <= limit);
        if let Err(used) = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fitting) {
            let reason = format!("the table's budget is {limit} bytes; raise TableOptions::memory_bytes_max");
            let partition = partition.topic_partition().clone();
            return Err(Error::Memory { partition, needed: total(used), ids: keys() as u64, reason }.into());
        }
        *held = wanted;
        Ok(())
    }

    pub(super) fn release(&self, held: &mut u64) {
        self.used.fetch_sub(std::mem::take(held), Ordering::Relaxed);
    }
}

/// A partition at one moment.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) number: i32,
    pub(super) snapshot: TableSnapshot,
    /// Two versions with the same count differ only by the records between their offsets.
    pub(super) loads: u64,
}

/// Which checkpoints are worth their writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    Periodic,
    /// The table or its store is being closed.
    Last,
    Requested,
}

#[derive(Debug)]
pub(super) struct TablePartition {
    pub(super) partition: Partition,
    settings: TableSettings,
    budget: Arc<Budget>,
    /// `None` before a load has succeeded. Replaced under `progress`, and read without a lock.
    version: ArcSwapOption<Version>,
    /// Held during a scan.
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    loads: u64,
    /// Its share of the budget.
    memory_bytes: u64,
    /// The bytes of the log that all its scans have read.
    scanned_bytes: u64,
    /// The value of `scanned_bytes` up to which a checkpoint would spare the next load.
    checkpointed_bytes: u64,
    /// The value of `scanned_bytes` at the last attempt to write one. After a failure, the log must grow before the next.
    attempted_bytes: u64,
    /// Whether the last scan failed. Only a read repeats it, because it may be long and fail again.
    has_failed: bool,
}

impl TablePartition {
    /// Loads nothing yet. `count` is the topic's number of partitions.
    pub(super) fn new(
        partition: Partition,
        count: usize,
        options: &TableOptions,
        budget: Arc<Budget>,
    ) -> Self {
        let log = partition.log();
        let has_checkpoints = options.has_checkpoints && partition.0.context.settings.has_checkpoints();
        let checkpoint =
            TableCheckpoint { storage: log.storage(), path: log.directory().join(CHECKPOINT_FILE) };
        let defaults = TableSettings::default();
        let settings = TableSettings {
            threads: NonZero::new(options.threads).unwrap_or(defaults.threads),
            memory_budget: options.memory_bytes_max,
            cache_bytes: options.cache_bytes / count,
            checkpoint: has_checkpoints.then_some(checkpoint),
            ..defaults
        };
        Self { partition, settings, budget, version: ArcSwapOption::empty(), progress: Mutex::default() }
    }

    pub(super) fn number(&self) -> i32 {
        self.partition.topic_partition().partition
    }

    pub(super) fn scanned_bytes(&self) -> u64 {
        self.progress.lock().scanned_bytes
    }

    /// Calls `read` with a version that has every record that was visible before this call.
    #[inline]
    pub(super) fn with_current<T>(&self, read: impl FnOnce(&Arc<Version>) -> Result<T>) -> Result<T> {
        let version: Guard<_> = self.version.load();
        if let Some(version) = version.as_ref().filter(|one| one.snapshot.is_current(self.partition.log())) {
            return read(version);
        }
        // A reload frees the old version first.
        drop(version);
        let version = self.catch_up(&mut self.progress.lock())?;
        read(&version)
    }

    pub(super) fn current(&self) -> Result<Arc<Version>> {
        self.with_current(|version| Ok(Arc::clone(version)))
    }

    /// Catches up in the background. In any case it releases the segments that the log has deleted.
    pub(super) fn follow(&self) {
        let mut progress = self.progress.lock();
        if progress.has_failed {
            self.drop_outdated(&mut progress);
        } else if let Err(error) = self.catch_up(&mut progress) {
            let partition = self.partition.topic_partition();
            tracing::warn!(%partition, %error, "a table cannot follow its log; its next read will try again");
        }
    }

    fn catch_up(&self, progress: &mut Progress) -> Result<Arc<Version>> {
        let caught_up = self.scan(progress);
        progress.has_failed = caught_up.is_err();
        caught_up
    }

    fn scan(&self, progress: &mut Progress) -> Result<Arc<Version>> {
        let log = self.partition.log();
        self.drop_outdated(progress);
        let old = self.version.load_full();
        let snapshot = match &old {
            Some(old) if old.snapshot.is_current(log) => return Ok(Arc::clone(old)),
            Some(old) => old.snapshot.catch_up(log)?,
            None => TableSnapshot::load(log, &self.settings)?,
        };
        let keys = || snapshot.len().unwrap_or(0);
        self.budget.resize(&mut progress.memory_bytes, snapshot.memory_bytes(), &self.partition, keys)?;
        // Checked after the scan, which loads again by itself if the log has changed just before it.
        if old.is_none_or(|old| old.snapshot.is_outdated(log)) {
            progress.loads += 1;
        }
        progress.scanned_bytes += snapshot.scanned_bytes();
        let version = Arc::new(Version { number: self.number(), snapshot, loads: progress.loads });
        self.version.store(Some(Arc::clone(&version)));
        Ok(version)
    }

    /// Drops a version that compaction, retention or a truncation has overtaken, so that a reload needs no second index.
    fn drop_outdated(&self, progress: &mut Progress) {
        if self.version.load().as_ref().is_some_and(|old| old.snapshot.is_outdated(self.partition.log())) {
            self.version.store(None);
            self.budget.release(&mut progress.memory_bytes);
            // The reload counts what it reads beyond any checkpoint that is still valid.
            progress.checkpointed_bytes = progress.scanned_bytes;
        }
    }

    /// Catches up, and writes a checkpoint if that spares the next load enough. The caller keeps the directory in place.
    pub(super) fn checkpoint(&self, occasion: Occasion) -> Result<()> {
        let Some(file) = &self.settings.checkpoint else { return Ok(()) };
        let context = &self.partition.0.context;
        let log = self.partition.log();
        let mut progress = self.progress.lock();
        // A full load here would cost as much as the one that it is to spare.
        let is_loaded = self.version.load().as_ref().is_some_and(|old| !old.snapshot.is_outdated(log));
        if !is_loaded || progress.has_failed {
            return Ok(());
        }
        let version = self.catch_up(&mut progress)?;
        let scanned_bytes = progress.scanned_bytes;
        let mut spared_bytes = scanned_bytes - progress.checkpointed_bytes;
        if occasion == Occasion::Periodic {
            spared_bytes = spared_bytes.min(scanned_bytes - progress.attempted_bytes);
        }

        let bytes_min = context.settings.standby.checkpoint_bytes_min;
        let bytes_min = match occasion {
            // A checkpoint is about as large as the index, so these write at most half as much as the log.
            Occasion::Periodic => bytes_min.max(2 * version.snapshot.memory_bytes()),
            Occasion::Last => bytes_min,
            Occasion::Requested => 0,
        };
        if spared_bytes < bytes_min.max(1) {
            return Ok(());
        }
        progress.attempted_bytes = scanned_bytes;
        drop(progress);

        if !context.options.durability.is_synced() {
            // Otherwise a power loss could keep the checkpoint, and take the records that it points to.
            self.partition.watch(log.sync())?;
        }
        if let Err(error) = version.snapshot.write_checkpoint(file) {
            // On a full disk, the partial file would take the space that writers still had.
            let _ = file.storage.remove_file(&file.path.with_extension("tmp"));
            return Err(error.into());
        }
        let mut progress = self.progress.lock();
        progress.checkpointed_bytes = progress.checkpointed_bytes.max(scanned_bytes);
        Ok(())
    }
}
