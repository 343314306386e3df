//! Scans offset, time and transaction indexes for `dump`. Offset and time indexes are checked against their segment.
//!
//! With `--format kafka`, a scan reports what `kafka-dump-log` reports, and fails where that tool fails. In redrive's
//! own formats, it reports every problem and continues.

use std::borrow::Cow;
use std::path::Path;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::internals::index::{
    IndexError, OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry, TransactionIndex,
};
use redrive::types::Offset;

use super::args::DumpArgs;
use super::event::{Damage, DumpEvent, ScanError, Sink, file_problem};
use super::input::{Found, LogFile, read_whole};
use super::log::{AnyBatch, parse_batch};

/// Kafka's value for a missing timestamp.
const NO_TIMESTAMP: i64 = -1;

/// Opens the file that has the name of `path` with another suffix. In redrive's own formats, a missing file is no
/// error, and gives `None`.
fn open_sibling<T>(
    path: &Path,
    suffix: &str,
    args: &DumpArgs,
    open: impl Fn(&Path) -> Result<T, ScanError>,
) -> Result<Option<T>, ScanError> {
    match open(&path.with_extension(suffix)) {
        Ok(opened) => Ok(Some(opened)),
        Err(ScanError::Unreadable { source, .. })
            if !args.as_kafka() && source.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        Err(stop) => Err(stop),
    }
}

/// The size of an index without the zeros with which a broker has preallocated it.
fn used_bytes(file: &[u8], entry_bytes: usize) -> usize {
    let used = file.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    // A size that is not a multiple of the entry size is kept, so that the sanity check reports it.
    if file.len().is_multiple_of(entry_bytes) { used.next_multiple_of(entry_bytes) } else { file.len() }
}

/// Reports the result of the sanity check that a broker runs on an index.
fn report_sanity_check(
    checked: Result<(), IndexError>,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    match checked {
        Ok(()) if args.index_sanity_check => sink.event(DumpEvent::Sane),
        Ok(()) => Ok(()),
        Err(fault) if args.index_sanity_check => Err(ScanError::damaged_file(fault)),
        // Kafka's tool runs the check only with `--index-sanity-check`.
        Err(_) if args.as_kafka() => Ok(()),
        Err(fault) => file_problem(fault, sink),
    }
}

/// Reports corruption at byte `at` of the index.
fn problem_at(at: usize, reason: impl ToString, sink: &mut dyn Sink) -> Result<(), ScanError> {
    let position = Some(at as u64);
    sink.event(DumpEvent::Problem(Damage { offset: None, position, reason: reason.to_string() }))
}

/// Reports that the entry for `offset`, at byte `at` of the index, is corrupt.
fn entry_problem(
    offset: Offset,
    at: usize,
    reason: impl ToString,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let offset = Some(offset.0);
    let position = Some(at as u64);
    sink.event(DumpEvent::Problem(Damage { offset, position, reason: reason.to_string() }))
}

/// Scans an offset index. In Kafka's format, its log must exist even if nothing is compared with it.
///
/// # Errors
/// [`ScanError`].
pub(super) fn offset_index(
    path: &Path,
    base: i64,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let mut log = open_sibling(path, "log", args, LogFile::open)?;
    let mut file = &read_whole(path)?[..];
    if file.len() < OffsetIndexEntry::BYTES {
        sink.event(DumpEvent::EmptyIndex)?;
        return Ok(());
    }

    let padding = file.len() - used_bytes(file, OffsetIndexEntry::BYTES);
    if !args.as_kafka() {
        file = &file[..file.len() - padding];
    }
    let index = OffsetIndex::new(Offset(base), file);
    report_sanity_check(index.check(), args, sink)?;
    if args.index_sanity_check {
        return Ok(());
    }

    let mut previous: Option<OffsetIndexEntry> = None;
    for (number, entry) in index.entries_as_kafka_tool().enumerate() {
        let entry_at = number * OffsetIndexEntry::BYTES;
        if let Some(log) = &mut log {
            check_offset_entry(log, entry, entry_at, args, sink)?;
        }
        if !args.verify_index_only {
            sink.event(DumpEvent::OffsetIndexEntry { offset: entry.offset.0, position: entry.position })?;
        }
        let is_out_of_order =
            previous.is_some_and(|last| entry.offset <= last.offset || entry.position <= last.position);
        if is_out_of_order && !args.as_kafka() {
            entry_problem(entry.offset, entry_at, "the entry is not greater than the previous entry", sink)?;
        }
        previous = Some(entry);
    }

    let entries_end = index.entries_as_kafka_tool().count() * OffsetIndexEntry::BYTES;
    report_tail(entries_end, file.len(), padding, args, sink)
}

