//! Durability and recovery: simulated crashes and killed processes.

#[path = "../common/log_place.rs"]
mod log_place;

mod durability;
mod kills;
mod recover;
mod simulation;
mod store;
