//! Decodes untrusted Kafka messages with bounded memory.
//!
//! The kafka-protocol crate accepts an array length up to the number of bytes that are left, and reserves a whole struct
//! for each element. So one bad frame can make it allocate a hundred times the frame's size, and abort the process.
//!
//! The crate reads its input through a trait, so this module can change the numbers that the crate sees. It knows no
//! schema, and so cannot tell which numbers are array lengths. It therefore *clamps* every large varint or `i32`: it
//! lowers the number to just above the count of fields that can still follow. The effect depends on what the number
//! was:
//!
//! | number | effect |
//! |---|---|
//! | an array length | the decoder reserves a bounded array, runs out of input and fails |
//! | the length of a string or of records | none, because the read of those bytes restores the true length |
//! | an `i32` value, such as a timeout | the decoded message has a wrong value |
//!
//! If decoding succeeds although an `i32` was clamped, the message may have wrong values. But the success has proved
//! that all its array lengths are valid. So a second pass can safely decode it again without clamping `i32`s.
//!
//! The second pass still clamps varints. This changes no value, because in Kafka's schemas a varint is always a length
//! or a tag. It is also necessary: the crate reads a boolean through the same call as a varint, so a malformed boolean
//! can be taken for the start of a varint. Both passes must treat those bytes alike. Otherwise the second pass could
//! read a length that the first has not checked.

use std::ops::Range;

use bytes::{Buf, Bytes, TryGetError};
use kafka_protocol::protocol::Decodable;
use kafka_protocol::protocol::buf::{ByteBuf, NotEnoughBytesError};

use crate::error::WireError;

/// Numbers up to this are never clamped. That preserves tag numbers, and spares most messages the second pass.
const MIN_CLAMP: usize = 1 << 16;

/// Decodes a header or message, and advances `input` past it. Strings and records share `input`'s memory.
///
/// Each number, length and string counts towards `max_fields`, and takes up to about 200 bytes of memory.
///
/// # Errors
/// [`WireError::Malformed`] or [`WireError::TooManyFields`].
pub fn decode<M: Decodable>(input: &mut Bytes, version: i16, max_fields: usize) -> Result<M, WireError> {
    // The loop runs at most twice, because the second pass changes no `i32`.
    let mut clamp_i32 = true;
    loop {
        let mut reader =
            Reader { input: input.clone(), fields_left: max_fields, clamp_i32, ..Reader::default() };
        let message = M::decode(&mut reader, version).map_err(|error| match reader.fields_left {
            0 => WireError::TooManyFields(max_fields),
            _ => WireError::Malformed {
                position: input.len() - reader.input.len(),
                reason: error.to_string().trim_end().to_owned(),
            },
        })?;

        if !reader.changed_i32 {
            *input = reader.input;
            return Ok(message);
        }
        clamp_i32 = false;
    }
}

/// Input that clamps large numbers, and ends after a number of fields.
#[derive(Default)]
struct Reader {
    input: Bytes,
    /// The number of reads that are still allowed. At 0, the input appears to have ended.
    fields_left: usize,
    /// Whether this is the first pass.
    clamp_i32: bool,
    /// Whether an `i32` was clamped, so that a second pass is needed.
    changed_i32: bool,
    /// The amount by which the previous field was clamped. If it was the length of a string, `try_get_bytes` adds it
    /// back.
    excess: usize,
    /// The bits of the current varint that the decoder has not read yet, or 0 between varints.
    varint: usize,
}

impl Reader {
    fn clamp(&mut self, number: usize) -> usize {
        // Each element takes at least one field and one byte, which bounds the element count. A compact length is that
        // count plus one, so the bound plus two is impossible in either encoding.
        let impossible_length = self.fields_left.min(self.input.len()) + 2;
        self.excess = number.saturating_sub(impossible_length.max(MIN_CLAMP));
        number - self.excess
    }

    /// Reads an unsigned varint of at most five bytes.
    fn read_varint(&mut self) -> Result<usize, TryGetError> {
        let bytes = &self.input[..self.remaining().min(5)];
        let incomplete = TryGetError { requested: bytes.len() + 1, available: bytes.len() };
        let last = bytes.iter().position(|&byte| byte < 0x80).ok_or(incomplete)?;
        let number = bytes[..=last].iter().rfold(0, |number, byte| number << 7 | usize::from(byte & 0x7f));
        self.advance(last + 1);
        Ok(number)
    }
}

