//! Opening a log, and repairing what a crash left. `loader` has the steps.

pub(super) mod loader;
mod overlap;
pub(super) mod producer_state;
pub(super) mod recovery_checkpoint;
pub(super) mod split;
pub(super) mod temporary_files;
