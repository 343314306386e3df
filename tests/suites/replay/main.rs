//! Replay of the transaction log and of the offsets log.

#![deny(unsafe_code)]

mod corpus;
mod corruption;
mod cpu_paths;
mod directory_layout;
mod index_checkpoints;
mod inputs;
mod io_modes;
mod many_threads;
mod offsets;
mod parallel;
mod random;
mod records;
mod table;
mod torn_tail;
mod walk;
