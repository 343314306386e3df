//! Partition logs. This test binary also links the suites of the other storage layers.

#![deny(unsafe_code)]

#[path = "../io/mod.rs"]
mod io;
#[path = "../log_dir/mod.rs"]
mod log_dir;
#[path = "../producer_state/mod.rs"]
mod producer_state;
#[path = "../segment/mod.rs"]
mod segment;

mod concurrent_readers;
mod descriptor_limit;
mod disk_space;
mod index_repair;
mod io_errors;
mod kafka_recovery;
mod marker_batches;
mod marker_fencing;
mod random;
mod read;
mod read_committed;
mod recovery;
mod recovery_checkpoint;
mod retention;
mod support;
mod torn_tail;
mod truncation;
mod validate;
mod write_coalescing;
