//! Creates the state from which a table's load starts: the contents of a checkpoint, or else an empty state at the log
//! start offset.
//!
//! The caller then scans the rest of the log.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::batches::BatchCache;
use super::checkpoint::{self, CheckpointIndex, CheckpointStart, LoadedCheckpoint};
use super::checks::{Checks, Coverage};
use super::counts::TableCounts;
use super::layer::{Slots, TableLayer};
use super::location::LowerBound;
use super::segments::Segments;
use super::settings::TableSettings;
use super::state::{Lineage, RecentCache, ScanEnd, ScannedLayers, SnapshotState, visible_end};
use super::stored_slots::StoredSlots;
use super::tail::{ALL_PRODUCERS, scan_layer};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::SegmentFileKind;
use crate::log::{Log, LogView};
use crate::replay::scan::checkpoint::CheckpointStatus;
use crate::runtime::checkpoint::Mismatch;
use crate::sys::hash::{IdHasher, Seed};
use crate::sys::machine::cpu::CpuKind;

/// Returns the state that the checkpoint provides, or an empty one.
pub(super) fn start_load(
    log: &Log,
    settings: &TableSettings,
    checkpoint_start: CheckpointStart,
) -> Result<SnapshotState, Error> {
    let cpu = CpuKind::select(settings.cpu).map_err(|reason| Error::Config { reason })?;
    let view = log.view();
    let partition = log.topic_partition();
    let end_offset = visible_end(&view.offsets(), settings.isolation);
    let mut segments = Segments::new(partition, &view, end_offset)?;

    let read =
        |from| checkpoint::read(from, settings.isolation, &view, &segments, log.storage(), checkpoint_start);
    let resumed = match settings.checkpoint.as_ref().map(read) {
        Some(Ok(resumed)) => resumed,
        Some(Err(reason)) => {
            if !matches!(reason, Mismatch::Absent) {
                tracing::info!(%partition, %reason, "cannot use the table's checkpoint; reading the log");
            }
            empty_checkpoint(&view, &segments, Some(reason.to_string()))?
        }
        None => empty_checkpoint(&view, &segments, None)?,
    };
    let LoadedCheckpoint { counts, end, .. } = resumed;
    let mean_record_bytes = counts.record_bytes / counts.records.max(1);
    segments.checks = Arc::new(Checks::new(partition, resumed.coverage, mean_record_bytes));

    let lineage = Arc::new(Lineage {
        settings: settings.clone(),
        partition: partition.clone(),
        storage: log.storage(),
        log_start_offset: resumed.log_start_offset,
        hasher: Arc::new(IdHasher::with_seed(resumed.seed, cpu)),
        cache: Arc::new(BatchCache::new(settings.cache_bytes)),
        checkpoint: resumed.status,
        checkpoint_needs_rewrite: resumed.needs_rewrite,
        // The placement says whether all keys are where the default partitioner puts them. That holds only for the
        // partition number in the checkpoint, and the directory may since have been renamed to another number.
        checkpointed_placement: resumed
            .placement
            .filter(|(number, _)| *number == partition.partition)
            .map(|(_, placement)| placement),
    });

    let mut state = without_layers(lineage, view, segments, end);
    state.scanned.counts = counts;
    if let Some(index) = resumed.index {
        state.scanned.layers.push(Arc::new(stored_layer(&state, index)));
    }
    let log_start = state.view.offsets().log_start_offset;
    // If the checkpoint includes records that have since been deleted, hide their entries.
    if log_start != resumed.log_start_offset {
        state.start_bound = state.segments.exact_bound_at(log_start)?;
    }
    Ok(state)
}

fn without_layers(lineage: Arc<Lineage>, view: LogView, segments: Segments, end: ScanEnd) -> SnapshotState {
    SnapshotState {
        lineage,
        view,
        segments: Arc::new(segments),
        scanned: ScannedLayers { layers: Vec::new(), counts: TableCounts::default(), end },
        scanned_bytes: 0,
        start_bound: LowerBound::START,
        divided: BTreeSet::new(),
        stable_segments: None,
        recent: RecentCache::default(),
    }
}

/// The stand-in for a checkpoint if there is no usable one: it covers nothing, so the scan starts at the log start
/// offset. `rejected` is the reason why a configured checkpoint was not used.
fn empty_checkpoint(
    view: &LogView,
    segments: &Segments,
    rejected: Option<String>,
) -> Result<LoadedCheckpoint, Error> {
    let log_start_offset = view.offsets().log_start_offset;
    Ok(LoadedCheckpoint {
        seed: Seed::random(),
        log_start_offset,
        index: None,
        counts: TableCounts::default(),
        end: scan_start(segments, log_start_offset)?,
        coverage: Coverage::default(),
        status: CheckpointStatus { rejected, is_verified: true, ..CheckpointStatus::default() },
        needs_rewrite: false,
        placement: None,
    })
}

/// The point at which a scan of the whole log starts: before the batch that holds the log start offset.
fn scan_start(segments: &Segments, log_start: Offset) -> Result<ScanEnd, Error> {
    let first = &segments.parts()[0];
    let base_offset = first.segment.base_offset();
    let mut position = 0;
    if log_start > base_offset {
        position = first.segment.position_of_limit(log_start)?;
    }
    Ok(ScanEnd { part: 0, position: position.min(first.len), next_offset: base_offset })
}

/// Wraps a checkpoint's hash table as the first layer of a state's index. If the hash table turns out to be damaged, it
/// is rebuilt by scanning the log that the checkpoint covers.
fn stored_layer(state: &SnapshotState, index: CheckpointIndex) -> TableLayer {
    let CheckpointIndex { table, entries, tombstones } = index;
    let end_offset = state.lineage.checkpoint.end_offset;
    let lineage = Arc::clone(&state.lineage);
    // The rebuild must use this view of the log. A later view may no longer list some aborted transactions whose
    // records are still in these segments, and the rebuild would then take those records for committed.
    let view = state.view.clone();

    let rebuild = move || {
        let segments = Segments::new(&lineage.partition, &view, end_offset)?;
        let path = segments.parts()[0].segment.path(SegmentFileKind::Log);
        let start = scan_start(&segments, lineage.log_start_offset)?;
        let covered = without_layers(Arc::clone(&lineage), view.clone(), segments, start);
        let (built, _) = scan_layer(&covered, lineage.settings.memory_budget, ALL_PRODUCERS)?;
        match built.layer.slots {
            Slots::Built(table) if table.len() == entries && built.layer.tombstones == tombstones => {
                Ok(table)
            }
            _ => {
                let reason = "the log has other keys than the table's checkpoint; delete the checkpoint and load \
                              the table again";
                Err(Error::Changed { path, position: start.position, reason: reason.to_owned() })
            }
        }
    };

    let slots = StoredSlots::new(table, Arc::clone(&state.segments.checks), Box::new(rebuild));
    TableLayer::new(Slots::Stored(slots), entries, tombstones, end_offset)
}
