//! The sequential scan, or *walk*, that checks each batch against its predecessor, the indexes and the snapshots.
//!
//! Runs of plain single-record batches take the fast path in `fast.rs`. After invalid bytes, the walk searches for the
//! next valid batch and resumes there.
//!
//! For a partition of `__transaction_state`, the caller may pass a `Scan`. It receives every record, and collects what
//! is needed to check the coordinator's state against the data partitions.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::contents::Contents;
use super::endings::Endings;
use super::fast::FastRun;
use super::finding::{FindingKind, Severity};
use super::indexes::{IndexedBatch, Indexes};
use super::report::{Findings, Location, VerifyCounts};
use super::snapshots::Snapshots;
use super::transactions::{self, StableOffsets, Walked};
use crate::format::batch::legacy::LegacyMessage;
use crate::format::batch::{
    BatchFrame, CRC_START, ControlRecord, CrcMismatch, Decompressor, FrameError, HEADER_LEN, LOG_OVERHEAD,
    Limits, RecordsError,
};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::LeaderEpochFileCache;
use crate::log::segment::{Frame, Next, SegmentReader, Survivor, crc_of_range, find_survivor, search_budget};
use crate::repair::inspect::batches::ACCESS;
use crate::repair::inspect::scan::Scan;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_full_at;
use crate::sys::machine::cpu::CpuKind;

const FAST_RUN_BYTES_MAX: u64 = 8 << 10;
/// The steps in which progress is reported.
const PROGRESS_BYTES: u64 = 256 << 10;

/// State shared by all threads of a verification.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerifyContext<'a> {
    pub(super) storage: &'a dyn Storage,
    pub(super) limits: &'a Limits,
    pub(super) cancel: &'a AtomicBool,
    /// The number of log bytes checked so far, for progress reports.
    pub(super) bytes: &'a AtomicU64,
    /// The partition count of `__consumer_offsets`, if the cluster metadata has it.
    pub(super) group_partitions: Option<NonZero<u32>>,
    /// A timestamp after this Unix time in ms is in the future.
    pub(super) future_ms: i64,
}

impl VerifyContext<'_> {
    pub(super) fn is_cancelled(&self) -> bool {
        self.cancel.load(Ordering::Relaxed)
    }
}

/// A segment and how a broker would treat it at startup.
#[derive(Debug)]
pub(super) struct SegmentFacts {
    pub(super) path: PathBuf,
    pub(super) transaction_index: PathBuf,
    pub(super) base_offset: Offset,
    pub(super) len: u64,
    pub(super) is_last: bool,
    /// Log recovery scans it, truncates a torn tail and rebuilds its indexes.
    pub(super) is_recovered_at_start: bool,
    /// Without an offset index, a broker rebuilds all indexes of the segment.
    pub(super) has_offset_index: bool,
    /// The broker that wrote it was stopped cleanly.
    pub(super) is_clean: bool,
    /// Offsets below this are durable, so a crash cannot have torn them.
    pub(super) flushed_below: Offset,
    /// It [duplicates](super::duplicates) the previous segment, so its first batch begins below the base offset.
    pub(super) is_duplicate: bool,
}

/// The offsets below which two kinds of files need not cover the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartOffsets {
    /// The leader epoch checkpoint must cover the batches from this offset on.
    pub(super) epochs_from: Offset,
    /// The transaction indexes must cover the aborted records from this offset on.
    pub(super) aborts_from: Offset,
}

