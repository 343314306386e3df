//! Reads the records of `__transaction_state` into *candidates* for the index: each record's id, address and state.
//!
//! `read_fast` passes runs of usual batches to the fast path. `read_batch` accepts any other batch. A record's
//! *address* is the byte position of its batch in the log. That is not enough to find a record in a compressed or
//! multi-record batch, so such a record also gets a *side entry* with its index in the batch.

use std::collections::BTreeMap;
use std::ops::Range;

use super::fast_path::{Input, ReadRun, RunResult, RunScratch};
use super::sizes::BatchSizes;
use super::tombstones::ReadTombstones;
use crate::batch::{Batch, Compression, Record};
use crate::key_index::ArenaExtent;
use crate::replay::transactions::index::{CandidateList, Mark, NewestRecord, Side, SideRecord};
use crate::scan::stats::UnknownKind;
use crate::scan::{
    BatchFailure, BatchScanner, Candidates, FastRead, OffsetTracker, ScanError, ScanWindow, SegmentContext,
};
use crate::state_record::{self, StateValue};
use crate::transaction_log::{Key, decode_utf8};
use crate::types::Offset;

/// The candidates must be applied once there are this many, which is more than a default chunk has.
const CANDIDATES_MAX: usize = 1 << 15;
/// The bytes that are scanned at a time while the fast path is not merging the records of each id. One positioned read
/// fetches that many.
const UNMERGED_STEP_BYTES: usize = 224 << 10;
/// While a batch is read, its candidates hold record numbers instead of addresses. The numbers wrap at this mask.
const NUMBER_MASK: u64 = (1 << 33) - 1;

/// A batch whose side entries are not in the index yet: its address, and its records with their ids.
type NewSideBatch = (u64, Vec<SideRecord>, Vec<Box<[u8]>>);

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
        for (batch, records, ids) in self.side.drain(..) {
            side.add(batch, records, ids);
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
        let [expected, expected_before] = run.next_offsets.map(Offset);
        stats.batches += run.batches;
        stats.records += run.batches;
        stats.tombstones += run.tombstones;
        stats.odd_values += run.odd_values;
        stats.gaps += run.gaps;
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
        if let Some((window, at)) = in_window.filter(|_| frame.records_count() > 1) {
            let hasher = scan.hasher;
            let list = &mut scan.found.list;
            let input = Input { window, address: address - at as u64, hasher, list };
            if scan.config.cpu.run(ReadTombstones { input, frame, at }) {
                let records = u64::from(frame.records_count().unsigned_abs());
                scan.stats.records += records;
                scan.stats.tombstones += records;
                scan.found.tombstone_batches.push(address);
                return Ok(());
            }
        }

        // `before.0` is the index of this batch's first candidate.
        let before = scan.found.list.used();
        let number_before = scan.stats.records & NUMBER_MASK;
        let is_single = frame.records_count() == 1 && frame.compression() == Ok(Compression::None);
        let mut limit = before.0 + CANDIDATES_MAX;
        let mut is_refused = false;

        scan.each_record(batch, segment, position, |scan, record| {
            let Some((id, mark)) = scan.record(record)? else { return Ok(()) };
            // A compressed batch may have millions of records, so drop the superseded ones as the list grows. A batch
            // with more ids than bytes is refused by `assign_addresses`, so stop collecting them.
            if scan.found.list.len >= limit {
                let ids = keep_last_of_each_id(&mut scan.found.list, before.0);
                limit = before.0 + CANDIDATES_MAX.max(2 * ids);
                is_refused |= ids > frame.size();
            }
            if is_refused {
                return Ok(());
            }
            // Until the batch is done, the address is the number of the record.
            scan.push(id, NewestRecord::new((scan.stats.records - 1) & NUMBER_MASK, mark))
        })
        .and_then(|()| scan.assign_addresses(before.0, address, number_before, is_single, frame.size()))
        .inspect_err(|_| scan.found.list.truncate(before))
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
        if self.scratch.as_ref().is_none_or(|scratch| scratch.is_merging()) {
            usize::MAX
        } else {
            UNMERGED_STEP_BYTES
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
        self.scratch.iter_mut().for_each(|scratch| scratch.forget_window());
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
    let mut last = BTreeMap::new();
    for (number, candidate) in list.candidates().iter().enumerate().skip(first) {
        last.insert(candidate.id(&list.long_ids), number);
    }
    let mut last: Vec<usize> = last.into_values().collect();
    last.sort_unstable();
    last.iter().enumerate().for_each(|(rank, number)| list.slots[first + rank] = list.slots[*number]);
    list.len = first + last.len();
    last.len()
}

impl BatchScanner<'_, IdCandidates> {
    /// Replaces the record numbers of a batch's candidates, which start at index `first`, with addresses. Keeps only
    /// the last record of each id. `number_before` is the number of the batch's first record. `is_single` says that the
    /// batch is uncompressed and has one record, and `size` is the batch's size.
    fn assign_addresses(
        &mut self,
        first: usize,
        address: u64,
        number_before: u64,
        is_single: bool,
        size: usize,
    ) -> Result<(), BatchFailure> {
        let list = &mut self.found.list;
        if is_single {
            for candidate in &mut list.slots[first..list.len] {
                candidate.newest = NewestRecord::new(address, candidate.newest.mark());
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
            let ordinal = candidate.newest.address().wrapping_sub(number_before) & NUMBER_MASK;
            records.push(SideRecord { ordinal: ordinal as u32, mark: candidate.newest.mark() });
            copies.push(candidate.id(&list.long_ids).into());
            candidate.newest = NewestRecord::new(address + rank as u64, Mark::Side);
        }
        if !records.is_empty() {
            self.found.side.push((address, records, copies));
        }
        Ok(())
    }

    /// Validates a record, and returns its id and its state or tombstone mark. Returns `None` for an unknown version.
    fn record<'r>(&mut self, record: &Record<'r>) -> Result<Option<(&'r [u8], Mark)>, BatchFailure> {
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
                Ok(Some((id, Mark::Tombstone)))
            }
            StateValue::Known { transaction, is_odd, .. } => {
                self.stats.odd_values += u64::from(is_odd);
                Ok(Some((id, Mark::State(transaction.state()))))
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
