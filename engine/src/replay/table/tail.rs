//! Scans the batches that a table's state does not cover yet into a new layer of its index.
//!
//! Both a load and a catch-up end here. This file sets up the shared scan for that range.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::builder::{Aborted, BuiltLayer, LayerBuilder, ScannedRange};
use super::state::{Lineage, ScanEnd, SnapshotState};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::log::{Addresses, LogListing, RecoveryState};
use crate::read_committed::Isolation;
use crate::replay::scan::{
    CHUNK_BYTES_MIN, Cancel, Charge, LoadContext, LogRange, MapBudget, ScanConfig, ScanStart, Totals,
    io_mode, scan_partition_in_parallel, threads_that_pay,
};
use crate::runtime::pieces::Threads;
use crate::sys::io::Cache;

/// The `only_producers` of a scan that indexes all batches.
pub(super) const ALL_PRODUCERS: Option<BTreeMap<ProducerId, Offset>> = None;

/// Extends a state's layers to the end of its segments. `memory_budget` is for all its layers.
pub(super) fn scan_tail(state: &mut SnapshotState, memory_budget: Option<u64>) -> Result<(), Error> {
    let part = state.segments.parts().len() - 1;
    let mut end = ScanEnd { part, position: state.segments.last().len, ..state.scanned.end };
    state.scanned_bytes = unscanned_bytes(state);
    if state.scanned_bytes > 0 {
        let (BuiltLayer { layer, counts }, next_offset) = scan_layer(state, memory_budget, ALL_PRODUCERS)?;
        end.next_offset = next_offset;
        state.scanned.counts.add(&counts);
        if layer.entries > 0 {
            state.scanned.layers.push(Arc::new(layer));
        }
    } else {
        // There is nothing to scan. Still check the budget, because the layer of a checkpoint alone can exceed it.
        remaining_budget(state, memory_budget)?;
    }
    debug_assert!(state.scanned.layers.is_sorted_by_key(|layer| layer.end_offset), "layers are in log order");
    state.scanned.end = end;
    Ok(())
}

/// A new memory budget of `limit` bytes, from which the state's existing layers are already deducted. Fails if they
/// alone exceed it.
pub(super) fn remaining_budget(state: &SnapshotState, limit: Option<u64>) -> Result<MapBudget, Error> {
    let budget = MapBudget::new(limit);
    let charge = Charge::new(&budget, &state.lineage.partition, Threads::One);
    charge.add(state.memory_bytes(), state.entries())?;
    // Detach the bytes, so that dropping the charge does not return them to the budget.
    charge.detach();
    drop(charge);
    Ok(budget)
}

fn unscanned_bytes(state: &SnapshotState) -> u64 {
    let from = state.scanned.end;
    let last = state.segments.last();
    last.address + last.len - state.segments.parts()[from.part].address - from.position
}

/// Returns a layer of the unscanned batches, and the offset after the last of them. With `only_producers`, the layer
/// has only the transactional batches of those producers, each up to the offset that is given for it.
pub(super) fn scan_layer(
    state: &SnapshotState,
    memory_budget: Option<u64>,
    only_producers: Option<BTreeMap<ProducerId, Offset>>,
) -> Result<(BuiltLayer, Offset), Error> {
    let Lineage { settings, partition, storage, hasher, .. } = &*state.lineage;
    let budget = &remaining_budget(state, memory_budget)?;
    let end_offset = state.segments.end_offset;
    let from = state.scanned.end;
    let (files, segments) = state.segments.files_from(from.part, Arc::clone(storage));
    let log = Arc::new(LogListing {
        topic_partition: partition.clone(),
        directory: segments[0].path.parent().map(Into::into).unwrap_or_default(),
        segments,
        log_start_checkpoint: Some(state.lineage.log_start_offset),
        // An open log was recovered, so it has no torn tail.
        recovery: RecoveryState { clean_shutdown: true, ..RecoveryState::default() },
    });
    let start =
        ScanStart { position: from.position, last_batch_end: Some(from.next_offset), ..ScanStart::default() };

    let aborted = match settings.isolation {
        Isolation::ReadCommitted => state.view.aborted_between(from.next_offset, end_offset)?,
        Isolation::ReadUncommitted => Vec::new(),
    };
    let input = ScannedRange {
        source: state.source(),
        address: state.segments.parts()[from.part].address,
        offsets: end_offset.0.abs_diff(from.next_offset.0),
        aborted: Arc::new(Aborted::new(aborted)),
        only_producers,
    };

    let chunk_bytes = settings.chunk_bytes.max(CHUNK_BYTES_MIN);
    let chunks = usize::try_from(unscanned_bytes(state) / chunk_bytes as u64).unwrap_or(usize::MAX);
    let threads = settings.threads.get().min(threads_that_pay(chunks)).max(1);
    let paths = log.segments.iter().map(|segment| segment.path.as_path());
    let is_locked_by_broker = false;
    let context = LoadContext {
        storage: &files,
        io: io_mode::choose(settings.io, Cache::Warm, is_locked_by_broker, &files, paths, threads)?,
        config: ScanConfig::strict(state.segments.limits.clone(), hasher.cpu()),
        hasher,
        threads,
        segments: log.segments.len(),
        bytes: log.bytes(),
        chunk_bytes,
        budget,
        cancel: &Cancel::new(),
        is_abandoned: &AtomicBool::new(false),
        totals: &Totals::default(),
    };
    let range = LogRange { listing: &log, addresses: &Addresses::of(&log)?, start: &start };
    let finished = scan_partition_in_parallel::<LayerBuilder>(range, &input, &context)?;
    Ok((finished.built, finished.last_batch_end.unwrap_or(from.next_offset)))
}
