//! Names and paths of earlier releases.

pub use super::config::SegmentConfig;
pub use super::recover::{Recovered, RecoveryError, RecoveryError as RecoveryFault};
pub use super::segment::{BatchPosition, Segment, SegmentRead, TimestampOffset};
pub use super::writer::{
    BatchFacts, Incoming, RollReason, SegmentAppendError, SegmentAppendError as AppendFault, SegmentWriter,
};
pub use super::{Truncation as Cut, TruncationReason as CutReason};
