//! Durability modes, and recovery after simulated crashes and killed processes. Also links the `store` suite.

mod group_commit;
mod io_errors;
mod journal_recovery;
mod kills;
mod modes;
mod power_loss;
mod retries;
mod simulation;
#[path = "../store/mod.rs"]
mod store;
mod support;
mod tickets;
mod torn_tail;
