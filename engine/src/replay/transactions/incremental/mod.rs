//! Loads that continue from a checkpoint or from an earlier load.

pub(in crate::replay) mod base_checkpoint;
mod changed_ids;
mod stack;

pub(in crate::replay) use base_checkpoint::OpenCheckpoint;
pub(in crate::replay) use stack::{Base, Stack, Unfinished};
