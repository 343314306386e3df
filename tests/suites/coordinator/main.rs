//! The transaction coordinator.
//!
//! Read `harness` first: it has the fixtures that most modules use.

#![deny(unsafe_code)]

mod decompression_limit;
mod elections;
mod expiration;
mod fencing;
mod harness;
mod list_and_describe;
mod loading;
mod marker_delivery;
mod marker_redrive;
mod marker_redrive_corpus;
mod marker_retries;
mod producer_ids;
mod repeated_elections;
mod requests;
mod shard;
mod simulation;
mod standby;
mod standby_random;
mod state_machine;
mod state_machine_cases;
mod state_machine_exhaustive;
mod timeouts;
mod waiting_requests;
mod waiting_requests_loom;
