//! Periodic tasks.

use std::time::Duration;

use super::catalog::Catalog;
use super::error::Result;
use super::partition::Partition;
use super::task::block_for;

const TICK: Duration = Duration::from_millis(100);

/// Runs until the store stops, then fails everything that still waits.
pub(super) fn run(catalog: &Catalog) {
    let (context, settings) = (&catalog.context, &catalog.context.settings);
    let [mut watched, mut retained, mut checkpointed] = [i64::MIN, i64::MIN, context.now_ms()];
    let tick = TICK.min(Duration::from_millis(settings.retention_interval_ms.unsigned_abs()));
    while block_for(context.stopped.wait(), tick).is_none() {
        // Lets waiting requests check their deadlines.
        catalog.state_partitions().iter().for_each(Partition::notify);
        let now_ms = context.now_ms();
        if is_due(&mut watched, 1000, now_ms) {
            catalog.partitions().iter().for_each(|partition| context.watch(partition.log()));
        }
        if is_due(&mut retained, settings.retention_interval_ms, now_ms) {
            context.report("retention", apply_retention(catalog, now_ms));
        }
        if is_due(&mut checkpointed, settings.checkpoint_interval_ms, now_ms) {
            context.report("checkpointing offsets", checkpoint(catalog));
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

fn apply_retention(catalog: &Catalog, now_ms: i64) -> Result<()> {
    let (directory, mut result) = (catalog.directory()?, Ok(()));
    for log in directory.root.logs() {
        log.remove_expired_producers(now_ms);
        // The cleaner applies retention to compacted logs.
        let policy = log.config().cleanup_policy;
        if policy.delete && !policy.compact {
            result = result.and(log.delete_old_segments(now_ms).map(drop));
        }
        result = result.and(log.remove_deleted(now_ms).map(drop));
    }
    // A broker's `-delete` directories stay until the caller has taken over every topic or deletes one.
    if directory.has_deleted || directory.file.topics.len() == catalog.topics.read().len() {
        result = result.and(directory.root.remove_deleted(now_ms).map(drop));
    }
    Ok(result?)
}

pub(super) fn checkpoint(catalog: &Catalog) -> Result<()> {
    Ok(catalog.directory()?.root.checkpoint()?)
}
