//! Scans the part of a log that a table does not cover yet.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::builder::{Aborted, Built, LayerBuilder, ScannedRange};
use super::merge::merge_top_layers;
use super::state::{End, Lineage, State};
use crate::error::Error;
use crate::io::Cache;
use crate::log::{Addresses, LogListing, RecoveryState};
use crate::producer_state::Isolation;
use crate::replay::pieces::Threads;
use crate::replay::scan::{
    Budget, Cancel, Charge, Context, LogRange, ScanConfig, Start, Totals, io_mode, scan_partition_in_parallel,
};
use crate::replay::settings::CHUNK_BYTES_MIN;
use crate::types::Offset;

/// Extends a state's layers to the end of its segments.
pub(super) fn scan_tail(state: &mut State) -> Result<(), Error> {
    let lineage = Arc::clone(&state.lineage);
    let budget = Budget::new(lineage.settings.memory_budget);
    let earlier = Charge::new(&budget, &lineage.partition, Threads::One);
    earlier.add(state.memory_bytes(), state.scanned.layers.iter().map(|layer| layer.entries).sum())?;

    let parts = state.segments.parts();
    let from = state.scanned.end;
    let last = &parts[parts.len() - 1];
    let mut end = End { part: parts.len() - 1, position: last.len, ..from };
    state.scanned_bytes = last.address + last.len - parts[from.part].address - from.position;
    if state.scanned_bytes > 0 {
        let (Built { layer, counts }, next_offset) = scan(state, &budget)?;
        end.next_offset = next_offset;
        state.scanned.counts.add(&counts);
        if layer.entries > 0 {
            state.scanned.layers.push(Arc::new(layer));
            merge_top_layers(state, &budget)?;
        }
    }
    state.scanned.end = end;
    Ok(())
}

/// Returns the new layer, and the offset after its last batch.
fn scan(state: &State, budget: &Budget) -> Result<(Built, Offset), Error> {
    let Lineage { settings, partition, storage, hasher, .. } = &*state.lineage;
    let from = state.scanned.end;
    let (files, segments) = state.segments.files(from.part, Arc::clone(storage));
    let log = Arc::new(LogListing {
        topic_partition: partition.clone(),
        directory: segments[0].path.parent().map(Into::into).unwrap_or_default(),
        segments,
        log_start_checkpoint: Some(state.view.offsets().log_start_offset),
        // An open log was recovered, so it has no torn tail.
        recovery: RecoveryState { clean_shutdown: true, ..RecoveryState::default() },
    });
    let start = Start { position: from.position, last_batch_end: Some(from.next_offset), ..Start::default() };

    let aborted = match settings.isolation {
        Isolation::ReadCommitted => state.view.aborted_between(from.next_offset, state.offset())?,
        Isolation::ReadUncommitted => Vec::new(),
    };
    let input = ScannedRange {
        source: state.source(),
        address: state.segments.parts()[from.part].address,
        offsets: state.offset().0.abs_diff(from.next_offset.0),
        aborted: Arc::new(Aborted::new(aborted)),
    };

    let chunk_bytes = settings.chunk_bytes.max(CHUNK_BYTES_MIN);
    let chunks = usize::try_from(state.scanned_bytes / chunk_bytes as u64).unwrap_or(usize::MAX);
    let threads = settings.threads.get().min(chunks).max(1);
    let paths = log.segments.iter().map(|segment| segment.path.as_path());
    let context = Context {
        storage: &files,
        io: io_mode::choose(settings.io, Cache::Warm, false, &files, paths, threads)?,
        rules: ScanConfig { lenient: false, limits: state.segments.limits.clone(), cpu: hasher.cpu() },
        hasher,
        threads,
        segments: log.segments.len(),
        chunk_bytes,
        budget,
        cancel: &Cancel::new(),
        is_abandoned: &AtomicBool::new(false),
        totals: &Totals::default(),
    };
    let range = LogRange { snapshot: &log, addresses: &Addresses::of(&log)?, start: &start };
    let finished = scan_partition_in_parallel::<LayerBuilder>(range, &input, &context)?;
    Ok((finished.built, finished.last_batch_end.unwrap_or(from.next_offset)))
}
