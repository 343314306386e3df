//! Starts, runs and stops the parts of a store. It may use all of them, but not `api`.
//!
//! `engine` has the open and the close. `upkeep` runs the [background jobs](super::context::job), `maintenance` keeps the core's
//! work from overlapping a change of topics, and `metrics` reports on all parts.

pub(crate) mod engine;
pub(crate) mod maintenance;
pub(crate) mod metrics;
mod upkeep;
