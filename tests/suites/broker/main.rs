//! Redrive and a real broker read and write each other's logs. See `tests/broker/README.md`.
//!
//! Four modules support the tests in the others:
//!
//! - [`harness`] starts brokers, and runs the Java clients that drive them.
//! - [`shared`] has the broker runs that several tests start from.
//! - [`logs`] compares data partitions, and [`transactions`] the state of the coordinator.
//!
//! Throughout, `ours` is redrive's result and `theirs` is the broker's. A comparison returns a list of differences, which a
//! test compares with the empty list `[""; 0]` so that a failure prints them.

#![deny(unsafe_code)]

mod cleaner;
mod codecs;
mod coordinator;
mod harness;
mod in_place;
mod inspect;
mod journal;
mod loads;
mod logs;
mod markers;
mod moves;
mod positions;
mod shared;
mod store;
mod transactions;
