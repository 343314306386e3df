//! Compacts a loaded log while its map stays valid.
//!
//! The map knows records by their byte positions, which compaction changes. So the map first *pins* its segments: it
//! keeps them open, and queries go on reading the old files during the pass. Afterwards the compacted log is replayed
//! to the same end, and the new index replaces the old one atomically.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use super::partition_map::PartitionMap;
use super::replayed_partition::ReplayedPartition;
use crate::compaction::{Cleaner, CleaningReport};
use crate::error::Error;
use crate::log::{Addresses, Log, LogListing, SegmentInfo};
use crate::replay::transactions::query::RecordReader;
use crate::segment::SegmentFileKind;
use crate::segment::segment::Segment;
use crate::types::Offset;

impl ReplayedPartition {
    /// Pins the map's segments, unless they are pinned already. Queries then survive compaction, and the disk space
    /// stays in use. `segments` are the log's; none may have been replaced since the load began.
    ///
    /// # Errors
    /// [`Error::Changed`] if they are not the loaded segments.
    pub(crate) fn pin(&self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        let Some(map) = self.map() else { return Ok(()) };
        let stack = map.stack();
        let records = &stack.newest().records;
        if records.pinned.get().is_some() {
            return Ok(());
        }
        // No segment was replaced since the load began, so the checks that `pin_if` makes itself are enough.
        records.pin_if(segments, &|_, _| true)
    }

    /// Compacts the loaded log from the positions of its live records, and updates the map. Queries on any thread
    /// return the same entries before, during and after the pass. `log` must be the log that was loaded. Segments with
    /// records appended after the load are not compacted, and the map does not include those records.
    ///
    /// Cost: a sync of the log, the compaction pass, 24 bytes of memory per id, and a replay of the compacted log on
    /// the calling thread. That replay builds a second map, as a load with `pread` does, outside the load's memory
    /// budget. Afterwards the map pins its segments, with their descriptors and disk space. The old map and the
    /// replaced segments are released when their last reader finishes.
    ///
    /// # Errors
    /// The map stays usable after any of these:
    ///
    /// - [`Error::Config`] if the map may lack a live record, because ids were compared by hash or records were
    ///   skipped. Also if the log has producers, or if a loaded record is at or above the last stable offset.
    /// - [`Error::Changed`] if something else has compacted or truncated the log.
    /// - The errors of [`Cleaner::clean`] and of a load.
    pub fn clean(
        &self,
        cleaner: &mut Cleaner,
        log: &Log,
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        let (map, stats) = self.require_every_record_indexed()?;
        let _only_pass = map.compacting.lock();
        let live = self.find_live_positions()?;

        let stable = log.last_stable_offset();
        let loaded = stats.log_end_offset;
        if stable < loaded {
            // A superseded record must stay while its successor can still be truncated.
            let partition = &self.topic_partition;
            let reason = format!(
                "cannot compact {partition}: it was loaded up to offset {loaded}, but its last stable offset is \
                 {stable}; retry when that has caught up"
            );
            return Err(Error::Config { reason });
        }

        let end = pin_loaded(&map.stack().whole()?.records, log)?;
        // The record that supersedes another may be in a segment that is not compacted, and so not synced by the pass.
        // It must be durable before the older record is deleted.
        log.sync()?;
        let cleaned = cleaner.clean_by_positions(log, end, &live, now_ms, pace, &mut |_| {});
        drop(live);

        // Reload even after an error, because a failed pass may have replaced some segments already.
        let reloaded = reload(map, log, end);
        let report = cleaned?;
        reloaded.map(|()| report)
    }
}

/// Pins the loaded segments. Returns the offset below which every segment was loaded completely.
fn pin_loaded(records: &RecordReader, log: &Log) -> Result<Offset, Error> {
    let view = log.view();
    let segments = view.pinned_segments();
    let loaded = &records.listing.segments;
    // Each segment must have the size that was loaded, except that the last may have grown. If the map has pinned its
    // segments before, the log must still have those same segments.
    records.pin_if(segments, &|number, segment| {
        let len = loaded[number].len;
        let has_grown = number + 1 == loaded.len() && segment.size() > len;
        let is_replaced = records.pinned().get(number).is_some_and(|pinned| !Arc::ptr_eq(pinned, segment));
        (segment.size() == len || has_grown) && !is_replaced
    })?;

    // If the last loaded segment is complete and has a successor, it can be compacted too.
    let Some(last) = loaded.last() else { return Ok(Offset(0)) };
    let is_last_complete = segments[loaded.len() - 1].size() == last.len;
    match segments.get(loaded.len()) {
        Some(next) if is_last_complete => Ok(next.base_offset()),
        _ => Ok(last.base_offset),
    }
}

/// After a compaction pass below `end`, replays the loaded records that are left, and switches the map to the result.
/// After an error the map is unchanged, and reads its pinned segments.
fn reload(map: &PartitionMap, log: &Log, end: Offset) -> Result<(), Error> {
    let stack = map.stack();
    let old = stack.whole()?;
    let Some(records) = after_compaction(&old.records, log, end)? else { return Ok(()) };
    let reloaded = stack.reloaded(records)?;
    if reloaded.top.counts != old.counts {
        // No single record is at fault, so the error names the start of the log.
        let log_start_address = 0;
        return Err(old.records.changed(log_start_address, "the live records differ after compaction"));
    }
    map.replace(reloaded);
    Ok(())
}

/// The segments that now hold the loaded records; `None` if no segment was replaced.
fn after_compaction(old: &RecordReader, log: &Log, end: Offset) -> Result<Option<RecordReader>, Error> {
    let last_loaded = old.listing.segments.last().map(|last| last.base_offset);
    // Keep the segments with loaded records: those below `end`, and the last loaded one, which may start at `end`.
    let mut pinned = log.view().pinned_segments().to_vec();
    pinned.retain(|segment| segment.base_offset() < end || Some(segment.base_offset()) == last_loaded);
    let are_unchanged = pinned.iter().map(Arc::as_ptr).eq(old.pinned().iter().map(Arc::as_ptr));
    if are_unchanged {
        return Ok(None);
    }

    // Only the last loaded segment can have grown, and the map does not cover what was appended.
    let loaded_len = |segment: &Arc<Segment>| match old.pinned().last().zip(old.listing.segments.last()) {
        Some((last, info)) if Arc::ptr_eq(last, segment) => info.len,
        _ => segment.size(),
    };
    let segments = pinned.iter().map(|segment| SegmentInfo {
        base_offset: segment.base_offset(),
        path: segment.path(SegmentFileKind::Log),
        len: loaded_len(segment),
        has_index: true,
    });
    let listing = LogListing { segments: segments.collect(), ..LogListing::clone(&old.listing) };
    Ok(Some(RecordReader {
        storage: Arc::clone(&old.storage),
        addresses: Addresses::of(&listing)?,
        listing: Arc::new(listing),
        limits: old.limits.clone(),
        pinned: OnceLock::from(pinned),
    }))
}
