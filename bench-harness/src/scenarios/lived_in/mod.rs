//! Restarts and failovers of stores that got their ids and offsets by use.
//!
//! Start with `scenario`, which has the order of the measurements. `history` fills a store, `life` is one process of that store, and
//! `restarts` measures such processes. `servers` and `kafka` then run `redrive-server` and a broker on copies of the store, with the
//! same `client` and the same clock, `launch`.

mod client;
pub(crate) mod history;
mod kafka;
mod launch;
mod life;
mod restarts;
mod scenario;
mod servers;

pub(super) use scenario::BENCHMARK;
