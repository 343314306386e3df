//! The location of index checkpoints, and the comparison of a [checkpoint](crate::checkpoint) with its log.

mod anchor;
mod checkpoints;
mod coverage;

pub(crate) use anchor::Anchor;
pub use checkpoints::{CheckpointStatus, Checkpoints};
pub(crate) use coverage::CoveredSegment;
