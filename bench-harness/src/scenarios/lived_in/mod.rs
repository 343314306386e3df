//! Times restarts and failovers of stores that were filled by real transactions instead of by the generator.
//!
//! Start with `scenario`, which has the order of the measurements. `history` fills a store, `life` is one process of
//! that store, and `restarts` measures such processes. `servers` and `kafka` then run `redrive-server` and a broker on
//! copies of the store. Both use `client` for their requests, and `launch` to time a restart.

mod client;
pub(crate) mod history;
mod kafka;
mod launch;
mod life;
mod restarts;
mod scenario;
mod servers;

pub(super) use scenario::BENCHMARK;
