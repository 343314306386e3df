//! Rebuilds the producer state of a log's writer, and repairs its snapshots (Kafka's
//! ProducerStateManager.truncateAndReload and UnifiedLog.rebuildProducerState).

use std::path::Path;
use std::sync::Arc;

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::cleaned_transactions::drop_compacted_transactions;
use crate::log::producer_replay::{Extent, ProducerReport, load, replay};
use crate::log::producer_state::ProducerStateManager;
use crate::log::producer_state::reload::{gets_snapshot_on_rebuild, stray_snapshots};
use crate::log::segment::segment::Segment;
use crate::log::state_files::{read_snapshot, remove_snapshot, write_producers};
use crate::log::writer::Writer;
use crate::sys::io::Storage;

/// Rebuilds the producer state for a log that has these `snapshots`. Those that are beyond the log, or cannot be used, are removed.
pub(crate) fn rebuild_producers(
    storage: &dyn Storage,
    writer: &mut Writer,
    snapshots: &[Offset],
    segments: &[Arc<Segment>],
    extent: Extent,
    now_ms: i64,
) -> Result<ProducerReport, Error> {
    let Writer { directory, producers, newest_snapshot, savepoints, .. } = writer;
    let reload = producers.plan_reload(snapshots, extent.log_start, extent.end);
    for offset in &reload.outside {
        remove_snapshot(storage, directory, *offset)?;
    }

    // Start from a snapshot or from a savepoint (a copy of the state in memory), whichever is newer.
    let is_in_extent = |offset: Offset| (extent.log_start.next()..=extent.end).contains(&offset);
    let savepoint = savepoints.newest().filter(|state| is_in_extent(state.map_end_offset()));
    // If the savepoint has many producers, the snapshots up to its offset are too costly to read in vain. If it has
    // few, a snapshot is read anyway, so that a damaged one is noticed and replaced.
    let skipped_up_to = savepoint.filter(|state| state.is_large()).map(ProducerStateManager::map_end_offset);
    let is_skipped = |offset: Offset| skipped_up_to.is_some_and(|up_to| offset <= up_to);
    let candidates = reload.candidates.iter().copied();
    let candidates = candidates.filter(|offset| *offset <= extent.snapshot_max && !is_skipped(*offset));
    let mut report = load(storage, directory, producers, candidates, now_ms)?;
    if let Some(savepoint) = savepoint.filter(|state| state.map_end_offset() > producers.map_end_offset()) {
        producers.restore(savepoint);
    }
    // That state may list open transactions whose records and marker the cleaner has removed since.
    drop_compacted_transactions(producers, segments)?;

    for (offset, _) in &report.unusable {
        remove_snapshot(storage, directory, *offset)?;
    }
    let is_usable = |offset: &&Offset| report.unusable.iter().all(|(unusable, _)| unusable != *offset);
    // The state at the start of the log is empty, so the log start counts as a snapshot.
    *newest_snapshot = reload.candidates.iter().find(is_usable).copied().or(Some(extent.log_start));

    let bases: Vec<Offset> = segments.iter().map(|segment| segment.base_offset()).collect();
    // The comparison is reversed because the candidates are in descending order.
    let has_snapshot_at =
        |base: Offset| reload.candidates.binary_search_by(|offset| base.cmp(offset)).is_ok();
    report.replayed_batches = replay(producers, segments, extent, |producers, base_offset, has_gaps| {
        // Replay cannot see what compaction has removed, such as a marker's coordinator epoch. A snapshot that was
        // skipped for being above `snapshot_max` still has it, so merge that snapshot when the replay reaches it.
        if has_gaps
            && has_snapshot_at(base_offset)
            && base_offset > extent.snapshot_max
            && let Ok(snapshot) = read_snapshot(storage, directory, base_offset)?
        {
            producers.read_all_idle()?;
            producers.merge_snapshot(&snapshot, now_ms);
        }
        if gets_snapshot_on_rebuild(&bases, base_offset) && producers.is_snapshot_due(*newest_snapshot) {
            write_producers(storage, directory, producers)?;
            *newest_snapshot = Some(base_offset);
        }
        Ok(())
    })?;
    Ok(report)
}

/// Removes those of the `snapshots` that are neither at the base of a segment nor the newest one (`removeStraySnapshots`).
pub(crate) fn remove_stray_snapshots(
    storage: &dyn Storage,
    directory: &Path,
    snapshots: &[Offset],
    segments: &[Arc<Segment>],
) -> Result<(), Error> {
    let bases: Vec<Offset> = segments.iter().map(|segment| segment.base_offset()).collect();
    for offset in stray_snapshots(snapshots, &bases) {
        remove_snapshot(storage, directory, offset)?;
    }
    Ok(())
}
