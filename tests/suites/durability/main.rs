//! Durability modes, and recovery after simulated crashes and killed processes. Also links the `store` suite.

mod kills;
mod modes;
mod simulation;
#[path = "../store/mod.rs"]
mod store;
