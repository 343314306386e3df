//! The methods with which a store keeps a table's snapshot current, while it runs the slow work as background jobs.
//!
//! Unlike [`TableSnapshot::catch_up`], *following* only scans the new batches into a new layer. It neither merges
//! layers nor loads the log again. After compaction it keeps reading the replaced segments, which give the same values.
//! After the log start offset has risen, it hides the entries below that offset.
//!
//! Following also completes the [divided transactions](super::interleaved), so that snapshots have whole ones.

use std::sync::Arc;

use super::batches::{NO_CACHE, RecordCursor};
use super::checkpoint::CheckpointStart;
use super::interleaved::{add_hidden_commits, complete_transactions};
use super::layer::Slots;
use super::load::start_load;
use super::merge::{Merge, Merged, due_layers};
use super::record::TableRecord;
use super::records::TableRecords;
use super::settings::TableSettings;
use super::snapshot::TableSnapshot;
use super::state::SnapshotState;
use super::tail::scan_tail;
use crate::format::batch::{BatchFrame, HEADER_LEN, all_spans};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogView};
use crate::sys::machine::mapping::Pattern;

/// A new index of a log, which is yet to [replace](TableSnapshot::with_index) the one that readers use.
#[derive(Debug)]
pub(crate) struct Rebuilt(SnapshotState);

impl Rebuilt {
    /// Scans the whole log, with at most `memory_budget` bytes of index.
    pub(crate) fn load(
        log: &Log,
        settings: &TableSettings,
        memory_budget: Option<u64>,
    ) -> Result<Self, Error> {
        let settings = TableSettings { checkpoint: None, ..settings.clone() };
        let mut state = start_load(log, &settings, CheckpointStart::MustMatch)?;
        scan_tail(&mut state, memory_budget)?;
        // Also scan what was appended during that scan. Otherwise readers would wait for it while the index is
        // replaced.
        let view = log.view();
        if state.can_follow(&view) {
            let loaded_bytes = state.scanned_bytes;
            state = state.extended(view)?;
            scan_tail(&mut state, memory_budget)?;
            state.scanned_bytes += loaded_bytes;
        }
        Ok(Self(state))
    }
}

impl TableSnapshot {
    /// Like [`load`](Self::load), for a snapshot that will [follow](Self::follow) the log.
    pub(crate) fn start_following(log: &Log, settings: &TableSettings) -> Result<Self, Error> {
        let mut state = start_load(log, settings, CheckpointStart::MayBeEarlier)?;
        scan_tail(&mut state, settings.memory_budget)?;
        let earlier_state = None;
        complete_transactions(&mut state, earlier_state)?;
        Ok(Self(Arc::new(state)))
    }

    /// Scans the new batches. `None` if the log must be loaded again: it was truncated, or has lost batches that this
    /// snapshot has not read.
    pub(crate) fn follow(&self, log: &Log) -> Result<Option<Self>, Error> {
        self.follow_to(log.view())
    }

    /// Like [`follow`](Self::follow), up to a view of the log.
    pub(crate) fn follow_to(&self, view: LogView) -> Result<Option<Self>, Error> {
        Ok(self.extend(&self.0, view)?.map(|state| Self(Arc::new(state))))
    }

    /// A snapshot that also has the transactions that were committed above the last stable offset. An earlier open
    /// transaction hides those from consumers. The result must not be used to follow the log.
    pub(crate) fn with_hidden_commits(&self) -> Result<Self, Error> {
        let mut state = self.0.stable();
        add_hidden_commits(&mut state)?;
        Ok(Self(Arc::new(state)))
    }

    /// Whether the snapshot has records at or above its offset, from transactions that it has completed.
    pub(crate) fn has_records_from_its_offset(&self) -> bool {
        self.0.stable_segments.is_some()
    }

    /// Like [`latest`](Self::latest), but returns `None` if the key's latest record is below the offset `from`. The
    /// record's batch is not read if its location alone shows that the record is too old.
    pub(crate) fn latest_from(&self, key: &[u8], from: Offset) -> Result<Option<TableRecord>, Error> {
        let Some(location) = self.0.find(key, &mut RecordCursor::new(Pattern::Lookup))? else {
            return Ok(None);
        };
        let is_possibly_new_enough = self.0.segments.bound_at(from)?.admits(location);
        if !is_possibly_new_enough {
            return Ok(None);
        }
        Ok(self.latest_alone(key)?.filter(|record| record.offset() >= from))
    }

    /// The same records with a new index. Returns `None` if that index cannot follow the log up to this snapshot.
    pub(crate) fn with_index(&self, Rebuilt(index): &Rebuilt) -> Result<Option<Self>, Error> {
        let Some(mut state) = self.extend(index, self.0.view.clone())? else { return Ok(None) };
        assert_eq!(state.offset(), self.offset(), "a new index changes no offset");
        state.scanned_bytes += index.scanned_bytes;
        Ok(Some(Self(Arc::new(state))))
    }

    /// Extends `index` to a view, and completes its divided transactions. Returns `None` if it cannot follow that view.
    /// `self` supplies only the transactions that were divided at its offset, from which the search for them continues.
    fn extend(&self, index: &SnapshotState, view: LogView) -> Result<Option<SnapshotState>, Error> {
        if !index.can_follow(&view) {
            return Ok(None);
        }
        let mut state = index.extended(view)?;
        scan_tail(&mut state, index.lineage.settings.memory_budget)?;
        complete_transactions(&mut state, Some(&self.0))?;
        Ok(Some(state))
    }

