//! Reads the records of `__transaction_state` into candidates, each with the record's id, address and [`RecordKind`].
//!
//! `read_fast` calls the fast path. `read_batch` is the slow path, which accepts any batch.
//!
//! The address of a batch is not enough to find a record in a compressed or multi-record batch, so such a record also
//! gets a [side entry](crate::replay::transactions::index).

use std::collections::BTreeMap;
use std::ops::Range;

use super::fast_path::{Input, ReadRun, RunResult, RunScratch};
use super::sizes::BatchSizes;
use super::tombstones::ReadTombstones;
use crate::format::batch::{Batch, Compression, Record};
use crate::format::state_record::{self, StateValue};
use crate::format::transaction_log::{Key, decode_utf8};
use crate::format::types::Offset;
use crate::replay::key_index::ArenaExtent;
use crate::replay::scan::stats::UnknownKind;
use crate::replay::scan::{
    BatchFailure, BatchScanner, Candidates, FastRead, OffsetTracker, ScanError, ScanWindow, SegmentContext,
};
use crate::replay::transactions::index::{CandidateList, NewestRecord, RecordKind, Side, SideRecord};

/// The candidates must be applied once there are this many, which is more than a default chunk has.
const CANDIDATES_MAX: usize = 1 << 15;
/// The bytes that are scanned at a time while the fast path is not merging, which means replacing an id's candidate by
/// a later record of that id. One positioned read fetches this many bytes.
const UNMERGED_STEP_BYTES: usize = 224 << 10;
/// While the slow path reads a batch, its candidates hold *record numbers* instead of addresses. A record's number is
/// the count of records that the scan has seen before it. The numbers wrap at this mask.
const NUMBER_MASK: u64 = (1 << 33) - 1;

/// A batch whose side entries are not in the index yet.
#[derive(Debug)]
struct NewSideBatch {
    address: u64,
    records: Vec<SideRecord>,
    /// The id of each of `records`.
    ids: Vec<Box<[u8]>>,
}

/// The records that may be the newest of their transactional ids.
#[derive(Debug, Default)]
pub(crate) struct IdCandidates {
    pub(crate) list: CandidateList,
    /// This thread's part of the index's arena, the buffer with copies of ids.
    pub(crate) extent: ArenaExtent,
    pub(crate) sizes: BatchSizes,
    side: Vec<NewSideBatch>,
    /// The addresses of the multi-record batches that have only tombstones.
    tombstone_batches: Vec<u64>,
    /// The fast path's memory. It is allocated on first use, because a load from checkpoints may have nothing to scan.
    scratch: Option<Box<RunScratch>>,
}

impl IdCandidates {
    /// Moves the side entries to `side`, and returns whether there were any. Call it before applying their candidates.
    pub(crate) fn flush_side_entries(&mut self, side: &Side) -> bool {
        let has_any = !self.side.is_empty();
        for NewSideBatch { address, records, ids } in self.side.drain(..) {
            side.add(address, records, ids);
        }
        side.add_tombstone_batches(&mut self.tombstone_batches);
        has_any
    }
}

impl Candidates for IdCandidates {
    const NEEDS_WINDOW: bool = false;
    const ACCEPTS_LEGACY: bool = false;

    fn read_fast(
        scan: &mut BatchScanner<'_, Self>,
        segment: &SegmentContext<'_>,
        ScanWindow { bytes: window, at: window_at, len }: ScanWindow<'_>,
        positions: Range<usize>,
    ) -> FastRead {
        let BatchScanner { config, hasher, found: Self { list, scratch, sizes, .. }, stats, tracker, .. } =
            scan;
        let start = positions.start;
        let input = Input { window, address: segment.address + window_at, hasher, list };
        // A segment holds offsets below its base offset plus 2³¹.
        let offsets = tracker.expected.0..=segment.base_offset.0.saturating_add(1 << 31) - 1;
        let scratch = scratch.get_or_insert_with(RunScratch::boxed);

        let run = match config.cpu.run(ReadRun { input, len, positions, offsets, scratch }) {
            RunResult::Accepted(run) => run,
            RunResult::Declined { until } => return FastRead::Declined { until },
        };
        if config.keeps_sizes {
            sizes.push(segment.address + window_at + start as u64, scratch.sizes(run.end - start));
        }

        // `expected` is the offset after the last batch, and `expected_before` the one after the batch before it. Each
        // batch of a run has one record and one offset, so any other offsets that the run spans are in gaps.
        let expected = Offset(run.offsets.after_last);
        let expected_before = Offset(run.offsets.after_previous);
        stats.batches += run.batches;
        stats.records += run.batches;
        stats.tombstones += run.tombstones;
        stats.odd_values += run.odd_values;
        stats.gaps += run.offsets.gaps;
        stats.gap_offsets += expected.0.abs_diff(tracker.expected.0) - run.batches;
        *tracker = OffsetTracker { expected, expected_before, end: Some(expected), ..*tracker };
        FastRead::Accepted { end: run.end }
    }

