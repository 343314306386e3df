//! Restarts and failovers of stores that got their ids and offsets by use.

mod client;
pub(crate) mod history;
mod kafka;
mod launch;
mod life;
mod restarts;
mod scenario;
mod servers;

pub(super) use scenario::BENCHMARK;
