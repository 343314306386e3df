//! Encodes many single-record batches into one buffer. This is the fast path for the records that a coordinator
//! appends.

use std::ops::Range;

use super::varint::{put_varint, varint_len};
use super::{BuildError, CRC_START, HEADER_LEN, LOG_OVERHEAD, layout};
use crate::format::types::Offset;
use crate::sys::machine::crc::Crc;

/// Encodes consecutive single-record batches as Kafka's coordinators write them: CreateTime, with no producer,
/// compression or headers.
///
/// The output equals that of [`BatchBuilder`](super::BatchBuilder). The buffer is reused, so a record costs a header
/// template, two copies and the CRC.
///
/// ```
/// use redrive::types::Offset;
/// use redrive::batch::BatchFrame;
/// use redrive::internals::CoordinatorBatches;
///
/// let mut batches = CoordinatorBatches::new(Offset(7), 3);
/// batches.push(1000, b"k", Some(b"v"))?;
/// batches.push(1001, b"k", None)?;
/// let (first, rest) = BatchFrame::parse(batches.bytes())?;
/// let (second, rest) = BatchFrame::parse(rest)?;
/// assert_eq!((first.base_offset(), second.base_offset()), (Offset(7), Offset(8)));
/// assert!(rest.is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct CoordinatorBatches {
    /// The batches, followed by stale bytes from earlier use.
    bytes: Vec<u8>,
    /// Where the batches end.
    filled: usize,
    crc: Crc,
    next_offset: Offset,
    leader_epoch: i32,
}

/// The constant header fields: magic 2, a producer id, epoch and sequence of −1, and a record count of 1.
const TEMPLATE: [u8; HEADER_LEN] = {
    let mut header = [0; HEADER_LEN];
    header[layout::MAGIC_AT] = 2;
    layout::fill(&mut header, layout::PRODUCER_FIELDS, 0xff);
    header[layout::RECORDS_COUNT.end - 1] = 1;
    header
};

/// The size of a record's attributes, timestamp delta, offset delta and header count. Each is 0 here, and takes one
/// byte.
const FIXED_FIELDS_LEN: usize = 4;

impl CoordinatorBatches {
    /// Creates an empty buffer. The first batch gets `base_offset`, and every batch gets `leader_epoch` (−1 = none).
    pub fn new(base_offset: Offset, leader_epoch: i32) -> Self {
        Self { bytes: Vec::new(), filled: 0, crc: Crc::detect(), next_offset: base_offset, leader_epoch }
    }

    /// Clears the buffer and keeps its capacity.
    pub fn restart(&mut self, base_offset: Offset, leader_epoch: i32) {
        self.filled = 0;
        self.next_offset = base_offset;
        self.leader_epoch = leader_epoch;
    }

    /// Appends a batch and returns its range in [`bytes`](Self::bytes). `timestamp_ms` is −1 for none. A `None` value
    /// is a tombstone.
    ///
    /// # Errors
    /// [`BuildError::TooLarge`] if the length exceeds 31 bits, or [`BuildError::Offset`] if offsets are exhausted.
    /// Nothing is appended.
    pub fn push(
        &mut self,
        timestamp_ms: i64,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Range<usize>, BuildError> {
        let offset = self.next_offset;
        if !(0..i64::MAX).contains(&offset.0) {
            let previous = Offset(offset.0.saturating_sub(1));
            return Err(BuildError::Offset { offset, previous, base: offset });
        }

        let key_value_bytes = key.len().saturating_add(value.map_or(0, <[u8]>::len));
        let too_large = |_| BuildError::TooLarge(key_value_bytes);
        let key_len = i32::try_from(key.len()).map_err(too_large)?;
        let value_len = value.map_or(Ok(-1), |value| i32::try_from(value.len())).map_err(too_large)?;
        // The body is the record without its own length field.
        let body_bytes = FIXED_FIELDS_LEN + varint_len(key_len) + varint_len(value_len) + key_value_bytes;
        let body_len = i32::try_from(body_bytes).map_err(too_large)?;
        let size = HEADER_LEN + varint_len(body_len) + body_bytes;
        let length = i32::try_from(size - LOG_OVERHEAD).map_err(too_large)?;

        let range = self.filled..self.filled + size;
        if self.bytes.len() < range.end {
            self.bytes.resize(range.end.next_power_of_two(), 0);
        }
        let out = &mut self.bytes[range.clone()];
        let Some((header, mut rest)) = out.split_first_chunk_mut() else {
            return Err(BuildError::TooLarge(key_value_bytes));
        };

        *header = TEMPLATE;
        set(header, layout::BASE_OFFSET.start, offset.0.to_be_bytes());
        set(header, layout::LENGTH.start, length.to_be_bytes());
        set(header, layout::LEADER_EPOCH.start, self.leader_epoch.to_be_bytes());
        set(header, layout::BASE_TIMESTAMP.start, timestamp_ms.to_be_bytes());
        set(header, layout::MAX_TIMESTAMP.start, timestamp_ms.to_be_bytes());

        put_varint(body_len, &mut rest);
        put(&[0; 3], &mut rest); // attributes, timestamp delta and offset delta
        put_varint(key_len, &mut rest);
        put(key, &mut rest);
        put_varint(value_len, &mut rest);
        put(value.unwrap_or_default(), &mut rest);
        put(&[0], &mut rest); // header count
        debug_assert!(rest.is_empty());

        let crc = self.crc.of(&out[CRC_START..]);
        out[layout::CRC].copy_from_slice(&crc.to_be_bytes());
        self.filled = range.end;
        self.next_offset = offset.next();
        Ok(range)
    }

    /// All batches, ready to be written.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.filled]
    }

    /// Offset that the next record gets.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }
}

/// Sets a header field with a store instead of a `memcpy` call.
#[inline(always)]
fn set<const LEN: usize>(header: &mut [u8; HEADER_LEN], at: usize, field: [u8; LEN]) {
    if let Some(slot) = header[at..].first_chunk_mut() {
        *slot = field;
    }
}

/// Copies `bytes` to the front of `rest`, which must be long enough, and advances `rest` past them.
#[inline(always)]
fn put(bytes: &[u8], rest: &mut &mut [u8]) {
    let (front, after) = std::mem::take(rest).split_at_mut(bytes.len());
    front.copy_from_slice(bytes);
    *rest = after;
}
