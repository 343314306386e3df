//! The key scan: reads the dirty range, and builds the key map (Kafka's Cleaner.buildOffsetMap).
//!
//! Each data record gets its [`RecordFlags`]. When a key is seen again, its earlier record is flagged as dead at once.
//! So the sweep needs only these flags, and does not hash the dirty range's keys again.

use std::ops::ControlFlow;

use super::key_map::{KeyMap, QUEUE, RECORDS_MAX};
use super::record_flags::RecordFlags;
use super::records::{AHEAD, RecordFields, RecordReader};
use super::transactions::{BatchRole, CleanedTransactions};
use super::{CleaningRange, Pace};
use crate::batch::{SingleRecord, single_header_on, single_record};
use crate::error::Error;
use crate::log::LogView;
use crate::machine::cpu::{Cpu, Work, loops};
use crate::machine::prefetch::{fault_ahead, prefetch_ahead};
use crate::segment::Consumed;
use crate::threshold::Threshold;
use crate::types::Offset;

/// Bytes processed on the fast path between throttle checks.
const RUN_BYTES: Threshold<usize> = Threshold::new(64 << 10, &[200]);
/// The number of records whose batch sizes are kept, in 16 MiB.
const SIZES_MAX: Threshold<usize> = Threshold::new(1 << 23, &[5]);

/// The result of scanning the dirty range.
#[derive(Debug)]
pub(super) struct Dirty {
    /// Flags for data records, starting at the batch with the first dirty offset.
    pub(super) flags: RecordFlags,
    /// The size of each record's batch, by record number, which lets the sweep step over the batch without reading it.
    /// The size is 0 if the sweep must read the batch. A batch gets a size only if it has one record that is not a
    /// tombstone, and its two neighbours are single-record batches too.
    pub(super) sizes: Vec<u16>,
    /// Each segment's base offset and the number of its first record.
    starts: Vec<(Offset, usize)>,
    /// The offset at which this pass ends and the next starts.
    pub(super) end_offset: Offset,
    /// The number of the first record that the scan has not put into the key map, because the map was full or the range
    /// has ended.
    pub(super) mapped_end: usize,
    /// Records without a key.
    pub(super) invalid_records: u64,
}

impl Dirty {
    /// The result before any record is scanned.
    fn empty(first_dirty_offset: Offset) -> Self {
        Self {
            flags: RecordFlags::default(),
            sizes: Vec::new(),
            starts: Vec::new(),
            end_offset: first_dirty_offset,
            mapped_end: 0,
            invalid_records: 0,
        }
    }

    /// The number of a segment's first dirty record.
    pub(super) fn first_number(&self, base_offset: Offset) -> usize {
        self.starts.binary_search_by_key(&base_offset, |(base, _)| *base).map_or(0, |at| self.starts[at].1)
    }
}

