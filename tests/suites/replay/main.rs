//! Loads of the transaction log.

#![deny(unsafe_code)]

mod cases;
mod checkpoints;
mod chunks;
mod corpus;
mod cpu_paths;
mod damage;
mod inputs;
mod io;
mod log_dir_vectors;
mod map_generations;
mod random;
mod tail;