/// Reports the bytes after the last entry, except in Kafka's format. The entries end at byte `entries_end`, and the
/// `padding` zeros begin at byte `padding_start`. Any bytes in between are corrupt.
fn report_tail(
    entries_end: usize,
    padding_start: usize,
    padding: usize,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    if args.as_kafka() {
        return Ok(());
    }
    if entries_end < padding_start {
        let reason = format!("{} bytes after the last entry are not zero", padding_start - entries_end);
        problem_at(entries_end, reason, sink)?;
    }
    if padding > 0 {
        sink.event(DumpEvent::Padding { bytes: padding })?;
    }
    Ok(())
}

/// Checks that an offset index entry points at a batch that ends with the entry's offset. `entry_at` is the entry's
/// byte position in the index.
fn check_offset_entry(
    log: &mut LogFile,
    entry: OffsetIndexEntry,
    entry_at: usize,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let index_offset = entry.offset.0;
    let batch_bytes_max = u64::try_from(args.max_message_size).unwrap_or(0);
    match last_offset_at(log, entry.position, batch_bytes_max) {
        Ok(log_offset) if log_offset == index_offset => Ok(()),
        Ok(log_offset) => sink.event(DumpEvent::IndexMismatch { index_offset, log_offset }),
        Err(ScanError::Damaged(Damage { reason, .. })) if !args.as_kafka() => {
            entry_problem(entry.offset, entry_at, reason, sink)
        }
        Err(stop) => Err(stop),
    }
}

/// The last offset of the batch at `position`.
fn last_offset_at(log: &mut LogFile, position: i32, bytes_max: u64) -> Result<i64, ScanError> {
    let no_batch = |reason: String| {
        ScanError::damaged_file(format!("no batch begins at byte {position} of the log: {reason}"))
    };
    let start = checked_position(log, position)?;
    match log.batch_at(start, start.saturating_add(bytes_max))? {
        Found::Batch { bytes, magic } => {
            let mut bytes = Cow::Borrowed(bytes);
            Ok(parse_batch(&mut bytes, magic).map_err(|fault| no_batch(fault.to_string()))?.last_offset())
        }
        Found::NegativeMagic { offset } => Ok(offset),
        Found::End { left, fault: None } => Err(no_batch(format!("{left} bytes are left"))),
        Found::End { fault: Some(fault), .. } | Found::Bad(fault) => Err(no_batch(fault.to_string())),
    }
}

/// Checks that a position from an index is inside the log.
fn checked_position(log: &LogFile, position: i32) -> Result<u64, ScanError> {
    u64::try_from(position).ok().filter(|&position| position <= log.len()).ok_or_else(|| {
        ScanError::damaged_file(format!("byte {position} is outside the log of {} bytes", log.len()))
    })
}

