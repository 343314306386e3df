//! The reasons for rejecting an append, with the error codes that Kafka returns for them.

use crate::format::batch::{Compression, CompressionError, CrcMismatch, FrameError, RecordError};
use crate::format::error::kafka;
use crate::format::types::Offset;

/// The maximum number of records that [`AppendRejection::Records`] lists. It still counts all of them.
pub const RECORDS_LISTED_MAX: usize = 1 << 16;

/// The reason why an append was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendRejection {
    /// The batch header is invalid (CorruptRecordException).
    #[error("byte {position} of the append: {fault}")]
    Frame {
        /// Byte position of the batch in the append.
        position: usize,
        /// The problem.
        fault: FrameError,
    },
    /// The checksum of a batch does not match (CorruptRecordException).
    #[error("byte {position} of the append: {mismatch}")]
    Crc {
        /// Byte position of the batch in the append.
        position: usize,
        /// Both checksums.
        mismatch: CrcMismatch,
    },
    /// A batch exceeds `max.message.bytes`, before or after recompression (RecordTooLargeException).
    #[error("a batch of {size} bytes exceeds max.message.bytes ({most})")]
    BatchTooLarge {
        /// Size in bytes of the batch.
        size: usize,
        /// The setting.
        most: u32,
    },
    /// A batch exceeds the decompression limit, or the available memory.
    #[error("{0}")]
    DecompressedTooLarge(CompressionError),
    /// The append is larger than `segment.bytes` (RecordBatchTooLargeException).
    #[error("an append of {size} bytes exceeds segment.bytes ({most})")]
    AppendTooLarge {
        /// Size in bytes of the append.
        size: usize,
        /// The setting.
        most: u32,
    },
    /// The batch as a whole is invalid (InvalidRecordException).
    #[error("{0}")]
    Batch(#[from] InvalidBatch),
    /// Some records are invalid (RecordValidationException).
    #[error("{failed} records are refused, the first is record {}: {}", first(records).index, first(records).why)]
    Records {
        /// The first [`RECORDS_LISTED_MAX`] rejected records, in order.
        records: Vec<RejectedRecord>,
        /// The number of rejected records.
        failed: i32,
        /// Whether any record has an invalid timestamp.
        has_invalid_timestamp: bool,
    },
    /// This build does not include the codec.
    #[error("this build cannot handle {0} (its feature is switched off)")]
    UnsupportedCompression(Compression),
    /// Offsets of a follower's append do not rise from batch to batch (OffsetsOutOfOrderException).
    #[error("a batch with offsets {base_offset} to {last_offset} follows offset {previous}")]
    OffsetsOutOfOrder {
        /// Last offset of the batch before.
        previous: Offset,
        /// Base offset of the batch.
        base_offset: Offset,
        /// Last offset of the batch.
        last_offset: Offset,
    },
    /// A follower's append begins below the log end offset (UnexpectedAppendOffsetException).
    #[error("an append of offsets {first_offset} to {last_offset} to a log that ends at {log_end_offset}")]
    UnexpectedAppendOffset {
        /// First offset of the append.
        first_offset: Offset,
        /// Last offset of the append.
        last_offset: Offset,
        /// The log end offset.
        log_end_offset: Offset,
    },
}

/// The first rejected record, for the error message. The fallback only avoids a panic on an empty list.
fn first(records: &[RejectedRecord]) -> RejectedRecord {
    records.first().copied().unwrap_or(RejectedRecord { index: 0, why: RecordRejection::NullKey })
}

impl AppendRejection {
    /// The Kafka error name for the client, or `None` for a broker-internal error.
    pub fn error_name(&self) -> Option<&'static str> {
        self.error_code().map(kafka::error_name)
    }

    /// The code of [`error_name`](Self::error_name) on the wire.
    pub fn error_code(&self) -> Option<i16> {
        Some(match self {
            Self::Frame { .. } | Self::Crc { .. } => kafka::CORRUPT_MESSAGE,
            Self::BatchTooLarge { .. } | Self::DecompressedTooLarge(_) => kafka::MESSAGE_TOO_LARGE,
            Self::AppendTooLarge { .. } => kafka::RECORD_LIST_TOO_LARGE,
            Self::Records { has_invalid_timestamp: true, .. } => kafka::INVALID_TIMESTAMP,
            Self::UnsupportedCompression(_) => kafka::UNSUPPORTED_COMPRESSION_TYPE,
            Self::Batch(_) | Self::Records { .. } => kafka::INVALID_RECORD,
            Self::OffsetsOutOfOrder { .. } | Self::UnexpectedAppendOffset { .. } => return None,
        })
    }

    /// The offset at which a follower should restart its log after an
    /// [`UnexpectedAppendOffset`](Self::UnexpectedAppendOffset), if that would help. It helps if the follower's log is
    /// empty and starts inside the first fetched batches, because the leader's log start offset is inside a batch. The
    /// caller sets its log start and end offsets to the result, and retries.
    pub fn restart_offset(&self, log_start_offset: Offset) -> Option<Offset> {
        match *self {
            Self::UnexpectedAppendOffset { first_offset, last_offset, log_end_offset }
                if log_end_offset == log_start_offset
                    && first_offset < log_end_offset
                    && log_end_offset <= last_offset =>
            {
                Some(first_offset)
            }
            _ => None,
        }
    }
}