impl Buf for Reader {
    fn remaining(&self) -> usize {
        // A half-read varint means that the decoder took its first byte for a boolean. End the input, so that it fails.
        if self.fields_left == 0 || self.varint != 0 { 0 } else { self.input.len() }
    }

    fn chunk(&self) -> &[u8] {
        &self.input[..self.remaining()]
    }

    fn advance(&mut self, count: usize) {
        self.input.advance(count);
        self.fields_left = self.fields_left.saturating_sub(1);
        self.excess = 0;
    }

    /// Reads and clamps a whole varint, and then returns it byte by byte. The decoder calls this only for varints and
    /// booleans.
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        if self.varint == 0 {
            let number = self.read_varint()?;
            self.varint = self.clamp(number);
        }
        let low_bits = (self.varint & 0x7f) as u8;
        self.varint >>= 7;
        Ok(if self.varint == 0 { low_bits } else { low_bits | 0x80 })
    }

    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        let number = self.try_get_u32()?.cast_signed();
        if !self.clamp_i32 || number < 0 {
            return Ok(number);
        }
        let clamped = self.clamp(number as usize) as i32;
        self.changed_i32 |= clamped != number;
        Ok(clamped)
    }
}

impl ByteBuf for Reader {
    fn peek_bytes(&mut self, range: Range<usize>) -> Bytes {
        self.input.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        let bytes = self.input.slice(..size);
        self.advance(size);
        bytes
    }

    fn try_get_bytes(&mut self, size: usize) -> Result<Bytes, NotEnoughBytesError> {
        let size = size + self.excess;
        if size <= self.remaining() { Ok(self.get_bytes(size)) } else { Err(NotEnoughBytesError) }
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
    use kafka_protocol::messages::{
        DescribeTransactionsRequest, MetadataRequest, MetadataResponse, ProduceRequest,
    };
    use kafka_protocol::protocol::Encodable;

    use super::*;

    fn encoded(message: &impl Encodable, version: i16) -> Bytes {
        let mut bytes = Vec::new();
        message.encode(&mut bytes, version).unwrap();
        bytes.into()
    }

    #[test]
    fn large_values_and_records_are_unchanged() {
        for size in [0, 126, 127, 128, MIN_CLAMP - 1, MIN_CLAMP, MIN_CLAMP + 1, 3 << 20] {
            let records = Some(vec![0xff; size].into());
            let partition = PartitionProduceData::default().with_index(1 << 30).with_records(records);
            let topic = TopicProduceData::default().with_partition_data(vec![partition; 2]);
            let request = ProduceRequest::default().with_timeout_ms(i32::MAX).with_topic_data(vec![topic]);
            for version in 3..=13 {
                let mut input = encoded(&request, version);
                assert!(
                    decode(&mut input, version, 100).as_ref() == Ok(&request),
                    "{size} bytes, v{version}"
                );
                assert!(input.is_empty());
            }
        }
    }

    #[test]
    fn impossible_array_lengths_are_refused() {
        for (version, length) in [(1, &b"\x7f\xff\xff\xff"[..]), (9, b"\xff\xff\xff\xff\x0f")] {
            let result = decode::<MetadataRequest>(&mut Bytes::from(length), version, usize::MAX);
            assert!(matches!(result, Err(WireError::Malformed { .. })), "{result:?}");
        }
    }

    #[test]
    fn a_boolean_cannot_hide_an_array_length() {
        // No brokers, and one topic up to `is_internal`. The length of its partitions follows.
        let start = b"\0\0\0\0\x01\0\0\0\0\0\x02\0\0\x01";
        for rest in [&b"\x80\xff\xff\xff\xff\x0f"[..], b"\x80\xff\xff\xff\x7f"] {
            let mut input = [start, rest, &[0; 32]].concat().into();
            assert!(decode::<MetadataResponse>(&mut input, 9, usize::MAX).is_err());
        }
    }

    #[test]
    fn fields_are_limited() {
        let request =
            DescribeTransactionsRequest::default().with_transactional_ids(vec![Default::default(); 70_000]);
        let decoded =
            |max_fields| decode::<DescribeTransactionsRequest>(&mut encoded(&request, 0), 0, max_fields);
        assert_eq!(decoded(140_002).unwrap().transactional_ids.len(), 70_000);
        for max_fields in [0, 10, 69_000, 140_001] {
            assert_eq!(decoded(max_fields).err(), Some(WireError::TooManyFields(max_fields)));
        }
    }
}
