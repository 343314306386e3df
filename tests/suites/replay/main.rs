//! Replay of the transaction log, of the offsets log ([`offsets`]) and of keyed topics ([`table`]).
//!
//! Most tests build a log directory with `redrive_tests::harness::replay::Root`, and compare its load with that of the
//! reference model in `redrive_tests::naive`. [`records`] has the simplest cases.

#![deny(unsafe_code)]

// Helpers.
mod support;

// Tests.
mod corpus;
mod corruption;
mod cpu_paths;
mod directory_layout;
mod index_checkpoints;
mod inputs;
mod io_modes;
mod limits;
mod many_threads;
mod offsets;
mod parallel;
mod random;
mod records;
mod table;
mod torn_tail;
mod walk;
mod whole;
