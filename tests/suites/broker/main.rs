//! Redrive and a real broker read and write each other's logs. See `tests/broker/README.md`.

#![deny(unsafe_code)]

mod cleaner;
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
