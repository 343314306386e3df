//! Sequential reads of a log, and the history of one transactional id.

use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::batch::legacy::LegacyMessage;
use crate::batch::{BatchFrame, Decompressor, Limits, Record, RecordError, Records};
use crate::error::{BrokerView, Corruption, Error, Reason};
use crate::io::Storage;
use crate::log::LogListing;
use crate::machine::prefetch::{fault_ahead, prefetch_far};
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::replay::{Cancel, ReplayedPartition, Tail};
use crate::segment::{Access, Frame, Next, SegmentReader};
use crate::state_record::{self, StateValue};
use crate::transaction_log::{Key, TransactionView, decode_utf8};
use crate::types::Offset;

/// How segments are read. Files are not mapped, because a running broker may truncate them. The buffer fits in the L2
/// cache.
pub(super) const ACCESS: Access = Access::Positioned { buffer_bytes: 128 << 10 };

/// Reads the records of a transactional id that compaction has not yet removed from a partition.
///
/// ```
/// # let log_dir = "../tests/fixtures/txn-state-50/__transaction_state-4".as_ref();
/// use redrive::{Error, inspect::IdHistory, io::FileSystem, log_dir::LogDir};
///
/// let dir = LogDir::open(std::sync::Arc::new(FileSystem), log_dir)?;
/// let (log, _) = dir.listing(&dir.partitions()[0])?;
/// let mut states = Vec::new();
/// IdHistory::new(&FileSystem, &log).for_each("acct-03302", |record| {
///     states.extend(record.value.map(|value| value.state()));
///     Ok::<_, Error>(())
/// })?;
/// assert!(!states.is_empty());
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug)]
pub struct IdHistory<'a> {
    storage: &'a dyn Storage,
    log: &'a LogListing,
    /// Segment and byte position at which to stop.
    end: Option<(&'a Path, u64)>,
    limits: Limits,
    cancel: Cancel,
}

/// One record of a transactional id.
#[derive(Debug)]
#[non_exhaustive]
pub struct HistoryRecord<'a> {
    /// The segment file.
    pub path: &'a Path,
    /// Byte position of the batch in the file.
    pub position: u64,
    /// Offset of the record.
    pub offset: Offset,
    /// Unix time in ms.
    pub timestamp: i64,
    /// The id as stored in the key.
    pub id: &'a [u8],
    /// Schema version of the value; `None` for a tombstone.
    pub version: Option<i16>,
    /// The value, if its version is known.
    pub value: Option<TransactionView<'a>>,
}

impl<'a> IdHistory<'a> {
    /// Reads a `__transaction_state` partition from its log start offset.
    pub fn new(storage: &'a dyn Storage, log: &'a LogListing) -> Self {
        Self { storage, log, end: None, limits: Limits::default(), cancel: Cancel::new() }
    }

    /// Stops without an error where a load of the partition stopped: at a torn tail or at corruption.
    pub fn until(self, outcome: &'a ReplayedPartition) -> Self {
        let end = match &outcome.result {
            Ok((_, stats)) => stats.tail.as_ref().map(|tail| (&*tail.path, tail.position)),
            Err(Error::Corrupt(corruption)) => Some((&*corruption.path, corruption.position)),
            Err(Error::Unsupported { path, position, .. }) => Some((&**path, *position)),
            Err(_) => None,
        };
        Self { end, ..self }
    }

    /// Stops without an error at a torn tail.
    pub fn until_tail(self, tail: Option<&'a Tail>) -> Self {
        Self { end: tail.map(|tail| (&*tail.path, tail.position)), ..self }
    }

    /// Sets the decompression limits.
    pub fn limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Makes reads fail with [`Error::Cancelled`] once `cancel` is triggered.
    pub fn cancel(self, cancel: Cancel) -> Self {
        Self { cancel, ..self }
    }

