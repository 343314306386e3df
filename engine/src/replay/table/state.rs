//! What a table's snapshot consists of: a view of the log, and its layers.
//!
//! A state is cheap to clone, because it shares its layers. Catching up clones it and adds a layer, and a lookup
//! searches the layers from the newest down.
//!
//! A state's *offset* is the end of what it shows, usually the last stable offset. A state has one more layer if it
//! completes the transactions that this offset [divides](super::interleaved).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::batches::{BatchCache, RecordCursor};
use super::counts::TableCounts;
use super::filler::KeySource;
use super::layer::TableLayer;
use super::location::{KeyLocation, LowerBound};
use super::placement::Placement;
use super::segments::Segments;
use super::settings::TableSettings;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::{LogChange, LogOffsets, LogView};
use crate::read_committed::Isolation;
use crate::replay::scan::checkpoint::CheckpointStatus;
use crate::sys::hash::IdHasher;
use crate::sys::io::{Region, Storage};
use crate::sys::machine::sync::ArcSwapOption;

/// The data that one load's snapshot shares with all snapshots that catch up from it. The log of each later snapshot
/// starts with the same bytes.
#[derive(Debug)]
pub(super) struct Lineage {
    pub(super) settings: TableSettings,
    pub(super) partition: TopicPartition,
    /// The log's storage.
    pub(super) storage: Arc<dyn Storage>,
    /// The log start offset at the load. No entry is below it, but the log may start later by now.
    pub(super) log_start_offset: Offset,
    pub(super) hasher: Arc<IdHasher>,
    pub(super) cache: Arc<BatchCache>,
    /// Whether the load has used a checkpoint, and if not, why.
    pub(super) checkpoint: CheckpointStatus,
    /// Whether that checkpoint had only keys that the default partitioner sends to this partition, if it knew.
    pub(super) checkpointed_placement: Option<Placement>,
    /// Whether a new checkpoint of the same records would let a load and its lookups read less.
    pub(super) checkpoint_needs_rewrite: bool,
}

/// The point up to which a log has been scanned.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanEnd {
    /// The index of the segment among those that the table covers.
    pub(super) part: usize,
    /// The byte position of a batch boundary in that segment.
    pub(super) position: u64,
    /// The batches before this point are below this offset, and the later ones are at or above it.
    pub(super) next_offset: Offset,
}

/// The result of scanning a log up to some point.
#[derive(Clone, Debug)]
pub(super) struct ScannedLayers {
    /// The layers in log order. Each has at least one entry.
    pub(super) layers: Vec<Arc<TableLayer>>,
    pub(super) counts: TableCounts,
    pub(super) end: ScanEnd,
}

/// The [recent](super::recent) records after the layers of a state.
#[derive(Debug)]
pub(crate) struct RecentRecords {
    /// The offset after their last batch.
    pub(crate) end: Offset,
    /// The active segment up to that offset.
    pub(super) bytes: Region,
    /// In log order.
    pub(super) records: Vec<RecentRecord>,
}

/// A record with a key. Its positions are in [`RecentRecords::bytes`].
#[derive(Clone, Debug)]
pub(super) struct RecentRecord {
    pub(super) hash: u64,
    pub(super) offset: Offset,
    pub(super) batch: u32,
    pub(super) key: Range<u32>,
    pub(super) value: Option<Range<u32>>,
}

/// The last list of recent records that a reader has made. A clone is empty, because a cloned state may get more
/// layers, and the list must start where the layers end.
#[derive(Debug, Default)]
pub(super) struct RecentCache(pub(super) ArcSwapOption<RecentRecords>);

impl Clone for RecentCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// The contents of one snapshot.
#[derive(Clone, Debug)]
pub(super) struct SnapshotState {
    pub(super) lineage: Arc<Lineage>,
    /// The view of the log. It also pins the segments after the state's offset, whose markers decide which records
    /// count.
    pub(super) view: LogView,
    pub(super) segments: Arc<Segments>,
    pub(super) scanned: ScannedLayers,
    /// The bytes of log that were read to make this state.
    pub(super) scanned_bytes: u64,
    /// The entries before this point are below the log start offset, and do not count.
    pub(super) start_bound: LowerBound,
    /// The producers whose transactions the state's offset [divides](super::interleaved): they have records below it
    /// and their marker at or above it. Empty if this was not determined.
    pub(super) divided: BTreeSet<ProducerId>,
    /// Set only if the state has the extra layer that completes divided transactions. `segments` then continues past
    /// the state's offset, and this field keeps the segments up to that offset.
    pub(super) stable_segments: Option<Arc<Segments>>,
    pub(super) recent: RecentCache,
}

/// The offset up to which an isolation level shows a log.
pub(super) fn visible_end(offsets: &LogOffsets, isolation: Isolation) -> Offset {
    let end = match isolation {
        Isolation::ReadCommitted => offsets.last_stable_offset,
        Isolation::ReadUncommitted => offsets.high_watermark,
    };
    end.max(offsets.log_start_offset)
}

impl SnapshotState {
    pub(super) fn offset(&self) -> Offset {
        visible_end(&self.view.offsets(), self.lineage.settings.isolation)
    }

    /// The layers up to the state's offset, without the one that completes divided transactions.
    pub(super) fn stable_layers(&self) -> &[Arc<TableLayer>] {
        let layers = &self.scanned.layers;
        let has_completing_layer = self.stable_segments.is_some();
        if has_completing_layer { &layers[..layers.len() - 1] } else { layers }
    }

