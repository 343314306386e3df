//! In-place header updates by a leader (Kafka's MutableRecordBatch).

use super::frame::{BatchFrame, CRC_START, FrameError};
use super::layout;
use crate::format::types::Offset;

/// The defined attribute bits. Kafka clears the others when it rewrites the field.
const DEFINED: i16 = 0x7f;

/// The meaning of record timestamps (Kafka's TimestampType).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimestampType {
    /// When the producer made the record.
    #[default]
    CreateTime,
    /// When the leader appended the batch: the same for all its records.
    LogAppendTime,
}

/// A magic 2 batch that is modified in place, without allocation.
#[derive(Debug)]
pub struct MutableBatch<'a> {
    /// Exactly the batch.
    bytes: &'a mut [u8],
}

impl<'a> MutableBatch<'a> {
    /// Takes the batch at the front of `bytes`. Header fields may have any value, and the CRC may be wrong.
    ///
    /// # Errors
    /// [`FrameError`] for bytes that do not begin with a whole batch of magic 2.
    pub fn parse(bytes: &'a mut [u8]) -> Result<Self, FrameError> {
        let size = BatchFrame::unchecked_fields(bytes)?.size();
        Ok(Self { bytes: &mut bytes[..size] })
    }

    /// Sets the base offset. The CRC does not cover it.
    pub fn set_base_offset(&mut self, offset: Offset) -> &mut Self {
        self.bytes[layout::BASE_OFFSET].copy_from_slice(&offset.0.to_be_bytes());
        self
    }

    /// Sets the partition leader epoch. The CRC does not cover it.
    pub fn set_partition_leader_epoch(&mut self, epoch: i32) -> &mut Self {
        self.bytes[layout::LEADER_EPOCH].copy_from_slice(&epoch.to_be_bytes());
        self
    }

    /// Sets the timestamp type and max timestamp in ms, and returns whether either changed. A change clears undefined
    /// attribute bits and recomputes the CRC.
    pub fn set_max_timestamp(&mut self, timestamp_type: TimestampType, max_timestamp: i64) -> bool {
        let attributes =
            i16::from_be_bytes([self.bytes[layout::ATTRIBUTES.start], self.bytes[layout::FLAGS_AT]]);
        let wanted = match timestamp_type {
            TimestampType::CreateTime => attributes & !layout::LOG_APPEND_TIME,
            TimestampType::LogAppendTime => attributes | layout::LOG_APPEND_TIME,
        };
        let field = max_timestamp.to_be_bytes();
        if wanted == attributes && self.bytes[layout::MAX_TIMESTAMP] == field {
            return false;
        }

        self.bytes[layout::ATTRIBUTES].copy_from_slice(&(wanted & DEFINED).to_be_bytes());
        self.bytes[layout::MAX_TIMESTAMP].copy_from_slice(&field);
        let crc = crate::sys::machine::crc::crc32c(&self.bytes[CRC_START..]);
        self.bytes[layout::CRC].copy_from_slice(&crc.to_be_bytes());
        true
    }
}
