//! Loads that continue from a checkpoint or from an earlier load.

pub(super) mod base_checkpoint;
mod changed_ids;
mod stack;

pub(super) use base_checkpoint::OpenCheckpoint;
pub(super) use stack::{Base, Stack, Unfinished};