/// The walk over the segments of one partition.
#[derive(Debug)]
pub(super) struct LogWalk<'a> {
    context: VerifyContext<'a>,
    /// Whether a broker is running on the log directory.
    is_held: bool,
    /// The leader epoch checkpoint need not cover batches below this offset.
    epochs_from: Offset,
    /// `None` if there is no checkpoint that can be read.
    epochs: Option<LeaderEpochFileCache>,
    /// Checks the producer snapshots against a replay of the batches.
    snapshots: Snapshots<'a>,
    /// Checks the keys and values, in the topics whose records a broker decodes.
    contents: Contents,
    /// Tracks transactions and their markers, to check the transaction indexes.
    endings: Endings,
    /// The transaction index entries whose severity is known only at the end of the log.
    stable_offsets: StableOffsets,
    decompressor: Decompressor,
    pub(super) counts: VerifyCounts,
    /// The lowest offset at which the next batch may begin.
    expected: Offset,
    /// One past the highest offset seen.
    end: Offset,
    latest_epoch: i32,
    /// Below this offset, further batches of `latest_epoch` need no epoch check.
    epoch_end: Offset,
    cpu: CpuKind,
    /// The batch's and the checkpoint's epoch at the last mismatch, so that a run of such batches is reported once.
    last_mismatch: Option<(i32, Option<i32>)>,
    /// Whether a segment was unreadable. Its batches are unknown, so from then on no other file is compared with the log.
    has_unread_batches: bool,
}

/// How far the batches of a segment could be read.
#[derive(Clone, Copy, Debug)]
struct ReadableEnd {
    /// The byte position at which the walk stopped.
    position: u64,
    /// One past the highest offset in the segment.
    offset: Offset,
    /// Whether the walk reached the end of the file without skipping any bytes.
    is_whole: bool,
}

/// A position without a valid batch.
#[derive(Debug)]
struct InvalidBytes {
    position: u64,
    reason: InvalidReason,
    /// Bytes of the batch, where its length can be trusted.
    size: Option<u64>,
}

#[derive(Debug)]
enum InvalidReason {
    Frame(FrameError),
    Crc(CrcMismatch),
}

impl<'a> LogWalk<'a> {
    pub(super) fn new(
        context: VerifyContext<'a>,
        is_held: bool,
        starts: StartOffsets,
        epochs: Option<LeaderEpochFileCache>,
        snapshots: Snapshots<'a>,
        contents: Contents,
        first_base: Offset,
    ) -> Self {
        Self {
            context,
            is_held,
            epochs_from: starts.epochs_from,
            epochs,
            snapshots,
            contents,
            endings: Endings::new(starts.aborts_from),
            stable_offsets: StableOffsets::default(),
            decompressor: Decompressor::new(),
            counts: VerifyCounts::default(),
            expected: Offset(0),
            end: first_base,
            latest_epoch: -1,
            epoch_end: Offset(0),
            cpu: CpuKind::detect(),
            last_mismatch: None,
            has_unread_batches: false,
        }
    }

    pub(super) fn has_unread_batches(&self) -> bool {
        self.has_unread_batches
    }

    /// Checks the remaining snapshots, and returns the offset after the last readable batch and the counts.
    pub(super) fn finish(mut self, directory: &Path, findings: &mut Findings) -> (Offset, VerifyCounts) {
        self.contents.finish(directory, findings);
        if !self.has_unread_batches {
            self.snapshots.finish(self.end, &mut self.counts, findings);
        }
        self.stable_offsets.report(findings);
        (self.end, self.counts)
    }

    /// Checks the batches of a segment and its three indexes.
    ///
    /// # Errors
    /// [`Error::Cancelled`] only.
    pub(super) fn walk_segment(
        &mut self,
        segment: &SegmentFacts,
        mut indexes: Indexes,
        scan: Option<&mut Scan<'_>>,
        findings: &mut Findings,
    ) -> Result<(), Error> {
        let path = &segment.path;
        self.counts.segments += 1;
        self.end = self.end.max(segment.base_offset);
        if self.expected > segment.base_offset {
            // The segments overlap. That is reported at the first overlapping batch and not here, because an empty
            // segment may have any base offset.
            self.snapshots.invalidate_state();
        }

        let mut reader =
            match SegmentReader::open(self.context.storage, path, segment.base_offset, segment.len, ACCESS) {
                Ok(reader) => reader,
                Err(error) => {
                    self.report_read_error(path, &error, findings);
                    return Ok(());
                }
            };

        let readable = self.walk_batches(segment, &mut reader, &mut indexes, scan, findings)?;
        if !self.has_unread_batches {
            self.check_indexes(segment, indexes, readable, findings);
        }
        Ok(())
    }

