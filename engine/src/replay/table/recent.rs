//! The few records that a log has gained since a table's snapshot, in a list that a lookup searches before the
//! snapshot's index.
//!
//! A new layer of the index costs microseconds to set up, and its readers wait for the thread that builds it. This list
//! takes no lock: each reader that finds it outdated extends a copy. Extending the list makes the same checks as a
//! scan, but reports no error. At a batch that is compressed, damaged or aborted, it gives up, and a scan is needed.

use std::ops::Range;
use std::sync::Arc;

use super::snapshot::TableSnapshot;
use super::state::{RecentCache, RecentRecord, RecentRecords, SnapshotState};
use crate::format::batch::{BatchFrame, ControlRecord, ControlRecordType, HEADER_LEN, Records, all_spans};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::Log;
use crate::sys::io::Region;

/// If the new records take more bytes than this, they get a layer instead of this list, however few they are.
const BYTES_MAX: u64 = 4 << 20;

impl TableSnapshot {
    /// The records that [`follow`](Self::follow) would add. `None` if it takes a scan to find them, or if the log has
    /// grown by more than `offsets_max`.
    pub(crate) fn recent_records(&self, log: &Log, offsets_max: i64) -> Option<Arc<RecentRecords>> {
        let state = &*self.0;
        let offsets = log.offsets();
        let end = offsets.high_watermark;
        // The list needs whole transactions. No transaction may be open now, so that every new one has its marker among
        // the new records. And none may have been open at the snapshot's end, so that none is partly in the snapshot.
        let has_whole_transactions =
            offsets.last_stable_offset == end && state.divided.is_empty() && state.stable_segments.is_none();
        let is_start_unchanged = offsets.log_start_offset == self.log_start_offset();
        if !has_whole_transactions || !is_start_unchanged {
            return None;
        }
        let new_offsets = end.0 - self.offset().0;
        if !(0..=offsets_max).contains(&new_offsets) {
            return None;
        }
        // Check the segments last. If they are unchanged now, then no roll or truncation came before `offsets` was
        // read, so those offsets are in the snapshot's active segment.
        if !log.has_segments_of(&state.view) {
            return None;
        }

        let RecentCache(cache) = &state.recent;
        let recent = match cache.load_full() {
            Some(known) if known.end >= end => known,
            known => {
                let extended = Arc::new(list_records(state, known.as_deref(), end)?);
                // This may replace a longer list from another thread. The next reader then extends it again.
                cache.store(Some(Arc::clone(&extended)));
                extended
            }
        };
        // Check the segments again, because a concurrent truncation may have let other records overwrite the bytes that
        // were just read. A truncation replaces the segments first, so this check detects it.
        log.has_segments_of(&state.view).then_some(recent)
    }

    /// Like [`lookup`](Self::lookup), in the snapshot with its `recent` records. A tombstone gives `Some(None)`.
    pub(crate) fn lookup_with(
        &self,
        recent: &RecentRecords,
        key: &[u8],
    ) -> Result<Option<Option<Region>>, Error> {
        match self.latest_recent(recent, key)? {
            Some(record) => Ok(Some(record.value.as_ref().map(|value| recent.bytes.slice(range(value))))),
            None => self.lookup(key),
        }
    }

    /// The offset of a key's latest record, if that is among the `recent` ones.
    pub(crate) fn recent_offset(&self, recent: &RecentRecords, key: &[u8]) -> Result<Option<Offset>, Error> {
        Ok(self.latest_recent(recent, key)?.map(|record| record.offset))
    }

    fn latest_recent<'a>(
        &self,
        recent: &'a RecentRecords,
        key: &[u8],
    ) -> Result<Option<&'a RecentRecord>, Error> {
        let hash = self.0.lineage.hasher.hash(key);
        for record in recent.records.iter().rev().filter(|record| record.hash == hash) {
            // The list may be old, so check the batch again before its key is compared.
            let segment = &self.0.segments.parts()[self.0.scanned.end.part].segment;
            let corrupt = |reason| segment.corrupt(record.batch.into(), record.offset, reason);
            let frame = BatchFrame::new(&recent.bytes[record.batch as usize..]);
            let frame = frame.map_err(|fault| corrupt(Reason::Frame(fault)))?;
            frame.verify().map_err(|mismatch| corrupt(Reason::Crc(mismatch)))?;
            if recent.bytes[range(&record.key)] == *key {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}

fn range(positions: &Range<u32>) -> Range<usize> {
    positions.start as usize..positions.end as usize
}

/// Lists the records from the end of a state's layers up to `end`. `known` is an earlier, shorter list, which this one
/// continues. Returns `None` if those records need a scan.
fn list_records(state: &SnapshotState, known: Option<&RecentRecords>, end: Offset) -> Option<RecentRecords> {
    let scanned = state.scanned.end;
    let bytes = state.active_segment_below(end)?;
    let new_bytes = (bytes.len() as u64).checked_sub(scanned.position)?;
    if new_bytes > BYTES_MAX {
        return None;
    }

    let mut position = known.map_or(scanned.position as usize, |known| known.bytes.len());
    // The log start offset can be inside a batch. The loop refuses such a batch, because it starts below
    // `first_offset`. Only a scan can leave out the deleted records at its start.
    let first_offset = scanned.next_offset.max(state.view.offsets().log_start_offset);
    let mut next_offset = known.map_or(first_offset, |known| known.end);
    let earlier = known.map_or(&[][..], |known| &known.records);
    let mut records = Vec::with_capacity(earlier.len() + 1);
    records.extend_from_slice(earlier);

    while position < bytes.len() {
        let frame = BatchFrame::new(&bytes[position..]).ok()?;
        if frame.needs_decompression() || frame.base_offset() < next_offset || frame.verify().is_err() {
            return None;
        }
        if !frame.is_control() {
            add_records(state, &frame, position, &mut records)?;
        } else if !is_commit_marker(&frame) {
            return None;
        }
        position += frame.size();
        next_offset = frame.last_offset().next();
    }
    (next_offset == end).then_some(RecentRecords { end, bytes, records })
}

/// Adds the keyed records of the batch at a position. `None` if a record is malformed.
fn add_records(
    state: &SnapshotState,
    frame: &BatchFrame<'_>,
    position: usize,
    records: &mut Vec<RecentRecord>,
) -> Option<()> {
    let bytes = &frame.bytes()[HEADER_LEN..];
    // No segment has 2³¹ bytes.
    let in_segment = |at: usize, len: usize| {
        let start = position + HEADER_LEN + at;
        start as u32..(start + len) as u32
    };
    let is_valid = all_spans(frame, bytes, |span| {
        if span.has_key {
            records.push(RecentRecord {
                hash: state.lineage.hasher.hash(&bytes[span.key_at..][..span.key_len]),
                offset: Offset(frame.base_offset().0.wrapping_add(span.offset_delta.into())),
                batch: position as u32,
                key: in_segment(span.key_at, span.key_len),
                value: span.has_value.then(|| in_segment(span.value_at, span.value_len)),
            });
        }
    });
    is_valid.then_some(())
}

fn is_commit_marker(frame: &BatchFrame<'_>) -> bool {
    let Ok(record) = Records::first_of(None, &frame.bytes()[HEADER_LEN..]) else { return false };
    ControlRecord::parse(&record).is_ok_and(|control| control.kind == ControlRecordType::Commit)
}