    /// Visits the records of `id` in offset order. Reads the whole log, one batch at a time.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`], [`Error::Unsupported`], [`Error::Cancelled`], or the error of `visit`.
    pub fn for_each<E: From<Error>>(
        &self,
        id: &str,
        mut visit: impl FnMut(HistoryRecord<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_record(|record, path, position| {
            let &Record { offset, timestamp, .. } = record;
            let corrupt = |reason| corrupt(path, position, offset, reason);
            let id = match state_record::key(record).map_err(corrupt)? {
                Key::TransactionalId(stored) if decode_utf8(stored) == id => stored,
                _ => return Ok(()),
            };

            let (version, value) = match state_record::value(record).map_err(corrupt)? {
                StateValue::Tombstone => (None, None),
                StateValue::Unknown { version } => (Some(version), None),
                StateValue::Known { transaction, version, .. } => (Some(version), Some(transaction)),
            };
            visit(HistoryRecord { path, position, offset, timestamp, id, version, value })
        })
    }

    /// Visits the records of all ids, each with its segment and the byte position of its batch.
    ///
    /// # Errors
    /// The same as for [`for_each`](Self::for_each).
    pub fn each_record<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&Record<'_>, &Path, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_record_of(
            |batch| !batch.is_control(),
            |_, record, path, position| visit(record, path, position),
        )
    }

    /// Checks that every record has a key, which compaction needs.
    ///
    /// # Errors
    /// [`Error::Corrupt`] at the first record without a key, and the errors of [`for_each`](Self::for_each).
    pub fn check_keys(&self) -> Result<(), Error> {
        self.each_record(|&Record { offset, key, .. }, path, position| {
            key.map(drop).ok_or_else(|| corrupt(path, position, offset, Reason::NullKey(offset)))
        })
    }

    /// Like [`Self::each_record`], for the batches of any topic that `is_wanted` accepts. Also passes the batch.
    ///
    /// # Errors
    /// The same as for [`for_each`](Self::for_each).
    pub fn each_record_of<E: From<Error>>(
        &self,
        is_wanted: impl Fn(&BatchFrame<'_>) -> bool,
        mut visit: impl FnMut(&BatchFrame<'_>, &Record<'_>, &Path, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.log.log_start_offset();
        let mut decompressor = Decompressor::new();
        each_batch(self.storage, self.log, start, self.end, &self.limits, |frame, path, position| {
            if self.cancel.is_cancelled() {
                return Err(Error::Cancelled.into());
            }
            if !is_wanted(frame) {
                return Ok(());
            }

            let offset = frame.base_offset();
            let mut records = records_of(frame, &mut decompressor, &self.limits, path, position)?;
            records.try_for_each(|record| {
                let record = record.map_err(|fault| corrupt(path, position, offset, fault.into()))?;
                visit(frame, &record, path, position)
            })
        })
    }
}

/// Visits the CRC-checked batches from offset `start` up to the segment and byte position `end`. In
/// `__consumer_offsets`, a message of format 0 or 1 is converted to a batch.
pub(super) fn each_batch<E: From<Error>>(
    storage: &dyn Storage,
    log: &LogListing,
    start: Offset,
    end: Option<(&Path, u64)>,
    limits: &Limits,
    mut visit: impl FnMut(&BatchFrame<'_>, &Path, u64) -> Result<(), E>,
) -> Result<(), E> {
    let first = log.segments.partition_point(|segment| segment.base_offset <= start).saturating_sub(1);
    for segment in &log.segments[first..] {
        let path = &*segment.path;
        let end_position = end.filter(|(end_path, _)| *end_path == path).map(|(_, position)| position);
        let mut range = BatchRange {
            log,
            reader: &mut SegmentReader::open(storage, path, segment.base_offset, segment.len, ACCESS)?,
            until: end_position.unwrap_or(segment.len),
            next_offset: segment.base_offset,
            checks_crcs: true,
            limits,
        };
        range.each_frame(path, start, |frame, position| {
            visit(frame, path, position).map(ControlFlow::Continue)
        })?;
        if end_position.is_some() {
            break;
        }
    }
    Ok(())
}

/// The batches of a segment that start between the position of a reader and a later byte.
#[derive(Debug)]
pub struct BatchRange<'a> {
    /// The log that has the segment.
    pub log: &'a LogListing,
    /// The segment. A read leaves it after the last visited batch.
    pub reader: &'a mut SegmentReader,
    /// The byte position at which the range ends.
    pub until: u64,
    /// The offset that the next batch is expected to have. It is reported if that batch is corrupt.
    pub next_offset: Offset,
    /// False if the CRCs are known to be right.
    pub checks_crcs: bool,
    /// The decompression limits.
    pub limits: &'a Limits,
}

impl BatchRange<'_> {
    /// Visits the batches that overlap `offsets`, each with its records, until `visit` breaks.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Corrupt`], [`Error::Unsupported`].
    pub fn for_each(
        &mut self,
        offsets: Range<Offset>,
        mut visit: impl FnMut(&BatchFrame<'_>, PrefetchingRecords<'_>) -> Result<ControlFlow<()>, RecordError>,
    ) -> Result<(), Error> {
        let path = self.reader.path().to_owned();
        let mapping = self.reader.mapped();
        let mapped_bytes = mapping.as_deref();
        let limits = self.limits;
        let mut decompressor = Decompressor::new();

        self.each_frame(&path, offsets.start, |frame, position| {
            if frame.base_offset() >= offsets.end {
                return Ok(ControlFlow::Continue(()));
            }
            if let Some(bytes) = mapped_bytes {
                fault_ahead(bytes, position as usize);
            }
            let records = records_of(frame, &mut decompressor, limits, &path, position)?;
            visit(frame, PrefetchingRecords(records))
                .map_err(|fault| corrupt(&path, position, frame.base_offset(), fault.into()))
        })
    }

    /// Visits the batches from offset `start` on, each with its byte position. `path` is that of the segment.
    fn each_frame<E: From<Error>>(
        &mut self,
        path: &Path,
        start: Offset,
        mut visit: impl FnMut(&BatchFrame<'_>, u64) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        while self.reader.position() < self.until {
            let position = self.reader.position();
            let offset = self.next_offset;
            let corrupt = |reason| corrupt(path, position, offset, reason);

            let converted;
            let frame = match self.reader.next()? {
                Next::End => break,
                Next::Bad(fault) => return Err(corrupt(Reason::Frame(fault)).into()),
                Next::Frame(at) => match at.frame {
                    Frame::Batch(frame) => {
                        if self.checks_crcs {
                            frame.verify().map_err(|fault| corrupt(Reason::Crc(fault)))?;
                        }
                        frame
                    }
                    Frame::Legacy(message) if self.log.topic_partition.topic == CONSUMER_OFFSETS_TOPIC => {
                        converted = convert(message, self.limits).map_err(corrupt)?;
                        BatchFrame::new(&converted).map_err(|fault| corrupt(Reason::Frame(fault)))?
                    }
                    Frame::Legacy(message) => {
                        return Err(corrupt(Reason::LegacyFormat(message.magic())).into());
                    }
                },
            };

            self.next_offset = frame.last_offset().next();
            if self.next_offset > start && visit(&frame, position)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// The records of a batch. Each step also prefetches later bytes of the log, which a mapping has not brought into the
/// CPU's cache.
#[derive(Debug)]
pub struct PrefetchingRecords<'a>(Records<'a>);

impl<'a> PrefetchingRecords<'a> {
    /// A fast path for records that are known to be valid. It offers the timestamp, key and value of each to `accept`,
    /// and stops before the first one that is declined, or that lacks a key or a value. Returns how many it took.
    #[inline(always)]
    pub fn take_valid(&mut self, mut accept: impl FnMut(i64, &'a [u8], &'a [u8]) -> bool) -> u64 {
        let mut records = self.0.clone();
        let mut count = 0;
        while let Some((timestamp, [key, value], later)) = records.peek_fields()
            && accept(timestamp, key, value)
        {
            Self::prefetch(&later);
            records = later;
            count += 1;
        }
        self.0 = records;
        count
    }

    #[inline(always)]
    fn prefetch(records: &Records<'_>) {
        const AHEAD_BYTES: usize = 4 << 10;
        /// A typical record is about this many cache lines long.
        const LINES: usize = 2;
        prefetch_far(records.rest(), AHEAD_BYTES, LINES);
    }
}

impl<'a> Iterator for PrefetchingRecords<'a> {
    type Item = Result<Record<'a>, RecordError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        Self::prefetch(&self.0);
        self.0.next()
    }
}

/// The records of the batch at `position` in the segment `path`. Its CRC is not checked again.
#[inline(always)]
fn records_of<'a>(
    frame: &BatchFrame<'a>,
    decompressor: &'a mut Decompressor,
    limits: &Limits,
    path: &Path,
    position: u64,
) -> Result<Records<'a>, Error> {
    let offset = frame.base_offset();
    frame.without_crc_check().records(decompressor, limits).map_err(|fault| {
        match Reason::from_records(fault) {
            Ok(reason) => corrupt(path, position, offset, reason),
            Err(reason) => Error::Unsupported { path: path.into(), offset, position, reason },
        }
    })
}

fn convert(message: LegacyMessage<'_>, limits: &Limits) -> Result<Vec<u8>, Reason> {
    message.verify().map_err(Reason::Crc)?;
    message.to_batch(Offset(0), limits).map_err(|fault| Reason::Records(fault.to_string()))
}

pub(super) fn corrupt(path: &Path, position: u64, offset: Offset, reason: Reason) -> Error {
    let path = path.to_path_buf();
    let broker = BrokerView::Unknown;
    Error::Corrupt(Box::new(Corruption { path, offset, position, reason, transactional_id: None, broker }))
}