    /// Checks each batch of a segment, and shows it to `indexes`. Fails only with `Error::Cancelled`.
    #[inline(always)]
    fn walk_batches(
        &mut self,
        segment: &SegmentFacts,
        reader: &mut SegmentReader,
        indexes: &mut Indexes,
        mut scan: Option<&mut Scan<'_>>,
        findings: &mut Findings,
    ) -> Result<ReadableEnd, Error> {
        let path = &segment.path;
        let len = reader.len();
        self.counts.bytes += len;
        // Bounds the search for valid batches after invalid bytes.
        let mut budget = search_budget(len);
        let mut is_whole = true;
        // One past the highest offset in this segment.
        let mut highest = segment.base_offset;
        // The bytes already added to the progress counter. All threads share it, so it is not updated for each batch.
        let mut counted = 0;

        let data_end = loop {
            if self.context.is_cancelled() {
                return Err(Error::Cancelled);
            }
            let position = reader.position();
            if position - counted >= PROGRESS_BYTES {
                self.context.bytes.fetch_add(position - counted, Ordering::Relaxed);
                counted = position;
            }
            let invalid = match reader.next() {
                Ok(Next::End) => break position,
                Ok(Next::Frame(at)) => {
                    // A single record without a producer is usually followed by more, which the fast path can check.
                    let is_single = match &at.frame {
                        Frame::Batch(frame) => {
                            frame.last_offset_delta() == 0 && !frame.producer_id().is_some()
                        }
                        Frame::Legacy(_) => false,
                    };
                    let checked = match &at.frame {
                        Frame::Batch(frame) => {
                            self.check_batch(segment, frame, position, scan.as_deref_mut(), findings)
                        }
                        Frame::Legacy(message) => self.check_legacy(segment, message, position, findings),
                    };
                    match checked {
                        Ok(batch) => {
                            self.expected = batch.last_offset.next();
                            self.end = self.end.max(self.expected);
                            let is_in_order = batch.base_offset >= highest || batch.position == 0;
                            indexes.observe(&batch, is_in_order, findings);
                            if is_in_order && is_single && matches!(self.contents, Contents::Opaque) {
                                self.fast_run(segment, reader, indexes, scan.as_deref_mut());
                            }
                            highest = highest.max(self.expected);
                            continue;
                        }
                        Err(mismatch) => InvalidBytes {
                            position,
                            reason: InvalidReason::Crc(mismatch),
                            size: Some(at.size),
                        },
                    }
                }
                Ok(Next::Bad(fault)) => {
                    InvalidBytes { position, reason: InvalidReason::Frame(fault), size: None }
                }
                Err(error) => {
                    self.report_read_error(path, &error, findings);
                    break position;
                }
            };

            match self.report_invalid(segment, reader, invalid, &mut budget, findings) {
                Ok(Some(next)) => {
                    reader.skip_to(next);
                    indexes.skip_corrupt(reader.position());
                }
                Ok(None) => break position,
                Err(error) => {
                    self.report_read_error(path, &error, findings);
                    break position;
                }
            }
            self.snapshots.invalidate_state();
            self.contents.stop_load_check();
            is_whole = false;
        };

        self.context.bytes.fetch_add(len - counted, Ordering::Relaxed);
        if data_end < len {
            self.snapshots.invalidate_state();
            // Records may have been skipped, unless this is the last segment: a torn tail has no records after it.
            if !segment.is_last {
                self.contents.stop_load_check();
            }
        }

        Ok(ReadableEnd { position: data_end, offset: highest, is_whole: is_whole && data_end == len })
    }

