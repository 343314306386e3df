//! The fast path for parsing a single-record batch.
//!
//! Nearly every batch that a coordinator writes has one record, no compression, no headers and no producer id.
//! Straight-line code checks such a batch. All others go to [`BatchFrame`](super::BatchFrame), which handles every form
//! and reports errors.

use std::hint::select_unpredictable;

use super::{CRC_START, HEADER_LEN, LOG_OVERHEAD, layout};
use crate::sys::machine::cpu::{BLOCK, Cpu, is_like};

/// The layout of a single-record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SingleRecord {
    /// Size of the batch in bytes.
    pub(crate) size: usize,
    /// Offset of the record.
    pub(crate) offset: i64,
    /// Position in the batch and length of the key.
    pub(crate) key: (usize, usize),
    /// Position in the batch and length of the value, or `None` for a tombstone.
    pub(crate) value: Option<(usize, usize)>,
}

/// The header pattern of a single-record batch, as `(expected, mask)`. A header matches if each bit that is set in the
/// mask has its expected value.
///
/// A matching header has magic 2, one record, a last offset delta of 0, and no attribute except the timestamp type. Its
/// base offset, leader epoch and timestamps are not negative. Its producer id, epoch and sequence are −1.
pub(crate) const SINGLE_HEADER: ([u8; BLOCK], [u8; BLOCK]) = {
    let mut expected = [0; BLOCK];
    let mut mask = [0; BLOCK];

    mask[layout::BASE_OFFSET.start] = layout::SIGN_BIT;
    mask[layout::LEADER_EPOCH.start] = layout::SIGN_BIT;
    mask[layout::BASE_TIMESTAMP.start] = layout::SIGN_BIT;
    mask[layout::MAX_TIMESTAMP.start] = layout::SIGN_BIT;

    mask[layout::MAGIC_AT] = 0xff;
    expected[layout::MAGIC_AT] = 2;
    mask[layout::ATTRIBUTES.start] = 0xff;
    mask[layout::FLAGS_AT] = !(layout::LOG_APPEND_TIME as u8);
    layout::fill(&mut mask, layout::LAST_OFFSET_DELTA, 0xff);

    layout::fill(&mut mask, layout::PRODUCER_FIELDS, 0xff);
    layout::fill(&mut expected, layout::PRODUCER_FIELDS, 0xff);
    layout::fill(&mut mask, layout::RECORDS_COUNT, 0xff);
    expected[layout::RECORDS_COUNT.end - 1] = 1;
    (expected, mask)
};

/// The size in bytes and the base offset of the batch at the front of `bytes`, if it is complete and matches
/// [`SINGLE_HEADER`]. Does not check the CRC.
#[inline]
pub(crate) fn single_header(bytes: &[u8]) -> Option<(usize, i64)> {
    let (expected, mask) = &SINGLE_HEADER;
    if is_like(bytes.first_chunk()?, expected, mask) { size_and_offset(bytes) } else { None }
}

#[inline(always)]
fn size_and_offset(bytes: &[u8]) -> Option<(usize, i64)> {
    let head = bytes.first_chunk::<LOG_OVERHEAD>()?;
    let size = LOG_OVERHEAD + be_u32(head, layout::LENGTH.start) as usize;
    let is_whole = (HEADER_LEN..=bytes.len()).contains(&size);
    let offset = i64::from_be_bytes(*head.first_chunk()?);
    is_whole.then_some((size, offset))
}

/// Parses the batch at the front of `bytes` and checks its CRC. `None` only means that the slow path must decide.
#[inline(always)]
pub(crate) fn single_record(bytes: &[u8], cpu: impl Cpu) -> Option<SingleRecord> {
    let (size, offset) = single_header_on(bytes, cpu)?;
    let batch = &bytes[..size];
    let (key, value) = only_record(batch)?;
    has_valid_crc(batch, cpu).then_some(SingleRecord { size, offset, key, value })
}

/// Like [`single_header`], but compares the header with the vector instructions of `cpu`.
#[inline(always)]
pub(crate) fn single_header_on(bytes: &[u8], cpu: impl Cpu) -> Option<(usize, i64)> {
    let (expected, mask) = &SINGLE_HEADER;
    if cpu.is_like(bytes.first_chunk()?, expected, mask) { size_and_offset(bytes) } else { None }
}

/// The timestamp of the record in a batch that [`only_record`] accepted.
#[inline(always)]
pub(crate) fn single_timestamp(batch: &[u8]) -> Option<i64> {
    let head = batch.first_chunk::<HEADER_LEN>()?;
    // The record's timestamp delta is 0, so the header has the timestamp: in the base field, or in the max field with
    // LogAppendTime.
    let is_log_append_time = head[layout::FLAGS_AT] & layout::LOG_APPEND_TIME as u8 != 0;
    let at = if is_log_append_time { layout::MAX_TIMESTAMP.start } else { layout::BASE_TIMESTAMP.start };
    Some(i64::from_be_bytes(*head[at..].first_chunk()?))
}

