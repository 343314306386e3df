//! The table of one partition of any keyed topic: the latest record of each key.
//!
//! A [`TableSnapshot`] is a stack of immutable *layers*. Each is an index from the keys in one range of the log to the
//! locations of their latest records. A load makes one layer. Catching up scans the tail into another, and merges keep
//! their number logarithmic. So taking a snapshot copies nothing, and the bottom layer can be a mapped checkpoint.
//!
//! A *part* is the bytes of one segment that a snapshot covers, and a *position* is counted from the start of a part. A
//! record has one of two kinds of *location*:
//!
//! - An *in-place* record can be read where it is in the log, and is located by its address.
//! - A *compressed* record is located by its *ordinal*: its offset, renumbered so that large gaps between segments are
//!   left out. The records of old message formats count as compressed, because their batches must be converted first.
//!
//! [`scan`](crate::replay::scan) explains addresses, windows and candidates, and [`key_index`](crate::replay::key_index) explains
//! lines, notes and the arena.
//!
//! Read the files in this order:
//!
//! 1. The data: `snapshot`, its `state`, and a `layer` of `location`s.
//! 2. Building a layer: `tail` runs the shared [scan](crate::replay::scan), `fast_path` lists its records, `builder` drops the
//!    aborted ones, and `filler` and `apply` index the others. `deferred` sorts that work if the log is not in the page
//!    cache.
//! 3. Reading records back: `segments`, `part` and `batches`. `records` iterates over them.
//! 4. `merge`, and then `checkpoint` with `load`. `checks` verifies the records that a checkpoint let a load skip.
//! 5. What a store adds: `following` leaves merges and loads to background jobs, `interleaved` keeps transactions
//!    whole, and `recent` finds the newest few records without a new layer.
//!
//! A lookup outside the page cache reads one page of the checkpoint and the pages of its record, whatever the size of
//! the commit. Iteration, compaction, merges and checkpoints read the log in order. A lookup reads more in these cases:
//!
//! | case | it reads |
//! |---|---|
//! | a compressed batch | the whole batch |
//! | a record that no checkpoint covers yet | the whole batch, to check its CRC |
//! | a value over 32 KiB that was read before and then evicted | the kernel's read-ahead window |
//! | a process under `ulimit -v`, or one that has lookups or snapshots in over 4,096 open segments | the same |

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
