//! A table that is updated and read at fixed rates for a long time, against fjall and redb.

mod arrivals;
mod life;
mod model;
mod resources;
mod scenario;

pub(super) use model::Workload;
pub(super) use scenario::BENCHMARK;