/// Adds the dirty range's keys to the map. If the map fills up, the rest is left to the next pass.
pub(super) fn find_keys(
    log: &LogView,
    range: CleaningRange,
    map: &mut KeyMap,
    reader: &mut RecordReader,
    pace: &mut Pace<'_>,
) -> Result<Dirty, Error> {
    let CleaningRange { first_dirty_offset, first_uncleanable_offset } = range;
    let mut dirty = Dirty::empty(first_dirty_offset);
    let mut transactions = CleanedTransactions::default();
    // The first batch may start below the first dirty offset. Its records below that offset supersede nothing, but may
    // be superseded. Their keys and numbers are kept here, and looked up once the map is complete.
    let mut older_keys = Vec::new();

    let segments = log.pinned_segments();
    let mut is_full = false;
    for (index, segment) in segments.iter().enumerate() {
        let next = segments.get(index + 1).map_or(first_uncleanable_offset, |next| next.base_offset());
        if next <= first_dirty_offset {
            continue;
        }
        if segment.base_offset() >= first_uncleanable_offset || is_full {
            break;
        }

        dirty.starts.push((segment.base_offset(), dirty.flags.len()));
        transactions.add_aborted(log.aborted_between(segment.base_offset().max(first_dirty_offset), next)?);
        segment.visit_runs_from(first_dirty_offset.max(segment.base_offset()), |found, after| {
            pace.spend(found.size)?;
            let batch = reader.check(segment, found)?;
            let role = batch.role(&mut transactions)?;
            match role {
                BatchRole::Marker(_) | BatchRole::MarkerWithoutData => {}
                // Aborted records need only their numbers, because the sweep drops their whole batch. Visit the actual
                // records, because the header's count is not trusted.
                BatchRole::AbortedData => reader.each(&batch, |_| {
                    dirty.flags.push_plain();
                })?,
                BatchRole::Data => reader.each(&batch, |RecordFields { offset, key, value, .. }| {
                    // A record without a key is flagged as dead at once.
                    let is_dead = key.is_none() && !is_full;
                    let is_tombstone = value.is_none();
                    let number = dirty.flags.push(is_dead, is_tombstone);
                    let Some(key) = key else {
                        dirty.invalid_records += 1;
                        return;
                    };
                    if offset < first_dirty_offset {
                        older_keys.push((key.to_vec(), number));
                    } else if !is_full {
                        let is_mapped = number < RECORDS_MAX && map.put(key, number, &mut dirty.flags);
                        is_full = !is_mapped;
                        if is_mapped {
                            dirty.end_offset = offset.next();
                            dirty.mapped_end = number + 1;
                        }
                    }
                })?,
            }

            if is_full {
                return Ok(ControlFlow::Continue(Consumed::NOTHING));
            }
            dirty.end_offset = dirty.end_offset.max(batch.last_offset().next());
            dirty.mapped_end = dirty.flags.len();

            // Let the fast path take the single-record batches that follow.
            let cpu = map.cpu();
            let run_bytes = cpu.run(ScanSingles { bytes: after, map, dirty: &mut dirty });
            pace.spend(run_bytes as u64)?;
            Ok(ControlFlow::Continue(Consumed { bytes: run_bytes, end_offset: Some(dirty.end_offset) }))
        })?;
        if !is_full {
            // Skip any offset gap at the end of the segment.
            dirty.end_offset = next.min(first_uncleanable_offset);
        }
    }

    map.finish_puts(&mut dirty.flags);
    for (key, number) in older_keys {
        map.look_up(&key, number, &mut dirty.flags);
    }
    map.finish_look_ups(&mut dirty.flags);
    // The records after the point where the map became full are left to the next pass, even those without a key.
    dirty.flags.revive_from(dirty.mapped_end);
    Ok(dirty)
}

/// Fast path for single-record batches. Stops at any other batch or when the map is full, and returns the bytes
/// consumed.
struct ScanSingles<'a> {
    bytes: &'a [u8],
    map: &'a mut KeyMap,
    dirty: &'a mut Dirty,
}

impl Work for ScanSingles<'_> {
    type Output = usize;
    type Loop = loops::ReadDirtyRecords;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { bytes, map, dirty } = self;
        let mut at = 0;
        // The entry for `Dirty::sizes` of the previous batch, or 0 if that batch gets none.
        let mut previous_size = 0;
        fault_ahead(bytes, 0);
        if single_header_on(bytes, cpu).is_none() {
            return 0;
        }

        while at < bytes.len().min(RUN_BYTES.get()) {
            fault_ahead(bytes, at);
            // Collect the positions and lengths of the next keys, so that the map can hash and insert them together.
            let first_number = dirty.flags.len();
            let mut keys = [(0, 0); QUEUE];
            let mut count = 0;
            let count_max = map.room(&mut dirty.flags).min(RECORDS_MAX.saturating_sub(first_number));
            while count < count_max
                && let Some(SingleRecord { size, offset, key, value }) = single_record(&bytes[at..], cpu)
                && offset >= dirty.end_offset.0
            {
                prefetch_ahead(bytes, at + AHEAD);
                let is_dead = false;
                let number = dirty.flags.push(is_dead, value.is_none());
                dirty.end_offset = Offset(offset).next();
                let (key_position, key_len) = key;
                keys[count] = (at + key_position, key_len);

                // A batch's size is recorded only once the next batch has turned out to be a single-record batch too.
                // The previous batch's record has `number - 1`, and any records without a size before it get a 0.
                if previous_size > 0 && number <= SIZES_MAX.get() {
                    if dirty.sizes.len() < number - 1 {
                        dirty.sizes.resize(number - 1, 0);
                    }
                    dirty.sizes.push(previous_size);
                }
                // The first batch of this run gets no size, and neither does a tombstone or a batch of 64 KiB or more.
                previous_size = u16::try_from(size).ok().filter(|_| at > 0 && value.is_some()).unwrap_or(0);
                at += size;
                count += 1;
            }

            if count == 0 {
                break;
            }
            map.put_all(cpu, bytes, &keys[..count], first_number, &mut dirty.flags);
            dirty.mapped_end = first_number + count;
        }
        at
    }
}
