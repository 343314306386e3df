//! Reads a partition's segments, checks every batch and fills its map. It serves any kind of log, and interprets no key
//! or value.
//!
//! A *chunk* is the range of a segment that one thread takes at a time. The thread reads it through a *window*, the
//! bytes of the segment that are in memory, and collects *candidates*: the records that may be the newest of their
//! keys. It then *applies* them to the partition's map. A long chunk takes several such *steps*. An *address* is a byte
//! position in the concatenated segments of the partition, so a newer record has a higher one.
//!
//! [`scan_partition`] is the entry. `chunks` splits the segments for any number of threads, `source` supplies their
//! bytes, and `scan` checks the batches. After the first problem, `slow_path` continues one batch at a time, and
//! `corruption` tolerates a torn tail, refuses the partition or skips the range.
//!
//! A kind of log implements two traits. Its [`Candidates`] read the records of one thread's chunk, on a fast path and a
//! slow path. Its [`MapBuilder`] applies them to the map that all threads share, in any order of the chunks.

mod budget;
mod buffer;
pub(crate) mod checkpoint;
mod chunks;
mod context;
mod corruption;
mod direct;
mod error;
mod intact_batches;
pub(crate) mod io_mode;
mod map_builder;
mod mappings;
pub(crate) mod open_log;
mod partition_context;
mod partition_scan;
mod progress;
mod scan;
mod slow_path;
mod source;
mod start;
pub(crate) mod stats;

pub(crate) use budget::{Charge, MapBudget};
pub(crate) use buffer::ReadBuffer;
pub(crate) use chunks::{CHUNK_BYTES, CHUNK_BYTES_MIN, threads_that_pay};
pub(crate) use context::LoadContext;
pub(crate) use direct::Direct;
pub(crate) use error::ScanError;
pub use io_mode::{IoChoice, IoUsed};
pub(crate) use map_builder::{MapBuilder, ScannedChunk};
pub(crate) use mappings::Mappings;
pub(crate) use partition_context::{LogRange, PartitionContext};
pub(crate) use partition_scan::{Finished, PartitionScan, scan_partition, scan_partition_in_parallel};
pub use progress::Cancel;
pub(crate) use progress::Totals;
pub(crate) use scan::{
    BatchFailure, BatchScanner, Candidates, FastRead, OffsetTracker, ScanConfig, ScanWindow, SegmentContext,
    WINDOW_LEAD, WINDOW_SLACK,
};
pub(crate) use source::Worker;
pub(crate) use start::ScanStart;