/// The reason why a batch as a whole is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidBatch {
    /// More than one batch in one append.
    #[error("an append to a leader holds exactly one batch, this one has more")]
    SeveralBatches,
    /// A message of format 0 or 1, which no producer of Kafka 4 sends.
    #[error("message format {0} is not supported; a leader accepts only format 2")]
    LegacyFormat(i8),
    /// A client's batch whose base offset is not 0.
    #[error("base offset {0} in a producer's batch, which must be 0")]
    BaseOffset(Offset),
    /// The header's range of offsets is empty.
    #[error("invalid last offset delta {0}")]
    LastOffsetDelta(i32),
    /// The header's number of records is not positive.
    #[error("invalid record count {0}")]
    RecordsCount(i32),
    /// The header's offset range does not match its record count.
    #[error("last offset delta {last_offset_delta} does not match the record count {records_count}")]
    RangeLength {
        /// Last offset − base offset.
        last_offset_delta: i32,
        /// Records that the header promises.
        records_count: i32,
    },
    /// A control batch from a client.
    #[error("a producer may not send control batches")]
    Control,
    /// A producer id without a sequence number.
    #[error("base sequence {0} in a batch with a producer id")]
    BaseSequence(i32),
    /// Another header field is out of range.
    #[error("header field {field} is {value}")]
    Field {
        /// Kafka's name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
    /// The attribute bits name no codec.
    #[error("compression codec id {0} is not defined")]
    UnknownCodec(u8),
    /// The records do not decompress, though the checksum is right.
    #[error(transparent)]
    Compression(CompressionError),
    /// A record is malformed, or there are more or fewer than the header promises.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The log has no offsets left for the records.
    #[error("the log has run out of offsets after {0}")]
    NoOffsetsLeft(Offset),
}

/// A record that is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedRecord {
    /// Number of the record in its batch, from 0.
    pub index: i32,
    /// The problem.
    pub why: RecordRejection,
}

/// The reason why a record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordRejection {
    /// No key, in a topic that is compacted (INVALID_RECORD).
    #[error("a compacted topic needs a key")]
    NullKey,
    /// The time is too far from now (INVALID_TIMESTAMP).
    #[error("timestamp {timestamp} is out of the range from {earliest} to {latest}")]
    Timestamp {
        /// The record's time in ms.
        timestamp: i64,
        /// Earliest time that is accepted.
        earliest: i64,
        /// Latest time that is accepted.
        latest: i64,
    },
    /// The producer marks its batch as one with append time (INVALID_TIMESTAMP).
    #[error("a producer may not set the timestamp type to LogAppendTime")]
    TimestampType,
    /// A timestamp below −1, which readers would reject (INVALID_TIMESTAMP). A Kafka leader accepts it.
    #[error("invalid timestamp {0}")]
    NegativeTimestamp(i64),
    /// The offset delta differs from the record's index in a batch that is not rebuilt (INVALID_RECORD). A Kafka
    /// leader checks this only in compressed batches, and rebuilds them.
    #[error("offset delta {0} does not match the record's index")]
    OffsetDelta(i64),
}

impl RecordRejection {
    /// Kafka's name of the error.
    pub fn error_name(&self) -> &'static str {
        kafka::error_name(if self.is_timestamp() { kafka::INVALID_TIMESTAMP } else { kafka::INVALID_RECORD })
    }

    /// Whether the record's timestamp is at fault. If any record's is, the whole append is answered with
    /// INVALID_TIMESTAMP.
    pub(super) fn is_timestamp(&self) -> bool {
        match self {
            Self::Timestamp { .. } | Self::TimestampType | Self::NegativeTimestamp(_) => true,
            Self::NullKey | Self::OffsetDelta(_) => false,
        }
    }
}
