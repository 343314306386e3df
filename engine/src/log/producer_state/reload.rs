//! Plans the rebuild of producer state from a snapshot and the batches after it
//! (ProducerStateManager.truncateAndReload, UnifiedLog.rebuildProducerState). The caller does all file I/O
//! and iterates over the batches.
//!
//! | event | offset of the snapshot that the log takes |
//! |---|---|
//! | a segment rolls | the base offset of the new segment |
//! | the log closes, or a rebuild ends | the log end offset |
//! | a segment was recovered | the offset after the segment |
//! | a rebuild reads a segment that [`gets_snapshot_on_rebuild`] | the base offset of the segment |
//!
//! A snapshot is written only if it is [due](ProducerStateManager::is_snapshot_due).

use std::collections::BTreeSet;

use super::ProducerStateManager;
use crate::format::types::Offset;
use crate::sys::cold::{ColdCollect, ColdSort};

/// A plan for rebuilding producer state up to an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reload {
    /// Snapshots outside the log's offset range, which the caller deletes.
    pub outside: Vec<Offset>,
    /// Snapshots to try, newest first. The caller loads the first readable one and deletes unreadable ones.
    pub candidates: Vec<Offset>,
}

/// The range of batches from which the producer state must be rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayRange {
    /// The offset to start reading at.
    pub from: Offset,
    /// The end offset, exclusive.
    pub end: Offset,
    is_from_snapshot: bool,
}

impl ReplayRange {
    /// The batches to replay, once a candidate of the [`Reload`] is loaded or all have failed. Afterwards, pass the
    /// range's end to [`set_map_end_offset`](ProducerStateManager::set_map_end_offset).
    pub fn new(state: &ProducerStateManager, log_start: Offset, end: Offset) -> Self {
        let from = state.map_end_offset();
        Self { from, end, is_from_snapshot: from > log_start }
    }

    /// Whether there is nothing to replay.
    pub fn is_empty(&self) -> bool {
        self.from >= self.end
    }

    /// Whether to replay the batch with these offsets.
    ///
    /// A batch may straddle `from`. If `from` is a snapshot's offset, the snapshot covers that batch, so it is skipped.
    /// If `from` is the log start offset, nothing covers the batch, so it is replayed.
    pub fn contains(&self, base_offset: Offset, last_offset: Offset) -> bool {
        let deciding_offset = if self.is_from_snapshot { base_offset } else { last_offset };
        base_offset < self.end && deciding_offset >= self.from
    }
}

impl ProducerStateManager {
    /// Clears the state and plans its rebuild for the log `log_start..end`, given the offsets of the existing
    /// snapshots.
    ///
    /// Unlike Kafka, this rebuilds even if the state is already at `end`, and replays batches even if no
    /// producers are known: producers that have since expired may have open transactions below `end`.
    #[doc(hidden)]
    pub fn plan_reload(&mut self, snapshots: &[Offset], log_start: Offset, end: Offset) -> Reload {
        self.truncate_fully_and_start_at(log_start);
        let is_outside = |offset: &Offset| *offset > end || *offset <= log_start;
        let (outside, mut candidates): (Vec<_>, Vec<_>) = snapshots.iter().copied().partition(is_outside);
        candidates.cold_sort_by(|one, other| other.cmp(one));
        Reload { outside, candidates }
    }

    /// Whether [`map_end_offset`](Self::map_end_offset) is past the newest snapshot. Never true at offset 0.
    pub fn is_snapshot_due(&self, newest: Option<Offset>) -> bool {
        self.map_end_offset() > newest.unwrap_or(Offset(0))
    }
}

/// Returns the snapshots to delete when a log is opened (`removeStraySnapshots`). Keeps those at a segment's
/// base offset, and the newest one past the last base offset, which was written on close.
pub fn stray_snapshots(snapshots: &[Offset], segment_bases: &[Offset]) -> Vec<Offset> {
    let bases: BTreeSet<_> = segment_bases.iter().cold_collect();
    let is_off_base = |offset: &&Offset| !bases.contains(offset);
    let last_base = bases.last().copied();
    let newest_off_base = snapshots.iter().filter(is_off_base).max();
    let written_on_close = newest_off_base.filter(|&newest| last_base.is_none_or(|base| newest >= base));
    snapshots.iter().filter(is_off_base).filter(|&offset| Some(offset) != written_on_close).copied().collect()
}

/// Whether a rebuild takes a snapshot at `base`: true for the last two of the ascending `segment_bases`. This
/// limits the replay needed after a truncation.
pub fn gets_snapshot_on_rebuild(segment_bases: &[Offset], base: Offset) -> bool {
    segment_bases.iter().rev().take(2).any(|&last| last == base)
}
