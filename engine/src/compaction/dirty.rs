//! The key scan: reads the dirty range, and builds the key map (Kafka's Cleaner.buildOffsetMap).
//!
//! Each data record gets its [`RecordFlags`]. When a key is seen again, its earlier record is flagged as dead at once.
//! So the sweep needs only these flags, and does not hash the dirty range's keys again.

use std::ops::Range;

use super::key_map::KeyMap;
use super::parts::{PartReader, bounded_end};
use super::record_flags::{RecordFlags, ScannedRecord};
use super::scanner::{Scanned, Scanner};
use super::transactions::{BatchRole, CleanedTransactions};
use super::{CleaningRange, Pace};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::LogView;
use crate::log::segment::SegmentWalk;
use crate::sys::hash::IdHasher;
use crate::sys::threshold::Threshold;

/// A part ends once it has this many records. They take 2 MiB.
const PART_RECORDS_MAX: Threshold<usize> = Threshold::new(1 << 16, &[3]);

/// The result of scanning the dirty range.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// Flags for data records, starting at the batch with the first dirty offset.
    pub(super) flags: RecordFlags,
    parts: Vec<DirtyPart>,
    /// The offset at which this pass ends and the next starts.
    pub(super) end_offset: Offset,
    /// The number of the first record that the scan has not put into the key map, because the map was full or the range
    /// has ended.
    pub(super) mapped_end: usize,
    /// Records without a key.
    pub(super) invalid_records: u64,
    /// The live records below `mapped_end` that are not in the key map: aborted ones, and those below the range.
    live_outside_map: usize,
}

/// A [part](super::parts) of the dirty range.
#[derive(Debug)]
pub(super) struct DirtyPart {
    /// The base offset of its segment.
    base_offset: Offset,
    pub(super) bytes: Range<u64>,
    /// The number of its first record.
    pub(super) first_number: usize,
}

impl Dirty {
    /// The parts of a segment, in order. The bytes before the first are clean.
    pub(super) fn parts_of(&self, base_offset: Offset) -> &[DirtyPart] {
        let from = self.parts.partition_point(|part| part.base_offset < base_offset);
        let to = self.parts.partition_point(|part| part.base_offset <= base_offset);
        &self.parts[from..to]
    }

    /// Describes how the flags contradict the key map, if they do. The latest record of each key must be live, and no
    /// other record with that key.
    pub(super) fn contradiction(&self, map: &KeyMap) -> Option<String> {
        if let Some(number) = map.latest_numbers().find(|number| self.flags.is_dead(*number)) {
            return Some(format!("dirty record {number} is the latest of its key, but is flagged as dead"));
        }
        let expected = map.len() + self.live_outside_map + (self.flags.len() - self.mapped_end);
        let found = self.flags.live_count();
        (found != expected).then(|| format!("expected {expected} live dirty records, found {found}"))
    }
}

/// Adds the dirty range's keys to the map. If the map fills up, the rest is left to the next pass.
pub(super) fn find_keys(
    log: &LogView,
    range: CleaningRange,
    (hasher, map): (&IdHasher, &mut KeyMap),
    parts: &mut PartReader,
    pace: &mut Pace<'_>,
) -> Result<Dirty, Error> {
    let CleaningRange { first_dirty_offset, first_uncleanable_offset } = range;
    let mut key_scan = KeyScan {
        dirty: Dirty { end_offset: first_dirty_offset, ..Dirty::default() },
        map,
        transactions: CleanedTransactions::default(),
        first_dirty_offset,
        older: Vec::new(),
        is_full: false,
    };

    let segments = log.segments();
    for (index, segment) in segments.iter().enumerate() {
        let base_offset = segment.base_offset();
        let next = segments.get(index + 1).map_or(first_uncleanable_offset, |next| next.base_offset());
        if next <= first_dirty_offset {
            continue;
        }
        if base_offset >= first_uncleanable_offset || key_scan.is_full {
            break;
        }

        key_scan.transactions.add_aborted(log.aborted_between(base_offset.max(first_dirty_offset), next)?);
        let bytes = segment.bytes()?;
        let mut walk = segment.walk_to(&bytes, first_dirty_offset.max(base_offset))?;
        let ends = parts.split(segment, walk.position()..bytes.len() as u64)?;
        let scanner = Scanner { segment, hasher };
        parts.read_in_order(
            &mut walk,
            &ends,
            |reader, walk, end| {
                let start = walk.clone();
                let end = bounded_end(walk, end);
                let mut scanned = Scanned::with_space_for(end.saturating_sub(start.position()));
                while walk.position() < end && scanned.records.len() < PART_RECORDS_MAX.get() {
                    scanner.scan(reader, walk, end, &mut scanned)?;
                }
                Ok((start, walk.position(), walk.order().next, scanned))
            },
            |_, (start, end, end_offset, scanned)| {
                pace.spend(end - start.position())?;
                let first_number = key_scan.dirty.flags.len();
                key_scan.dirty.parts.push(DirtyPart {
                    base_offset,
                    bytes: start.position()..end,
                    first_number,
                });
                key_scan.add(&start, &scanned)?;
                if !key_scan.is_full {
                    key_scan.dirty.end_offset = end_offset;
                }
                Ok(())
            },
        )?;

        if !key_scan.is_full {
            // Skip any offset gap at the end of the segment.
            key_scan.dirty.end_offset = next.min(first_uncleanable_offset);
        }
    }
    Ok(key_scan.finish())
}

