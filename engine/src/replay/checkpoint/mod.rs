//! The parts that all checkpoint files share: their location, their prefix, their checked blocks, and their validation against the log.

mod anchor;
mod blocks;
mod checkpoints;
mod coverage;
mod format;
mod mismatch;

pub(crate) use anchor::Anchor;
pub(crate) use blocks::{BlockChecksums, BlockLayout, BlockSet, CheckedBlocks, block_bits};
pub use checkpoints::{CheckpointStatus, Checkpoints};
pub(crate) use coverage::{CoveredSegment, Pace, UNPACED};
pub(crate) use format::{Format, HeaderBytes, TRUNCATED, checked, count, read};
pub(crate) use mismatch::Mismatch;