    /// Finishes the checks of a segment's three indexes.
    fn check_indexes(
        &mut self,
        segment: &SegmentFacts,
        mut indexes: Indexes,
        readable: ReadableEnd,
        findings: &mut Findings,
    ) {
        // A broker trims the zeros at the end of an index only when it rolls or closes the segment.
        let is_left_open = segment.is_last && !segment.is_clean;
        let is_preallocated = segment.is_recovered_at_start || is_left_open;
        if self.is_held && segment.is_last {
            indexes.ignore_rest();
        }
        if !is_preallocated {
            indexes.check_largest_timestamp(segment.is_last, findings);
        }
        let timestamp = indexes.largest_timestamp();
        if timestamp > self.context.future_ms {
            findings.push(Location::file(&segment.path), FindingKind::FutureTimestamp { timestamp });
        }
        indexes.finish(readable.position, readable.offset, is_preallocated, findings);

        let walked = Walked {
            base_offset: segment.base_offset,
            endings: &self.endings,
            end: if self.is_held { self.end } else { Offset(i64::MAX) },
            is_whole: readable.is_whole,
            has_offset_index: segment.has_offset_index,
            is_repaired_at_start: segment.is_recovered_at_start || !segment.has_offset_index,
        };
        let storage = self.context.storage;
        let path = &segment.transaction_index;
        transactions::check(storage, path, walked, &mut self.stable_offsets, &mut self.counts, findings);
        self.stable_offsets.add_aborts(self.endings.next_segment());
    }

    /// Advances over the batches that the fast path accepts. The slow path reports read errors.
    fn fast_run(
        &mut self,
        segment: &SegmentFacts,
        reader: &mut SegmentReader,
        indexes: &mut Indexes,
        scan: Option<&mut Scan<'_>>,
    ) {
        let position = reader.position();
        let (next_position, next_offset) = indexes.next_entry();
        // An index stores offsets as 32-bit distances from the base offset, so a segment can hold none above this.
        let offset_max = Offset(segment.base_offset.0.saturating_add(i32::MAX.into()));
        let end = next_offset.min(self.snapshots.next_snapshot()).min(self.epoch_end).min(offset_max);
        let len = next_position.saturating_sub(position).min(FAST_RUN_BYTES_MAX);
        let Ok(bytes) = reader.bytes_at(position, len) else { return };
        let offsets = self.expected.max(segment.base_offset)..end;
        let done = self.cpu.run(FastRun { bytes, offsets, leader_epoch: self.latest_epoch, scan });
        if done.batches > 0 {
            reader.skip_to(position + done.bytes as u64);
            self.counts.batches += done.batches;
            self.counts.records += done.batches;
            self.expected = done.next_offset;
            self.end = self.end.max(done.next_offset);
            self.snapshots.skip(done.batches, done.next_offset);
            indexes.skip(done.max_timestamp);
        }
    }

    /// Reports a file that cannot be read to its end, and stops the checks that need every batch.
    fn report_read_error(&mut self, path: &Path, error: &Error, findings: &mut Findings) {
        self.snapshots.invalidate_state();
        self.contents.stop_load_check();
        let kind = kind_of(error, self.is_held);
        self.has_unread_batches |= matches!(kind, FindingKind::Unreadable(_));
        findings.push(Location::file(path), kind);
    }

    /// Reports an invalid batch, and returns the position to resume at, if any. `budget` limits the search for it.
    fn report_invalid(
        &self,
        segment: &SegmentFacts,
        reader: &SegmentReader,
        invalid: InvalidBytes,
        budget: &mut u64,
        findings: &mut Findings,
    ) -> Result<Option<u64>, Error> {
        let InvalidBytes { position, reason, mut size } = invalid;
        let path = reader.path();
        let len = reader.len();
        let is_stopped = || self.context.is_cancelled();
        let offset = self.expected.max(segment.base_offset);
        let mut may_be_tail =
            segment.is_last && segment.is_recovered_at_start && offset >= segment.flushed_below;
        if let InvalidReason::Frame(FrameError::Field { .. } | FrameError::Magic { .. }) = reason
            && let Some(batch_size) =
                size_if_crc_matches(reader, position).map_err(Error::io("read", path))?
        {
            // The CRC matches, so this is not a torn write and recovery keeps it.
            size = Some(batch_size);
            may_be_tail = false;
        }

        // A survivor is a valid batch after the invalid bytes. With one, the bytes are corruption and not a torn tail.
        // It also shows where to resume if the size of the invalid batch is unknown. Search only if either matters.
        let survivor = if size.is_none() || may_be_tail {
            find_survivor(reader.file(), position + 1, len, budget, &is_stopped)
                .map_err(Error::io("read", path))?
        } else {
            Survivor::Undecided
        };
        let location = Location::at(path, position, offset);
        let bytes = len - position;
        if survivor == Survivor::None && may_be_tail {
            let reason = match reason {
                InvalidReason::Frame(fault) => fault.to_string(),
                InvalidReason::Crc(mismatch) => mismatch.to_string(),
            };
            findings.push(location.repaired_if(true), FindingKind::TornTail { bytes, reason });
            return Ok(None);
        }

        let next = match (size, survivor) {
            (Some(size), _) => Some(position + size),
            (None, Survivor::At(next)) => Some(next),
            (None, _) => None,
        };
        let kind = match reason {
            InvalidReason::Crc(mismatch) => FindingKind::Crc(mismatch),
            InvalidReason::Frame(fault) if next.is_none() && segment.is_last && segment.is_clean => {
                FindingKind::LongerThanData { bytes, fault }
            }
            InvalidReason::Frame(fault) => FindingKind::Frame(fault),
        };
        findings.push(location, kind);
        Ok(next)
    }

