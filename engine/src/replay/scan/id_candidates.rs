//! Reads the records of `__transaction_state` into candidates for the index.

use std::collections::BTreeMap;
use std::ops::Range;

use super::error::ScanError;
use super::fast_path::{Group, Input, ReadGroup, ReadTombstones, Scratch};
use super::kind::Candidates;
use super::scan::{BatchFailure, OffsetTracker, Scan, SegmentContext};
use super::stats::UnknownKind;
use crate::batch::{Batch, Compression, Record};
use crate::error::Reason;
use crate::replay::index::{Candidate, Extent, IdBytes, IdShape, Mark, Newest, Side, SideRecord};
use crate::transaction_log::{Key, Value, decode_utf8};
use crate::types::Offset;

/// The range of the temporary record numbers.
const NUMBER_MASK: u64 = (1 << 33) - 1;

/// The address, records and ids of a batch that needs side entries.
type SideBatch = (u64, Vec<SideRecord>, Vec<Box<[u8]>>);

/// The records that may be the newest of their transactional ids.
#[derive(Debug, Default)]
pub(crate) struct IdCandidates {
    pub(super) candidates: Vec<Candidate>,
    /// Copies of the ids that are not in the window.
    pub(super) extra: Vec<u8>,
    /// This thread's part of the index's arena.
    pub(super) extent: Extent,
    side: Vec<SideBatch>,
    tombstone_batches: Vec<u64>,
    scratch: Box<Scratch>,
}

impl IdCandidates {
    /// Moves the side entries to `side`. Call it before applying their candidates.
    pub(super) fn flush_side_entries(&mut self, side: &Side) {
        for (batch, records, ids) in self.side.drain(..) {
            side.add(batch, records, ids);
        }
        side.tombstone_batches(|batches| batches.append(&mut self.tombstone_batches));
    }
}

impl Candidates for IdCandidates {
    fn read_group(
        scan: &mut Scan<'_, Self>,
        segment: &SegmentContext<'_>,
        window: &[u8],
        window_at: u64,
        positions: Range<usize>,
    ) -> Group {
        let Scan { rules, hasher, found: Self { candidates, scratch, .. }, stats, tracker, .. } = scan;
        let input = Input { window, address: segment.address + window_at, hasher, candidates };
        let offsets = tracker.expected.0..=segment.base_offset.0.saturating_add(1 << 31) - 1;
        let group = rules.cpu.run(ReadGroup { input, positions, offsets, scratch });
        if group.batches > 0 && !group.is_rejected {
            let ([expected, expected_before], batches) =
                (group.next_offsets.map(Offset), group.batches as u64);
            stats.batches += batches;
            stats.records += batches;
            stats.tombstones += group.tombstones;
            stats.odd_values += group.odd_values;
            stats.gaps += group.gaps;
            stats.gap_offsets += expected.0.abs_diff(tracker.expected.0) - batches;
            *tracker = OffsetTracker { expected, expected_before, end: Some(expected), ..*tracker };
        }
        group
    }

    fn read_batch(
        scan: &mut Scan<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        let (frame, address) = (batch.frame(), segment.address + position);
        if frame.is_control() {
            scan.stats.control_batches += 1;
            return Ok(());
        }
        if let Some((window, at)) = in_window.filter(|_| frame.records_count() > 1) {
            let (hasher, candidates) = (scan.hasher, &mut scan.found.candidates);
            let input = Input { window, address: address - at as u64, hasher, candidates };
            if scan.rules.cpu.run(ReadTombstones { input, frame, at }) {
                let records = u64::from(frame.records_count().unsigned_abs());
                scan.stats.records += records;
                scan.stats.tombstones += records;
                scan.found.tombstone_batches.push(address);
                return Ok(());
            }
        }
        let (first, copied) = (scan.found.candidates.len(), scan.found.extra.len());
        let number_before = scan.stats.records & NUMBER_MASK;
        let is_alone = frame.records_count() == 1 && frame.compression() == Ok(Compression::None);
        scan.each_record(batch, segment, position, |scan, record| {
            let Some((id, mark)) = scan.record(record)? else { return Ok(()) };
            // Until the batch is done, the address is the number of the record.
            scan.push(id, Newest::new((scan.stats.records - 1) & NUMBER_MASK, mark))
        })
        .and_then(|()| scan.assign_addresses(first, address, number_before, is_alone, frame.size()))
        .inspect_err(|_| {
            scan.found.candidates.truncate(first);
            scan.found.extra.truncate(copied);
        })
    }