/// Scans a time index. In Kafka's format, its log and its offset index must exist.
///
/// # Errors
/// [`ScanError`].
pub(super) fn time_index(
    path: &Path,
    base: i64,
    args: &DumpArgs,
    limits: &Limits,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let mut log = open_sibling(path, "log", args, LogFile::open)?;
    let offset_index_file = open_sibling(path, "index", args, read_whole)?.unwrap_or_default();
    let lookup = Lookup::new(base, &offset_index_file);

    let mut file = &read_whole(path)?[..];
    let padding = file.len() - used_bytes(file, TimeIndexEntry::BYTES);
    if !args.as_kafka() {
        file = &file[..file.len() - padding];
    }
    let index = TimeIndex::new(Offset(base), file);
    report_sanity_check(index.check(), args, sink)?;
    if args.index_sanity_check {
        return Ok(());
    }

    let mut previous = NO_TIMESTAMP;
    let mut decompressor = Decompressor::new();
    for (number, entry) in index.entries_as_kafka_tool().enumerate() {
        if let Some(log) = &mut log {
            let start = lookup.position(entry.offset);
            match find_batch(log, start, entry.offset.0, args, limits, &mut decompressor) {
                Ok(found) => check_time_entry(&entry, found, previous, sink)?,
                Err(ScanError::Damaged(Damage { reason, .. })) if !args.as_kafka() => {
                    entry_problem(entry.offset, number * TimeIndexEntry::BYTES, reason, sink)?;
                }
                Err(stop) => return Err(stop),
            }
        }
        if !args.verify_index_only {
            let timestamp = entry.timestamp;
            let offset = entry.offset.0;
            sink.event(DumpEvent::TimeIndexEntry { timestamp, offset })?;
        }
        previous = entry.timestamp;
    }

    let entries_end = index.entries_as_kafka_tool().count() * TimeIndexEntry::BYTES;
    report_tail(entries_end, file.len(), padding, args, sink)
}

/// The result of searching a log for the batch that ends at a time index entry's offset.
enum BatchSearch {
    /// A batch ends exactly at the offset.
    Exact { largest_timestamp: i64 },
    /// No batch ends at the offset, and the next one ends at `last_offset`.
    Later { last_offset: i64 },
    /// No batch ends at or after the offset.
    EndOfLog,
}

/// Compares a time index entry with its batch, and with `previous`, the timestamp of the previous entry.
fn check_time_entry(
    entry: &TimeIndexEntry,
    found: BatchSearch,
    previous: i64,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let timestamp = entry.timestamp;
    let index_offset = entry.offset.0;
    match found {
        BatchSearch::Exact { largest_timestamp: log_timestamp } => {
            if log_timestamp != timestamp {
                sink.event(DumpEvent::TimestampMismatch { index_timestamp: timestamp, log_timestamp })?;
            }
            if previous >= timestamp {
                sink.event(DumpEvent::TimestampOutOfOrder { timestamp, previous })?;
            }
            Ok(())
        }
        BatchSearch::Later { last_offset } => {
            sink.event(DumpEvent::OffsetNotFound { index_offset, log_offset: last_offset })
        }
        BatchSearch::EndOfLog => sink.event(DumpEvent::OffsetNotFound { index_offset, log_offset: -1 }),
    }
}

/// Starting at byte `position`, finds the first batch that ends at or after `offset`.
fn find_batch(
    log: &mut LogFile,
    position: i32,
    offset: i64,
    args: &DumpArgs,
    limits: &Limits,
    decompressor: &mut Decompressor,
) -> Result<BatchSearch, ScanError> {
    let mut position = checked_position(log, position)?;
    loop {
        match log.batch_at(position, u64::MAX)? {
            Found::Batch { bytes, magic } => {
                let size = bytes.len() as u64;
                let mut bytes = Cow::Borrowed(bytes);
                let batch =
                    parse_batch(&mut bytes, magic).map_err(|fault| ScanError::damaged_at(position, fault))?;
                let last_offset = batch.last_offset();
                if last_offset == offset {
                    let largest = largest_timestamp(&batch, position, args, limits, decompressor)?;
                    return Ok(BatchSearch::Exact { largest_timestamp: largest });
                }
                if last_offset > offset {
                    return Ok(BatchSearch::Later { last_offset });
                }
                position += size;
            }
            Found::End { .. } => return Ok(BatchSearch::EndOfLog),
            Found::NegativeMagic { .. } => {
                return Err(ScanError::damaged_at(position, "the magic byte is negative"));
            }
            Found::Bad(fault) => return Err(ScanError::damaged_at(position, fault)),
        }
    }
}

