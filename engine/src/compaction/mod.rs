//! Log compaction: keeps the latest record of each key (Kafka's LogCleaner; KIP-58, KIP-354, KIP-534).
//!
//! [`LogCleaner`] runs compaction in the background. [`Cleaner`] runs one pass, in three steps:
//!
//! | Step | Work | Kafka |
//! |---|---|---|
//! | keys | maps the dirty range's keys and marks superseded records | `buildOffsetMap` |
//! | sweep | filters every batch up to the end of that range | `cleanInto`, `filterTo` |
//! | replace | swaps the new segments in | `replaceSegments` |
//!
//! Superseded and aborted records are deleted. Tombstones, and markers of transactions with no remaining data, are
//! deleted after `delete.retention.ms`. Offsets never change. An emptied batch keeps its header if that is needed to
//! rebuild producer state.
//!
//! Unchanged segments are not rewritten. The active segment and offsets from the last stable offset onward are never
//! compacted.

mod by_keys;
mod by_positions;
mod check;
pub(crate) mod choice;
mod cleaner;
mod compat;
mod dead_data;
mod dirty;
mod filter;
mod key_map;
mod live_sample;
mod log_cleaner;
mod marks;
mod output;
mod records;
mod states;
mod sum;
#[cfg(test)]
mod tests;
mod transactions;
pub(crate) mod types;

pub use cleaner::Cleaner;
pub(crate) use log_cleaner::polling_pause;
pub use log_cleaner::{CleanerMetrics, LogCleaner, LogCleanerConfig};
pub use states::Uncleanable;
use types::Pace;
pub use types::{CleanerConfig, CleaningRange, CleaningReport};

#[doc(hidden)]
pub use compat::*;
