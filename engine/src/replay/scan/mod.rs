//! Reads a partition's segments, checks every batch and fills the index.
//!
//! `partition_scan` splits the segments into chunks for any number of threads, `source` supplies their bytes, and `scan`
//! and `fast_path` turn those into index entries. From the first problem on, `slow_path` reads one batch at a time, and
//! `corruption` tolerates a torn tail, refuses the partition or skips the range.

mod budget;
mod buffer;
mod context;
mod corruption;
mod direct;
mod error;
mod fast_path;
mod intact_batches;
pub(super) mod io_mode;
mod partition_scan;
mod progress;
mod scan;
mod slow_path;
mod source;
mod start;
mod stats;

pub(super) use budget::Budget;
pub(super) use buffer::ReadBuffer;
pub(super) use context::Context;
pub use io_mode::{IoChoice, IoUsed};
pub(super) use partition_scan::{Finished, PartitionScan};
pub use progress::Cancel;
pub(super) use progress::Totals;
pub(super) use scan::ScanConfig;
pub(super) use source::Worker;
pub(super) use start::Start;
pub use stats::{
    PartitionStats, Phases, Skipped, SkippedRange, StateCounts, Tail, UnknownKind, UnknownRecord,
};
