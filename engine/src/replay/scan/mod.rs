//! Reads a partition's segments, checks every batch and fills its map.
//!
//! `partition_scan` splits the segments into chunks for any number of threads, `source` supplies their bytes, and `scan`
//! checks the batches. From the first problem on, `slow_path` reads one batch at a time, and `corruption` tolerates a
//! torn tail, refuses the partition or skips the range.
//!
//! `kind` is the interface to the records. For `__transaction_state`, `id_candidates` and `fast_path` read them, and
//! `index_builder` applies them.

mod budget;
mod buffer;
mod context;
mod corruption;
mod direct;
mod error;
mod intact_batches;
pub(super) mod io_mode;
mod map_builder;
mod partition_scan;
mod progress;
mod scan;
mod slow_path;
mod source;
mod start;

pub(super) use super::transactions::Group;
pub(super) use budget::Budget;
pub(super) use buffer::ReadBuffer;
pub(super) use context::Context;
pub(super) use error::ScanError;
pub use io_mode::{IoChoice, IoUsed};
pub(super) use map_builder::{Candidates, MapBuilder, Scanned};
pub(super) use partition_scan::{Finished, PartitionContext, PartitionScan};
pub use progress::Cancel;
pub(super) use progress::Totals;
pub(super) use scan::{BatchFailure, OffsetTracker, Scan, ScanConfig, SegmentContext, Window};
pub(super) use source::{Mappings, Worker};
pub(super) use start::Start;