    /// A copy without any record at or above its offset.
    pub(super) fn stable(&self) -> Self {
        let mut state = self.clone();
        if let Some(segments) = state.stable_segments.take() {
            state.segments = segments;
            state.scanned.layers.pop();
        }
        state
    }

    /// Whether this state can be extended to a later view of the log. The segment in which the scan has ended, and all
    /// later ones, must not have been replaced. The view's log start offset must be before the end of the scan.
    pub(super) fn can_follow(&self, view: &LogView) -> bool {
        let change = view.version().change_since(&self.view.version(), self.offset());
        let end_segment_base = self.view.segments()[self.view.segment_number(self.offset())].base_offset();
        if !change.keeps_segments_from(end_segment_base) {
            return false;
        }

        // If the log start offset has moved, it must still be in the range that this state covers.
        if let LogChange::Rewritten { log_start: Some(log_start), .. } = change
            && !(self.view.offsets().log_start_offset..self.offset()).contains(&log_start)
        {
            return false;
        }

        let offsets = view.offsets();
        // The log must not start in a later segment than the one in which the scan has ended. That happens if every
        // record was deleted, and the log then rolled a new segment.
        view.segment_number(offsets.log_start_offset) <= view.segment_number(end_segment_base)
            && visible_end(&offsets, self.lineage.settings.isolation) >= self.offset()
    }

    /// A copy with the segments of a view that it [can follow](Self::can_follow). Their new batches are yet to be
    /// scanned.
    pub(super) fn extended(&self, view: LogView) -> Result<Self, Error> {
        debug_assert!(self.can_follow(&view));
        let mut state = self.stable();
        let end = visible_end(&view.offsets(), self.lineage.settings.isolation);
        state.segments = Arc::new(state.segments.continued(&self.lineage.partition, &view, end)?);
        let log_start = view.offsets().log_start_offset;
        if log_start != self.view.offsets().log_start_offset {
            state.start_bound = state.segments.exact_bound_at(log_start)?;
        }
        state.view = view;
        Ok(state)
    }

    /// The batches of the view's active segment that end below an offset. `None` if the layers end in an earlier
    /// segment. It is also `None` if the segment cannot be read, and the caller then scans it to get the error.
    pub(super) fn active_segment_below(&self, end: Offset) -> Option<Region> {
        let segment = &self.segments.parts()[self.scanned.end.part].segment;
        if !Arc::ptr_eq(segment, self.view.segments().last()?) {
            return None;
        }
        segment.first_bytes(segment.position_of_limit(end).ok()?).ok()
    }

    /// The sorted locations of the entries at or above an offset, in all layers. They may include earlier records of
    /// the batch that holds the offset.
    pub(super) fn locations_from(&self, from: Offset) -> Result<Vec<KeyLocation>, Error> {
        let mut locations = Vec::new();
        for layer in self.scanned.layers.iter().filter(|layer| layer.end_offset > from) {
            layer.push_locations(&mut locations)?;
        }
        let from_bound = self.segments.bound_at(from)?;
        locations.retain(|location| from_bound.admits(*location) && self.start_bound.admits(*location));
        locations.sort_unstable();
        Ok(locations)
    }

    pub(super) fn entries(&self) -> usize {
        self.scanned.layers.iter().map(|layer| layer.entries).sum()
    }

    pub(super) fn source(&self) -> KeySource {
        let Lineage { hasher, cache, .. } = &*self.lineage;
        KeySource { segments: Arc::clone(&self.segments), cache: Arc::clone(cache), cpu: hasher.cpu() }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.scanned.layers.iter().map(|layer| layer.bytes()).sum()
    }

    /// Checks that the key which was read at a layer's location is the one that was indexed, given the key's `hash`. That
    /// reads less than a CRC of its batch would.
    pub(super) fn confirm_key(
        &self,
        layer: &TableLayer,
        location: KeyLocation,
        hash: u64,
    ) -> Result<(), Error> {
        let is_confirmed = location.is_compressed()
            || layer.find(self.lineage.hasher.cpu(), hash, |found| found == location)?.is_some();
        if is_confirmed {
            return Ok(());
        }
        // A wrong CRC gives the more exact error.
        self.segments.check_record(location)?;
        let part = self.segments.part_at(location.number());
        Err(part.changed(location.number() - part.address))
    }

    /// The location of a key's latest record, which may be a tombstone. If its batch is compressed, `cursor` holds it
    /// afterwards.
    #[inline]
    pub(super) fn find(&self, key: &[u8], cursor: &mut RecordCursor) -> Result<Option<KeyLocation>, Error> {
        let Lineage { hasher, cache, .. } = &*self.lineage;
        let hash = hasher.hash(key);
        for layer in self.scanned.layers.iter().rev() {
            let mut read_result = Ok(());
            let found = layer.find(hasher.cpu(), hash, |location| {
                match cursor.has_key(&self.segments, Some(cache), location, key) {
                    Ok(has_key) => has_key,
                    Err(error) => {
                        read_result = Err(error);
                        false
                    }
                }
            })?;
            // A layer has each key only once. So after a match, any record that could not be read has another key, and
            // its error is ignored.
            if found.is_some() {
                return Ok(found.filter(|location| self.start_bound.admits(*location)));
            }
            read_result?;
        }
        Ok(None)
    }
}
