//! Durability modes, and recovery after simulated crashes and killed processes.
//!
//! Read `support` first. `kills` runs random workloads; the other modules test fixed cases.

mod group_commit;
mod io_errors;
mod journal_recovery;
mod kills;
mod modes;
mod owed_markers;
mod power_loss;
mod retries;
mod support;
mod tickets;