/// The state of the key scan, which sees the parts in the order of the log.
struct KeyScan<'a> {
    dirty: Dirty,
    map: &'a mut KeyMap,
    transactions: CleanedTransactions,
    first_dirty_offset: Offset,
    /// The first batch may start below the first dirty offset. Its records below that offset supersede nothing, but may
    /// be superseded. They are the scan's first records, and are looked up once the map is complete.
    older: Vec<ScannedRecord>,
    is_full: bool,
}

impl KeyScan<'_> {
    /// Adds the next part, which begins at `start`.
    fn add(&mut self, start: &SegmentWalk<'_>, scanned: &Scanned<'_>) -> Result<(), Error> {
        let records = &scanned.records;
        let first_number = self.dirty.flags.len();
        self.dirty.flags.extend(records);

        // Aborted records supersede nothing. They need no flag either, because the sweep drops their whole batch.
        let mut next = 0;
        for (batch, batch_records) in &scanned.in_transactions {
            if batch.role(&mut self.transactions)? == BatchRole::AbortedData {
                self.put(start, records, next..batch_records.start, first_number)?;
                if !self.is_full {
                    let aborted = &records[batch_records.clone()];
                    self.dirty.live_outside_map += aborted.iter().filter(|record| record.has_key).count();
                }
                next = batch_records.end;
            }
        }
        self.put(start, records, next..records.len(), first_number)
    }

    /// Puts the keys of a `range` of a part's `records` into the map, as far as they fit.
    fn put(
        &mut self,
        start: &SegmentWalk<'_>,
        records: &[ScannedRecord],
        mut range: Range<usize>,
        first_number: usize,
    ) -> Result<(), Error> {
        self.dirty.invalid_records +=
            records[range.clone()].iter().filter(|record| !record.has_key).count() as u64;
        if self.is_full {
            return Ok(());
        }

        while !range.is_empty()
            && first_number + range.start == self.older.len()
            && records[range.start].offset < self.first_dirty_offset
        {
            self.older.push(records[range.start]);
            range.start += 1;
        }

        let fitting =
            self.map.put_all(&records[range.clone()], first_number + range.start, &mut self.dirty.flags);
        if fitting == range.len() {
            self.dirty.mapped_end = first_number + range.end;
            return Ok(());
        }

        // As in Kafka, the pass ends after the last key that fitted, or after the last whole batch if that is later.
        self.is_full = true;
        let (fitted, [refused, ..]) = records.split_at(range.start + fitting) else {
            unreachable!("a record has not fitted");
        };
        let mut walk = start.clone();
        let mut end_offset = self.dirty.end_offset;
        while walk.next()?.is_some_and(|found| found.frame.last_offset() < refused.offset) {
            end_offset = end_offset.max(walk.order().next);
        }
        if let Some(last_key) = fitted.iter().rfind(|record| record.has_key) {
            end_offset = end_offset.max(last_key.offset.next());
        }
        let later = fitted.iter().rev().take_while(|record| record.offset >= end_offset).count();
        self.dirty.end_offset = end_offset;
        self.dirty.mapped_end = first_number + fitted.len() - later;
        Ok(())
    }

    fn finish(self) -> Dirty {
        let Self { mut dirty, map, older, .. } = self;
        map.look_up_all(&older, &mut dirty.flags);
        dirty.live_outside_map += (0..older.len()).filter(|number| !dirty.flags.is_dead(*number)).count();
        // The records after the point where the map became full are left to the next pass, even those without a key.
        dirty.flags.revive_from(dirty.mapped_end);
        dirty
    }
}
