//! Names and paths of earlier releases.

pub use super::{ReplayedPartition as PartitionOutcome, SkippedRange as SkippedPlace};
