//! The table of a keyed topic, which has the latest record of each key.
//!
//! Read [`model`] first: it has the reference model and the batch builders that all tests use.

mod checkpoints;
mod late_checks;
mod limits;
mod model;
mod random;
mod refusals;
