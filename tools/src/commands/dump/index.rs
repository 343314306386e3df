//! Scans offset, time and transaction indexes for `dump`. Offset and time indexes are checked against their segment.
//!
//! With `--format kafka`, a scan reports what `kafka-dump-log` reports, and fails where that tool fails. In redrive's
//! own formats, it reports every problem and continues.

use std::borrow::Cow;
use std::path::Path;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::segment::index::{
    IndexError, OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry, TransactionIndex,
};
use redrive::types::Offset;

use super::args::DumpArgs;
use super::event::{Damage, DumpEvent, ScanError, Sink};
use super::input::{Found, LogFile, read_whole};
use super::log::{AnyBatch, parse_batch};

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

/// Reports the result of an index's sanity check. Returns whether the scan is finished, which it is with
/// `--index-sanity-check`.
fn sanity(checked: Result<(), IndexError>, args: &DumpArgs, sink: &mut dyn Sink) -> Result<bool, ScanError> {
    match checked {
        Ok(()) => {
            if args.index_sanity_check {
                sink.event(DumpEvent::Sane)?;
            }
            Ok(args.index_sanity_check)
        }
        Err(fault) if args.index_sanity_check => Err(ScanError::damaged(None, None, fault)),
        Err(fault) if !args.as_kafka() => problem(None, None, fault, sink).map(|()| false),
        Err(_) => Ok(false),
    }
}

fn problem(
    offset: Option<i64>,
    position: Option<usize>,
    reason: impl ToString,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let position = position.map(|position| position as u64);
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
    if sanity(index.check(), args, sink)? {
        return Ok(());
    }

    let mut previous: Option<OffsetIndexEntry> = None;
    for (number, entry) in index.entries_as_kafka_tool().enumerate() {
        if let Some(log) = &mut log
            && let Some(log_offset) = compare(log, entry, number, args, sink)?
            && log_offset != entry.offset.0
        {
            sink.event(DumpEvent::IndexMismatch { index_offset: entry.offset.0, log_offset })?;
        }
        if !args.verify_index_only {
            sink.event(DumpEvent::OffsetIndexEntry { offset: entry.offset.0, position: entry.position })?;
        }
        if !args.as_kafka()
            && previous.is_some_and(|last| entry.offset <= last.offset || entry.position <= last.position)
        {
            let at = number * OffsetIndexEntry::BYTES;
            problem(
                Some(entry.offset.0),
                Some(at),
                "the entry is not greater than the previous entry",
                sink,
            )?;
        }
        previous = Some(entry);
    }

    rest(index.entries_as_kafka_tool().count() * OffsetIndexEntry::BYTES, file.len(), padding, args, sink)
}

/// Reports the bytes after the last entry, except in Kafka's format. The index has `shown` bytes of entries, `used`
/// bytes up to its padding, and then `padding` zeros.
fn rest(
    shown: usize,
    used: usize,
    padding: usize,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    if args.as_kafka() {
        return Ok(());
    }
    if shown < used {
        problem(
            None,
            Some(shown),
            format!("{} bytes after the last entry are not zero", used - shown),
            sink,
        )?;
    }
    if padding > 0 {
        sink.event(DumpEvent::Padding { bytes: padding })?;
    }
    Ok(())
}

