//! The versions of a value's schema, and the ways in which a value can violate it.

use super::state::TransactionState;

/// Version of a value's schema.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ValueVersion {
    /// Fixed fields only; written at `transaction.version` 0.
    V0,
    /// Compact lengths and tagged fields: `transaction.version` 1 and 2.
    V1,
}

impl ValueVersion {
    /// The version with this number; `None` for any but 0 and 1.
    #[inline]
    pub const fn from_code(code: i16) -> Option<Self> {
        match code {
            0 => Some(Self::V0),
            1 => Some(Self::V1),
            _ => None,
        }
    }

    /// The number stored in a value's first two bytes.
    pub const fn code(self) -> i16 {
        self as i16
    }
}

/// A malformed value. Replay refuses a partition that contains one. Positions are in bytes from the start of
/// the value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The version is unknown, and the caller requires a known one.
    #[error("unknown value version {0}")]
    Version(i16),
    /// The value ends inside a field.
    #[error("value ends inside {field} at its byte {position}: {needed} bytes needed, {left} left")]
    Truncated {
        /// Name of the field.
        field: &'static str,
        /// Position of the field.
        position: usize,
        /// Minimum size of the field, in bytes.
        needed: u64,
        /// Bytes remaining.
        left: usize,
    },
    /// A varint is longer than five bytes.
    #[error("variable-length integer of {field} at byte {position} of the value is longer than 5 bytes")]
    Varint {
        /// Name of the field.
        field: &'static str,
        /// Position of the varint.
        position: usize,
    },
    /// An array length is below −1 (null) or exceeds the remaining bytes.
    #[error("{count} {field} at byte {position} of the value with {left} bytes left")]
    Count {
        /// Name of the array.
        field: &'static str,
        /// Position of the length.
        position: usize,
        /// The declared length.
        count: i64,
        /// Bytes remaining after the length.
        left: usize,
    },
    /// A topic name is null (−1), of negative length, or longer than 32,767 bytes.
    #[error("topic name of length {length} at byte {position} of the value")]
    TopicLength {
        /// Position of the length.
        position: usize,
        /// The length; −1 is null.
        length: i64,
    },
    /// A topic's list of partition ids is null.
    #[error("null list of partition ids at byte {position} of the value")]
    NullPartitionIds {
        /// Position of the list.
        position: usize,
    },
    /// The status code is not one of the eight states.
    #[error("transaction status {0} is not defined")]
    Status(i8),
    /// The partitions are null although the state is not Empty.
    #[error("null partitions with state {0}; null is valid only for Empty")]
    NullPartitions(TransactionState),
}
