//! Iterates over the records of a batch, and checks each one. A record is a view that borrows the batch's bytes.
//!
//! This parser handles every form of record and reports errors. The fast paths in `single.rs` and `spans.rs` fall back
//! to it.

use super::frame::{Batch, BatchFrame, HEADER_LEN};
use super::varint::{read_varint, read_varlong};
use super::{CompressionError, Decompressor, Limits, increment_sequence};
use crate::format::types::Offset;

/// An error that prevents reading any record of a batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordsError {
    /// The attribute bits name no codec.
    #[error("compression codec id {0} is not defined")]
    UnknownCodec(u8),
    /// The records do not decompress.
    #[error(transparent)]
    Compression(#[from] CompressionError),
}

impl RecordsError {
    /// Returns whether a missing codec or a [limit](Limits) is the cause, rather than corruption.
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Compression(fault) if fault.is_unsupported())
    }
}

/// A malformed record. The caller must reject the whole batch, as Kafka does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {index} of {count}: {what}")]
pub struct RecordError {
    /// The record's zero-based index in its batch.
    pub index: i32,
    /// The record count in the header.
    pub count: i32,
    /// The defect.
    pub what: RecordErrorKind,
}

/// The ways in which a record can be malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordErrorKind {
    /// A varint is too long or truncated.
    #[error("variable-length integer of {0} has no end")]
    Varint(&'static str),
    /// The record's length field is negative or larger than what is left of the batch.
    #[error("length {length} with {left} bytes left in the batch")]
    Length {
        /// The length field.
        length: i32,
        /// Bytes remaining in the batch.
        left: usize,
    },
    /// A field extends past the end of its record.
    #[error("{0} extends past the end of the record")]
    PastEnd(&'static str),
    /// The fields use fewer bytes than the record's length.
    #[error("{0} bytes left over inside the record")]
    LeftOver(usize),
    /// The number of headers is negative or cannot fit.
    #[error("header count {0}")]
    HeaderCount(i32),
    /// A header key has a negative length.
    #[error("header key length {0}")]
    HeaderKey(i32),
    /// Bytes follow the last record of the batch.
    #[error("{0} bytes follow the last record of the batch")]
    Trailing(usize),
}

/// One record, borrowed from its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// Log offset.
    pub offset: Offset,
    /// Unix time in ms, or −1 for none.
    pub timestamp: i64,
    /// Sequence number, −1 = none.
    pub sequence: i32,
    /// `None` is a null key.
    pub key: Option<&'a [u8]>,
    /// `None` is a null value: a tombstone in a compacted log.
    pub value: Option<&'a [u8]>,
    /// Bytes of the record with its length field, decompressed.
    pub size: usize,
    pub(super) headers: Headers<'a>,
}

impl<'a> Record<'a> {
    /// The headers in stored order.
    pub fn headers(&self) -> Headers<'a> {
        self.headers
    }
}

/// One header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// UTF-8 by contract, not checked.
    pub key: &'a [u8],
    /// `None` is a null value.
    pub value: Option<&'a [u8]>,
}

/// Iterator over the headers of a record. They were checked when the record was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) left: i32,
}

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    fn next(&mut self) -> Option<Header<'a>> {
        if self.left == 0 {
            return None;
        }
        self.left -= 1;
        read_header(&mut self.bytes).ok()
    }
}

/// An iterator over a batch's records that makes one pass, does not allocate and ends after the first error.
///
/// As in Kafka, the caller must check that offsets increase and are within the batch.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    bytes: &'a [u8],
    state: RecordsState,
}

/// Iterator state without the borrowed bytes.
#[derive(Clone, Copy, Debug)]
struct RecordsState {
    /// The index of the next record.
    index: i32,
    count: i32,
    base_offset: i64,
    base_sequence: i32,
    base_timestamp: i64,
    /// In a batch with LogAppendTime, the timestamp of every record.
    append_time: Option<i64>,
}

