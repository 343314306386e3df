//! Reads a partition's segments, checks every batch and fills its map. It serves any kind of log, and interprets no key
//! or value.
//!
//! [`scan_partition`] is the entry. `chunks` splits the segments for any number of threads, `source` supplies their bytes,
//! and `scan` checks the batches. From the first problem on, `slow_path` reads one batch at a time, and `corruption`
//! tolerates a torn tail, refuses the partition or skips the range.
//!
//! A kind of log implements two traits. Its [`Candidates`] read the records of one thread's chunk, on a fast path and a slow
//! path. Its [`MapBuilder`] applies them to the map that all threads share, in any order of the chunks.

mod budget;
mod buffer;
mod chunks;
mod context;
mod corruption;
mod direct;
mod error;
mod intact_batches;
pub(super) mod io_mode;
mod map_builder;
mod mappings;
mod partition_context;
mod partition_scan;
mod progress;
mod scan;
mod slow_path;
mod source;
mod start;

pub(super) use budget::{Budget, Charge};
pub(super) use buffer::ReadBuffer;
pub(super) use context::Context;
pub(super) use direct::Direct;
pub(super) use error::ScanError;
pub use io_mode::{IoChoice, IoUsed};
pub(super) use map_builder::{MapBuilder, Scanned};
pub(super) use mappings::Mappings;
pub(super) use partition_context::{LogRange, PartitionContext};
pub(super) use partition_scan::{Finished, PartitionScan, scan_partition, scan_partition_in_parallel};
pub use progress::Cancel;
pub(super) use progress::Totals;
pub(super) use scan::{
    BatchFailure, Candidates, FastRead, OffsetTracker, Scan, ScanConfig, SegmentContext, WINDOW_LEAD,
    WINDOW_SLACK, Window,
};
pub(super) use source::Worker;
pub(super) use start::Start;
