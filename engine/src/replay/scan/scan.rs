//! Scans the batches of a segment into candidates: the records that may be the newest of their ids.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use super::error::ScanError;
use super::fast_path::{Group, Input, ReadGroup, ReadTombstones, Scratch};
use super::stats::{PartitionStats, Skipped, SkippedRange, UnknownKind, UnknownRecord};
use crate::batch::{Batch, BatchFrame, Compression, Decompressor, FramePrefix, HEADER_LEN, Limits, Record};
use crate::error::Reason;
use crate::hash::IdHasher;
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::machine::cpu::CpuKind;
use crate::replay::index::{Candidate, IdBytes, IdShape, Mark, Newest, Side, SideRecord};
use crate::transaction_log::{Key, Value, decode_utf8};
use crate::types::Offset;

/// Bytes of copied ids after which the candidates must be applied.
const EXTRA_BYTES_MAX: usize = 4 << 20;

/// The settings that all scans of a load share.
#[derive(Clone, Debug)]
pub(crate) struct ScanConfig {
    pub(crate) lenient: bool,
    pub(crate) limits: Limits,
    pub(crate) cpu: CpuKind,
}

/// The segment being scanned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentContext<'a> {
    pub(crate) path: &'a Path,
    pub(crate) base_offset: Offset,
    /// Address of its first byte.
    pub(crate) address: u64,
    /// Its size in bytes.
    pub(crate) len: u64,
    /// Batches that end below this offset are ignored.
    pub(crate) log_start: Offset,
}

impl<'a> SegmentContext<'a> {
    pub(crate) fn new(
        snapshot: &'a LogListing,
        addresses: &Addresses,
        number: usize,
        log_start: Offset,
    ) -> Self {
        let SegmentInfo { path, base_offset, len, .. } = &snapshot.segments[number];
        Self { path, base_offset: *base_offset, address: addresses.start(number), len: *len, log_start }
    }
}

/// Tracks offsets, to check their order and count gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetTracker {
    /// Base offset of the first batch.
    pub(crate) first: Option<Offset>,
    /// The smallest offset that may come next.
    pub(crate) expected: Offset,
    /// `expected` before the last batch: the fallback if that batch's offset turns out to be corrupt.
    pub(crate) expected_before: Offset,
    /// The offset after the last batch, from which gaps are measured.
    pub(crate) end: Option<Offset>,
}

impl OffsetTracker {
    pub(crate) fn from(expected: Offset) -> Self {
        Self { first: None, expected, expected_before: Offset(0), end: None }
    }

    /// Appends a range that was scanned separately. False if the offsets overlap.
    pub(crate) fn join(&mut self, next: &Self, stats: &mut PartitionStats) -> bool {
        let Some(first) = next.first else { return true };
        if first < self.expected {
            return false;
        }
        count_gap(self.end, first, stats);
        *self = Self { first: self.first.or(next.first), ..*next };
        true
    }
}

fn count_gap(end: Option<Offset>, next: Offset, stats: &mut PartitionStats) {
    if let Some(end) = end.filter(|end| next > *end) {
        stats.gaps += 1;
        stats.gap_offsets += next.0.abs_diff(end.0);
    }
}

/// Why a scan stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The next batch starts at or after the boundary.
    Boundary,
    /// The next batch extends past the window, and the segment has more bytes.
    NeedsBytes,
    /// The candidates must be applied before the scan continues.
    Full,
    /// The next batch cannot be used.
    Problem,
}

/// A batch that cannot be used, and the id of the record in question.
pub(crate) type BatchFailure = (ScanError, Option<Vec<u8>>);

/// A record that cannot be used, and its id as far as it was read.
type RecordFailure<'r> = (ScanError, Option<&'r [u8]>);

/// The address, records and ids of a batch that needs side entries.
type SideBatch = (u64, Vec<SideRecord>, Vec<Box<[u8]>>);

