//! The interface between the scanners of `dump` and its output formats.
//!
//! A scanner reads one file, and reports each thing that it finds as a [`DumpEvent`] to a [`Sink`]. There is one sink
//! for the format of `kafka-dump-log`, and one for redrive's own formats (text, JSON and NDJSON).

use std::io;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::internals::index::AbortedTransaction;
use redrive::internals::legacy::LegacyMessage;
use redrive::producer_state::ProducerEntry;

/// One thing found in a file.
#[derive(Debug)]
pub(super) enum DumpEvent<'a> {
    /// The start of a log, with the base offset from its file name. If the name is not an offset, redrive's own formats
    /// use the offset of the first batch, or 0.
    LogStart(i64),
    /// The start of a KRaft snapshot, with the end offset and epoch from its file name. In redrive's own formats, it is
    /// omitted if the name does not have them.
    SnapshotStart { end_offset: i64, epoch: i32 },
    /// A batch of magic 2, or of a higher magic, which Kafka's tool reads in the same way.
    Batch { frame: BatchFrame<'a>, magic: i8, position: u64, is_valid: bool },
    /// A message of magic 0 or 1.
    Legacy { message: LegacyMessage<'a>, position: u64, is_valid: bool },
    /// A message whose magic byte is negative. Kafka's tool fails in the middle of that line.
    NegativeMagic { offset: i64 },
    /// A record of the most recent batch.
    Record(RecordEvent<'a>),
    /// A record whose offset is not that of the previous record plus 1. For the first record, `previous` is −1.
    NonConsecutive { previous: i64, offset: i64 },
    /// Trailing bytes that are not a complete batch.
    Tail { bytes: u64 },
    /// An offset index without entries.
    EmptyIndex,
    /// An index passed the check of `--index-sanity-check`.
    Sane,
    /// An entry of an offset index.
    OffsetIndexEntry { offset: i64, position: i32 },
    /// An offset index entry whose offset is not the last offset of the batch at its position.
    IndexMismatch { index_offset: i64, log_offset: i64 },
    /// An entry of a time index.
    TimeIndexEntry { timestamp: i64, offset: i64 },
    /// A time index entry whose timestamp is not the largest in its batch.
    TimestampMismatch { index_timestamp: i64, log_timestamp: i64 },
    /// A time index entry that is not later than the previous entry.
    TimestampOutOfOrder { timestamp: i64, previous: i64 },
    /// No batch ends at a time index entry's offset. `log_offset` is the next batch's end, or −1.
    OffsetNotFound { index_offset: i64, log_offset: i64 },
    /// Zeros after the entries of an index.
    Padding { bytes: usize },
    /// A producer in a snapshot.
    Producer(&'a ProducerEntry),
    /// A producer snapshot that must not be used. `kafka` is what Kafka's tool says.
    BadSnapshot { kafka: String, reason: String },
    /// An aborted transaction.
    Aborted(&'a AbortedTransaction),
    /// An entry of a checkpoint or identity file, as its kind and its fields. Only redrive's own formats have these.
    Item(&'static str, &'a [(&'static str, serde_json::Value)]),
    /// Corruption after which the scan continues.
    Problem(Damage),
    /// A batch exceeds the decompression limit or needs a missing codec. The scan continues.
    Unsupported(Damage),
}

/// A record of any message format.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordEvent<'a> {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    pub(super) timestamp_type: &'static str,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) format: RecordFormat<'a>,
}

/// The fields of a record that depend on its message format.
#[derive(Clone, Copy, Debug)]
pub(super) enum RecordFormat<'a> {
    /// Magic 0 and 1.
    Legacy { is_valid: bool, crc: u32 },
    /// Magic 2; the position is that of the batch.
    Current { record: redrive::batch::Record<'a>, is_control: bool, position: u64 },
}

/// An error and its location in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Damage {
    /// Log offset, where one is known.
    pub(super) offset: Option<i64>,
    /// The byte position in the file, if it is known.
    pub(super) position: Option<u64>,
    /// What is wrong.
    pub(super) reason: String,
}

/// An error that ends a scan.
#[derive(Debug)]
pub(super) enum ScanError {
    /// The output cannot be written.
    Output(io::Error),
    /// A file cannot be opened or read.
    Unreadable { path: std::path::PathBuf, source: io::Error },
    /// Corruption that makes the rest of the file unreadable.
    Damaged(Damage),
    /// A batch exceeds the decompression limit or needs a missing codec.
    Unsupported(Damage),
}

impl From<io::Error> for ScanError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<Error> for ScanError {
    fn from(error: Error) -> Self {
        match error {
            Error::Io { path, source, .. } => Self::Unreadable { path, source },
            // The file was truncated during the read.
            Error::Corrupt(at) => Self::Unreadable { path: at.path, source: io::Error::other(at.reason) },
            error => Self::damaged_file(error),
        }
    }
}

impl ScanError {
    /// Corruption, with its log offset and its byte position where they are known.
    pub(super) fn damaged(offset: Option<i64>, position: Option<u64>, reason: impl ToString) -> Self {
        Self::Damaged(Damage { offset, position, reason: reason.to_string() })
    }

    /// Corruption at a byte position, where the log offset is not known.
    pub(super) fn damaged_at(position: u64, reason: impl ToString) -> Self {
        Self::Damaged(Damage { offset: None, position: Some(position), reason: reason.to_string() })
    }

    /// Corruption for which neither a log offset nor a byte position is reported.
    pub(super) fn damaged_file(reason: impl ToString) -> Self {
        Self::Damaged(Damage { offset: None, position: None, reason: reason.to_string() })
    }
}

/// Reports corruption of the file as a whole.
pub(super) fn file_problem(reason: impl ToString, sink: &mut dyn Sink) -> Result<(), ScanError> {
    sink.event(DumpEvent::Problem(Damage { offset: None, position: None, reason: reason.to_string() }))
}

/// Kafka's name for the type of a record's timestamp.
pub(super) fn timestamp_type(magic: i8, is_log_append_time: bool) -> &'static str {
    match (magic, is_log_append_time) {
        (0, _) => "NoTimestampType",
        (_, true) => "LogAppendTime",
        (_, false) => "CreateTime",
    }
}

/// Formats the events of a scan.
pub(super) trait Sink {
    /// Shows one event.
    ///
    /// # Errors
    /// [`ScanError`] if the output cannot be written, or where Kafka's tool fails at this event.
    fn event(&mut self, event: DumpEvent<'_>) -> Result<(), ScanError>;
}