impl<'a> Batch<'a> {
    /// The records in stored order, decompressed into `decompressor`'s buffer where needed.
    ///
    /// # Errors
    /// [`RecordsError`]: unknown or left-out codec, or bytes that do not decompress within the limits. Records
    /// themselves are checked as they are iterated.
    #[inline]
    pub fn records<'b>(
        &self,
        decompressor: &'b mut Decompressor,
        limits: &Limits,
    ) -> Result<Records<'b>, RecordsError>
    where
        'a: 'b,
    {
        let stored = &self.frame().bytes()[HEADER_LEN..];
        let compression = self.frame().compression().map_err(RecordsError::UnknownCodec)?;
        // A batch is packed if it is compressed and has records.
        let bytes: &'b [u8] = if self.frame().needs_decompression() {
            decompressor.decompress(compression, stored, limits)?
        } else {
            stored
        };
        Ok(Records::new(self.frame(), bytes))
    }
}

impl<'a> Records<'a> {
    #[inline]
    fn new(frame: &BatchFrame<'_>, bytes: &'a [u8]) -> Self {
        let state = RecordsState {
            index: 0,
            count: frame.records_count(),
            base_offset: frame.base_offset().0,
            base_sequence: frame.base_sequence(),
            base_timestamp: frame.base_timestamp(),
            append_time: frame.is_log_append_time().then(|| frame.max_timestamp()),
        };
        Self { bytes, state }
    }

    /// The records of a batch that is not compressed.
    #[inline]
    pub(crate) fn uncompressed(frame: &BatchFrame<'a>) -> Self {
        Self::new(frame, &frame.bytes()[HEADER_LEN..])
    }

