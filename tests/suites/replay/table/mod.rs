//! The table of a keyed topic.

mod checkpoints;
mod limits;
mod model;
mod random;
mod refusals;
