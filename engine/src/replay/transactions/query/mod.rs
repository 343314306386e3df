//! Lookups in the index of one replayed range, which read the values back from the log.
//!
//! Start with `layer`, which finds an id's record in the index. `records` reads it from the log, with `dense` as its
//! fast path, and `entry` is the result. `sorted` orders many entries by id, and `position` tells compaction where a
//! record is.

mod dense;
mod entry;
mod layer;
mod position;
mod records;
mod sorted;

pub(crate) use entry::{EntryQueue, canonical};
pub use entry::{EntryRef, TransactionEntry};
pub(in crate::replay) use layer::{IdLayer, InLayer, id_of};
pub use position::LivePosition;
pub(in crate::replay) use records::{LogAccess, REPLACED, ReadCursor, RecordReader};
pub use sorted::SortedEntries;
pub(in crate::replay) use sorted::{callers_threads, map_on_callers_pool};
