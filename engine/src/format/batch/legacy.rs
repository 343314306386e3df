//! Message formats 0 and 1 (LegacyRecord, AbstractLegacyRecordBatch), which brokers since 4.0 read and never write.
//!
//! | byte | size | magic 0 | magic 1 |
//! |---|---|---|---|
//! | 0 | 8 | log offset, of the last inner message if compressed | same |
//! | 8 | 4 | size of what follows | same |
//! | 12 | 4 | CRC-32 (as in zlib) of byte 16 to the end | same |
//! | 16 | 1 | 0 | 1 |
//! | 17 | 1 | attributes: bits 0–2 codec | and bit 3 append time |
//! | 18 | 8 | – | timestamp in ms, −1 = none |
//! | 18 / 26 | 4 + n | key: i32 length (−1 = null), bytes | same |
//! | … | 4 + n | value: i32 length (−1 = null), bytes | same |
//!
//! A compressed message is a *wrapper*: its value holds a stream of *inner* messages. Inner offsets are absolute in
//! magic 0 and relative to the last inner one in magic 1. These formats have no producers, so they cannot be part of a
//! transaction. The transaction log refuses them, a load of `__consumer_offsets` converts them to batches, and other
//! logs skip them by size and CRC.

use super::{
    BatchBuilder, BuildError, Compression, CompressionError, CrcMismatch, Decompressor, FrameError,
    FramePrefix, Limits, NewRecord, layout,
};
use crate::format::types::Offset;

const CRC_AT: usize = 12;
const ATTRIBUTES_AT: usize = 17;
/// Magic 0 has no timestamp, so its key starts here.
const TIMESTAMP_AT: usize = 18;
const MAGIC_1_KEY_AT: usize = 26;

/// An error from decoding a legacy message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LegacyError {
    /// The key or value extends past the end of the message, or bytes are left over.
    #[error("the {0} of a legacy message does not fit its size")]
    Field(&'static str),
    /// The codec is unknown, or not allowed in this format.
    #[error("codec id {id} in a message of magic {magic}")]
    Codec {
        /// Codec id from the attributes.
        id: u8,
        /// 0 or 1.
        magic: i8,
    },
    /// The wrapped messages do not decompress.
    #[error(transparent)]
    Compression(#[from] CompressionError),
    /// The decompressed data is not a sequence of complete messages.
    #[error("inner message: {0}")]
    Frame(#[from] FrameError),
    /// The inner messages are missing, compressed, or of a different magic than the wrapper.
    #[error("a wrapper of magic {0} with inner messages that are nested, absent or of another magic")]
    Nesting(i8),
    /// An inner message has a wrong CRC.
    #[error("the CRC of the inner message at offset {0} is wrong")]
    InnerCrc(Offset),
    /// The inner offsets do not increase, or the records do not fit one batch.
    #[error(transparent)]
    Conversion(BuildError),
}

impl LegacyError {
    /// Returns whether a missing codec or a [limit](Limits) is the cause, rather than corruption.
    pub fn is_unsupported(&self) -> bool {
        matches!(self, Self::Compression(fault) if fault.is_unsupported())
    }
}

/// One message of magic 0 or 1, borrowed: a record of its own, or a wrapper around compressed ones.
#[derive(Clone, Copy, Debug)]
pub struct LegacyMessage<'a> {
    bytes: &'a [u8],
}

type LegacyKeyAndValue<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

/// A record of a legacy message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LegacyRecord<'a> {
    /// Log offset.
    pub offset: Offset,
    /// Unix time in ms, or −1 for none.
    pub timestamp: i64,
    /// `None` is a null key.
    pub key: Option<&'a [u8]>,
    /// `None` is a null value.
    pub value: Option<&'a [u8]>,
    /// CRC-32 as stored in the record's own message.
    pub crc: u32,
    /// Whether that CRC matches.
    pub is_valid: bool,
}

impl<'a> LegacyMessage<'a> {
    /// Parses the first message and returns it with the remaining bytes.
    ///
    /// # Errors
    /// [`FrameError`] if it is truncated or is not magic 0 or 1.
    pub fn parse(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), FrameError> {
        let prefix = FramePrefix::parse(bytes, bytes.len() as u64)?;
        if prefix.magic > 1 {
            return Err(FrameError::Magic { magic: prefix.magic });
        }
        let (message, rest) = bytes.split_at(prefix.size as usize);
        Ok((Self { bytes: message }, rest))
    }

    /// The message as stored.
    pub(crate) fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    fn u32_at(&self, at: usize) -> u32 {
        self.bytes[at..at + 4].iter().fold(0, |value, &byte| value << 8 | u32::from(byte))
    }

    fn i64_at(&self, at: usize) -> i64 {
        self.bytes[at..at + 8].iter().fold(0, |value, &byte| value << 8 | i64::from(byte))
    }

    /// The offset of the record. For a wrapper, it is the offset of the last inner record.
    pub fn offset(&self) -> Offset {
        Offset(self.i64_at(0))
    }

    /// Bytes of the whole message.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The message format: 0 or 1.
    pub fn magic(&self) -> i8 {
        self.bytes[layout::MAGIC_AT] as i8
    }

    /// CRC-32 as stored.
    pub fn crc(&self) -> u32 {
        self.u32_at(CRC_AT)
    }

    /// Codec of the inner messages.
    ///
    /// # Errors
    /// Returns the codec id if it is undefined.
    pub fn compression(&self) -> Result<Compression, u8> {
        Compression::from_id(self.bytes[ATTRIBUTES_AT] & layout::CODEC as u8)
    }

    /// Timestamp in ms; −1 in magic 0.
    pub fn timestamp(&self) -> i64 {
        if self.magic() == 0 { -1 } else { self.i64_at(TIMESTAMP_AT) }
    }