    /// Whether the snapshot reads segments that the log has replaced or no longer needs. A checkpoint that is written
    /// from such a snapshot would not match the log, and a load would reject it.
    pub(crate) fn has_old_segments(&self) -> bool {
        let view = &self.0.view;
        let parts = self.0.segments.parts();
        let in_log = &view.segments()[view.segment_number(self.log_start_offset())..];
        let in_log = in_log.iter().take(parts.len()).map(Arc::as_ptr);
        let in_snapshot = parts.iter().map(|part| Arc::as_ptr(&part.segment));
        !in_snapshot.eq(in_log)
    }

    /// Whether it has old segments, or damage was found in its checkpoint after the load.
    pub(crate) fn needs_new_index(&self) -> bool {
        self.has_old_segments() || self.0.segments.checks.is_rejected()
    }

    /// Whether the load had to compare its checkpoint with the whole log, because the segment files were copies. After
    /// a new checkpoint is written, the next load need not compare them.
    pub(crate) fn checkpoint_needs_rewrite(&self) -> bool {
        self.0.lineage.checkpoint_needs_rewrite
    }

    /// The number of offsets that its index covers below the log start offset.
    pub(crate) fn deleted_offsets(&self) -> u64 {
        self.log_start_offset().0.abs_diff(self.0.lineage.log_start_offset.0)
    }

    pub(crate) fn layer_count(&self) -> usize {
        self.0.scanned.layers.len()
    }

    /// The entries of all layers, which is at least the number of keys.
    pub(crate) fn entries(&self) -> usize {
        self.0.entries()
    }

    /// Reserves the layers that are due for a merge, up to `entries_max` entries, so that no other merge takes them.
    /// Only one thread at a time may claim layers.
    pub(crate) fn claim_due_layers(&self, entries_max: usize) -> Option<Merge> {
        Merge::claim(&self.0, due_layers(self.0.stable_layers(), entries_max))
    }

    /// Like [`claim_due_layers`](Self::claim_due_layers), for all layers.
    pub(crate) fn claim_all_layers(&self) -> Option<Merge> {
        Merge::claim(&self.0, 0..self.0.stable_layers().len())
    }

    /// The same records with fewer layers. Returns `None` if this snapshot does not have the layers that were merged.
    pub(crate) fn with_merged(&self, merged: &Merged) -> Option<Self> {
        merged.applied_to(&self.0).map(|state| Self(Arc::new(state)))
    }

    /// Whether `accepts` holds for every key with a record at or above an offset, including deleted keys.
    pub(crate) fn all_keys_from(
        &self,
        from: Offset,
        mut accepts: impl FnMut(&[u8]) -> bool,
    ) -> Result<bool, Error> {
        let mut cursor = RecordCursor::default();
        for location in self.0.locations_from(from)? {
            if !accepts(cursor.key(&self.0.segments, NO_CACHE, location)?) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Tests each key between the snapshot's end and the high watermark with `accepts`, at a fraction of the cost of
    /// scanning those records.
    ///
    /// If all keys are accepted, returns the byte position after them, which a later call can pass as `from`. Returns
    /// `None` if a key is refused, or if only a scan could tell.
    pub(crate) fn check_new_keys(
        &self,
        log: &Log,
        from: Option<u64>,
        accepts: impl Fn(&[u8]) -> bool,
    ) -> Option<u64> {
        let end = log.high_watermark();
        // Read the offset first and check the segments second. If the segments are still those of the snapshot, no roll
        // or truncation came before the read, so the offset is in the snapshot's active segment.
        if !log.has_segments_of(&self.0.view) || end < self.offset() {
            return None;
        }

        let bytes = self.0.active_segment_below(end)?;
        let start = from.unwrap_or(self.0.scanned.end.position);
        let mut rest = bytes.get(start as usize..)?;
        while !rest.is_empty() {
            let frame = BatchFrame::new(rest).ok()?;
            // Only a scan decompresses or converts a batch.
            if frame.needs_decompression() {
                return None;
            }
            let records = &frame.bytes()[HEADER_LEN..];
            let mut are_accepted = true;
            let is_valid = frame.is_control()
                || all_spans(&frame, records, |span| {
                    if span.has_key && !accepts(&records[span.key_at..][..span.key_len]) {
                        are_accepted = false;
                    }
                });
            if !is_valid || !are_accepted {
                return None;
            }
            rest = &rest[frame.size()..];
        }
        Some(bytes.len() as u64)
    }

    /// The tombstone of each deleted key, in offset order. It may include superseded ones.
    pub(crate) fn tombstones(&self) -> Result<TableRecords, Error> {
        TableRecords::tombstones(&self.0)
    }

    /// Lets iteration work even after the segment files are deleted, by mapping all of them now. It also checks the
    /// whole index of a checkpoint now, because rebuilding a damaged one later would have to open the segments.
    pub(crate) fn detach_for_iteration(&self) -> Result<(), Error> {
        for layer in &self.0.scanned.layers {
            if let Slots::Stored(slots) = &layer.slots {
                slots.check_all()?;
            }
        }
        self.0.segments.parts().iter().try_for_each(|part| part.bytes(Pattern::Scan).map(drop))
    }

    /// Like [`detach_for_iteration`](Self::detach_for_iteration), for lookups too.
    pub(crate) fn map_segments(&self) -> Result<(), Error> {
        self.detach_for_iteration()?;
        self.0.segments.parts().iter().try_for_each(|part| part.bytes(Pattern::Lookup).map(drop))
    }
}
