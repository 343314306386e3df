//! A table that is updated and read at fixed rates for a long time, against fjall and redb.
//!
//! `scenario` has the cases and their figures, and `life` runs one case in its own processes. `model` knows the right
//! value of each key, and `resources` samples disk space and memory.

mod life;
mod model;
mod resources;
mod scenario;

pub(super) use model::Workload;
pub(super) use scenario::BENCHMARK;
