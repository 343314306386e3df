//! Log segments: file names, indexes, reading, appending and recovery.
//!
//! | name | content |
//! |---|---|
//! | `B.log` | batches, back to back |
//! | `B.index`, `B.timeindex`, `B.txnindex` | see `index` |
//! | `S.snapshot` | producer state below offset S |
//! | any of them + `.deleted` | waits for its removal |
//! | any but snapshots + `.cleaned` | output of a cleaner that did not finish |
//! | any but snapshots + `.swap` | finished output that is to replace what it covers |
//!
//! B and S are offsets of exactly 20 decimal digits. A segment's offsets are between B and B + 2^31 − 1.
//!
//! `SegmentReader` scans a file that another process may own. `Segment` is part of an open log, and
//! `SegmentWriter` appends to it.

mod aborted;
mod append_only;
mod batches;
mod buffer;
mod check;
mod config;
mod files;
#[doc(hidden)]
pub mod index;
mod listing;
mod name;
mod reader;
mod recover;
mod resume;
mod segment;
mod swap;
#[cfg(test)]
mod tests;
mod time;
mod torn_tail;
mod truncate;
mod writer;

#[doc(hidden)]
pub use crate::batch::cursor::{Frame, FrameAt};
#[doc(hidden)]
pub use config::SegmentConfig;
#[doc(inline)]
pub use index::IndexError;
pub(crate) use listing::Listing;
pub use name::SegmentFileKind;
#[doc(hidden)]
pub use name::{SegmentFileName, SegmentFileState};
#[doc(hidden)]
pub use reader::{Access, Next, SegmentReader};
#[doc(hidden)]
pub use recover::RecoveryError as RecoveryFault;
pub use recover::{Cut, CutReason};
#[doc(hidden)]
pub use recover::{Recovered, RecoveryError};
pub(crate) use resume::ResumePoint;
pub use segment::NeedsRecovery;
#[doc(hidden)]
pub use segment::{BatchPosition, Segment, SegmentRead, TimestampOffset};
pub(crate) use swap::resolve_swaps;
pub use time::TimestampedRecord;
pub(crate) use torn_tail::{Survivor, crc_of_range, find_survivor, nonzero_end, search_budget};
pub(crate) use truncate::RebuildFiles;
#[doc(hidden)]
pub use writer::SegmentAppendError as AppendFault;
#[doc(hidden)]
pub use writer::{BatchFacts, Incoming, RollReason, SegmentAppendError, SegmentWriter};
