//! Scans the batches of a segment into candidates.
//!
//! [`BatchScanner::run`] works through one window. Each kind of log, such as `__transaction_state`, has a fast path, to
//! which `run` offers the batches first. `run` reads the declined batches itself, one at a time, and checks their
//! framing, CRC and offsets. Keys and values are left to the kind's [`Candidates`].

use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;

use super::error::ScanError;
use super::stats::{PartitionStats, Skipped, SkippedRange, UnknownKind, UnknownRecord};
use crate::format::batch::{
    Batch, BatchFrame, Decompressor, FramePrefix, HEADER_LEN, Limits, Record, Records, all_spans,
};
use crate::format::error::Reason;
use crate::format::types::Offset;
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::CpuKind;

/// The settings that all scans of a load share.
#[derive(Clone, Debug)]
pub(crate) struct ScanConfig {
    /// Whether to skip damage instead of refusing the partition.
    pub(crate) lenient: bool,
    pub(crate) limits: Limits,
    pub(crate) cpu: CpuKind,
    /// Whether to keep the size of each batch, so that the total size of the newest records can be counted after the
    /// scan. It is set if that count is wanted and there is memory for the sizes.
    pub(crate) keeps_sizes: bool,
}

impl ScanConfig {
    pub(crate) fn strict(limits: Limits, cpu: CpuKind) -> Self {
        Self { lenient: false, limits, cpu, keeps_sizes: false }
    }
}

/// The segment being scanned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentContext<'a> {
    pub(crate) path: &'a Path,
    pub(crate) base_offset: Offset,
    /// The address of the segment's first byte: its position in the concatenated segments.
    pub(crate) address: u64,
    /// Its size in bytes.
    pub(crate) len: u64,
    /// Batches that end below this offset are ignored.
    pub(crate) log_start: Offset,
}

impl<'a> SegmentContext<'a> {
    /// The highest offset that the segment can hold.
    pub(crate) fn last_offset(&self) -> Offset {
        Offset(self.base_offset.0.saturating_add(i64::from(i32::MAX)))
    }

    pub(crate) fn new(
        listing: &'a LogListing,
        addresses: &Addresses,
        number: usize,
        log_start: Offset,
    ) -> Self {
        let SegmentInfo { path, base_offset, len, .. } = &listing.segments[number];
        Self { path, base_offset: *base_offset, address: addresses.start(number), len: *len, log_start }
    }
}

/// Bytes that a buffered [`ScanWindow`] has before the first batch to scan, unless the segment starts there. They let a
/// fast path load from just before a batch without making a copy.
pub(crate) const WINDOW_LEAD: usize = 16;
/// Arbitrary bytes that a buffered [`ScanWindow`] has after the segment's bytes. They let a fast path load past the
/// last batch without making a copy. A window of a mapping or of direct I/O may have neither these nor [`WINDOW_LEAD`].
pub(crate) const WINDOW_SLACK: usize = 80 << 10;

/// Bytes of a segment in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanWindow<'a> {
    /// The bytes after the first `len` are arbitrary. A fast path may load them, but its result must not depend on
    /// them.
    pub(crate) bytes: &'a [u8],
    pub(crate) len: usize,
    /// The position of the first byte in the segment.
    pub(crate) at: u64,
}

impl<'a> ScanWindow<'a> {
    /// A window without arbitrary bytes at its end.
    pub(crate) fn exact(bytes: &'a [u8], at: u64) -> Self {
        Self { bytes, len: bytes.len(), at }
    }

    /// The bytes that belong to the segment.
    pub(crate) fn log(self) -> &'a [u8] {
        &self.bytes[..self.len]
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
    /// A tracker that has seen no batch yet.
    pub(crate) fn from(expected: Offset) -> Self {
        Self { first: None, expected, expected_before: Offset(0), end: None }
    }

    /// Whether a fast path may read the next batch. A fast path counts gaps from `expected`, so that must be the end of
    /// a previous batch. A fast path also does not know the log start offset, so it must not get batches below it.
    #[inline(always)]
    fn allows_fast_path(&self, log_start: Offset) -> bool {
        self.end == Some(self.expected) && self.expected >= log_start.max(Offset(0))
    }

