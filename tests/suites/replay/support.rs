//! Builders of small transaction logs, and names for the layout of a batch.

use std::ops::Range;

use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};

// The fields of a batch's header, by byte position.
pub(crate) const BASE_OFFSET: Range<usize> = 0..8;
/// The number of bytes after this field.
pub(crate) const LENGTH: Range<usize> = 8..12;
pub(crate) const MAGIC: usize = 16;
pub(crate) const CRC: Range<usize> = 17..21;
pub(crate) const LAST_OFFSET_DELTA: Range<usize> = 23..27;
/// The size of a batch's header. Tests also use it as a chunk size that is smaller than any batch with records.
pub(crate) const HEADER_BYTES: usize = 61;

// How much of a log the reference model must be able to read.
pub(crate) const WHOLE_LOG: bool = false;
pub(crate) const READABLE_PREFIX: bool = true;

/// Bytes that are too few for a batch, as an interrupted append leaves them.
pub(crate) const TORN_TAIL: [u8; 30] = [7; 30];

/// A batch with one record of this id, whose producer id is its offset.
pub(crate) fn batch(offset: i64, id: &str) -> Vec<u8> {
    let value = TransactionValue { producer_id: offset, ..TransactionValue::default() };
    BatchSpec::single(offset, encode_key(0, id.as_bytes()), Some(value.encode())).encode()
}

pub(crate) fn segment(base_offset: i64, batches: &[Vec<u8>]) -> SegmentFile {
    SegmentFile { base_offset, bytes: batches.concat() }
}