    fn read_batch(
        scan: &mut BatchScanner<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        let frame = batch.frame();
        let address = segment.address + position;
        if frame.is_control() {
            scan.stats.control_batches += 1;
            return Ok(());
        }

        // Id expiry writes batches of many tombstones, which have a fast path of their own.
        if let Some((window, at)) = in_window
            && frame.records_count() > 1
        {
            let hasher = scan.hasher;
            let list = &mut scan.found.list;
            let input = Input { window, address: address - at as u64, hasher, list };
            let are_all_tombstones = scan.config.cpu.run(ReadTombstones { input, frame, at });
            if are_all_tombstones {
                let records = u64::from(frame.records_count().unsigned_abs());
                scan.stats.records += records;
                scan.stats.tombstones += records;
                scan.found.tombstone_batches.push(address);
                return Ok(());
            }
        }

        let size_before = scan.found.list.size();
        let first_candidate = size_before.candidates;
        let first_number = scan.stats.records & NUMBER_MASK;
        let is_single = frame.records_count() == 1 && frame.compression() == Ok(Compression::None);
        let mut deduplicate_at = first_candidate + CANDIDATES_MAX;
        let mut has_too_many_ids = false;

        scan.each_record(batch, segment, position, |scan, record| {
            let Some((id, kind)) = scan.parse_record(record)? else { return Ok(()) };

            // A compressed batch may have millions of records, so drop the superseded ones as the list grows.
            if scan.found.list.len >= deduplicate_at {
                let ids = keep_last_of_each_id(&mut scan.found.list, first_candidate);
                deduplicate_at = first_candidate + CANDIDATES_MAX.max(2 * ids);
                has_too_many_ids |= ids > frame.size();
            }
            // `assign_addresses` will refuse a batch with more ids than bytes, so stop collecting them.
            if has_too_many_ids {
                return Ok(());
            }

            // The statistics already count this record. Its number stands in for its address until the batch is done.
            let number = (scan.stats.records - 1) & NUMBER_MASK;
            scan.push(id, NewestRecord::new(number, kind))
        })
        .and_then(|()| scan.assign_addresses(first_candidate, address, first_number, is_single, frame.size()))
        .inspect_err(|_| scan.found.list.truncate(size_before))
    }

    fn record_name(key: &[u8]) -> Option<&[u8]> {
        match Key::parse(key).ok()? {
            Key::TransactionalId(id) => Some(id),
            Key::Unknown { .. } => None,
        }
    }

    /// The bytes to scan before the candidates are applied. While the fast path merges the records of each id, a long
    /// step finds more to merge. Without merging, a long step would yield more candidates than fit the L2 cache.
    fn step_bytes(&self) -> usize {
        match &self.scratch {
            Some(scratch) if !scratch.is_merging() => UNMERGED_STEP_BYTES,
            _ => usize::MAX,
        }
    }

    fn len(&self) -> usize {
        self.list.len
    }

    fn is_full(&self) -> bool {
        self.list.len >= CANDIDATES_MAX || self.list.long_ids.len() >= Self::COPIED_BYTES_MAX
    }

    fn clear(&mut self) {
        self.list.clear();
        if let Some(scratch) = &mut self.scratch {
            scratch.forget_window();
        }
        self.sizes.clear();
        self.side.clear();
        self.tombstone_batches.clear();
    }

    fn leave(&mut self) {
        self.extent = ArenaExtent::default();
        self.sizes = BatchSizes::default();
    }
}