    /// Advances past a batch that a fast path has accepted, and counts the batch and any gap before it.
    #[inline(always)]
    pub(crate) fn accept(&mut self, frame: &BatchFrame<'_>, stats: &mut PartitionStats) {
        let base = frame.base_offset();
        stats.batches += 1;
        stats.gaps += u64::from(base > self.expected);
        stats.gap_offsets += base.0.abs_diff(self.expected.0);
        self.expected_before = self.expected;
        self.expected = frame.last_offset().next();
        self.end = Some(self.expected);
    }

    /// Continues with a range that was scanned separately. Returns `false` if the offsets overlap.
    pub(crate) fn join(&mut self, next: &Self, stats: &mut PartitionStats) -> bool {
        let Some(first) = next.first else { return true };
        if first < self.expected {
            return false;
        }
        count_gap(self.end, first, stats);
        *self = Self { first: self.first.or(next.first), ..*next };
        true
    }

    /// Whether the previous batch may be to blame when offset `found` is lower than expected.
    ///
    /// The CRC does not cover a batch's base offset, so either of the two batches may have the corrupt one. For
    /// example, with base offsets 10, 9000 and 12, the suspect is 9000, because 12 can follow the batch before it.
    pub(crate) fn is_previous_batch_suspect(&self, found: Offset) -> bool {
        found >= self.expected_before
    }

    /// Disregards the offsets of the previous batch, and continues at the lower offset `found`.
    pub(crate) fn rewind_to(&mut self, found: Offset) {
        self.expected = found;
        self.end = Some(found);
    }
}

/// Counts a gap if a batch starts at `next`, above the `end` of the previous batch.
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

/// A batch that cannot be used, and the [name](Candidates::record_name) of the record in question.
pub(crate) type BatchFailure = (ScanError, Option<Vec<u8>>);

/// A failure that names no record.
#[inline(always)]
fn unnamed_failure(fault: impl Into<ScanError>) -> BatchFailure {
    (fault.into(), None)
}

/// What the fast path did with the batches at a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FastRead {
    /// It read and counted at least one batch. The next one starts at `end`.
    Accepted { end: usize },
    /// It added and counted nothing. The slow path reads the next batch, and all others that start before `until`.
    Declined { until: usize },
}

/// The records that one thread has read and not yet applied.
pub(crate) trait Candidates: Debug + Default {
    /// Bytes of copied records after which the candidates must be applied.
    const COPIED_BYTES_MAX: usize = 4 << 20;
    /// Whether the candidates refer to the scanned bytes. If not, the buffer can be reused before they are applied.
    const NEEDS_WINDOW: bool = true;
    /// Whether the log can be older than message format 2. The slow path converts such messages to batches.
    const ACCEPTS_LEGACY: bool = true;

    /// Reads batches that start within `positions` on the fast path, and counts them. Whatever this does not
    /// accept goes to [`read_batch`](Self::read_batch).
    ///
    /// A batch starts at the first position. The last batch may end after the positions, but not after `window.len`.
    fn read_fast(
        scan: &mut BatchScanner<'_, Self>,
        segment: &SegmentContext<'_>,
        window: ScanWindow<'_>,
        positions: Range<usize>,
    ) -> FastRead;

    /// Reads and counts the records of a batch whose CRC and offsets are valid. After an error, no candidate was added.
    ///
    /// `in_window` is the window and the batch's position in it, if the batch was read from a window.
    fn read_batch(
        scan: &mut BatchScanner<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure>;

    /// The name that an error message gives to the record with this key.
    fn record_name(_key: &[u8]) -> Option<&[u8]> {
        None
    }

    /// The most bytes that a thread should scan before it applies the candidates.
    ///
    /// This can divide a chunk into shorter steps. Threads that share a segment ignore it and scan whole chunks,
    /// because each must wait until the previous chunk is scanned.
    fn step_bytes(&self) -> usize {
        usize::MAX
    }

    fn len(&self) -> usize;

    /// Whether the candidates should be applied now.
    fn is_full(&self) -> bool;

    /// Drops the candidates. Keeps the buffers.
    fn clear(&mut self);

    /// Drops whatever belongs to the current partition.
    fn leave(&mut self) {}
}

/// A scanner with its candidates and statistics.
#[derive(Debug)]
pub(crate) struct BatchScanner<'a, C> {
    pub(crate) config: &'a ScanConfig,
    pub(crate) hasher: &'a IdHasher,
    /// Whether the scan has seen all earlier batches. Only then can it tolerate a corrupt offset.
    is_sequential: bool,
    /// The candidates since the last `clear`.
    pub(crate) found: C,
    pub(crate) stats: PartitionStats,
    pub(crate) tracker: OffsetTracker,
    pub(crate) decompressor: Decompressor,
}