/// Whether the stored CRC of a whole batch is correct.
#[inline(always)]
pub(crate) fn has_valid_crc(batch: &[u8], cpu: impl Cpu) -> bool {
    let Some((head, covered)) = batch.split_first_chunk::<CRC_START>() else { return false };
    cpu.crc32c(covered) == be_u32(head, layout::CRC.start)
}

/// The largest batch with a *short* record, whose length takes one byte.
const SHORT_BYTES_MAX: usize = HEADER_LEN + 1 + 63;
/// The smallest and the largest batch with a *long* record, whose length takes two bytes.
const LONG_BYTES_MIN: usize = HEADER_LEN + 2 + 64;
const LONG_BYTES_MAX: usize = HEADER_LEN + 2 + 8191;
/// The bytes of a short and of a long record before the key length.
const SHORT_PREFIX_LEN: usize = 4;
const LONG_PREFIX_LEN: usize = 5;
/// The length −1 of a null field, zigzag-encoded.
const NULL_ZIGZAG: usize = 1;

/// A position in a batch, and a length.
type FieldSpan = (usize, usize);

/// Locates the key and value of a whole batch whose header [`single_header`] accepted. After `None`, the slow path must
/// decide.
///
/// An accepted record has these fields:
///
/// ```text
/// length        attributes  timestamp delta  offset delta  key length    key  value length  value  header count
/// 1 or 2 bytes  0           0                0             1 or 2 bytes       1 or 2 bytes         0
/// ```
///
/// The lengths are not decoded from their zigzag form, which is 2n for n bytes, and odd for a negative number.
#[inline(always)]
pub(crate) fn only_record(batch: &[u8]) -> Option<(FieldSpan, Option<FieldSpan>)> {
    // The fields before the key take at most seven bytes.
    let head = batch.first_chunk::<{ HEADER_LEN + 7 }>()?;
    let size = batch.len();
    // `lead` is eight bytes: the header's last byte, and the record's first seven.
    let lead = u64::from_be_bytes(*head.last_chunk()?) as usize;

    // The record fills the batch, so its length follows from the batch's size. The record's prefix, which is its fields
    // before the key length, is therefore known in advance, and one comparison checks it.
    let (key_zigzag, key_at) = if (LONG_BYTES_MIN..=LONG_BYTES_MAX).contains(&size) {
        let length_zigzag = 2 * (size - HEADER_LEN - 2);
        if record_prefix(lead, LONG_PREFIX_LEN) != expected_long_prefix(length_zigzag) {
            return None;
        }
        short_varint(head, HEADER_LEN + LONG_PREFIX_LEN)?
    } else {
        if size > SHORT_BYTES_MAX
            || record_prefix(lead, SHORT_PREFIX_LEN) != expected_short_prefix(2 * (size - HEADER_LEN - 1))
        {
            return None;
        }
        short_varint(head, HEADER_LEN + SHORT_PREFIX_LEN)?
    };

    // The key and value are shorter than the record, so their lengths have at most two bytes too.
    let key_len = key_zigzag / 2;
    let (value_zigzag, value_at) = short_varint(batch, key_at + key_len)?;
    let value_len = value_zigzag / 2;
    // The key must not be null. After the value, exactly one byte must remain: a header count of 0.
    let is_key_null = key_zigzag & 1 != 0;
    if is_key_null || value_at + value_len + 1 != size || batch[size - 1] != 0 {
        return None;
    }

    let key = (key_at, key_len);
    if value_zigzag & 1 == 0 {
        Some((key, Some((value_at, value_len))))
    } else if value_zigzag == NULL_ZIGZAG {
        Some((key, None))
    } else {
        // Any other negative length is left to the slow path.
        None
    }
}

/// The record's first `count` bytes as a big-endian number. `lead` starts one byte before the record.
#[inline(always)]
fn record_prefix(lead: usize, count: usize) -> usize {
    lead << 8 >> (64 - 8 * count)
}

/// The first four bytes of a record whose zigzag-encoded `length` takes one byte.
///
/// ```text
/// length   attributes  timestamp delta  offset delta
/// 0lllllll 00000000    00000000         00000000
/// ```
#[inline(always)]
fn expected_short_prefix(length: usize) -> usize {
    length << 24
}

/// The first five bytes of a record whose zigzag-encoded `length` takes two bytes.
///
/// ```text
/// length: low 7 bits  high 7 bits  attributes  timestamp delta  offset delta
/// 1lllllll            0hhhhhhh     00000000    00000000         00000000
/// ```
#[inline(always)]
fn expected_long_prefix(length: usize) -> usize {
    let low = length & 0x7f | 0x80;
    let high = length >> 7;
    low << 32 | high << 24
}

