//! Log segments: file names, indexes, reading, appending and recovery. [The public module](crate::segment) defines the
//! terms. Of the other parts of `log`, a segment uses only `journal` and `producer_state`.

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
pub(crate) mod index;
mod index_ends;
mod listing;
pub(crate) mod name;
pub(crate) mod reader;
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

pub(crate) use crate::format::batch::cursor::{Frame, FrameAt};
pub(crate) use check::IndexCheck;
pub(crate) use end::SegmentEnd;
pub use index::IndexError;
pub(crate) use listing::Listing;
pub(crate) use name::OPENING_WITNESS;
pub use name::SegmentFileKind;
pub(crate) use name::{SegmentFileName, SegmentFileState};
pub(crate) use reader::corrupt;
pub(crate) use reader::{Access, Next, SegmentReader};
pub use recover::{Truncation, TruncationReason};
pub(crate) use resume::ResumePoint;
pub use segment::NeedsRecovery;
pub(crate) use swap::resolve_swaps;
pub use time::TimestampedRecord;
pub(crate) use torn_tail::{Survivor, crc_of_range, find_survivor, nonzero_end, search_budget};
pub(crate) use truncate::RebuildFiles;
pub(crate) use walk::SegmentWalk;
