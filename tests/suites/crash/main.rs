//! Durability and recovery: simulated crashes, killed processes and failover.

#[path = "../common/log_place.rs"]
mod log_place;

mod durability;
mod failover;
mod kills;
mod recover;
mod simulation;
