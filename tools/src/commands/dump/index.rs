//! Scans index files. Offset and time indexes are checked against their segment.

use std::borrow::Cow;
use std::path::Path;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::segment::index::{
    IndexError, OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry, TransactionIndex,
};
use redrive::types::Offset;

use super::args::DumpArgs;
use super::event::{Damage, Event, Sink, Stop};
use super::input::{Found, LogFile, read_whole};
use super::log::{AnyBatch, parse_batch};

/// Opens the file beside `path` with another suffix. In redrive's formats its absence only means that nothing can be
/// compared.
fn open_sibling<T>(
    path: &Path,
    suffix: &str,
    args: &DumpArgs,
    open: impl Fn(&Path) -> Result<T, Stop>,
) -> Result<Option<T>, Stop> {
    match open(&path.with_extension(suffix)) {
        Ok(opened) => Ok(Some(opened)),
        Err(Stop::Unreadable { source, .. })
            if !args.as_kafka() && source.kind() == std::io::ErrorKind::NotFound =>
        {
            Ok(None)
        }
        Err(stop) => Err(stop),
    }
}

/// How many bytes of an index hold entries, if the rest is padding in redrive's formats: zeros to the end.
fn used_bytes(file: &[u8], entry_bytes: usize) -> usize {
    let used = file.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    // A size that is no multiple of the entry size is left for the sanity check to see.
    if file.len().is_multiple_of(entry_bytes) { used.next_multiple_of(entry_bytes) } else { file.len() }
}

/// The check of `--index-sanity-check`, as an event or an error.
fn sanity(checked: Result<(), IndexError>, args: &DumpArgs, sink: &mut dyn Sink) -> Result<bool, Stop> {
    match checked {
        Ok(()) => {
            if args.index_sanity_check {
                sink.event(Event::Sane)?;
            }
            Ok(args.index_sanity_check)
        }
        Err(fault) if args.index_sanity_check => Err(Stop::damaged(None, None, fault)),
        Err(fault) if !args.as_kafka() => problem(None, None, fault, sink).map(|()| false),
        Err(_) => Ok(false),
    }
}

fn problem(
    offset: Option<i64>,
    position: Option<usize>,
    reason: impl ToString,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let position = position.map(|position| position as u64);
    sink.event(Event::Problem(Damage { offset, position, reason: reason.to_string() }))
}

