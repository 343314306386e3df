//! The byte positions of the fields in a magic 2 batch header, and the attribute bits.
//!
//! The parsers and encoders of this module use these names instead of numbers. The integers are big-endian.

use std::ops::Range;

pub(crate) const BASE_OFFSET: Range<usize> = 0..8;
pub(crate) const LENGTH: Range<usize> = 8..12;
pub(crate) const LEADER_EPOCH: Range<usize> = 12..16;
/// The magic byte has this position in every message format.
pub(crate) const MAGIC_AT: usize = 16;
pub(crate) const CRC: Range<usize> = 17..21;
pub(crate) const ATTRIBUTES: Range<usize> = 21..23;
pub(crate) const LAST_OFFSET_DELTA: Range<usize> = 23..27;
pub(crate) const BASE_TIMESTAMP: Range<usize> = 27..35;
pub(crate) const MAX_TIMESTAMP: Range<usize> = 35..43;
pub(crate) const PRODUCER_ID: Range<usize> = 43..51;
pub(crate) const PRODUCER_EPOCH: Range<usize> = 51..53;
pub(crate) const BASE_SEQUENCE: Range<usize> = 53..57;
pub(crate) const RECORDS_COUNT: Range<usize> = 57..61;

/// The producer id, the producer epoch and the base sequence. Without a producer each is −1, so every byte is `0xff`.
pub(crate) const PRODUCER_FIELDS: Range<usize> = PRODUCER_ID.start..BASE_SEQUENCE.end;
/// The low byte of the attributes, which has all the defined bits.
pub(crate) const FLAGS_AT: usize = ATTRIBUTES.end - 1;

// The attribute bits.
pub(crate) const CODEC: i16 = 0x07;
pub(crate) const LOG_APPEND_TIME: i16 = 0x08;
pub(crate) const TRANSACTIONAL: i16 = 0x10;
pub(crate) const CONTROL: i16 = 0x20;
pub(crate) const DELETE_HORIZON: i16 = 0x40;

/// Set in the first byte of a negative field.
pub(crate) const SIGN_BIT: u8 = 0x80;

/// Sets every byte of a field. Unlike `slice::fill`, it can be used in constants.
pub(crate) const fn fill(header: &mut [u8], field: Range<usize>, byte: u8) {
    let mut at = field.start;
    while at < field.end {
        header[at] = byte;
        at += 1;
    }
}