/// The timestamp with which a time index entry is compared.
///
/// Kafka's tool takes the largest timestamp of the records, so a batch that compaction has emptied has none. redrive's
/// own formats take the timestamp in the batch header, from which the index entry was made.
fn largest_timestamp(
    batch: &AnyBatch<'_>,
    position: u64,
    args: &DumpArgs,
    limits: &Limits,
    decompressor: &mut Decompressor,
) -> Result<i64, ScanError> {
    let stop = |is_unsupported: bool, reason: String| {
        let at = Damage { offset: None, position: Some(position), reason };
        if is_unsupported { ScanError::Unsupported(at) } else { ScanError::Damaged(at) }
    };

    let batch = match batch {
        AnyBatch::Current(batch) => batch,
        AnyBatch::Legacy(message) => {
            let records = message
                .records(decompressor, limits)
                .map_err(|fault| stop(fault.is_unsupported(), fault.to_string()))?;
            return Ok(records.iter().map(|record| record.timestamp).fold(NO_TIMESTAMP, i64::max));
        }
    };

    let frame: &BatchFrame<'_> = batch.frame();
    if !args.as_kafka() {
        return Ok(frame.max_timestamp());
    }

    let records = batch
        .records(decompressor, limits)
        .map_err(|fault| stop(fault.is_unsupported(), fault.to_string()))?;
    let mut largest = NO_TIMESTAMP;
    for record in records {
        let record = record.map_err(|fault| ScanError::damaged_at(position, fault))?;
        largest = largest.max(record.timestamp);
    }
    Ok(largest)
}

/// An offset index, used to find the byte position at which a search for an offset starts.
struct Lookup<'a> {
    base: Offset,
    entries: &'a [[u8; OffsetIndexEntry::BYTES]],
}

impl<'a> Lookup<'a> {
    fn new(base: i64, file: &'a [u8]) -> Self {
        let base = Offset(base);
        let count = OffsetIndex::new(base, file).entries_as_kafka_tool().count();
        let entries = file.as_chunks().0.get(..count).unwrap_or_default();
        Self { base, entries }
    }

    /// The position in the last entry whose offset is at most `offset`, or 0 if there is no such entry.
    fn position(&self, offset: Offset) -> i32 {
        let read = |entry: &[u8; OffsetIndexEntry::BYTES]| {
            OffsetIndex::new(self.base, entry).entries_as_kafka_tool().next()
        };
        let count_at_or_below =
            self.entries.partition_point(|entry| read(entry).is_some_and(|entry| entry.offset <= offset));
        let Some(last) = count_at_or_below.checked_sub(1) else { return 0 };
        read(&self.entries[last]).map_or(0, |entry| entry.position)
    }
}

/// Scans a transaction index.
///
/// # Errors
/// [`ScanError`]. In Kafka's format, an entry with an unknown version ends the whole dump.
pub(super) fn transaction_index(
    path: &Path,
    base: i64,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let file = read_whole(path)?;
    let index = TransactionIndex::new(Offset(base), &file);
    // Kafka's tool reads all entries before it prints the first.
    if args.as_kafka()
        && let Some(Err(fault)) = index.entries().find(Result::is_err)
    {
        return Err(ScanError::damaged_file(fault));
    }

    for entry in index.entries() {
        match entry {
            Ok(entry) => sink.event(DumpEvent::Aborted(&entry))?,
            Err(fault) => file_problem(fault, sink)?,
        }
    }

    // The remaining checks are not in Kafka's tool.
    if args.as_kafka() {
        return Ok(());
    }
    if let Err(fault @ IndexError::BelowBase { .. }) = index.check() {
        file_problem(fault, sink)?;
    }
    let trailing = index.trailing_bytes();
    if trailing > 0 {
        let at = file.len() - trailing;
        problem_at(at, format!("{trailing} bytes after the last whole entry"), sink)?;
    }
    Ok(())
}
