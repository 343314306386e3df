//! Corruption in a log: its location, its cause and what a broker would do with it.

use std::fmt;
use std::path::PathBuf;

use crate::format::batch::legacy::LegacyError;
use crate::format::batch::{
    CompressionError, CrcMismatch, FrameError, OffsetError, RecordError, RecordsError,
};
use crate::format::offsets_log::FormatError;
use crate::format::transaction_log::{KeyError, ValueError, decode_utf8};
use crate::format::types::Offset;

/// The location and cause of corruption in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Corruption {
    /// The segment file.
    pub path: PathBuf,
    /// Base offset of the batch. If the header cannot be trusted, the expected offset; if the whole file is
    /// affected, the segment's base offset.
    pub offset: Offset,
    /// Byte position of the batch in the file.
    pub position: u64,
    /// The cause.
    pub reason: Reason,
    /// The raw transactional id of the corrupt record. For a CRC mismatch, that of the batch's first record,
    /// if readable.
    pub transactional_id: Option<Vec<u8>>,
    /// How a Kafka broker would handle this corruption.
    pub broker: BrokerView,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, offset, position, reason, .. } = self;
        write!(f, "{} at offset {offset}, byte {position}: {reason}", path.display())?;
        if let Some(id) = &self.transactional_id {
            write!(f, " (transactional id {:?})", decode_utf8(id))?;
        }
        write!(f, "; {}", self.broker)
    }
}

impl std::error::Error for Corruption {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.reason)
    }
}

/// The cause of a [`Corruption`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// The batch header is invalid or incomplete.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The batch's checksum is wrong.
    #[error(transparent)]
    Crc(#[from] CrcMismatch),
    /// The records do not decompress.
    #[error(transparent)]
    Compression(#[from] CompressionError),
    /// The records cannot be read for another reason.
    #[error("{0}")]
    Records(String),
    /// The batch conflicts with its producer's earlier batches; no leader would have written it.
    #[error("{0}")]
    Producer(String),
    /// A record is malformed.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A record of a keyed log has no key.
    #[error("record at offset {0} has no key")]
    NullKey(Offset),
    /// The key of a transaction-log record is undecodable.
    #[error("key of the record at offset {offset}: {fault}")]
    Key {
        /// Offset of the record.
        offset: Offset,
        /// The cause.
        fault: KeyError,
    },
    /// The value of a transaction-log record is undecodable.
    #[error("value of the record at offset {offset}: {fault}")]
    Value {
        /// Offset of the record.
        offset: Offset,
        /// The cause.
        fault: ValueError,
    },
    /// A record of `__consumer_offsets` is undecodable.
    #[error("{part} of the record at offset {offset}: {fault}")]
    GroupRecord {
        /// Offset of the record.
        offset: Offset,
        /// `key` or `value`.
        part: &'static str,
        /// The cause.
        fault: FormatError,
    },
    /// Offsets do not increase across records, batches or segments.
    #[error("offset out of order: found {found}, expected at least {expected}")]
    OffsetGoesBack {
        /// The minimum valid offset.
        expected: Offset,
        /// The offset found.
        found: Offset,
    },
    /// An offset is outside its batch, or too far above its segment's base offset.
    #[error("offset {found} is above {last}, the maximum for its batch or segment")]
    OffsetTooLarge {
        /// The offset.
        found: Offset,
        /// The maximum valid offset.
        last: Offset,
    },
    /// The file became shorter while it was read.
    #[error("the file shrank from {expected} to {found} bytes while it was read")]
    Shrunk {
        /// Its length when it was listed.
        expected: u64,
        /// Its length now.
        found: u64,
    },
    /// A segment larger than Kafka can open.
    #[error("the segment has {0} bytes, above the limit of 2147483647")]
    SegmentTooLarge(u64),
    /// Message formats 0 and 1 have no producer fields and cannot hold transaction state.
    #[error("legacy message format (magic {0}), which a transaction log cannot contain")]
    LegacyFormat(i8),
    /// The log ends before its checkpointed log start offset.
    #[error("the log ends at {end}, below its log start offset {start} in the checkpoint")]
    EndsBelowStart {
        /// Log end offset.
        end: Offset,
        /// Log start offset of the checkpoint file.
        start: Offset,
    },
}

impl From<OffsetError> for Reason {
    fn from(fault: OffsetError) -> Self {
        match fault {
            OffsetError::GoesBack { expected, found } => Self::OffsetGoesBack { expected, found },
            OffsetError::TooLarge { found, last } => Self::OffsetTooLarge { found, last },
        }
    }
}

impl Reason {
    /// Classifies unreadable records. Returns `Err` with a message if they are unsupported rather than
    /// corrupt.
    pub(crate) fn from_records(fault: RecordsError) -> Result<Self, String> {
        if fault.is_unsupported() { Err(fault.to_string()) } else { Ok(Self::records(fault)) }
    }

    pub(crate) fn records(fault: RecordsError) -> Self {
        match fault {
            RecordsError::Compression(fault) => Self::Compression(fault),
            other => Self::Records(other.to_string()),
        }
    }

    pub(crate) fn legacy(fault: LegacyError) -> Self {
        match fault {
            LegacyError::Compression(fault) if fault.is_unsupported() => Self::Compression(fault),
            other => Self::Records(other.to_string()),
        }
    }
}

/// How a Kafka broker would handle a [`Corruption`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BrokerView {
    /// Recovery after an unclean shutdown would truncate the log here.
    Cuts {
        /// Bytes truncated from this segment.
        bytes: u64,
        /// Number of later segments deleted.
        later_segments: usize,
        /// Total size of those segments, in bytes.
        later_bytes: u64,
    },
    /// The broker would skip recovery: the shutdown was clean, or the segment is below the recovery point.
    Serves,
    /// The broker would delete every segment and restart the log at its log start offset.
    DropsLog,
    /// Recovery would split the segment here, because an offset is too far above the base offset.
    Splits,
    /// The broker would fail to load the partition at startup.
    RefusesToLoad,
    /// Recovery would not detect the corruption: it checks only sizes, CRCs and offset ranges.
    Overlooks,
    /// The outcome depends on later changes to the file.
    Unknown,
}

impl fmt::Display for BrokerView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cuts { bytes, later_segments: 0, .. } => {
                write!(f, "a broker's recovery would truncate the last {bytes} bytes of this segment")
            }
            Self::Cuts { bytes, later_segments, later_bytes } => write!(
                f,
                "a broker's recovery would truncate the last {bytes} bytes of this segment and delete {later_segments} \
                 later segments with {later_bytes} bytes"
            ),
            Self::DropsLog => {
                f.write_str("a broker would delete every segment and restart the log at the log start offset")
            }
            Self::Serves => f.write_str("a broker would skip recovery here and serve the log as is"),
            Self::Splits => f.write_str("a broker's recovery would split the segment here"),
            Self::RefusesToLoad => f.write_str("a broker would fail to load this partition at startup"),
            Self::Overlooks => f.write_str(
                "a broker's recovery checks only sizes, CRCs and offset ranges and would not detect this",
            ),
            Self::Unknown => f.write_str("a broker's behaviour depends on later changes to the file"),
        }
    }
}
