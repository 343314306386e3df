//! Commits: from the buffered records of a transaction to its markers. `commit` explains the order of the steps.

mod append;
pub(super) mod batch;
pub(super) mod buffer;
mod commit;
pub(super) mod gate;
pub(super) mod queue;

pub(super) use commit::{Buffered, Outcome, commit};