/// A scanner with its candidates and statistics.
#[derive(Debug)]
pub(crate) struct Scan<'a> {
    pub(crate) rules: &'a ScanConfig,
    pub(crate) hasher: &'a IdHasher,
    /// Whether the scan has seen all earlier batches. Only then can it tolerate a corrupt offset.
    is_sequential: bool,
    pub(crate) candidates: Vec<Candidate>,
    extra: Vec<u8>,
    side: Vec<SideBatch>,
    tombstone_batches: Vec<u64>,
    scratch: Box<Scratch>,
    pub(crate) stats: PartitionStats,
    pub(crate) tracker: OffsetTracker,
    decompressor: Decompressor,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(rules: &'a ScanConfig, hasher: &'a IdHasher) -> Self {
        Self {
            rules,
            hasher,
            is_sequential: false,
            candidates: Vec::new(),
            extra: Vec::new(),
            side: Vec::new(),
            tombstone_batches: Vec::new(),
            scratch: Box::default(),
            stats: PartitionStats::default(),
            tracker: OffsetTracker::from(Offset(0)),
            decompressor: Decompressor::new(),
        }
    }

    /// A scan of the whole log, which starts at `expected`.
    pub(crate) fn sequential(rules: &'a ScanConfig, hasher: &'a IdHasher, expected: Offset) -> Self {
        Self { tracker: OffsetTracker::from(expected), is_sequential: true, ..Self::new(rules, hasher) }
    }

    /// Clears the candidates. Keeps the buffers and statistics.
    pub(crate) fn clear_candidates(&mut self) {
        self.candidates.clear();
        self.extra.clear();
        self.side.clear();
        self.tombstone_batches.clear();
    }

    /// Clears the candidates and statistics. Keeps the buffers.
    pub(crate) fn clear(&mut self) {
        self.clear_candidates();
        self.stats = PartitionStats::default();
    }

    /// Whether the candidates should be applied now.
    pub(crate) fn is_full(&self) -> bool {
        self.extra.len() >= EXTRA_BYTES_MAX
    }

    /// The buffers that hold the candidates' ids.
    pub(crate) fn ids<'b>(&'b self, window: &'b [u8]) -> IdBytes<'b> {
        IdBytes { window, extra: &self.extra }
    }

    /// Moves the side entries to `side`. Call it before applying their candidates.
    pub(crate) fn flush_side_entries(&mut self, side: &Side) {
        for (batch, records, ids) in self.side.drain(..) {
            side.add(batch, records, ids);
        }
        side.tombstone_batches(|batches| batches.append(&mut self.tombstone_batches));
    }

    /// Scans `window`, which starts at byte `window_at` of the segment, from `from` until a batch starts at or after
    /// `until`. Returns where it stopped, and why.
    pub(crate) fn run(
        &mut self,
        segment: &SegmentContext<'_>,
        window: &[u8],
        window_at: u64,
        from: usize,
        until: usize,
    ) -> (usize, Stop) {
        let (mut at, mut slow_until) = (from, 0);
        while at < until {
            // The slow path takes the first batch, so that the start of the next gap is known.
            let OffsetTracker { expected, end, .. } = self.tracker;
            if at >= slow_until && end == Some(expected) && expected >= segment.log_start.max(Offset(0)) {
                let group = self.group(segment, window, window_at, at..until);
                if group.is_rejected {
                    slow_until = group.end;
                } else if group.batches > 0 {
                    at = group.end;
                    continue;
                }
            }
            match self.next_batch(segment, window, at, window_at + at as u64) {
                Ok(size) => at += size,
                Err(stop) => return (at, stop),
            }
            if self.is_full() {
                return (at, Stop::Full);
            }
        }
        (at, Stop::Boundary)
    }

    /// Reads a group of batches on the fast path and counts them.
    fn group(
        &mut self,
        segment: &SegmentContext<'_>,
        window: &[u8],
        window_at: u64,
        positions: Range<usize>,
    ) -> Group {
        let Self { hasher, candidates, stats, tracker, scratch, .. } = self;
        let input = Input { window, address: segment.address + window_at, hasher, candidates };
        let offsets = tracker.expected.0..=segment.base_offset.0.saturating_add(1 << 31) - 1;
        let group = self.rules.cpu.run(ReadGroup { input, positions, offsets, scratch });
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

    /// Reads the batch at `at` in the window, which is at `position` in the segment, and returns its size.
    fn next_batch(
        &mut self,
        segment: &SegmentContext<'_>,
        window: &[u8],
        at: usize,
        position: u64,
    ) -> Result<usize, Stop> {
        let rest = &window[at..];
        let left = segment.len - position;
        if (rest.len() as u64) < left.min(HEADER_LEN as u64) {
            return Err(Stop::NeedsBytes);
        }
        let prefix = FramePrefix::parse(rest, left).map_err(|_| Stop::Problem)?;
        if prefix.magic != 2 {
            return Err(Stop::Problem);
        }
        let size = prefix.size as usize;
        let bytes = rest.get(..size).ok_or(Stop::NeedsBytes)?;
        let frame = BatchFrame::new(bytes).map_err(|_| Stop::Problem)?;
        self.batch(&frame, segment, position, Some((window, at))).map_err(|_| Stop::Problem)?;
        Ok(size)
    }

    /// Validates a batch with a well-formed header, and reads its records.
    pub(crate) fn batch(
        &mut self,
        frame: &BatchFrame<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        let plain = |reason: Reason| (ScanError::Corrupt(reason), None);
        // The CRC comes first. It does not cover the base offset, but no field of a torn batch can be trusted.
        let batch = match frame.verify() {
            Ok(batch) => batch,
            Err(mismatch) => return Err((mismatch.into(), self.first_id(frame))),
        };
        let (base, last) = (frame.base_offset(), frame.last_offset());
        if base < self.tracker.expected {
            let reason = Reason::OffsetGoesBack { expected: self.tracker.expected, found: base };
            if !self.is_sequential || !self.rules.lenient || !self.distrust_last_offset(base) {
                return Err(plain(reason));
            }
            self.record_skip(segment.path, base, position, reason.to_string());
        }
        let largest = Offset(segment.base_offset.0.saturating_add(i64::from(i32::MAX)));
        if last > largest {
            return Err(plain(Reason::OffsetTooLarge { found: last, last: largest }));
        }

        let before = (self.tracker, self.stats.gaps, self.stats.gap_offsets);
        self.stats.batches += 1;
        count_gap(self.tracker.end, base, &mut self.stats);
        self.tracker.first.get_or_insert(base);
        self.tracker.expected_before = self.tracker.expected;
        self.tracker.expected = last.next();
        self.tracker.end = Some(self.tracker.expected);
        if last < segment.log_start {
            return Ok(());
        }
        if frame.is_control() {
            self.stats.control_batches += 1;
            return Ok(());
        }
        if frame.records_count() == 0 {
            self.stats.empty_batches += 1;
            return Ok(());
        }
        if let Some((window, at)) = in_window.filter(|_| frame.records_count() > 1) {
            let (address, hasher) = (segment.address + position, self.hasher);
            let input =
                Input { window, address: address - at as u64, hasher, candidates: &mut self.candidates };
            if self.rules.cpu.run(ReadTombstones { input, frame, at }) {
                let records = u64::from(frame.records_count().unsigned_abs());
                self.stats.records += records;
                self.stats.tombstones += records;
                self.tombstone_batches.push(address);
                return Ok(());
            }
        }
        let found = (self.candidates.len(), self.extra.len());
        let applied = self.records(&batch, segment, position);
        if applied.is_err() {
            // The batch is refused or skipped whole: its offsets may come again.
            self.candidates.truncate(found.0);
            self.extra.truncate(found.1);
            (self.tracker, self.stats.gaps, self.stats.gap_offsets) = before;
            self.stats.batches -= 1;
        }
        applied
    }

    fn records(
        &mut self,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
    ) -> Result<(), BatchFailure> {
        let frame = *batch.frame();
        // Taken out while records borrow from it.
        let mut decompressor = std::mem::take(&mut self.decompressor);
        let first = self.candidates.len();
        let result = (|| {
            let records = batch.records(&mut decompressor, &self.rules.limits).map_err(|fault| {
                (Reason::from_records(fault).map_or_else(ScanError::Unsupported, ScanError::Corrupt), None)
            })?;
            // As in Kafka, one malformed record invalidates its batch, so check the framing of all records first.
            if frame.records_count() > 1 {
                let mut expected = frame.base_offset();
                for record in records.clone() {
                    let record = record.map_err(|fault| (fault.into(), None))?;
                    check_offset(&record, expected, frame.last_offset())
                        .map_err(|reason| (reason.into(), None))?;
                    expected = record.offset.next();
                }
            }
            let address = segment.address + position;
            for record in records {
                let record = record.map_err(|fault| (fault.into(), None))?;
                check_offset(&record, frame.base_offset(), frame.last_offset())
                    .map_err(|reason| (reason.into(), None))?;
                self.stats.records += 1;
                match self.record(&record) {
                    Ok(None) => {}
                    // Until the batch is done, the address is the number of the record.
                    Ok(Some((id, mark))) => {
                        let newest = Newest::new((self.stats.records - 1) & NUMBER_MASK, mark);
                        self.push(id, newest)?;
                    }
                    Err((fault, id)) => {
                        let id = id.map(<[u8]>::to_vec);
                        if !self.rules.lenient {
                            return Err((fault, id));
                        }
                        self.stats.skipped.records += 1;
                        self.record_skip(segment.path, record.offset, position, fault.to_string());
                    }
                }
            }
            let records_before =
                (self.stats.records - u64::from(frame.records_count().unsigned_abs())) & NUMBER_MASK;
            let is_alone = frame.records_count() == 1 && frame.compression() == Ok(Compression::None);
            self.assign_addresses(first, address, records_before, is_alone, frame.size())
        })();
        self.decompressor = decompressor;
        result
    }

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
            for candidate in &mut self.candidates[first..] {
                candidate.newest = Newest::new(address, candidate.newest.mark());
            }
            return Ok(());
        }
        let ids = IdBytes { window: &[], extra: &self.extra };
        let mut last: BTreeMap<&[u8], usize> = BTreeMap::new();
        for (number, candidate) in self.candidates.iter().enumerate().skip(first) {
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
            let candidate = self.candidates[number];
            let ordinal = candidate.newest.address().wrapping_sub(number_before) & NUMBER_MASK;
            records.push(SideRecord { ordinal: ordinal as u32, mark: candidate.newest.mark() });
            copies.push(ids.id(&candidate).into());
            let newest = Newest::new(address + rank as u64, Mark::Side);
            self.candidates[first + rank] = Candidate { newest, ..candidate };
        }
        self.candidates.truncate(first + last.len());
        if !records.is_empty() {
            self.side.push((address, records, copies));
        }
        Ok(())
    }

    /// The id and mark of a record; `None` for an unknown version.
    fn record<'r>(&mut self, record: &Record<'r>) -> Result<Option<(&'r [u8], Mark)>, RecordFailure<'r>> {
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
        let bad_value = |fault| (ScanError::Corrupt(Reason::Value { offset, fault }), Some(id));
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
        let id_at = u32::try_from(self.extra.len()).map_err(|_| {
            (ScanError::Unsupported("more than 4 GiB of transactional ids in one batch".to_owned()), None)
        })?;
        self.extra.extend_from_slice(text.as_bytes());
        let id = IdShape::new(text.len(), true);
        let hash = self.hasher.hash(text.as_bytes());
        self.candidates.push(Candidate { hash, newest, id_at, id });
        Ok(())
    }

    fn note_unknown(&mut self, offset: Offset, kind: UnknownKind) {
        self.stats.unknown_records += 1;
        if self.stats.unknown.len() < PartitionStats::UNKNOWN_KEPT_MAX {
            self.stats.unknown.push(UnknownRecord { offset, kind });
        }
    }

    /// The id of the first record of a batch with a wrong CRC, if readable. It is a hint for the error message.
    fn first_id(&mut self, frame: &BatchFrame<'_>) -> Option<Vec<u8>> {
        let batch = frame.without_crc_check();
        let record = batch.records(&mut self.decompressor, &self.rules.limits).ok()?.next()?.ok()?;
        match Key::parse(record.key?).ok()? {
            Key::TransactionalId(id) => Some(id.to_vec()),
            Key::Unknown { .. } => None,
        }
    }

    pub(crate) fn record_skip(&mut self, path: &Path, offset: Offset, position: u64, reason: String) {
        if self.stats.skipped.places.len() < Skipped::PLACES_MAX {
            let path = path.to_path_buf();
            self.stats.skipped.places.push(SkippedRange { path, offset, position, reason });
        }
    }

    /// Handles a decreasing offset in a lenient load. If it fits after the batch before the last, the last batch's
    /// offset (which the CRC does not cover) is taken to be corrupt, and this returns true.
    pub(crate) fn distrust_last_offset(&mut self, found: Offset) -> bool {
        let is_plausible = found >= self.tracker.expected_before;
        if is_plausible {
            self.tracker.expected = found;
            self.tracker.end = Some(found);
        }
        is_plausible
    }
}

/// The range of the temporary record numbers.
const NUMBER_MASK: u64 = (1 << 33) - 1;

fn check_offset(record: &Record<'_>, expected: Offset, last: Offset) -> Result<(), Reason> {
    if record.offset < expected {
        Err(Reason::OffsetGoesBack { expected, found: record.offset })
    } else if record.offset > last {
        Err(Reason::OffsetTooLarge { found: record.offset, last })
    } else {
        Ok(())
    }
}