    /// Checks a batch's offsets against the previous batch and the segment's base offset.
    fn check_offsets(&mut self, segment: &SegmentFacts, batch: &IndexedBatch, findings: &mut Findings) {
        let location = Location::at(&segment.path, batch.position, batch.base_offset);
        let base = segment.base_offset;
        let found = batch.base_offset;
        if found < self.expected {
            findings.push(location, FindingKind::OffsetGoesBack { expected: self.expected, found });
            self.snapshots.invalidate_state();
        }
        let may_begin_below_base = segment.is_duplicate && batch.position == 0;
        if found < base && !may_begin_below_base {
            findings.push(location, FindingKind::BelowBase { base, found });
        }
        let last = batch.last_offset;
        if last.0.checked_sub(base.0).is_none_or(|distance| distance > i64::from(i32::MAX)) {
            findings.push(location, FindingKind::OutOfReach { base, found: last });
        }
    }

    /// Checks a batch of magic 2.
    fn check_batch(
        &mut self,
        segment: &SegmentFacts,
        frame: &BatchFrame<'_>,
        position: u64,
        scan: Option<&mut Scan<'_>>,
        findings: &mut Findings,
    ) -> Result<IndexedBatch, CrcMismatch> {
        frame.verify()?;
        let batch = IndexedBatch {
            position,
            base_offset: frame.base_offset(),
            last_offset: frame.last_offset(),
            max_timestamp: frame.max_timestamp(),
        };
        self.counts.batches += 1;
        self.check_offsets(segment, &batch, findings);
        let location = Location::at(&segment.path, position, batch.base_offset);

        self.check_leader_epoch(segment, frame, location, findings);
        check_header(frame, location, findings);

        let Self { decompressor, contents, .. } = self;
        let records =
            check_records(frame, location, decompressor, self.context.limits, scan, contents, findings);
        if records < u64::from(frame.records_count().unsigned_abs()) {
            self.contents.stop_load_check();
        }
        self.counts.records += records;

        let completed = self.snapshots.observe(frame, &segment.path, position, &mut self.counts, findings);
        self.endings.observe(frame, completed.as_ref(), self.snapshots.exact_from());
        Ok(batch)
    }

