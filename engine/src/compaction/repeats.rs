//! Guesses from a short sample how many records a dirty range has, and whether most of the log is superseded. The guess
//! only chooses the method of a pass, and never what the pass keeps.

use super::CleaningRange;
use super::records::RecordReader;
use super::scanner::{Scanned, Scanner};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::LogView;
use crate::sys::cold::ColdSort;
use crate::sys::hash::IdHasher;
use crate::sys::threshold::Threshold;

/// The most bytes and records of a sample. A dirty range below that size is too short for the method to matter.
const SAMPLE_BYTES: Threshold<u64> = Threshold::new(512 << 10, &[300, 2000]);
const SAMPLE_RECORDS: usize = 4096;
/// The dirty range must be this many times as large as the clean part, all of whose keys are distinct.
const DIRTY_FACTOR_MIN: u64 = 7;
/// *Most* records are superseded if a key has this many on average.
const RECORDS_PER_KEY_MIN: u64 = 4;

#[derive(Clone, Copy)]
pub(super) struct Guess {
    /// The records of the dirty range. A log that was compacted elsewhere has far fewer than offsets.
    pub(super) dirty_records: u64,
    pub(super) is_mostly_superseded: bool,
}

/// Samples a run of records from the middle of the dirty range. Returns `None` if that range is short.
pub(super) fn guess(
    view: &LogView,
    range: CleaningRange,
    hasher: &IdHasher,
    reader: &mut RecordReader,
) -> Result<Option<Guess>, Error> {
    let segments = view.segments();
    let count_below = |offset| segments.partition_point(|segment| segment.base_offset() < offset);
    let (clean, others) = segments.split_at(count_below(range.first_dirty_offset));
    let dirty = &others[..count_below(range.first_uncleanable_offset).saturating_sub(clean.len())];
    let clean_bytes: u64 = clean.iter().map(|segment| segment.size()).sum();
    let dirty_bytes: u64 = dirty.iter().map(|segment| segment.size()).sum();
    if dirty_bytes < SAMPLE_BYTES.get() {
        return Ok(None);
    }

    // The start of a log is not typical, because each of its keys is new.
    let offsets = range.first_uncleanable_offset.0.abs_diff(dirty[0].base_offset().0);
    let middle = Offset(dirty[0].base_offset().0.saturating_add_unsigned(offsets / 2));
    let segment = &dirty[dirty.partition_point(|segment| segment.base_offset() <= middle) - 1];
    let bytes = segment.bytes()?;
    let mut walk = segment.walk_to(&bytes, middle)?;
    let start = walk.position();
    let end = (start + SAMPLE_BYTES.get()).min(bytes.len() as u64);
    let mut scanned = Scanned::with_space_for(SAMPLE_BYTES.get());
    while walk.position() < end && scanned.records.len() < SAMPLE_RECORDS {
        Scanner { segment, hasher }.scan(reader, &mut walk, end, &mut scanned)?;
    }

    let Some(records) =
        (scanned.records.len() as u64).saturating_mul(dirty_bytes).checked_div(walk.position() - start)
    else {
        return Ok(None);
    };

    let mut keys = Vec::from_iter(scanned.records.iter().take(SAMPLE_RECORDS).map(|record| record.hash));
    let sampled = keys.len() as u64;
    keys.cold_sort();
    keys.dedup();
    let repeats = sampled - keys.len() as u64;
    // Among n records that draw from k keys, about n² / 2k repeat a key.
    let estimated_keys = (sampled * sampled).checked_div(2 * repeats);
    let is_mostly_superseded = dirty_bytes >= clean_bytes * DIRTY_FACTOR_MIN
        && estimated_keys.is_some_and(|keys| keys * RECORDS_PER_KEY_MIN <= records);
    Ok(Some(Guess { dirty_records: records, is_mostly_superseded }))
}
