//! The fast path for a batch with many records. It checks the framing of each record, and finds its *span*: the
//! positions of the record, its key and its value.
//!
//! # The simple loop
//!
//! The fast path accepts exactly the batches that this loop accepts:
//!
//! ```text
//! for each record of `Records`:
//!     stop if it is malformed, or if its offset does not rise or leaves the batch
//! ```
//!
//! # Why the code differs
//!
//! A scan needs no timestamps, sequence numbers or error messages. So a record without headers is read through two
//! arrays of fixed size, one at its start and one after its key. Two bounds checks then replace a check for each field.
//! Lengths stay zigzag-encoded (2n for n bytes, and 1 for null), and one comparison shows that the fields fill the
//! record.
//!
//! The widths of the varints rarely change within a batch. The CPU therefore predicts their branches, and can start on
//! the next record early. A record of any other form is parsed by [`Records`], and the loop then continues.

use super::frame::BatchFrame;
use super::increment_sequence;
use super::records::{Headers, Record, Records};
use super::varint::{read_varint, read_varlong};
use crate::format::types::Offset;

/// The bytes read at the start of a record. They cover the fields before the key at their longest on the fast path:
/// length (3), attributes (1), timestamp delta (5), offset delta (3) and key length (3).
const HEAD_LEN: usize = 16;
/// The bytes read after the key. They cover a value length of up to three bytes.
const VALUE_HEAD_LEN: usize = 4;
/// Null, zigzag-encoded.
const NULL: usize = 1;

/// A well-formed record. Its positions count from the start of the bytes that it was found in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordSpan {
    pub(crate) start: usize,
    pub(crate) end: usize,
    pub(crate) offset_delta: i32,
    pub(crate) has_key: bool,
    /// Without a key, the position is arbitrary and the length is 0.
    pub(crate) key_at: usize,
    pub(crate) key_len: usize,
    /// False for a tombstone. The value's position is then arbitrary, and its length is 0.
    pub(crate) has_value: bool,
    pub(crate) value_at: usize,
    pub(crate) value_len: usize,
    header_count: i32,
    /// The size of the headers, which end with the record.
    headers_len: u32,
}

impl RecordSpan {
    /// The record, from its batch and the bytes that it was found in. Once this is inlined, the fields that the caller
    /// does not use cost next to nothing.
    #[inline(always)]
    pub(crate) fn record<'r>(&self, frame: &BatchFrame<'_>, bytes: &'r [u8]) -> Record<'r> {
        let base_sequence = frame.base_sequence();
        let headers = &bytes[self.end - self.headers_len as usize..self.end];
        Record {
            offset: Offset(frame.base_offset().0.wrapping_add(self.offset_delta.into())),
            timestamp: self.timestamp(frame, bytes),
            sequence: if base_sequence >= 0 {
                increment_sequence(base_sequence, self.offset_delta)
            } else {
                -1
            },
            key: self.has_key.then(|| &bytes[self.key_at..self.key_at + self.key_len]),
            value: self.has_value.then(|| &bytes[self.value_at..self.value_at + self.value_len]),
            size: self.end - self.start,
            headers: Headers { bytes: headers, left: self.header_count },
        }
    }

    /// The record's timestamp, from its batch and the bytes that it was found in.
    #[inline(always)]
    pub(crate) fn timestamp(&self, frame: &BatchFrame<'_>, bytes: &[u8]) -> i64 {
        if frame.is_log_append_time() {
            return frame.max_timestamp();
        }
        // The delta follows the length and the attributes. Nothing here can panic, so the compiler may drop it all if
        // the result is unused.
        let mut fields = bytes.get(self.start..).unwrap_or_default();
        read_varint(&mut fields);
        let delta = fields.get(1..).and_then(|mut fields| read_varlong(&mut fields));
        debug_assert!(delta.is_some(), "a record with a span is well-formed");
        frame.base_timestamp().wrapping_add(delta.unwrap_or(0))
    }
}

/// Calls `visit` with each record of a batch. `records` is the batch's bytes after its header, decompressed.
///
/// Returns whether all records are well-formed, in order, and fill `records` exactly. If not, `visit` may have seen
/// some of them.
#[inline(always)]
pub(crate) fn all_spans(frame: &BatchFrame<'_>, records: &[u8], mut visit: impl FnMut(&RecordSpan)) -> bool {
    let mut at = 0;
    let mut last_delta = -1;
    // A corrupt record count cannot make this loop long: each record consumes bytes, and the loop ends with them.
    for _ in 0..frame.records_count() {
        let delta;
        // The branches are not merged: the compiler would pass a shared `span` through memory, which doubles the loop's
        // time.
        if let Some(span) = common_span(records, at) {
            visit(&span);
            delta = span.offset_delta;
            at = span.end;
        } else if let Some(span) = any_span(records, at) {
            visit(&span);
            delta = span.offset_delta;
            at = span.end;
        } else {
            return false;
        }
        if delta <= last_delta {
            return false;
        }
        last_delta = delta;
    }
    at == records.len() && last_delta <= frame.last_offset_delta()
}

