//! Reads a partition's segments, checks every batch and fills the index.
//!
//! `partition_scan` splits the segments into chunks for any number of threads, `source` supplies their bytes, and `scan`
//! and `fast_path` turn those into index entries. From the first problem on, `slow_path` reads one batch at a time, and
//! `corruption` tolerates a torn tail, refuses the partition or skips the range.

pub(super) mod budget;
pub(super) mod buffer;
pub(super) mod context;
mod corruption;
mod direct;
mod error;
mod fast_path;
mod intact_batches;
pub(super) mod io_mode;
pub(super) mod partition_scan;
pub(super) mod progress;
pub(super) mod scan;
mod slow_path;
pub(super) mod source;
pub(super) mod start;
pub(super) mod stats;