/// An offset index. In Kafka's format the log must be there even where nothing is compared.
///
/// # Errors
/// [`Stop`].
pub(super) fn offset_index(path: &Path, base: i64, args: &DumpArgs, sink: &mut dyn Sink) -> Result<(), Stop> {
    let mut log = open_sibling(path, "log", args, LogFile::open)?;
    let mut file = &read_whole(path)?[..];
    if file.len() < OffsetIndexEntry::BYTES {
        sink.event(Event::EmptyIndex)?;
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
            sink.event(Event::IndexMismatch { index_offset: entry.offset.0, log_offset })?;
        }
        if !args.verify_index_only {
            sink.event(Event::OffsetIndexEntry { offset: entry.offset.0, position: entry.position })?;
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

/// Reports the bytes after the last entry, except in Kafka's format.
fn rest(shown: usize, used: usize, padding: usize, args: &DumpArgs, sink: &mut dyn Sink) -> Result<(), Stop> {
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
        sink.event(Event::Padding { bytes: padding })?;
    }
    Ok(())
}

/// The last offset of the batch that an offset index entry points at; `None` where that is a problem by itself.
fn compare(
    log: &mut LogFile,
    entry: OffsetIndexEntry,
    number: usize,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<Option<i64>, Stop> {
    let at = (number * OffsetIndexEntry::BYTES) as u64;
    match batch_end(log, entry.position, u64::try_from(args.max_message_size).unwrap_or(0)) {
        Ok(last) => Ok(Some(last)),
        Err(reason @ Stop::Damaged(_)) if args.as_kafka() => Err(reason),
        Err(Stop::Damaged(Damage { reason, .. })) => {
            problem(Some(entry.offset.0), Some(at as usize), reason, sink)?;
            Ok(None)
        }
        Err(stop) => Err(stop),
    }
}

fn batch_end(log: &mut LogFile, position: i32, bytes_max: u64) -> Result<i64, Stop> {
    let no_batch = |reason: String| {
        Stop::damaged(None, None, format!("no batch begins at byte {position} of the log: {reason}"))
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

fn start_in(log: &LogFile, position: i32) -> Result<u64, Stop> {
    u64::try_from(position).ok().filter(|&position| position <= log.len()).ok_or_else(|| {
        Stop::damaged(None, None, format!("byte {position} is outside the log of {} bytes", log.len()))
    })
}

/// A time index. In Kafka's format log and offset index must be there.
///
/// # Errors
/// [`Stop`].
pub(super) fn time_index(
    path: &Path,
    base: i64,
    args: &DumpArgs,
    limits: &Limits,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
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
                Err(Stop::Damaged(Damage { reason, .. })) if !args.as_kafka() => {
                    problem(Some(entry.offset.0), Some(number * TimeIndexEntry::BYTES), reason, sink)?;
                }
                Err(stop) => return Err(stop),
            }
        }
        if !args.verify_index_only {
            let (timestamp, offset) = (entry.timestamp, entry.offset.0);
            sink.event(Event::TimeIndexEntry { timestamp, offset })?;
        }
        previous = entry.timestamp;
    }
    rest(index.entries_as_kafka_tool().count() * TimeIndexEntry::BYTES, file.len(), padding, args, sink)
}

/// Compares a time index entry with the batch found for it: last offset and largest timestamp.
fn check_time_entry(
    entry: &TimeIndexEntry,
    found: Option<(i64, i64)>,
    previous: i64,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let (timestamp, index_offset) = (entry.timestamp, entry.offset.0);
    match found {
        Some((last, log_timestamp)) if last == index_offset => {
            if log_timestamp != timestamp {
                sink.event(Event::TimestampMismatch { index_timestamp: timestamp, log_timestamp })?;
            }
            if previous >= timestamp {
                sink.event(Event::TimestampOutOfOrder { timestamp, previous })?;
            }
            Ok(())
        }
        found => {
            let log_offset = found.map_or(-1, |(last, _)| last);
            sink.event(Event::OffsetNotFound { index_offset, log_offset })
        }
    }
}

/// The first batch from `position` on that ends at `offset` or after it: its last offset, and, if that is `offset`,
/// its largest timestamp.
fn find(
    log: &mut LogFile,
    position: i32,
    offset: i64,
    args: &DumpArgs,
    limits: &Limits,
    decompressor: &mut Decompressor,
) -> Result<Option<(i64, i64)>, Stop> {
    let mut position = start_in(log, position)?;
    loop {
        match log.batch_at(position, u64::MAX)? {
            Found::Batch { bytes, magic } => {
                let size = bytes.len() as u64;
                let mut bytes = Cow::Borrowed(bytes);
                let damaged = |fault: String| Stop::damaged(None, Some(position), fault);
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
                return Err(Stop::damaged(None, Some(position), "the magic byte is negative"));
            }
            Found::Bad(fault) => return Err(Stop::damaged(None, Some(position), fault)),
        }
    }
}

/// Kafka's tool takes the largest time of the records, so that an emptied batch has none. The entry was made from
/// the header, which redrive's formats compare with.
fn largest_timestamp(
    batch: &AnyBatch<'_>,
    position: u64,
    args: &DumpArgs,
    limits: &Limits,
    decompressor: &mut Decompressor,
) -> Result<i64, Stop> {
    let stop = |is_unsupported: bool, reason: String| {
        let at = Damage { offset: None, position: Some(position), reason };
        if is_unsupported { Stop::Unsupported(at) } else { Stop::Damaged(at) }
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

/// Finds where to start looking for an offset.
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

    /// Byte position of the last batch that an entry names at or below `offset`; 0 if none does.
    fn position(&self, offset: Offset) -> i32 {
        let read = |entry: &[u8; OffsetIndexEntry::BYTES]| {
            OffsetIndex::new(self.base, entry).entries_as_kafka_tool().next()
        };
        let above =
            self.entries.partition_point(|entry| read(entry).is_some_and(|entry| entry.offset <= offset));
        above.checked_sub(1).and_then(|last| read(&self.entries[last])).map_or(0, |entry| entry.position)
    }
}

/// A transaction index.
///
/// # Errors
/// [`Stop`]; in Kafka's format an entry of another version ends the tool.
pub(super) fn transaction_index(
    path: &Path,
    base: i64,
    args: &DumpArgs,
    sink: &mut dyn Sink,
) -> Result<(), Stop> {
    let file = read_whole(path)?;
    let index = TransactionIndex::new(Offset(base), &file);
    // Kafka's tool reads all entries before it prints the first.
    if args.as_kafka()
        && let Some(Err(fault)) = index.entries().find(Result::is_err)
    {
        return Err(Stop::damaged(None, None, fault));
    }
    for entry in index.entries() {
        match entry {
            Ok(entry) => sink.event(Event::Aborted(&entry))?,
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
