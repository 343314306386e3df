//! Sequential reads of the batches of any log.
//!
//! | call | reads | used by |
//! |---|---|---|
//! | [`each_batch`] | a log, segment by segment | [`IdHistory`](super::IdHistory), and the check of the KRaft log |
//! | [`BatchRange::for_each`] | a part of one segment, with the records of each batch | `redrive profile` |
//!
//! Both are built on [`BatchRange::each_frame`].

use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::format::batch::legacy::LegacyMessage;
use crate::format::batch::{BatchFrame, Decompressor, Limits, Record, RecordError, Records};
use crate::format::error::{Error, Reason};
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::{Access, Frame, Next, SegmentReader};
use crate::sys::io::Storage;
use crate::sys::machine::prefetch::{fault_ahead, prefetch_far};

/// How segments are read. Files are not mapped, because a running broker may truncate them. The buffer fits in the L2
/// cache.
pub(crate) const ACCESS: Access = Access::Positioned { buffer_bytes: 128 << 10 };

/// Visits the CRC-checked batches from offset `start` up to the segment and byte position `end`. In
/// `__consumer_offsets`, a message of format 0 or 1 is converted to a batch.
pub(crate) fn each_batch<E: From<Error>>(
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
#[non_exhaustive]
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

impl<'a> BatchRange<'a> {
    /// A range whose CRCs are checked.
    pub fn new(
        log: &'a LogListing,
        reader: &'a mut SegmentReader,
        until: u64,
        next_offset: Offset,
        limits: &'a Limits,
    ) -> Self {
        Self { log, reader, until, next_offset, checks_crcs: true, limits }
    }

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
pub(crate) fn records_of<'a>(
    frame: &BatchFrame<'a>,
    decompressor: &'a mut Decompressor,
    limits: &Limits,
    path: &Path,
    position: u64,
) -> Result<Records<'a>, Error> {
    let offset = frame.base_offset();
    let records = frame.without_crc_check().records(decompressor, limits);
    records.map_err(|fault| corrupt(path, position, offset, Reason::records(fault)))
}

fn convert(message: LegacyMessage<'_>, limits: &Limits) -> Result<Vec<u8>, Reason> {
    message.verify().map_err(Reason::Crc)?;
    message.to_batch(Offset(0), limits).map_err(Reason::legacy)
}

/// The [error](crate::segment::corrupt) for a batch that cannot be read.
pub(crate) fn corrupt(path: &Path, position: u64, offset: Offset, reason: Reason) -> Error {
    crate::log::segment::corrupt(path.to_path_buf(), position, offset, reason)
}

#[cfg(all(test, feature = "gzip"))]
mod tests {
    use super::*;
    use crate::format::batch::Compression;
    use crate::format::batch::cursor::BatchCursor;

    /// A message of format 0 with a null key, at offset 0.
    fn legacy_message(attributes: u8, value: &[u8]) -> Vec<u8> {
        const MAGIC: u8 = 0;
        const NULL_KEY: [u8; 4] = (-1_i32).to_be_bytes();
        let with_length = |bytes: &[u8]| [&(bytes.len() as i32).to_be_bytes(), bytes].concat();

        let body = [&[MAGIC, attributes][..], &NULL_KEY, &with_length(value)].concat();
        let message = [&crc32fast::hash(&body).to_be_bytes()[..], &body].concat();
        [&0_i64.to_be_bytes()[..], &with_length(&message)].concat()
    }

    #[test]
    fn a_legacy_message_above_the_decompression_limit_is_no_corruption() {
        const UNCOMPRESSED: u8 = 0;
        const GZIP: u8 = 1;
        let mut compressed = Vec::new();
        Compression::Gzip.compress(&legacy_message(UNCOMPRESSED, &[0; 100]), &mut compressed).unwrap();
        let wrapper = legacy_message(GZIP, &compressed);
        let mut cursor = BatchCursor::new(&wrapper, 0);
        let Frame::Legacy(message) = cursor.next().unwrap().unwrap().frame else {
            panic!("not a legacy message")
        };
        convert(message, &Limits::default()).unwrap();

        let reason = convert(message, &Limits { decompressed_bytes_max: 10 }).unwrap_err();
        let error = corrupt(Path::new("segment"), 0, Offset(0), reason);

        assert!(matches!(error, Error::Unsupported { .. }), "{error}");
    }
}
