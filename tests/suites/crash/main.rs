//! Durability and recovery: simulated crashes and killed processes.

mod durability;
mod kills;
mod recover;
mod simulation;
mod store;
