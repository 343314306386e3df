//! What every resumed scan needs to know about its [checkpoint](crate::runtime::checkpoint).
//!
//! `checkpoints` says where index checkpoints are kept. `coverage` checks that a segment still has the bytes that a
//! checkpoint was built from. `anchor` applies that check to checkpoints that survive compaction.

pub(crate) mod anchor;
mod checkpoints;
mod coverage;

pub(crate) use anchor::Anchor;
pub use checkpoints::{CheckpointStatus, Checkpoints};
pub(crate) use coverage::CoveredSegment;
