//! Loads that continue from a checkpoint or from an earlier load.

pub(super) mod base_checkpoint;
pub(super) mod stack;