    fn transactional_id(key: &[u8]) -> Option<&[u8]> {
        match Key::parse(key).ok()? {
            Key::TransactionalId(id) => Some(id),
            Key::Unknown { .. } => None,
        }
    }

    fn len(&self) -> usize {
        self.candidates.len()
    }

    fn is_full(&self) -> bool {
        self.extra.len() >= Self::COPIED_BYTES_MAX
    }

    fn clear(&mut self) {
        self.candidates.clear();
        self.extra.clear();
        self.side.clear();
        self.tombstone_batches.clear();
    }

    fn leave(&mut self) {
        self.extent = Extent::default();
    }
}

impl Scan<'_, IdCandidates> {
    /// Replaces the record numbers of a batch's candidates with addresses. Keeps only the last record of each id.
    fn assign_addresses(
        &mut self,
        first: usize,
        address: u64,
        number_before: u64,
        is_alone: bool,
        size: usize,
    ) -> Result<(), BatchFailure> {
        if is_alone {
            for candidate in &mut self.found.candidates[first..] {
                candidate.newest = Newest::new(address, candidate.newest.mark());
            }
            return Ok(());
        }
        let ids = IdBytes { window: &[], extra: &self.found.extra };
        let mut last: BTreeMap<&[u8], usize> = BTreeMap::new();
        for (number, candidate) in self.found.candidates.iter().enumerate().skip(first) {
            last.insert(ids.id(candidate), number);
        }
        let mut last: Vec<usize> = last.into_values().collect();
        last.sort_unstable();
        if last.len() > size {
            let reason = format!(
                "the batch has {} ids in {size} bytes; at most one id per stored byte is supported",
                last.len()
            );
            return Err((ScanError::Unsupported(reason), None));
        }
        let (mut records, mut copies) = (Vec::with_capacity(last.len()), Vec::with_capacity(last.len()));
        for (rank, &number) in last.iter().enumerate() {
            let candidate = self.found.candidates[number];
            let ordinal = candidate.newest.address().wrapping_sub(number_before) & NUMBER_MASK;
            records.push(SideRecord { ordinal: ordinal as u32, mark: candidate.newest.mark() });
            copies.push(ids.id(&candidate).into());
            let newest = Newest::new(address + rank as u64, Mark::Side);
            self.found.candidates[first + rank] = Candidate { newest, ..candidate };
        }
        self.found.candidates.truncate(first + last.len());
        if !records.is_empty() {
            self.found.side.push((address, records, copies));
        }
        Ok(())
    }

    /// The id and mark of a record; `None` for an unknown version.
    fn record<'r>(&mut self, record: &Record<'r>) -> Result<Option<(&'r [u8], Mark)>, BatchFailure> {
        let offset = record.offset;
        let key = record.key.ok_or((Reason::NullKey(offset).into(), None))?;
        let id = match Key::parse(key) {
            Ok(Key::TransactionalId(id)) => id,
            Ok(Key::Unknown { version }) => {
                self.note_unknown(offset, UnknownKind::Key(version));
                return Ok(None);
            }
            Err(fault) => return Err((Reason::Key { offset, fault }.into(), None)),
        };
        let Some(value) = record.value else {
            self.stats.tombstones += 1;
            return Ok(Some((id, Mark::Tombstone)));
        };
        let bad_value = |fault| (ScanError::Corrupt(Reason::Value { offset, fault }), Some(id.to_vec()));
        match Value::parse(value).map_err(bad_value)? {
            Value::Known(fields) => {
                let view = fields.transaction().map_err(bad_value)?;
                self.stats.odd_values += u64::from(!fields.warnings.is_empty());
                Ok(Some((id, Mark::State(view.state()))))
            }
            Value::Unknown { version } => {
                self.note_unknown(offset, UnknownKind::Value(version));
                Ok(None)
            }
        }
    }

    /// Adds a candidate with a copy of its id, decoded as Kafka does.
    fn push(&mut self, id: &[u8], newest: Newest) -> Result<(), BatchFailure> {
        let text = decode_utf8(id);
        let id_at = u32::try_from(self.found.extra.len()).map_err(|_| {
            (ScanError::Unsupported("more than 4 GiB of transactional ids in one batch".to_owned()), None)
        })?;
        self.found.extra.extend_from_slice(text.as_bytes());
        let id = IdShape::new(text.len(), true);
        let hash = self.hasher.hash(text.as_bytes());
        self.found.candidates.push(Candidate { hash, newest, id_at, id });
        Ok(())
    }
}