/// Returns the last offset of the batch that an offset index entry points at. If there is no such batch, reports that
/// and returns `None`.
fn compare(
    log: &mut LogFile,
    entry: OffsetIndexEntry,
    number: usize,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<Option<i64>, ScanError> {
    let at = (number * OffsetIndexEntry::BYTES) as u64;
    match batch_end(log, entry.position, u64::try_from(args.max_message_size).unwrap_or(0)) {
        Ok(last) => Ok(Some(last)),
        Err(reason @ ScanError::Damaged(_)) if args.as_kafka() => Err(reason),
        Err(ScanError::Damaged(Damage { reason, .. })) => {
            problem(Some(entry.offset.0), Some(at as usize), reason, sink)?;
            Ok(None)
        }
        Err(stop) => Err(stop),
    }
}

/// The last offset of the batch at `position`.
fn batch_end(log: &mut LogFile, position: i32, bytes_max: u64) -> Result<i64, ScanError> {
    let no_batch = |reason: String| {
        ScanError::damaged(None, None, format!("no batch begins at byte {position} of the log: {reason}"))
    };
    let start = start_in(log, position)?;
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
fn start_in(log: &LogFile, position: i32) -> Result<u64, ScanError> {
    u64::try_from(position).ok().filter(|&position| position <= log.len()).ok_or_else(|| {
        ScanError::damaged(None, None, format!("byte {position} is outside the log of {} bytes", log.len()))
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
    let offsets = open_sibling(path, "index", args, read_whole)?.unwrap_or_default();
    let offsets = Lookup::new(base, &offsets);

    let mut file = &read_whole(path)?[..];
    let padding = file.len() - used_bytes(file, TimeIndexEntry::BYTES);
    if !args.as_kafka() {
        file = &file[..file.len() - padding];
    }
    let index = TimeIndex::new(Offset(base), file);
    if sanity(index.check(), args, sink)? {
        return Ok(());
    }

    let mut previous = -1;
    let mut decompressor = Decompressor::new();
    for (number, entry) in index.entries_as_kafka_tool().enumerate() {
        if let Some(log) = &mut log {
            let found =
                find(log, offsets.position(entry.offset), entry.offset.0, args, limits, &mut decompressor);
            match found {
                Ok(found) => check_time_entry(&entry, found, previous, sink)?,
                Err(ScanError::Damaged(Damage { reason, .. })) if !args.as_kafka() => {
                    problem(Some(entry.offset.0), Some(number * TimeIndexEntry::BYTES), reason, sink)?;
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

    rest(index.entries_as_kafka_tool().count() * TimeIndexEntry::BYTES, file.len(), padding, args, sink)
}

/// Compares a time index entry with its batch. `found` has that batch's last offset and largest timestamp.
fn check_time_entry(
    entry: &TimeIndexEntry,
    found: Option<(i64, i64)>,
    previous: i64,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let timestamp = entry.timestamp;
    let index_offset = entry.offset.0;
    match found {
        Some((last, log_timestamp)) if last == index_offset => {
            if log_timestamp != timestamp {
                sink.event(DumpEvent::TimestampMismatch { index_timestamp: timestamp, log_timestamp })?;
            }
            if previous >= timestamp {
                sink.event(DumpEvent::TimestampOutOfOrder { timestamp, previous })?;
            }
            Ok(())
        }
        found => {
            let log_offset = found.map_or(-1, |(last, _)| last);
            sink.event(DumpEvent::OffsetNotFound { index_offset, log_offset })
        }
    }
}

/// Starting at byte `position`, finds the first batch that ends at or after `offset`. Returns its last offset and its
/// largest timestamp. The timestamp is −1 unless the batch ends exactly at `offset`.
fn find(
    log: &mut LogFile,
    position: i32,
    offset: i64,
    args: &DumpArgs,
    limits: &Limits,
    decompressor: &mut Decompressor,
) -> Result<Option<(i64, i64)>, ScanError> {
    let mut position = start_in(log, position)?;
    loop {
        match log.batch_at(position, u64::MAX)? {
            Found::Batch { bytes, magic } => {
                let size = bytes.len() as u64;
                let mut bytes = Cow::Borrowed(bytes);
                let damaged = |fault: String| ScanError::damaged(None, Some(position), fault);
                let batch = parse_batch(&mut bytes, magic).map_err(|fault| damaged(fault.to_string()))?;
                let last = batch.last_offset();
                if last == offset {
                    let largest = largest_timestamp(&batch, position, args, limits, decompressor)?;
                    return Ok(Some((last, largest)));
                }
                if last > offset {
                    return Ok(Some((last, -1)));
                }
                position += size;
            }
            Found::End { .. } => return Ok(None),
            Found::NegativeMagic { .. } => {
                return Err(ScanError::damaged(None, Some(position), "the magic byte is negative"));
            }
            Found::Bad(fault) => return Err(ScanError::damaged(None, Some(position), fault)),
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
            return Ok(records.iter().map(|record| record.timestamp).fold(-1, i64::max));
        }
    };

    let frame: &BatchFrame<'_> = batch.frame();
    if !args.as_kafka() {
        return Ok(frame.max_timestamp());
    }

    let mut largest = -1;
    for record in batch
        .records(decompressor, limits)
        .map_err(|fault| stop(fault.is_unsupported(), fault.to_string()))?
    {
        largest = largest.max(record.map_err(|fault| stop(false, fault.to_string()))?.timestamp);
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
        let above =
            self.entries.partition_point(|entry| read(entry).is_some_and(|entry| entry.offset <= offset));
        above.checked_sub(1).and_then(|last| read(&self.entries[last])).map_or(0, |entry| entry.position)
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
        return Err(ScanError::damaged(None, None, fault));
    }

    for entry in index.entries() {
        match entry {
            Ok(entry) => sink.event(DumpEvent::Aborted(&entry))?,
            Err(fault) => problem(None, None, fault, sink)?,
        }
    }

    if args.as_kafka() {
        return Ok(());
    }
    if let Err(fault @ IndexError::BelowBase { .. }) = index.check() {
        problem(None, None, fault, sink)?;
    }
    let trailing = index.trailing_bytes();
    if trailing > 0 {
        let at = file.len() - trailing;
        problem(None, Some(at), format!("{trailing} bytes after the last whole entry"), sink)?;
    }
    Ok(())
}
