//! The reference loader for transaction logs.
//!
//! It follows a broker's coordinator step by step: segments in order, 5 MiB reads into one heap buffer, a partial last
//! batch read again, every record decoded to owned objects, and a plain map in which the last record wins. Unlike a
//! broker, it checks every CRC, skips control batches and refuses a partition that it cannot read completely.
//!
//! It is both the oracle and the speed baseline for the engine's loader, so it is simple but not deliberately slow. It
//! shares no parsing, hashing or map code with the engine, and is itself checked against the corpus and the vectors.
//!
//! It reads only `.log` files and ignores the leftovers of an interrupted swap.
//!
//! Source: TransactionStateManager.loadTransactionMetadata, TransactionLog, DefaultRecordBatch.

mod batch;
mod codecs;
mod error;
mod reader;
mod text;
mod transaction_log;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use batch::{Batch, Header, Record, next_batch};
pub use error::{NaiveError, Reason};
pub use text::java_text;
pub use transaction_log::{NaiveEntry, read_key, read_value, state_name};

/// Settings of the loader.
#[derive(Clone, Debug)]
pub struct NaiveOptions {
    /// Size of a read and of the buffer, in bytes. Kafka: `transaction.state.log.load.buffer.size`.
    pub read_bytes: usize,
    /// Load up to the first bad batch of the last segment and report it in [`NaiveMap::tail`], instead of refusing the
    /// partition. The caller decides whether that tail is tolerable.
    pub readable_prefix: bool,
    /// Batches that end below this offset are not looked into. Kafka: log start offset.
    pub log_start_offset: i64,
    /// Maximum bytes that the records of one batch may have when decompressed.
    pub decompressed_bytes_max: usize,
}

impl Default for NaiveOptions {
    fn default() -> Self {
        Self {
            read_bytes: 5 * 1024 * 1024,
            readable_prefix: false,
            log_start_offset: 0,
            decompressed_bytes_max: 256 * 1024 * 1024,
        }
    }
}

/// A partition's transactional ids with their latest values, and load statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NaiveMap {
    /// Transactional id to its last value.
    pub entries: HashMap<String, NaiveEntry>,
    /// Segments, those without a byte included.
    pub segments: u64,
    /// Bytes of all whole batches.
    pub bytes: u64,
    /// Batches of any kind.
    pub batches: u64,
    /// Batches of records_count 0 that are not control batches.
    pub empty_batches: u64,
    /// Control batches. They are skipped: none belongs in this log.
    pub control_batches: u64,
    /// Records outside control batches, tombstones and unknown ones included.
    pub records: u64,
    /// Records with a null value.
    pub tombstones: u64,
    /// Records of an unknown key version.
    pub unknown_keys: u64,
    /// Records of a known key version and an unknown value version.
    pub unknown_values: u64,
    /// Offset gaps between batches.
    pub offset_gaps: u64,
    /// Offset after the last batch, or the base offset of the last segment where that is larger.
    pub log_end_offset: i64,
    /// The bad batch at which reading ended, under [`NaiveOptions::readable_prefix`].
    pub tail: Option<NaiveError>,
}

/// Loads every partition of a topic that a log directory holds, by partition number. Directories of deleted, stray
/// and future replicas are not partitions. The outer error says that the directory itself cannot be read.
pub fn load_root(
    root: &Path,
    topic: &str,
    options: &NaiveOptions,
) -> Result<BTreeMap<i32, Result<NaiveMap, NaiveError>>, NaiveError> {
    let log_starts = log_start_offsets(root);
    let mut partitions = BTreeMap::new();
    for name in file_names(root)? {
        let Some(digits) = name.strip_prefix(topic).and_then(|rest| rest.strip_prefix('-')) else { continue };
        let Ok(partition) = digits.parse::<i32>() else { continue };
        if partition >= 0 && partition.to_string() == digits {
            let log_start_offset = log_starts.get(&format!("{topic} {partition}")).copied();
            let log_start_offset = log_start_offset.unwrap_or(options.log_start_offset);
            let options = NaiveOptions { log_start_offset, ..options.clone() };
            partitions.insert(partition, load_partition(&root.join(name), &options));
        }
    }
    Ok(partitions)
}

/// Loads one partition's directory.
pub fn load_partition(dir: &Path, options: &NaiveOptions) -> Result<NaiveMap, NaiveError> {
    let segments = segment_files(dir)?;
    let mut map = NaiveMap::default();
    let mut buffer = vec![0; options.read_bytes.max(1)];
    for (index, (base_offset, path)) in segments.iter().enumerate() {
        map.segments += 1;
        if let Err(error) = load_segment(path, *base_offset, &mut buffer, &mut map, options) {
            let is_last = index + 1 == segments.len();
            if !(options.readable_prefix && is_last && error.reason.is_bad_batch()) {
                return Err(error);
            }
            map.tail = Some(error);
        }
    }

    if let Some((base_offset, _)) = segments.last() {
        // The offsets before an active segment without a batch may all have been cleaned away.
        map.log_end_offset = map.log_end_offset.max(*base_offset);
    }
    Ok(map)
}