/// Keeps only the last candidate of each id among those from index `first` on. Returns the number that are kept.
fn keep_last_of_each_id(list: &mut CandidateList, first: usize) -> usize {
    let mut last_by_id = BTreeMap::new();
    for (index, candidate) in list.candidates().iter().enumerate().skip(first) {
        last_by_id.insert(candidate.id(&list.long_ids), index);
    }
    let mut kept: Vec<usize> = last_by_id.into_values().collect();
    kept.sort_unstable();

    for (rank, index) in kept.iter().enumerate() {
        list.slots[first + rank] = list.slots[*index];
    }
    list.len = first + kept.len();
    kept.len()
}

impl BatchScanner<'_, IdCandidates> {
    /// Replaces the record numbers of a batch's candidates, which start at index `first`, with addresses. Keeps only
    /// the last record of each id. `first_number` is the number of the batch's first record. `is_single` says that the
    /// batch is uncompressed and has one record, and `size` is the batch's size.
    fn assign_addresses(
        &mut self,
        first: usize,
        address: u64,
        first_number: u64,
        is_single: bool,
        size: usize,
    ) -> Result<(), BatchFailure> {
        let list = &mut self.found.list;
        if is_single {
            for candidate in &mut list.slots[first..list.len] {
                candidate.newest = NewestRecord::new(address, candidate.newest.kind());
            }
            if self.config.keeps_sizes {
                // A size above 16 bits is left out.
                self.found.sizes.push(address, u16::try_from(size).into_iter());
            }
            return Ok(());
        }

        // Each id gets one of the batch's byte addresses, so a batch cannot have more ids than bytes.
        let count = keep_last_of_each_id(list, first);
        if count > size {
            let reason = format!(
                "the batch has at least {count} ids in {size} bytes; at most one id per stored byte is supported"
            );
            return Err((ScanError::Unsupported(reason), None));
        }

        let mut records = Vec::with_capacity(count);
        let mut copies = Vec::with_capacity(count);
        for (rank, candidate) in list.slots[first..list.len].iter_mut().enumerate() {
            let number = candidate.newest.address();
            let ordinal = number.wrapping_sub(first_number) & NUMBER_MASK;
            records.push(SideRecord { ordinal: ordinal as u32, kind: candidate.newest.kind() });
            copies.push(candidate.id(&list.long_ids).into());
            candidate.newest = NewestRecord::new(address + rank as u64, RecordKind::Side);
        }
        if !records.is_empty() {
            self.found.side.push(NewSideBatch { address, records, ids: copies });
        }
        Ok(())
    }

    /// Validates a record, and returns its id and its kind. Returns `None` for an unknown version.
    fn parse_record<'r>(
        &mut self,
        record: &Record<'r>,
    ) -> Result<Option<(&'r [u8], RecordKind)>, BatchFailure> {
        let offset = record.offset;
        let id = match state_record::key(record).map_err(|reason| (reason.into(), None))? {
            Key::TransactionalId(id) => id,
            Key::Unknown { version } => {
                self.note_unknown(offset, UnknownKind::Key(version));
                return Ok(None);
            }
        };
        match state_record::value(record).map_err(|reason| (ScanError::Corrupt(reason), Some(id.to_vec())))? {
            StateValue::Tombstone => {
                self.stats.tombstones += 1;
                Ok(Some((id, RecordKind::Tombstone)))
            }
            StateValue::Known { transaction, is_odd, .. } => {
                self.stats.odd_values += u64::from(is_odd);
                Ok(Some((id, RecordKind::State(transaction.state()))))
            }
            StateValue::Unknown { version } => {
                self.note_unknown(offset, UnknownKind::Value(version));
                Ok(None)
            }
        }
    }

    /// Adds a candidate with a copy of its id, decoded as Kafka does.
    fn push(&mut self, id: &[u8], newest: NewestRecord) -> Result<(), BatchFailure> {
        let text = decode_utf8(id);
        self.found
            .list
            .push(text.as_bytes(), text.len(), self.hasher.hash(text.as_bytes()), newest)
            .ok_or_else(|| {
                (ScanError::Unsupported("more than 4 GiB of transactional ids in one batch".to_owned()), None)
            })
    }
}
