//! Lookups in the index of one replayed range, which read the values back from the log.

mod dense;
mod entry;
mod layer;
mod live;
mod records;
mod sorted;

pub(crate) use entry::canonical;
pub use entry::{EntryRef, TransactionEntry};
pub(in crate::replay) use layer::{Layer, id_of};
pub(in crate::replay) use live::LiveRecords;
pub(in crate::replay) use records::{Cursor, LogAccess, LogRecords, REPLACED};
pub use sorted::SortedEntries;
pub(in crate::replay) use sorted::{callers_threads, map_on_callers_pool};
