//! Periodic tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::Result;
use super::recovery::Leftovers;
use super::task::block_for;
use super::topic::catalog::{Catalog, Directory};
use super::topic::partition::Partition;
use crate::compaction::polling_pause;
use crate::error::Error;
use crate::log::LogOffsets;
use crate::segment::segment::Segment;
use crate::types::Offset;

/// Heavy work that can wait leaves the cores to the loads for this long after a start.
pub(crate) const STARTUP_DELAY: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
/// A recovery checkpoint delays commits by several syncs, so a running store waits for this multiple of the minimum.
const RECOVERY_STEP: u64 = 4;

/// Runs until the store stops, then fails everything that still waits.
pub(crate) fn run(catalog: &Catalog, mut leftovers: Leftovers) {
    let started = Instant::now();
    let context = &catalog.context;
    let settings = &catalog.context.settings;
    let mut watched = i64::MIN;
    let mut retained = i64::MIN;
    let mut checkpointed = context.now_ms();
    let mut saved = Vec::new();
    let mut epochs_written = context.now_ms();
    let mut unlinked = Vec::new();
    let mut next_unlink = started;
    let tick = TICK.min(Duration::from_millis(settings.retention_interval_ms.unsigned_abs()));
    while block_for(context.stopped.wait(), tick).is_none() {
        // Lets waiting requests check their deadlines.
        catalog.state_partitions().iter().for_each(Partition::notify);
        if started.elapsed() >= STARTUP_DELAY {
            leftovers.clear();
        }
        if context.options.is_read_only {
            continue;
        }
        let now_ms = context.now_ms();
        if Instant::now() >= next_unlink {
            let partitions = catalog.partitions();
            next_unlink = Instant::now() + polling_pause(tick, partitions.len());
            unlink_deleted(&partitions, now_ms, &mut unlinked);
        }
        // Dropping the last handle frees the file. That is slow, so it must not fall to a reader.
        for segment in unlinked.extract_if(.., |segment| Arc::strong_count(segment) == 1) {
            tracing::debug!(bytes = segment.written_size(), "freeing a deleted segment");
        }
        if is_due(&mut watched, settings.checkpoint_interval_ms.min(1000), now_ms) {
            catalog.partitions().iter().for_each(|partition| context.watch(partition.log()));
            context.report("writing recovery checkpoints", checkpoint_logs(catalog, false));
        }
        if is_due(&mut epochs_written, 1000, now_ms) {
            let written =
                catalog.partitions().iter().try_for_each(|partition| partition.log().write_deferred_epochs());
            context.report("writing leader epochs", written);
        }
        if is_due(&mut retained, settings.retention_interval_ms, now_ms) {
            context.report("retention", apply_retention(catalog, now_ms));
        }
        if is_due(&mut checkpointed, settings.checkpoint_interval_ms, now_ms) {
            context.report("checkpointing offsets", checkpoint_if_changed(catalog, &mut saved));
        }
    }
    if let Ok(coordinator) = context.coordinator() {
        coordinator.shut_down();
    }
    catalog.partitions().iter().for_each(Partition::notify);
}

/// A clock that was set back does not postpone the task.
fn is_due(last_ms: &mut i64, interval_ms: i64, now_ms: i64) -> bool {
    let is_due = !(0..interval_ms).contains(&now_ms.saturating_sub(*last_ms));
    if is_due {
        *last_ms = now_ms;
    }
    is_due
}

/// Removes the names of deleted segments. Readers hold their files open, and so need no delay.
fn unlink_deleted(partitions: &[Partition], now_ms: i64, unlinked: &mut Vec<Arc<Segment>>) {
    for log in partitions.iter().map(Partition::log) {
        let due_ms = if log.reclaim().skips_delete_delay { i64::MAX } else { now_ms };
        // The retention check reports a failure that lasts.
        let _ = log.unlink_deleted(due_ms, unlinked);
    }
}

fn apply_retention(catalog: &Catalog, now_ms: i64) -> Result<()> {
    let directory = catalog.directory()?;
    let mut result = Ok(());
    for log in directory.root.logs() {
        log.remove_expired_producers(now_ms);
        // The cleaner applies retention to compacted logs.
        let policy = log.config().cleanup_policy;
        if policy.delete && !policy.compact {
            result = result.and(log.delete_old_segments(now_ms).map(drop));
        }
        result = result.and(log.remove_deleted(now_ms).map(drop));
    }
    Ok(result.and(remove_deleted_topics(catalog, &directory, now_ms))?)
}

/// Removes the partitions whose `file.delete.delay.ms` has passed at `now_ms`.
pub(crate) fn remove_deleted_topics(
    catalog: &Catalog,
    directory: &Directory,
    now_ms: i64,
) -> Result<(), Error> {
    // A broker's `-delete` directories stay until the caller has taken over every topic or deletes one.
    if directory.has_deleted || directory.file.topics.len() == catalog.topics.read().len() {
        directory.root.remove_deleted(now_ms)?;
    }
    Ok(())
}

/// Bounds the bytes that crash recovery has to scan.
pub(crate) fn checkpoint_logs(catalog: &Catalog, is_closing: bool) -> Result<()> {
    let settings = &catalog.context.settings;
    let bytes_min =
        settings.standby.checkpoint_bytes_min.saturating_mul(if is_closing { 1 } else { RECOVERY_STEP });
    let mut result = Ok(());
    for partition in catalog.partitions() {
        if !settings.has_checkpoints() || !is_closing && catalog.context.check().is_err() {
            break;
        }
        if let Some(count) = catalog.context.options.active_producers_min {
            partition.log().set_active_producers_min(count);
        }
        match partition.log().checkpoint_recovery_if_due(bytes_min, is_closing) {
            // A closed log belongs to a topic that is being deleted.
            Ok(_) | Err(Error::Closed { .. }) => {}
            Err(error) => result = Err(error.into()),
        }
    }
    result
}

/// An idle store writes nothing.
fn checkpoint_if_changed(catalog: &Catalog, saved: &mut Vec<(LogOffsets, Offset)>) -> Result<()> {
    let current = Vec::from_iter(
        catalog.partitions().iter().map(|partition| (partition.offsets(), partition.log().recovery_point())),
    );
    if current != *saved {
        checkpoint(catalog)?;
        *saved = current;
    }
    Ok(())
}

pub(crate) fn checkpoint(catalog: &Catalog) -> Result<()> {
    Ok(catalog.directory()?.root.checkpoint()?)
}