    /// Checks a message of magic 0 or 1.
    fn check_legacy(
        &mut self,
        segment: &SegmentFacts,
        message: &LegacyMessage<'_>,
        position: u64,
        findings: &mut Findings,
    ) -> Result<IndexedBatch, CrcMismatch> {
        message.verify()?;
        self.counts.batches += 1;

        let last_offset = message.offset();
        let location = Location::at(&segment.path, position, last_offset);
        let mut base_offset = last_offset;
        match message.records(&mut self.decompressor, self.context.limits) {
            Ok(records) => {
                self.counts.records += records.len() as u64;
                base_offset = records.first().map_or(last_offset, |record| record.offset);
                let mut expected = base_offset;
                for record in &records {
                    let found = record.offset;
                    if found < expected {
                        findings.push(location, FindingKind::OffsetGoesBack { expected, found });
                    }
                    if found > last_offset {
                        findings.push(location, FindingKind::RecordBeyondBatch { last: last_offset, found });
                    }
                    if !record.is_valid {
                        findings.push(
                            location,
                            FindingKind::Records(format!("CRC of the record at offset {found}")),
                        );
                    }
                    let at = Location { offset: Some(found), ..location };
                    self.contents.record(at, record.key, record.value, findings);
                    expected = found.next();
                }
            }
            Err(fault) if fault.is_unsupported() => {
                findings.push(location, FindingKind::NotChecked(fault.to_string()));
            }
            Err(fault) => findings.push(location, FindingKind::Records(fault.to_string())),
        }

        // The first message of a log may begin below its segment's base offset. If the leader's log starts inside a
        // compressed message, a new follower names its first segment after that start, and stores the whole message.
        let is_first_of_log = self.counts.segments == 1 && position == 0;
        if is_first_of_log {
            base_offset = base_offset.max(segment.base_offset.min(last_offset));
        }
        let batch = IndexedBatch { position, base_offset, last_offset, max_timestamp: message.timestamp() };
        self.check_offsets(segment, &batch, findings);
        self.snapshots.advance(base_offset, last_offset, &mut self.counts, findings);
        Ok(batch)
    }

    /// Checks a batch's leader epoch against the previous batch and the checkpoint. Also sets `epoch_end`, up to which
    /// the fast path may accept batches of the same epoch.
    fn check_leader_epoch(
        &mut self,
        segment: &SegmentFacts,
        frame: &BatchFrame<'_>,
        location: Location<'_>,
        findings: &mut Findings,
    ) {
        let found = frame.partition_leader_epoch();
        if found < 0 {
            // The batch has no epoch. An end of 0 keeps the fast path from accepting any batch.
            self.epoch_end = Offset(0);
            return;
        }

        if found < self.latest_epoch {
            findings.push(location, FindingKind::EpochGoesBack { last: self.latest_epoch, found });
        }
        self.latest_epoch = found;
        self.epoch_end = Offset(i64::MAX);
        let Some(epochs) = &self.epochs else { return };
        if frame.base_offset() < self.epochs_from {
            self.epoch_end = self.epochs_from;
            return;
        }

        let next = epochs.entries().partition_point(|entry| entry.start_offset <= frame.base_offset());
        self.epoch_end = epochs.entries().get(next).map_or(self.epoch_end, |next| next.start_offset);
        let checkpoint = epochs.epoch_for_offset(frame.base_offset());
        if checkpoint == Some(found) {
            self.last_mismatch = None;
        } else if self.last_mismatch != Some((found, checkpoint)) {
            self.last_mismatch = Some((found, checkpoint));
            // Recovery adds the increasing epochs of unflushed batches to the checkpoint, so it repairs this case.
            let is_rebuilt = segment.is_recovered_at_start
                && frame.base_offset() >= segment.flushed_below
                && Some(found) > epochs.latest_epoch();
            let severity = if is_rebuilt { Severity::Note } else { Severity::Error };
            let kind = FindingKind::EpochMismatch { batch: found, checkpoint };
            findings.push_as(severity, location.repaired_if(is_rebuilt), kind);
        }
    }
}

/// Converts a read error to a finding. `is_held` says whether a broker is running, which may delete or truncate files.
pub(super) fn kind_of(error: &Error, is_held: bool) -> FindingKind {
    match error {
        Error::Io { source, .. } if is_held && source.kind() == std::io::ErrorKind::NotFound => {
            FindingKind::Changed(source.to_string())
        }
        Error::Io { source, .. } => FindingKind::Unreadable(source.to_string()),
        Error::Changed { reason, .. } => FindingKind::Changed(reason.clone()),
        Error::Corrupt(corruption) => match &corruption.reason {
            reason @ Reason::Shrunk { .. } if is_held => FindingKind::Changed(reason.to_string()),
            &Reason::SegmentTooLarge(bytes) => FindingKind::SegmentTooLarge { bytes },
            reason => FindingKind::Unreadable(reason.to_string()),
        },
        other => FindingKind::Unreadable(other.to_string()),
    }
}

