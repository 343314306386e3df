//! Iterates over a table's records in offset order.
//!
//! The locations in the index are sorted first, so the log is read sequentially. In-place and compressed records have
//! different kinds of location. So they form two sorted lists, which are merged by offset.

use std::ops::Range;
use std::sync::Arc;
use std::vec;

use super::batches::{NEAR_BYTES, NO_CACHE, RecordCursor};
use super::location::KeyLocation;
use super::part::Target;
use super::record::TableRecord;
use super::shadows::shadowed_by;
use super::state::SnapshotState;
use crate::format::batch::{BatchFrame, HEADER_LEN, has_valid_crc, record_span};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::read_committed::RecordSink;
use crate::replay::key_index::radix_sort;
use crate::sys::machine::cpu::{Cpu, Work, loops};
use crate::sys::machine::mapping::Pattern;
use crate::sys::machine::prefetch::prefetch_far;

/// The `from` of an iterator that skips no record.
const FROM_START: Offset = Offset(0);
/// One call of `take_run` returns records from at most this many bytes of log.
const RUN_BYTES_MAX: u64 = 64 << 10;
/// The fast path prefetches the record that is this many records ahead. It loads `PREFETCHED_LINES` cache lines, which
/// is enough for a small transaction with its commit marker.
const PREFETCHED_RECORDS: usize = 64;
const PREFETCHED_LINES: usize = 4;

/// Records of a table's snapshot, in offset order. It ends after an error.
///
/// It holds 8 bytes per key, and up to three times that while it is created. It reads only the batches that have one of
/// its records, each once, and checks their CRCs.
#[derive(Debug)]
pub struct TableRecords {
    state: Arc<SnapshotState>,
    /// Records below this offset are skipped.
    from: Offset,
    /// An in-place location cannot be compared with a compressed one, so the two kinds are read separately and merged
    /// by offset.
    in_place: RemainingRecords,
    compressed: RemainingRecords,
    /// The byte range, in the concatenated segments, of the last batch whose CRC the fast path has checked.
    checked: Range<u64>,
}

/// The remaining records of one kind, in-place or compressed.
#[derive(Debug, Default)]
struct RemainingRecords {
    locations: vec::IntoIter<KeyLocation>,
    cursor: RecordCursor,
    next: Option<TableRecord>,
}

impl RemainingRecords {
    fn new(locations: Vec<KeyLocation>) -> Self {
        Self { locations: locations.into_iter(), ..Self::default() }
    }

    /// Reads the next record at or above `from` into `next`, unless `next` already has one.
    fn fill(&mut self, state: &SnapshotState, from: Offset) -> Result<(), Error> {
        while self.next.is_none()
            && let Some(location) = self.locations.next()
        {
            let record = TableRecord::new(self.cursor.read(&state.segments, NO_CACHE, location)?);
            if record.offset() >= from {
                self.next = Some(record);
            }
        }
        Ok(())
    }
}

impl TableRecords {
    /// The latest record of each key with a value.
    pub(super) fn live(state: &Arc<SnapshotState>) -> Result<Self, Error> {
        let mut locations = Vec::new();
        let mut superseded = Vec::new();
        for (number, layer) in state.scanned.layers.iter().enumerate() {
            layer.push_locations(&mut locations)?;
            superseded.extend_from_slice(&shadowed_by(state, number)?.locations);
        }

        radix_sort(&mut locations, KeyLocation::sort_key);
        radix_sort(&mut superseded, KeyLocation::sort_key);
        // Both lists are sorted, so one pass finds the superseded locations.
        let mut superseded = superseded.into_iter().peekable();
        locations.retain(|location| {
            let is_superseded = superseded.next_if_eq(location).is_some();
            !is_superseded && !location.is_tombstone()
        });
        // Drop the records below the log start offset.
        locations.retain(|location| state.start_bound.admits(*location));
        Ok(Self::new(state, locations, FROM_START))
    }

    /// The entries of all layers from an offset on.
    pub(super) fn changes(state: &Arc<SnapshotState>, from: Offset) -> Result<Self, Error> {
        Ok(Self::new(state, state.locations_from(from)?, from))
    }

    /// The entries of all layers that are tombstones.
    pub(super) fn tombstones(state: &Arc<SnapshotState>) -> Result<Self, Error> {
        let mut locations = Vec::new();
        for layer in state.scanned.layers.iter().filter(|layer| layer.tombstones > 0) {
            layer.push_locations(&mut locations)?;
        }
        locations.retain(|location| location.is_tombstone() && state.start_bound.admits(*location));
        locations.sort_unstable();
        Ok(Self::new(state, locations, FROM_START))
    }

    /// The locations must be sorted.
    fn new(state: &Arc<SnapshotState>, mut locations: Vec<KeyLocation>, from: Offset) -> Self {
        let mut compressed: Vec<KeyLocation> =
            locations.extract_if(.., |location| location.is_compressed()).collect();
        compressed.shrink_to_fit();
        locations.shrink_to_fit();
        Self {
            state: Arc::clone(state),
            from,
            in_place: RemainingRecords::new(locations),
            compressed: RemainingRecords::new(compressed),
            checked: 0..0,
        }
    }

