//! Lookups in the index of one replayed range, which read the values back from the log.

mod entry;
mod layer;
mod live;
mod open_log;
mod records;
mod sorted;

pub(crate) use entry::canonical;
pub use entry::{EntryRef, TransactionEntry};
pub(super) use layer::Layer;
pub(super) use live::LiveRecords;
pub(super) use open_log::{OpenLog, PinnedFiles};
pub(super) use records::{Cursor, LogAccess, LogRecords, REPLACED};
pub use sorted::SortedEntries;
pub(super) use sorted::{callers_threads, map_on_callers_pool};