/// Size of the batch at `position`, if it is complete and has a valid magic 2 checksum.
fn size_if_crc_matches(reader: &SegmentReader, position: u64) -> std::io::Result<Option<u64>> {
    let mut header = [0; HEADER_LEN];
    if read_full_at(reader.file(), position, &mut header)? < HEADER_LEN {
        return Ok(None);
    }
    // The length field ends at `LOG_OVERHEAD`. The CRC field ends at `CRC_START`, where the checksummed bytes begin.
    let [.., l0, l1, l2, l3] = header[..LOG_OVERHEAD] else { return Ok(None) };
    let size = LOG_OVERHEAD as i64 + i64::from(i32::from_be_bytes([l0, l1, l2, l3]));
    let Ok(size) = u64::try_from(size) else { return Ok(None) };
    if size < HEADER_LEN as u64 || size > reader.len() - position {
        return Ok(None);
    }
    let [.., c0, c1, c2, c3] = header[..CRC_START] else { return Ok(None) };
    let computed = crc_of_range(reader.file(), position + CRC_START as u64, position + size)?;
    Ok((u32::from_be_bytes([c0, c1, c2, c3]) == computed).then_some(size))
}

/// Checks that header fields are consistent with each other.
fn check_header(frame: &BatchFrame<'_>, location: Location<'_>, findings: &mut Findings) {
    let mut wrong = |field, value| findings.push(location, FindingKind::HeaderField { field, value });
    let has_producer = frame.producer_id().is_some();
    if has_producer && frame.producer_epoch() < 0 {
        wrong("producerEpoch", frame.producer_epoch().into());
    }
    if frame.is_transactional() && !has_producer {
        wrong("producerId", frame.producer_id().0);
    }
    if frame.is_control() && frame.base_sequence() != -1 {
        wrong("baseSequence", frame.base_sequence().into());
    }
}

/// Parses every record and returns the count.
#[inline(never)]
fn check_records(
    frame: &BatchFrame<'_>,
    location: Location<'_>,
    decompressor: &mut Decompressor,
    limits: &Limits,
    mut scan: Option<&mut Scan<'_>>,
    contents: &mut Contents,
    findings: &mut Findings,
) -> u64 {
    let payload = frame.size() - HEADER_LEN;
    if frame.records_count() == 0 {
        if payload > 0 {
            findings.push(location, FindingKind::PayloadOfNoRecords { bytes: payload as u64 });
        }
        return 0;
    }

    // The caller has verified the CRC.
    let records = match frame.without_crc_check().records(decompressor, limits) {
        Ok(records) => records,
        Err(RecordsError::Compression(fault)) if fault.is_unsupported() => {
            findings.push(location, FindingKind::NotChecked(fault.to_string()));
            return 0;
        }
        Err(fault) => {
            findings.push(location, FindingKind::Records(fault.to_string()));
            return 0;
        }
    };

    let last = frame.last_offset();
    let mut expected = frame.base_offset();
    let mut max_timestamp = -1;
    let mut count = 0;
    for record in records {
        let record = match record {
            Ok(record) => record,
            Err(fault) => {
                findings.push(location, FindingKind::Record(fault));
                return count;
            }
        };
        let offset = record.offset;
        let at = || Location { offset: Some(offset), ..location };
        if record.offset < expected {
            findings.push(at(), FindingKind::OffsetGoesBack { expected, found: record.offset });
        }
        if record.offset > last {
            findings.push(at(), FindingKind::RecordBeyondBatch { last, found: record.offset });
        }
        if frame.is_control()
            && let Err(fault) = ControlRecord::parse(&record)
        {
            findings.push(at(), FindingKind::Control(fault));
        }
        if let Some(scan) = scan.as_deref_mut().filter(|_| !frame.is_control()) {
            scan.record(record.offset, record.timestamp, record.key, record.value);
        }
        if !frame.is_control() && !contents.can_skip(record.key, record.value) {
            contents.record(at(), record.key, record.value, findings);
        }
        expected = record.offset.next();
        max_timestamp = max_timestamp.max(record.timestamp);
        count += 1;
    }

    let header = frame.max_timestamp();
    if header != max_timestamp {
        findings.push(location, FindingKind::MaxTimestamp { header, records: max_timestamp });
    }
    count
}
