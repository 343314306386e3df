//! Makes a table's snapshot contain whole transactions, although the last stable offset can divide one.
//!
//! ```text
//! │ A1 │ c │ commit c │ B1 │ A2 │ commit A │ B2 …
//!                     ^ last stable offset
//! ```
//!
//! A1 and A2 are the records of transaction A, B1 and B2 those of B, and c is a transaction of one record. B is still
//! open, so it holds the last stable offset at B1, between the two records of A. A table that ended there would have
//! half of A. A table that ended before A1 would lack c, although its producer already knows that it is committed.
//!
//! But every transaction that begins below the last stable offset has its marker below the high watermark, so its
//! outcome is known. A snapshot therefore *completes* such *divided* transactions: their remaining records, here A2, go
//! into one more layer. The next catch-up drops that layer, and indexes those records again when the last stable offset
//! has passed them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::state::SnapshotState;
use super::tail::scan_layer;
use crate::format::batch::BatchFrame;
use crate::format::batch::cursor::Frame;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::log::LogView;

/// Adds the remaining records of the divided transactions. `earlier` is a completed state of the same log, at this or a
/// lower offset. Without one, the batch headers of the whole log may have to be read.
pub(super) fn complete_transactions(
    state: &mut SnapshotState,
    earlier: Option<&SnapshotState>,
) -> Result<(), Error> {
    debug_assert!(state.stable_segments.is_none(), "a state is completed once");
    state.divided = divided_producers(state, earlier)?;
    let last_offsets = last_offsets_of_divided(state)?;
    add_layer(state, last_offsets)
}

/// Adds the records at or above the state's offset of every committed transaction that has its marker below the high
/// watermark. Consumers cannot see those yet, because an earlier transaction is open.
pub(super) fn add_hidden_commits(state: &mut SnapshotState) -> Result<(), Error> {
    // Both maps give the last offset of a producer's records: in its open transaction, and in its ended ones.
    let mut open = BTreeMap::new();
    let mut last_offsets = BTreeMap::new();
    visit_transactional(&state.view, state.offset(), |frame| {
        if frame.is_control() {
            // A marker ends its producer's open transaction. If it is an abort, `add_layer` leaves the records out.
            if let Some((producer_id, last_offset)) = open.remove_entry(&frame.producer_id()) {
                last_offsets.insert(producer_id, last_offset);
            }
        } else {
            open.insert(frame.producer_id(), frame.last_offset());
        }
        ControlFlow::Continue(())
    })?;
    add_layer(state, last_offsets)
}

/// Adds a layer with the committed records of these producers, from the state's offset to the last offset of each.
fn add_layer(state: &mut SnapshotState, last_offsets: BTreeMap<ProducerId, Offset>) -> Result<(), Error> {
    let Some(end) = last_offsets.values().max().map(|last| last.next()) else { return Ok(()) };
    debug_assert!(end < state.view.offsets().high_watermark, "their markers are replicated");

    // Extend the state's segments to `end`, so that the scan covers the additional records. If it finds none, the
    // state gets its old segments back.
    let partition = &state.lineage.partition;
    let segments = Arc::new(state.segments.continued(partition, &state.view, end)?);
    let stable_segments = std::mem::replace(&mut state.segments, segments);
    let (built, _) = scan_layer(state, state.lineage.settings.memory_budget, Some(last_offsets))?;
    if built.layer.entries == 0 {
        state.segments = stable_segments;
    } else {
        tracing::debug!(%partition, "completed transactions in a table");
        state.scanned.layers.push(Arc::new(built.layer));
        state.stable_segments = Some(stable_segments);
    }
    Ok(())
}

/// The producers that have records below the state's offset, and their marker at or above it.
fn divided_producers(
    state: &SnapshotState,
    earlier: Option<&SnapshotState>,
) -> Result<BTreeSet<ProducerId>, Error> {
    // A divided transaction has its marker above the state's offset. Usually there is no marker there at all.
    let mut has_marker = false;
    visit_transactional(&state.view, state.offset(), |frame| {
        has_marker = frame.is_control();
        if has_marker { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    if !has_marker {
        return Ok(BTreeSet::new());
    }

    // Find the transactions that are open at the state's offset. Start from those that were open at the earlier
    // state's offset, and replay the batch headers in between.
    let from = earlier.map_or(state.view.offsets().log_start_offset, SnapshotState::offset);
    let mut open = earlier.map(|earlier| earlier.divided.clone()).unwrap_or_default();
    visit_transactional(&state.view, from, |frame| {
        if frame.last_offset() >= state.offset() {
            return ControlFlow::Break(());
        }
        if frame.is_control() {
            open.remove(&frame.producer_id());
        } else if frame.records_count() > 0 {
            // Ignore an empty batch. Compaction may keep it for longer than its marker, and its transaction would then
            // look open for ever.
            open.insert(frame.producer_id());
        }
        ControlFlow::Continue(())
    })?;
    Ok(open)
}

/// The last offset of each divided transaction that has records at or above the state's offset.
fn last_offsets_of_divided(state: &SnapshotState) -> Result<BTreeMap<ProducerId, Offset>, Error> {
    let mut open = state.divided.clone();
    let mut last_offsets = BTreeMap::new();
    if open.is_empty() {
        return Ok(last_offsets);
    }
    visit_transactional(&state.view, state.offset(), |frame| {
        if frame.is_control() {
            open.remove(&frame.producer_id());
        } else if open.contains(&frame.producer_id()) {
            last_offsets.insert(frame.producer_id(), frame.last_offset());
        }
        if open.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    // A producer that is still in `open` has no marker below the high watermark. That should not happen, but if it
    // does, the outcome of its transaction is unknown, and its records must stay invisible.
    last_offsets.retain(|producer_id, _| !open.contains(producer_id));
    Ok(last_offsets)
}

/// Visits the headers of the transactional batches and markers that end between an offset and the high watermark.
fn visit_transactional(
    view: &LogView,
    from: Offset,
    mut visit: impl FnMut(&BatchFrame<'_>) -> ControlFlow<()>,
) -> Result<(), Error> {
    let end = view.offsets().high_watermark;
    if from >= end {
        return Ok(());
    }
    let last = view.segment_number(end);
    for number in view.segment_number(from)..=last {
        let segment = &view.segments()[number];
        let start = segment.position_of_limit(from.max(segment.base_offset()))?;
        let len = if number == last { segment.position_of_limit(end)? } else { segment.size() };
        let bytes = segment.first_bytes(len)?;
        let mut walk = segment.walk_at(&bytes, start);
        while let Some(found) = walk.next()? {
            if let Frame::Batch(frame) = found.frame
                && frame.is_transactional()
                && visit(&frame).is_break()
            {
                return Ok(());
            }
        }
    }
    Ok(())
}
