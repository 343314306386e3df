//! Zero-copy views of magic 2 record batches (Kafka's DefaultRecordBatch).
//!
//! A `.log` file is a sequence of batches. Decoding has four stages, and a caller can stop after any of them:
//!
//! | Stage | Type | Guarantee |
//! |---|---|---|
//! | prefix | [`FramePrefix`] | the size and format are known |
//! | header | [`BatchFrame`] | the batch is complete and its header fields are in range |
//! | checksum | [`Batch`] | the CRC-32C matches |
//! | records | [`Records`] | each record is well-formed, with no trailing bytes |
//!
//! Batch layout, with big-endian integers:
//!
//! | byte | size | field | | byte | size | field |
//! |---|---|---|---|---|---|---|
//! | 0 | 8 | base offset | | 27 | 8 | base timestamp, or delete horizon |
//! | 8 | 4 | length: bytes after this field | | 35 | 8 | max timestamp |
//! | 12 | 4 | partition leader epoch | | 43 | 8 | producer id |
//! | 16 | 1 | magic = 2 | | 51 | 2 | producer epoch |
//! | 17 | 4 | CRC-32C of byte 21 to the end | | 53 | 4 | base sequence |
//! | 21 | 2 | attributes | | 57 | 4 | records count |
//! | 23 | 4 | last offset delta | | 61 | … | records, compressed as one block |
//!
//! Attributes: bits 0–2 codec, 3 LogAppendTime, 4 transactional, 5 control, 6 delete horizon. Higher bits are ignored
//! on read and preserved in copies.
//!
//! [`BatchBuilder`] encodes batches. This module uses no files, threads or clock.

// Reading order: `layout`, `frame` and `records` decode any batch, and `builder` encodes one. The fast paths for common
// shapes are `single` and `spans` for decoding, and `coordinator` and `marker` for encoding. `legacy` reads magic 0 and 1.

mod builder;
mod compression;
mod control;
pub(crate) mod coordinator;
pub(crate) mod cursor;
mod frame;
pub(crate) mod layout;
pub(crate) mod legacy;
pub(crate) mod marker;
pub(crate) mod mutable;
mod order;
mod records;
mod sequence;
mod single;
mod spans;
#[cfg(test)]
mod tests;
pub(crate) mod varint;

pub use builder::{BatchBuilder, BuildError, NewRecord};
pub(crate) use compression::Compressor;
pub use compression::{Compression, CompressionError, Decompressor, Limits};
pub use control::{ControlError, ControlRecord, ControlRecordType, EndTransactionMarker};
pub(crate) use frame::CRC_START;
pub use frame::{
    Batch, BatchFrame, CrcMismatch, FrameError, FramePrefix, HEADER_LEN, LOG_OVERHEAD, PREFIX_LEN,
};
pub use marker::TransactionMarker;
pub use mutable::TimestampType;
pub use order::OffsetError;
pub(crate) use order::{OffsetOrder, check_before_next_batch};
pub use records::{Header, Headers, Record, RecordError, RecordErrorKind, Records, RecordsError};
pub use sequence::{decrement_sequence, increment_sequence};
pub(crate) use single::{
    SINGLE_HEADER, SingleRecord, first_key_position, has_valid_crc, only_record, short_varint, single_header,
    single_header_on, single_record, single_timestamp,
};
pub(crate) use spans::{RecordSpan, all_spans, common_span, known_key, record_span};
pub(crate) use varint::{read_varint, read_varlong};