impl<'a, C: Candidates> BatchScanner<'a, C> {
    pub(crate) fn new(config: &'a ScanConfig, hasher: &'a IdHasher) -> Self {
        Self {
            config,
            hasher,
            is_sequential: false,
            found: C::default(),
            stats: PartitionStats::default(),
            tracker: OffsetTracker::from(Offset(0)),
            decompressor: Decompressor::new(),
        }
    }

    /// A scan of the whole log, which starts at `expected`.
    pub(crate) fn sequential(config: &'a ScanConfig, hasher: &'a IdHasher, expected: Offset) -> Self {
        Self { tracker: OffsetTracker::from(expected), is_sequential: true, ..Self::new(config, hasher) }
    }

    /// Clears the candidates and statistics. Keeps the buffers.
    pub(crate) fn clear(&mut self) {
        self.found.clear();
        self.stats = PartitionStats::default();
    }

    /// Scans `window` from `from` until a batch starts at or after `until`. Returns where it stopped, and why.
    pub(crate) fn run(
        &mut self,
        segment: &SegmentContext<'_>,
        window: ScanWindow<'_>,
        from: usize,
        until: usize,
    ) -> (usize, Stop) {
        let mut at = from;
        // The fast path has declined the batches that start before this index.
        let mut declined_until = 0;
        while at < until {
            if at >= declined_until && self.tracker.allows_fast_path(segment.log_start) {
                match C::read_fast(self, segment, window, at..until) {
                    FastRead::Accepted { end } => {
                        debug_assert!(at < end && end <= window.len, "the fast path left its window");
                        at = end;
                        continue;
                    }
                    FastRead::Declined { until: end } => declined_until = end,
                }
            }

            match self.next_batch(segment, window.log(), at, window.at + at as u64) {
                Ok(size) => at += size,
                Err(stop) => return (at, stop),
            }
            if self.found.is_full() {
                return (at, Stop::Full);
            }
        }
        (at, Stop::Boundary)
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

    /// Validates a batch with a well-formed header, and reads its records. `position` is the batch's position in the
    /// segment. `in_window` is the window and the batch's position in it, if the batch was read from a window.
    pub(crate) fn batch(
        &mut self,
        frame: &BatchFrame<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        // Check the CRC before the offsets. The CRC does not cover the base offset. But a wrong CRC may mean a torn
        // batch, and then no field can be trusted.
        let batch = match frame.verify() {
            Ok(batch) => batch,
            Err(mismatch) => return Err((mismatch.into(), self.first_record_name(frame))),
        };

        let base = frame.base_offset();
        let last = frame.last_offset();
        if base < self.tracker.expected {
            let reason = Reason::OffsetGoesBack { expected: self.tracker.expected, found: base };
            // Only a lenient, sequential scan may continue, and only if the previous batch's offset can be at fault.
            let is_tolerated =
                self.is_sequential && self.config.lenient && self.tracker.is_previous_batch_suspect(base);
            if !is_tolerated {
                return Err(unnamed_failure(reason));
            }
            self.tracker.rewind_to(base);
            self.record_skip(segment.path, base, position, &reason.into());
        }
        let largest = segment.last_offset();
        if last > largest {
            return Err(unnamed_failure(Reason::OffsetTooLarge { found: last, last: largest }));
        }

        let tracker_before = self.tracker;
        let gaps_before = self.stats.gaps;
        let gap_offsets_before = self.stats.gap_offsets;
        self.stats.batches += 1;
        count_gap(self.tracker.end, base, &mut self.stats);
        self.tracker.first.get_or_insert(base);
        self.tracker.expected_before = self.tracker.expected;
        self.tracker.expected = last.next();
        self.tracker.end = Some(self.tracker.expected);

        if last < segment.log_start {
            return Ok(());
        }
        if frame.records_count() == 0 && !frame.is_control() {
            self.stats.empty_batches += 1;
            return Ok(());
        }

        let result = C::read_batch(self, &batch, segment, position, in_window);
        if result.is_err() {
            // The batch is refused or skipped whole, so a later batch may use its offsets.
            self.tracker = tracker_before;
            self.stats.gaps = gaps_before;
            self.stats.gap_offsets = gap_offsets_before;
            self.stats.batches -= 1;
        }
        result
    }

    /// Checks the framing and offsets of a batch's records, and passes each to `read`. A lenient scan skips a record
    /// that `read` rejects.
    pub(crate) fn each_record(
        &mut self,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        read: impl FnMut(&mut Self, &Record<'_>) -> Result<(), BatchFailure>,
    ) -> Result<(), BatchFailure> {
        // The records borrow from the decompressor while `read` borrows `self`, so take it out.
        let mut decompressor = std::mem::take(&mut self.decompressor);
        let result = self.each_record_with(&mut decompressor, batch, segment, position, read);
        self.decompressor = decompressor;
        result
    }

    /// The work of `each_record`, with a decompressor that is not borrowed from `self`.
    #[inline(always)]
    fn each_record_with(
        &mut self,
        decompressor: &mut Decompressor,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        mut read: impl FnMut(&mut Self, &Record<'_>) -> Result<(), BatchFailure>,
    ) -> Result<(), BatchFailure> {
        let frame = *batch.frame();
        let records = batch.records(decompressor, &self.config.limits).map_err(|fault| {
            unnamed_failure(
                Reason::from_records(fault).map_or_else(ScanError::Unsupported, ScanError::Corrupt),
            )
        })?;

        // As in Kafka, one malformed record invalidates its batch, so check all records before reading the first.
        // `all_spans` is a fast check without diagnostics. If it fails, `check_records` decides, and finds the error.
        if frame.records_count() > 1 && !all_spans(&frame, records.rest(), |_| {}) {
            check_records(&frame, records.clone())?;
        }

        for record in records {
            let record = record.map_err(unnamed_failure)?;
            check_offset(&record, frame.base_offset(), frame.last_offset()).map_err(unnamed_failure)?;
            // Only data records are counted.
            self.stats.records += u64::from(!frame.is_control());
            match read(self, &record) {
                Err((fault, _)) if self.config.lenient => {
                    self.stats.skipped.records += 1;
                    self.record_skip(segment.path, record.offset, position, &fault);
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Counts a record of an unknown version.
    pub(crate) fn note_unknown(&mut self, offset: Offset, kind: UnknownKind) {
        self.stats.unknown_records += 1;
        if self.stats.unknown.len() < PartitionStats::UNKNOWN_KEPT_MAX {
            self.stats.unknown.push(UnknownRecord { offset, kind });
        }
    }

    /// The name of the first record of a batch with a wrong CRC, if readable. It is a hint for the error message.
    fn first_record_name(&mut self, frame: &BatchFrame<'_>) -> Option<Vec<u8>> {
        let batch = frame.without_crc_check();
        let record = batch.records(&mut self.decompressor, &self.config.limits).ok()?.next()?.ok()?;
        C::record_name(record.key?).map(<[u8]>::to_vec)
    }

    /// Lists a range that a lenient load skips, unless the list is full.
    pub(crate) fn record_skip(&mut self, path: &Path, offset: Offset, position: u64, fault: &ScanError) {
        if self.stats.skipped.places.len() < Skipped::PLACES_MAX {
            let path = path.to_path_buf();
            let reason = fault.to_string();
            let is_data_error = fault.is_data_error();
            self.stats.skipped.places.push(SkippedRange { path, offset, position, reason, is_data_error });
        }
    }
}

/// Checks that all records of a batch are well-formed, and that their offsets increase within the batch's range.
#[inline(always)]
fn check_records(frame: &BatchFrame<'_>, records: Records<'_>) -> Result<(), BatchFailure> {
    let mut expected = frame.base_offset();
    for record in records {
        let record = record.map_err(unnamed_failure)?;
        check_offset(&record, expected, frame.last_offset()).map_err(unnamed_failure)?;
        expected = record.offset.next();
    }
    Ok(())
}

/// Checks that a record's offset is in `expected..=last`.
fn check_offset(record: &Record<'_>, expected: Offset, last: Offset) -> Result<(), Reason> {
    if record.offset < expected {
        Err(Reason::OffsetGoesBack { expected, found: record.offset })
    } else if record.offset > last {
        Err(Reason::OffsetTooLarge { found: record.offset, last })
    } else {
        Ok(())
    }
}
