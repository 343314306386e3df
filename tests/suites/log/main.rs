//! Partition logs, and the log directories that hold them.

#![deny(unsafe_code)]

#[path = "../log_dir/mod.rs"]
mod log_dir;

mod append;
mod checked_headers;
mod concurrent_readers;
mod config;
mod descriptor_limit;
mod disk_space;
mod epoch_cache;
mod freeing;
mod high_watermark;
mod idle_producers;
mod index_ends;
mod index_repair;
mod interrupted_compaction;
mod io_errors;
mod kafka_recovery;
mod leader_epochs;
mod marker_batches;
mod marker_fencing;
mod offset_overflow;
mod owner;
mod producer_snapshots;
mod random;
mod read;
mod read_committed;
mod recovery;
mod recovery_checkpoint;
mod recovery_cost;
mod retention;
mod roll;
mod slow_clients;
mod support;
mod torn_tail;
mod truncation;
mod unread_producers;
mod used_and_fresh;
mod validate;
mod write_coalescing;
