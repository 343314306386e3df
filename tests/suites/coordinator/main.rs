//! The transaction coordinator.

#![deny(unsafe_code)]

mod broker;
mod cases;
mod corpus;
mod explored;
mod faults;
mod hazards;
mod held;
mod limits;
mod lists;
mod manager;
mod markers;
mod producer_ids;
mod removal;
mod replica;
mod requests;
mod shard;
mod standby;
mod standby_random;
mod steps;
mod transitions;
mod waiting;
mod walk;
mod world;
