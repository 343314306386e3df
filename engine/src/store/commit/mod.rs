//! Commits: from the buffered records of a transaction to its markers. `commit` explains the order of the steps, and `check`
//! how a transaction that has read is kept serializable.

pub(super) mod admission;
mod append;
pub(super) mod batch;
pub(super) mod buffer;
pub(super) mod check;
mod commit;
pub(super) mod gate;
pub(super) mod own_writes;
pub(super) mod queue;
pub(super) mod reads;

pub(super) use commit::{Buffered, Outcome, commit};