    /// Parses the record at the start of `bytes`, and ignores what follows it. If `frame` is `None`, the record's
    /// offset and timestamp are the stored deltas.
    #[inline]
    pub(crate) fn first_of(
        frame: Option<&BatchFrame<'_>>,
        bytes: &'a [u8],
    ) -> Result<Record<'a>, RecordErrorKind> {
        let without_frame = RecordsState {
            index: 0,
            count: 0,
            base_offset: 0,
            base_sequence: -1,
            base_timestamp: 0,
            append_time: None,
        };
        let state = frame.map_or(without_frame, |frame| Self::new(frame, bytes).state);
        // With this count the record is never the batch's last, so `read` accepts bytes after it.
        Self { bytes, state: RecordsState { count: i32::MAX, ..state } }.read()
    }

    /// The bytes of the records that were not read yet.
    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.bytes
    }

    /// Continues with the record of this index, which is at the start of `bytes`.
    #[inline]
    pub(crate) fn resume(frame: &BatchFrame<'_>, bytes: &'a [u8], index: i32) -> Self {
        let mut records = Self::new(frame, bytes);
        records.state.index = index;
        records
    }

    /// The timestamp, key and value of the next record, with the iterator that is past it. It returns `None` if the key
    /// or the value is null, and does not check the record's offset or headers.
    #[inline(always)]
    pub(crate) fn peek_fields(&self) -> Option<(i64, [&'a [u8]; 2], Self)> {
        if self.state.index >= self.state.count {
            return None;
        }
        let mut later = self.bytes;
        let body = read_present(&mut later)?;
        let (_attributes, mut body) = body.split_first()?;
        let timestamp_delta = read_varlong(&mut body)?;
        let _offset_delta = read_varint(&mut body)?;
        let key = read_present(&mut body)?;
        let value = read_present(&mut body)?;

        let state = RecordsState { index: self.state.index + 1, ..self.state };
        let timestamp = state.append_time.unwrap_or(state.base_timestamp.wrapping_add(timestamp_delta));
        Some((timestamp, [key, value], Self { bytes: later, state }))
    }

    #[inline(always)]
    fn read(&mut self) -> Result<Record<'a>, RecordErrorKind> {
        let before = self.bytes.len();
        let length = read_varint(&mut self.bytes).ok_or(RecordErrorKind::Varint("the record length"))?;
        let left = self.bytes.len();
        if length < 0 || length as usize > left {
            return Err(RecordErrorKind::Length { length, left });
        }
        let (mut body, rest) = self.bytes.split_at(length as usize);

        // The attribute byte of a record is unused; any value is accepted.
        body = body.get(1..).ok_or(RecordErrorKind::PastEnd("attributes"))?;
        let timestamp_delta =
            read_varlong(&mut body).ok_or(RecordErrorKind::Varint("the timestamp delta"))?;
        let offset_delta = read_varint(&mut body).ok_or(RecordErrorKind::Varint("the offset delta"))?;
        let key = read_nullable(&mut body, "key")?;
        let value = read_nullable(&mut body, "value")?;
        let header_count = read_varint(&mut body).ok_or(RecordErrorKind::Varint("the header count"))?;

        let headers = Headers { bytes: body, left: header_count };
        if header_count != 0 {
            // Each header takes some bytes, so a count above the bytes left can be refused without reading any.
            if header_count < 0 || header_count as usize > body.len() {
                return Err(RecordErrorKind::HeaderCount(header_count));
            }
            for _ in 0..header_count {
                read_header(&mut body)?;
            }
        }

        if !body.is_empty() {
            return Err(RecordErrorKind::LeftOver(body.len()));
        }
        self.bytes = rest;
        self.state.index += 1;
        if self.state.index == self.state.count && !rest.is_empty() {
            return Err(RecordErrorKind::Trailing(rest.len()));
        }

        Ok(Record {
            offset: self.state.offset(offset_delta),
            timestamp: self
                .state
                .append_time
                .unwrap_or_else(|| self.state.base_timestamp.wrapping_add(timestamp_delta)),
            sequence: if self.state.base_sequence >= 0 {
                increment_sequence(self.state.base_sequence, offset_delta)
            } else {
                -1
            },
            key,
            value,
            size: before - rest.len(),
            headers,
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, RecordError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.state.count < 0 {
            // `BatchFrame::new` rejects a negative count. This branch is for tools that skip that check.
            let fault = RecordError {
                index: 0,
                count: self.state.count,
                what: RecordErrorKind::Trailing(self.bytes.len()),
            };
            self.state.count = 0;
            return Some(Err(fault));
        }
        if self.state.index >= self.state.count {
            return None;
        }
        let index = self.state.index;
        Some(self.read().map_err(|what| {
            let count = self.state.count;
            // A count of 0 ends the iteration after this error.
            self.state.count = 0;
            RecordError { index, count, what }
        }))
    }
}

impl RecordsState {
    fn offset(&self, delta: i32) -> Offset {
        Offset(self.base_offset.wrapping_add(i64::from(delta)))
    }
}

#[inline(always)]
fn read_nullable<'a>(bytes: &mut &'a [u8], what: &'static str) -> Result<Option<&'a [u8]>, RecordErrorKind> {
    let length = read_varint(bytes).ok_or(RecordErrorKind::Varint(what))?;
    if length < 0 {
        // Kafka writes −1 only; it reads any negative length as null.
        return Ok(None);
    }
    let (field, rest) = bytes.split_at_checked(length as usize).ok_or(RecordErrorKind::PastEnd(what))?;
    *bytes = rest;
    Ok(Some(field))
}

/// Takes a length and that many bytes off the front of `bytes`. Returns `None` if the length is negative or too large.
#[inline(always)]
fn read_present<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    // The cast makes a negative length too large.
    let length = read_varint(bytes)? as usize;
    let (field, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(field)
}

fn read_header<'a>(bytes: &mut &'a [u8]) -> Result<Header<'a>, RecordErrorKind> {
    let length = read_varint(bytes).ok_or(RecordErrorKind::Varint("a header key"))?;
    if length < 0 {
        return Err(RecordErrorKind::HeaderKey(length));
    }
    let (key, rest) =
        bytes.split_at_checked(length as usize).ok_or(RecordErrorKind::PastEnd("a header key"))?;
    *bytes = rest;
    Ok(Header { key, value: read_nullable(bytes, "a header value")? })
}