/// The record that starts at a position, if it is well-formed.
#[inline(always)]
pub(crate) fn record_span(bytes: &[u8], start: usize) -> Option<RecordSpan> {
    common_span(bytes, start).or_else(|| any_span(bytes, start))
}

/// The span of a record that has a key, no headers and short varints. After `None`, the record may still be valid.
#[inline(always)]
pub(crate) fn common_span(bytes: &[u8], start: usize) -> Option<RecordSpan> {
    // The positions that `varint` returns count from the start of the array that it reads: `head` or `value_head`.
    let head: &[u8; HEAD_LEN] = bytes.get(start..)?.first_chunk()?;
    let (length_zigzag, attributes_at) = varint(head, 0)?;
    let offset_delta_at = skip_timestamp(head, attributes_at + 1)?;
    let (offset_delta_zigzag, key_length_at) = varint(head, offset_delta_at)?;
    let (key_zigzag, key_at) = varint(head, key_length_at)?;
    let key_end = start + key_at + key_zigzag / 2;

    let value_head: &[u8; VALUE_HEAD_LEN] = bytes.get(key_end..)?.first_chunk()?;
    let (value_zigzag, value_at) = varint(value_head, 0)?;
    let value_end = key_end + value_at + value_zigzag / 2;
    let end = start + attributes_at + length_zigzag / 2;

    // In zigzag encoding, the lowest bit is the sign. The only negative number accepted here is the length of a null
    // value, so that one is left out of the combined signs.
    let signs = length_zigzag
        | offset_delta_zigzag
        | key_zigzag
        | if value_zigzag == NULL { 0 } else { value_zigzag };
    // After the value, exactly one byte must remain: a header count of 0.
    let has_no_headers = value_end + 1 == end && bytes.get(value_end) == Some(&0);
    (signs & 1 == 0 && has_no_headers).then_some(RecordSpan {
        start,
        end,
        offset_delta: (offset_delta_zigzag / 2) as i32,
        has_key: true,
        key_at: start + key_at,
        key_len: key_zigzag / 2,
        has_value: value_zigzag != NULL,
        value_at: key_end + value_at,
        value_len: value_zigzag / 2,
        header_count: 0,
        headers_len: 0,
    })
}

/// The position and length of the key of a record that was validated earlier. It reads only the record's start. After
/// `None`, the caller must use the full parser.
#[inline(always)]
pub(crate) fn known_key(record: &[u8]) -> Option<(usize, usize)> {
    let head: &[u8; HEAD_LEN] = record.first_chunk()?;
    let (_, attributes_at) = varint(head, 0)?;
    let offset_delta_at = skip_timestamp(head, attributes_at + 1)?;
    let (_, key_length_at) = varint(head, offset_delta_at)?;
    let (key_zigzag, key_at) = varint(head, key_length_at)?;
    let has_key = key_zigzag & 1 == 0;
    has_key.then_some((key_at, key_zigzag / 2))
}

/// Reads an unsigned varint of at most three bytes, and returns it with the position after it.
///
/// `% N` never changes an index, because `view` has space for the longest fields. It lets the compiler drop the bounds
/// checks.
#[inline(always)]
fn varint<const N: usize>(view: &[u8; N], at: usize) -> Option<(usize, usize)> {
    let first = usize::from(view[at % N]);
    if first < 0x80 {
        return Some((first, at + 1));
    }
    let second = usize::from(view[(at + 1) % N]);
    if second < 0x80 {
        return Some((first - 0x80 + (second << 7), at + 2));
    }
    let third = usize::from(view[(at + 2) % N]);
    (third < 0x80).then_some((first & 0x7f | (second & 0x7f) << 7 | third << 14, at + 3))
}

/// The position after a timestamp delta of at most five bytes, which covers 198 days.
#[inline(always)]
fn skip_timestamp(head: &[u8; HEAD_LEN], at: usize) -> Option<usize> {
    (at..at + 5).find(|at| head[at % HEAD_LEN] < 0x80).map(|last| last + 1)
}

/// The slow path: the span of a record of any form, from the full parser.
#[inline(never)]
fn any_span(bytes: &[u8], start: usize) -> Option<RecordSpan> {
    let record = Records::first_of(None, bytes.get(start..)?).ok()?;
    let position =
        |field: Option<&[u8]>| field.map_or(start, |field| field.as_ptr().addr() - bytes.as_ptr().addr());
    Some(RecordSpan {
        start,
        end: start + record.size,
        // Without a batch, the offset is the delta, which has 32 bits.
        offset_delta: record.offset.0 as i32,
        has_key: record.key.is_some(),
        key_at: position(record.key),
        key_len: record.key.map_or(0, <[u8]>::len),
        has_value: record.value.is_some(),
        value_at: position(record.value),
        value_len: record.value.map_or(0, <[u8]>::len),
        header_count: record.headers.left,
        // A record's length field has 31 bits.
        headers_len: record.headers.bytes.len() as u32,
    })
}
