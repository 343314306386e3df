//! The public types around [`CommittedRecords`](super::CommittedRecords): a consumer's options, records and errors.

use std::ops::Deref;

use crate::format::batch::{
    BatchFrame, ControlError, CrcMismatch, FrameError, Limits, OffsetError, Record, RecordError, RecordsError,
};
use crate::format::types::Offset;

/// A consumer's isolation level (Kafka's IsolationLevel).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// All records below the high watermark, regardless of transaction outcome.
    #[default]
    ReadUncommitted,
    /// The records below the last stable offset, except those of aborted transactions.
    ReadCommitted,
}

impl Isolation {
    /// Kafka's name: `read_uncommitted` or `read_committed`.
    pub fn name(self) -> &'static str {
        match self {
            Self::ReadUncommitted => "read_uncommitted",
            Self::ReadCommitted => "read_committed",
        }
    }
}

/// Options for reading records. The defaults match a Kafka consumer.
#[derive(Clone, Debug)]
pub struct ConsumeOptions {
    /// Decompression limits.
    pub limits: Limits,
    /// Whether to check CRCs (`check.crcs`).
    pub check_crcs: bool,
    /// Whether to also return control records, which consumers never see. [`BatchFrame::is_control`] identifies them.
    pub control_records: bool,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self { limits: Limits::default(), check_crcs: true, control_records: false }
    }
}

/// A batch that cannot be consumed. All earlier records were returned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the batch at offset {offset} cannot be consumed: {what}")]
pub struct ConsumeError {
    /// The byte position of the batch in the fetched bytes.
    pub position: usize,
    /// The base offset of the batch, or the next expected offset if its header cannot be read.
    pub offset: Offset,
    /// The problem.
    pub what: ConsumeErrorKind,
}

/// The ways in which a batch cannot be consumed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeErrorKind {
    /// The bytes are not a format 2 batch.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// Its checksum does not match.
    #[error(transparent)]
    Crc(#[from] CrcMismatch),
    /// Its records cannot be decompressed.
    #[error(transparent)]
    Records(#[from] RecordsError),
    /// One of its records cannot be read.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// Its control record is malformed.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// Its offsets contradict those of its neighbours.
    #[error(transparent)]
    Offset(#[from] OffsetError),
}

/// A record that a consumer gets, and its batch.
#[derive(Clone, Copy, Debug)]
pub struct ConsumedRecord<'r> {
    /// The record.
    pub record: Record<'r>,
    /// The header of its batch: producer, epochs, attributes.
    pub batch: BatchFrame<'r>,
}

impl<'r> Deref for ConsumedRecord<'r> {
    type Target = Record<'r>;

    #[inline]
    fn deref(&self) -> &Record<'r> {
        &self.record
    }
}
