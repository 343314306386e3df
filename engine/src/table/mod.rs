//! The table of one partition of any keyed topic: the latest record of each key.
//!
//! A [`TableSnapshot`] is a stack of immutable *layers*, each an index from the keys in one range of the log to the
//! `location` of their latest records. A load makes one layer. Catching up scans the tail into another, and `merge` keeps
//! their number logarithmic. So a snapshot costs nothing, and the bottom layer can be a mapped `checkpoint`.
//!
//! The shared [scan](crate::scan) reads a range of the log. `fast_path` and `candidates` turn its batches into candidates,
//! `builder` drops those of aborted transactions, and `filler` and `apply` put the others into the shared hash table, from
//! any number of threads. If the log is not in the page cache, updates are `deferred` and sorted. `segments` and `batches` read
//! the records back, and `checks` verifies those that a checkpoint let the `load` skip.
//!
//! A store's tables use `following`, which leaves merges and loads to the caller, and completes `interleaved` transactions.
//! Their lookups find a few `recent` records without a new layer.

mod apply;
mod batches;
mod builder;
mod candidates;
mod checkpoint;
mod checks;
mod counts;
mod deferred;
mod estimate;
mod fast_path;
mod filler;
mod following;
mod interleaved;
mod layer;
mod load;
mod location;
mod log_blocks;
mod merge;
mod part;
mod placement;
mod recent;
mod record;
mod records;
mod segments;
mod settings;
mod shadows;
mod snapshot;
mod state;
mod stored_slots;
mod tail;

pub(crate) use following::Rebuilt;
pub(crate) use merge::Merge;
pub(crate) use placement::Placement;

pub use counts::TableCounts;
pub use record::TableRecord;
pub use records::TableRecords;
pub use settings::{TableCheckpoint, TableSettings};
pub use snapshot::{TableSnapshot, TableSummary};
pub(crate) use state::RecentRecords;