/// Reads a segment piece by piece, each piece as far as it holds whole batches.
fn load_segment(
    path: &Path,
    base_offset: i64,
    buffer: &mut Vec<u8>,
    map: &mut NaiveMap,
    options: &NaiveOptions,
) -> Result<(), NaiveError> {
    let fail = |position: u64, offset, reason| NaiveError { path: path.to_owned(), position, offset, reason };
    let io = |position, error| fail(position, None, Reason::Io(format!("{error}")));
    let file = File::open(path).map_err(|error| io(0, error))?;
    let file_bytes = file.metadata().map_err(|error| io(0, error))?.len();

    let mut position = 0;
    while position < file_bytes {
        let left = file_bytes - position;
        let filled = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact_at(&mut buffer[..filled], position).map_err(|error| io(position, error))?;

        let mut rest = &buffer[..filled];
        while let Some(batch) =
            next_batch(rest, file_bytes - position).map_err(|reason| fail(position, None, reason))?
        {
            load_batch(&batch, base_offset, map, options)
                .map_err(|reason| fail(position, Some(batch.header.base_offset), reason))?;
            rest = &rest[batch.bytes.len()..];
            position += batch.bytes.len() as u64;
        }

        let is_buffer_too_small = rest.len() == filled;
        if is_buffer_too_small {
            // `next_batch` has checked that the file holds the whole batch, so the buffer may grow to its size.
            let larger = batch::batch_bytes(rest).map_or(buffer.len() * 2, |bytes| bytes as usize);
            buffer.resize(larger, 0);
        }
    }
    Ok(())
}

fn load_batch(
    batch: &Batch<'_>,
    segment_base_offset: i64,
    map: &mut NaiveMap,
    options: &NaiveOptions,
) -> Result<(), Reason> {
    let expected_at_least = map.log_end_offset.max(segment_base_offset);
    if batch.header.base_offset < expected_at_least {
        return Err(Reason::OffsetGoesBack { expected_at_least });
    }
    if map.batches > 0 && batch.header.base_offset > map.log_end_offset {
        map.offset_gaps += 1;
    }

    let last_offset = batch.header.last_offset()?;
    map.log_end_offset =
        last_offset.checked_add(1).ok_or(Reason::Header("the last offset is out of range"))?;
    map.batches += 1;
    map.bytes += batch.bytes.len() as u64;

    if batch.header.is_control() {
        map.control_batches += 1;
        return Ok(());
    }
    if batch.header.records_count == 0 {
        map.empty_batches += 1;
    }
    if last_offset < options.log_start_offset {
        return Ok(());
    }

    let payload = batch.decompress(options.decompressed_bytes_max)?;
    for record in batch.records(&payload)? {
        load_record(&record, map)?;
    }
    Ok(())
}

fn load_record(record: &Record<'_>, map: &mut NaiveMap) -> Result<(), Reason> {
    map.records += 1;
    let key = record.key.ok_or(Reason::Key("a record without a key"))?;
    let Some(id) = read_key(key).map_err(Reason::Key)? else {
        map.unknown_keys += 1;
        return Ok(());
    };
    let Some(value) = record.value else {
        map.tombstones += 1;
        map.entries.remove(&id);
        return Ok(());
    };
    match read_value(value).map_err(Reason::Value)? {
        Some(entry) => drop(map.entries.insert(id, NaiveEntry { offset: record.offset, ..entry })),
        None => map.unknown_values += 1,
    }
    Ok(())
}

/// The `.log` files of a directory with their base offsets, ascending.
fn segment_files(dir: &Path) -> Result<Vec<(i64, PathBuf)>, NaiveError> {
    let mut segments = Vec::new();
    for name in file_names(dir)? {
        let Some(digits) = name.strip_suffix(".log") else { continue };
        if digits.len() == 20
            && digits.bytes().all(|byte| byte.is_ascii_digit())
            && let Ok(base_offset) = digits.parse::<i64>()
        {
            segments.push((base_offset, dir.join(name)));
        }
    }
    segments.sort();
    Ok(segments)
}

/// Names in a directory, as far as they are text: no name that Kafka writes is anything else.
fn file_names(dir: &Path) -> Result<Vec<String>, NaiveError> {
    let io = |error| NaiveError::io(dir, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(io)? {
        names.extend(entry.map_err(io)?.file_name().into_string());
    }
    Ok(names)
}

/// `log-start-offset-checkpoint` as "topic partition" to offset. As in Kafka, a file that is missing or cannot be
/// read counts as one without entries: then the first segment says where the log starts.
fn log_start_offsets(root: &Path) -> HashMap<String, i64> {
    let text = fs::read_to_string(root.join("log-start-offset-checkpoint")).unwrap_or_default();
    // The first two lines are the version and the number of entries.
    let entries = text.lines().skip(2).map(|line| {
        let (partition, offset) = line.rsplit_once(' ')?;
        Some((partition.to_owned(), offset.parse().ok()?))
    });
    entries.collect::<Option<_>>().unwrap_or_default()
}
