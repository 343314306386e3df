//! The table of a keyed topic.

mod checkpoints;
mod late_checks;
mod limits;
mod model;
mod random;
mod refusals;