    /// Passes up to `count_max` records to `sink`, and returns their number, which is 0 only at the end. After an
    /// error, `sink` may already have received the records before it.
    pub(crate) fn take_run(&mut self, count_max: usize, sink: &mut impl RecordSink) -> Result<usize, Error> {
        let needs_merge = self.in_place.next.is_some()
            || self.compressed.next.is_some()
            || self.compressed.locations.len() > 0;
        if !needs_merge && self.from == FROM_START {
            let cpu = self.state.lineage.hasher.cpu();
            return cpu.run(TakeInPlace { records: self, count_max, sink });
        }
        let Some(record) = self.next() else { return Ok(0) };
        let record = record?;
        sink.set_segment(record.bytes());
        sink.push(&record.frame(), record.bytes(), record.span());
        Ok(1)
    }
}

impl Iterator for TableRecords {
    type Item = Result<TableRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let filled = self
            .in_place
            .fill(&self.state, self.from)
            .and_then(|()| self.compressed.fill(&self.state, self.from));
        if let Err(error) = filled {
            self.in_place = RemainingRecords::default();
            self.compressed = RemainingRecords::default();
            return Some(Err(error));
        }
        let with_lowest_offset = match (&self.in_place.next, &self.compressed.next) {
            (Some(in_place), Some(compressed)) if compressed.offset() < in_place.offset() => {
                &mut self.compressed
            }
            (Some(_), _) => &mut self.in_place,
            (None, _) => &mut self.compressed,
        };
        with_lowest_offset.next.take().map(Ok)
    }
}

/// The fast path of [`TableRecords::take_run`]: in-place records of one segment, without an allocation for each batch.
struct TakeInPlace<'a, S> {
    records: &'a mut TableRecords,
    count_max: usize,
    sink: &'a mut S,
}

impl<S: RecordSink> Work for TakeInPlace<'_, S> {
    type Output = Result<usize, Error>;
    type Loop = loops::IterateTable;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { records: TableRecords { state, in_place, checked, .. }, count_max, sink } = self;
        let locations = in_place.locations.as_slice();
        let Some(first) = locations.first() else { return Ok(0) };
        // The number of an in-place location is its address. `part` is the part of the first location.
        let part = state.segments.part_at(first.number());
        let bytes = part.bytes(Pattern::Scan)?;
        sink.set_segment(bytes);

        let end = (part.address + part.len).min(first.number() + RUN_BYTES_MAX);
        let position_of = |address: u64| address.saturating_sub(part.address) as usize;
        let mut batch = position_of(checked.start)..position_of(checked.end);
        let mut count = 0;
        for location in locations.iter().take(count_max) {
            if count > 0 && location.number() >= end {
                break;
            }
            if let Some(later) = locations.get(count + PREFETCHED_RECORDS) {
                prefetch_far(bytes, position_of(later.number()).saturating_sub(HEADER_LEN), PREFETCHED_LINES);
            }

            let position = position_of(location.number());
            // Find and check the record's batch, unless it is the previous record's.
            if position >= batch.end {
                batch = match batch_near(cpu, bytes, batch.end, position) {
                    Some(batch) => batch,
                    None => {
                        let target = Target::Position(position as u64);
                        let near = None;
                        let found = part.find_batch(target, near, Pattern::Scan)?;
                        found.position as usize..(found.position + found.size) as usize
                    }
                };
                state.segments.checks.check_base_offset(part, batch.start as u64, Pattern::Scan)?;
            }

            let stored = &bytes[batch.clone()];
            let changed = || part.changed(batch.start as u64);
            let start = position.checked_sub(batch.start + HEADER_LEN).ok_or_else(changed)?;
            let records = &stored[HEADER_LEN..];
            let span = record_span(records, start).ok_or_else(changed)?;
            sink.push(&BatchFrame::already_parsed(stored), records, &span);
            count += 1;
        }

        *checked = part.address + batch.start as u64..part.address + batch.end as u64;
        // Consume the `count` locations that were passed to the sink.
        in_place.locations.nth(count - 1);
        Ok(count)
    }
}

/// Walks from the batch at `from` to the batch that holds `position`, and returns the range of that batch. Returns
/// `None` if it is too far away or its CRC is wrong. The caller then searches for it, and reports any error.
#[inline(always)]
fn batch_near(cpu: impl Cpu, bytes: &[u8], mut from: usize, position: usize) -> Option<Range<usize>> {
    if (position - from) as u64 >= NEAR_BYTES.get() {
        return None;
    }
    loop {
        let batch = BatchFrame::unchecked_fields(&bytes[from..]).ok()?.bytes();
        let end = from + batch.len();
        if position < end {
            return has_valid_crc(batch, cpu).then_some(from..end);
        }
        from = end;
    }
}