    /// Whether the timestamp is the time of append (magic 1 only).
    pub fn is_log_append_time(&self) -> bool {
        self.magic() == 1 && self.bytes[ATTRIBUTES_AT] & layout::LOG_APPEND_TIME as u8 != 0
    }

    /// Checks the CRC-32.
    ///
    /// # Errors
    /// [`CrcMismatch`] with both values.
    pub fn verify(&self) -> Result<(), CrcMismatch> {
        let stored = self.crc();
        let computed = crc32fast::hash(&self.bytes[layout::MAGIC_AT..]);
        if stored == computed { Ok(()) } else { Err(CrcMismatch { stored, computed }) }
    }

    fn key_and_value(&self) -> Result<LegacyKeyAndValue<'a>, LegacyError> {
        let key_at = if self.magic() == 0 { TIMESTAMP_AT } else { MAGIC_1_KEY_AT };
        let mut rest = &self.bytes[key_at..];
        let key = read_nullable(&mut rest).ok_or(LegacyError::Field("key"))?;
        let value = read_nullable(&mut rest).ok_or(LegacyError::Field("value"))?;
        if rest.is_empty() { Ok((key, value)) } else { Err(LegacyError::Field("end")) }
    }

    /// The record of an uncompressed message. `append_time` is its wrapper's timestamp, if that replaces its own.
    fn record(&self, offset: Offset, append_time: Option<i64>) -> Result<LegacyRecord<'a>, LegacyError> {
        let (key, value) = self.key_and_value()?;
        Ok(LegacyRecord {
            offset,
            timestamp: append_time.unwrap_or_else(|| self.timestamp()),
            key,
            value,
            crc: self.crc(),
            is_valid: self.verify().is_ok(),
        })
    }

    /// Returns the message's own record, or a wrapper's inner records in log order. It allocates the decompressed bytes
    /// and a view per record.
    ///
    /// # Errors
    /// [`LegacyError`].
    pub fn records<'b>(
        &self,
        decompressor: &'b mut Decompressor,
        limits: &Limits,
    ) -> Result<Vec<LegacyRecord<'b>>, LegacyError>
    where
        'a: 'b,
    {
        let magic = self.magic();
        let compression = self.compression().map_err(|id| LegacyError::Codec { id, magic })?;
        match compression {
            Compression::None => return Ok(vec![self.record(self.offset(), None)?]),
            // zstd came after these formats.
            Compression::Zstd => return Err(LegacyError::Codec { id: compression.id(), magic }),
            _ => {}
        }

        let (_key, value) = self.key_and_value()?;
        let wrapped = value.unwrap_or_default();
        // Writers of magic 0 computed the header checksum of LZ4 frames over the wrong bytes.
        let mut rest = if magic == 0 && compression == Compression::Lz4 {
            decompressor.decompress_lz4_of_magic_0(wrapped, limits)?
        } else {
            decompressor.decompress(compression, wrapped, limits)?
        };

        let mut inner = Vec::new();
        while !rest.is_empty() {
            let (message, after) = LegacyMessage::parse(rest)?;
            if message.magic() != magic || message.compression() != Ok(Compression::None) {
                return Err(LegacyError::Nesting(magic));
            }
            inner.push(message);
            rest = after;
        }

        // In magic 1, the inner offsets are relative, and the wrapper has the absolute offset of the last inner
        // message. For example, inner offsets 0, 1 and 2 in a wrapper at offset 102 stand for 100, 101 and 102.
        let last_inner_offset = inner.last().ok_or(LegacyError::Nesting(magic))?.offset().0;
        let wrapper_offset = self.offset().0;
        // A wrapper whose offset is 0 has not been given an absolute offset, so its inner offsets stay as they are.
        let shift = if magic == 0 || wrapper_offset == 0 {
            0
        } else {
            wrapper_offset.wrapping_sub(last_inner_offset)
        };
        let append_time = self.is_log_append_time().then(|| self.timestamp());
        inner
            .iter()
            .map(|message| message.record(Offset(message.offset().0.wrapping_add(shift)), append_time))
            .collect()
    }

    /// Encodes the records as an uncompressed magic 2 batch without a producer. The caller checks the outer CRC.
    ///
    /// A follower's log can start inside a compressed message. If the offset `start` is inside this message, the
    /// records below it are left out.
    pub(crate) fn to_batch(self, start: Offset, limits: &Limits) -> Result<Vec<u8>, LegacyError> {
        let mut decompressor = Decompressor::new();
        let mut records = self.records(&mut decompressor, limits)?;
        if start <= self.offset() {
            let below_start = records.iter().take_while(|record| record.offset < start).count();
            records.drain(..below_start);
        }
        let mut builder = BatchBuilder::new(records.first().map_or(self.offset(), |first| first.offset));
        for LegacyRecord { offset, timestamp, key, value, is_valid, .. } in records {
            if !is_valid {
                return Err(LegacyError::InnerCrc(offset));
            }
            let record = NewRecord { timestamp, key, value, headers: &[] };
            builder.push_at(offset, &record).map_err(LegacyError::Conversion)?;
        }
        builder.build().map_err(LegacyError::Conversion)
    }
}

/// Takes a length-prefixed field off the front of `rest`. Returns `None` if it is malformed, and `Some(None)` if it is
/// null.
fn read_nullable<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let (length, body) = rest.split_first_chunk()?;
    match i32::from_be_bytes(*length) {
        -1 => {
            *rest = body;
            Some(None)
        }
        length => {
            let (field, after) = body.split_at_checked(usize::try_from(length).ok()?)?;
            *rest = after;
            Some(Some(field))
        }
    }
}
