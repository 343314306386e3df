//! The storage layers: files, segments, batch validation, producer state, partition logs and log directories.

#![deny(unsafe_code)]

mod cases;
mod coalescing;
mod committed;
mod concurrent;
mod damage;
mod descriptors;
mod disk_space;
mod end_transactions;
mod faults;
mod file_cache;
mod hazards;
mod held;
mod hooked;
mod marker_cases;
mod markers;
mod producer;
mod random;
mod recovery;
mod repair;
mod resume;
mod retention;
mod roots;
mod segment;
mod stopped;
mod storage;
mod truncation;
mod validate;
mod vectors;
