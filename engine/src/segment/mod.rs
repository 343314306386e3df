//! Log segments: file names, indexes, reading, appending and recovery.
//!
//! | name | content |
//! |---|---|
//! | `B.log` | batches, back to back |
//! | `B.index`, `B.timeindex`, `B.txnindex` | the offset index, the time index, and the aborted transactions |
//! | `S.snapshot` | producer state below offset S; see [`ProducerSnapshot`](crate::producer_state::ProducerSnapshot) |
//! | any of them + `.deleted` | waits for its removal |
//! | any but snapshots + `.cleaned` | output of a cleaner that did not finish |
//! | any but snapshots + `.swap` | finished output that is to replace what it covers |
//!
//! B and S are offsets of exactly 20 decimal digits. A segment's offsets are between B and B + 2^31 − 1.
//!
//! A segment is *sealed* once it takes no more appends, as are all segments before the active one. A truncation or
//! recovery replaces a segment with a new one that uses the same files. The old segment is then *detached*: it can
//! still be read, but no longer changes the files.
//!
//! A *torn tail* is an append at the end of the log that a crash left unfinished. A *survivor* is an intact batch after
//! a corrupt range. It shows that the log continued, so only a range without one can be tolerated as a torn tail.
//!
//! To read or write segments, use a [`Log`](crate::log::Log).

// Reading order: `segment` is the state that readers share, and `writer` appends to it. `walk`, `search`, `batches` and
// `time` read it, and `checked_headers` and `append_ends` spare a fetch most of that work. `index`, `index_ends` and
// `files` keep its indexes. `check`, `recover`, `resume` and `truncate` repair or shorten it. `reader`, `listing`,
// `end` and `torn_tail` work on files that another process may own.

mod abort_summaries;
mod aborted;
mod append_ends;
mod append_only;
mod batches;
mod buffer;
mod check;
mod checked_headers;
pub(crate) mod config;
mod end;
pub(crate) mod failed_syncs;
mod files;
#[doc(hidden)]
pub mod index;
mod index_ends;
mod listing;
mod name;
mod reader;
pub(crate) mod recover;
mod resume;
mod search;
pub(crate) mod segment;
mod swap;
#[cfg(test)]
mod tests;
mod time;
pub(crate) mod torn_tail;
mod truncate;
mod walk;
pub(crate) mod writer;

#[doc(hidden)]
pub use crate::batch::cursor::{Frame, FrameAt};
pub(crate) use check::IndexCheck;
pub(crate) use end::SegmentEnd;
#[doc(inline)]
pub use index::IndexError;
pub(crate) use listing::Listing;
pub(crate) use name::OPENING_WITNESS;
pub use name::SegmentFileKind;
#[doc(hidden)]
pub use name::{SegmentFileName, SegmentFileState};
pub(crate) use reader::corrupt;
#[doc(hidden)]
pub use reader::{Access, Next, SegmentReader};
pub use recover::{Truncation, TruncationReason};
pub(crate) use resume::ResumePoint;
pub use segment::NeedsRecovery;
pub(crate) use swap::resolve_swaps;
pub use time::TimestampedRecord;
pub(crate) use torn_tail::{Survivor, crc_of_range, find_survivor, nonzero_end, search_budget};
pub(crate) use truncate::RebuildFiles;
pub(crate) use walk::SegmentWalk;