/// The position of the first record's key in an uncompressed batch that was validated earlier. `None` if a varint
/// before the key is unusually wide.
#[inline(always)]
pub(crate) fn first_key_position(batch: &[u8]) -> Option<usize> {
    let lead = u64::from_be_bytes(*batch.get(HEADER_LEN..)?.first_chunk()?);
    // The top bit of a varint's byte says that another byte follows. So each of the two `extra` values is 0 or 1.
    let extra_length_bytes = lead >> 63;
    // If the record length has two bytes, drop the first. `lead` then starts with one byte each of: record length,
    // attributes, timestamp delta, offset delta and key length.
    let lead = lead << (8 * extra_length_bytes);
    let extra_key_length_bytes = lead >> 31 & 1;

    // Check that the top bit is clear in the bytes of the record length and both deltas. If the key length has a second
    // byte, check that byte too. Any set bit means that a varint is wider than this function assumes.
    let must_be_clear: u64 = 0x8000_8080 << 32 | extra_key_length_bytes << 23;
    let continued = lead & must_be_clear;
    (continued == 0).then_some(HEADER_LEN + 5 + (extra_length_bytes + extra_key_length_bytes) as usize)
}

/// Reads an unsigned varint of one or two bytes, and returns it with the position after it. For a wider varint, the
/// result is at least 2¹⁴.
#[inline(always)]
pub(crate) fn short_varint(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let &[first, second] = bytes.get(at..at + 2)? else { return None };
    let first = usize::from(first);
    let second = usize::from(second);
    let value = select_unpredictable(first < 0x80, first, (first & 0x7f) | second << 7);
    // `first >> 7` is 1 if there is a second byte, and otherwise 0.
    Some((value, at + 1 + (first >> 7)))
}

#[inline(always)]
fn be_u32<const N: usize>(bytes: &[u8; N], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{BatchBuilder, BatchFrame, Decompressor, Limits, NewRecord};
    use crate::format::types::Offset;
    use crate::sys::machine::cpu::{CpuKind, Work, loops};

    struct ParseSingle<'a>(&'a [u8]);

    impl Work for ParseSingle<'_> {
        type Output = Option<SingleRecord>;
        type Loop = loops::Test;

        #[inline(always)]
        fn run<C: Cpu>(self, cpu: C) -> Self::Output {
            single_record(self.0, cpu)
        }
    }

    /// The full parser's result for a batch with one record and no producer id.
    fn slow_path(bytes: &[u8]) -> Option<SingleRecord> {
        let (frame, _) = BatchFrame::parse(bytes).ok()?;
        let batch = frame.verify().ok()?;
        if frame.is_control() || frame.producer_id().0 >= 0 || frame.records_count() != 1 {
            return None;
        }
        let mut decompressor = Decompressor::new();
        let record = batch.records(&mut decompressor, &Limits::default()).ok()?.next()?.ok()?;
        let range = |part: &[u8]| (part.as_ptr() as usize - bytes.as_ptr() as usize, part.len());
        let key = range(record.key?);
        let value = record.value.map(range);
        Some(SingleRecord { size: frame.size(), offset: record.offset.0, key, value })
    }

    /// Whether the fast path accepts a batch. If so, it must agree with the slow path.
    fn check(bytes: &[u8]) -> bool {
        let kinds = CpuKind::all();
        let found = kinds[0].run(ParseSingle(bytes));
        assert!(kinds.iter().all(|cpu| cpu.run(ParseSingle(bytes)) == found));
        assert!(found.is_none() || found == slow_path(bytes), "{found:?}: {bytes:02x?}");
        if let Some(SingleRecord { size, offset, .. }) = found {
            assert_eq!(single_header(bytes), Some((size, offset)));
        }
        if let (Some(position), Some(record)) = (first_key_position(bytes), slow_path(bytes)) {
            assert_eq!(position, record.key.0, "{bytes:02x?}");
        }
        found.is_some()
    }

    /// Mutates every byte of every sample under a valid CRC, and truncates at every byte.
    #[test]
    fn a_batch_accepted_as_single_record_matches_the_full_parser() {
        let (step, every) = if cfg!(miri) { (101, 17) } else { (1, 1) };
        for (key, value) in [(0, None), (5, Some(0)), (59, Some(3)), (64, None), (70, Some(300))] {
            let key = vec![b'k'; key];
            let value = value.map(|len| vec![b'v'; len]);
            let record = NewRecord { timestamp: 5, key: Some(&key), value: value.as_deref(), headers: &[] };
            let mut builder = BatchBuilder::new(Offset(77));
            builder.push(&record).unwrap();
            let batch = builder.leader_epoch(3).build().unwrap();
            // In a log, more bytes follow.
            let sample = [&batch[..], &[0x5a; 100]].concat();
            assert!(check(&sample), "{sample:02x?}");
            for at in (0..batch.len()).step_by(every) {
                check(&batch[..at]);
                for byte in (0..=255).step_by(step) {
                    let mut changed = sample.clone();
                    changed[at] = byte;
                    if !(17..CRC_START).contains(&at) {
                        let crc = crc32c::crc32c(&changed[CRC_START..batch.len()]);
                        changed[17..CRC_START].copy_from_slice(&crc.to_be_bytes());
                    }
                    check(&changed);
                }
            }
        }
    }
}
