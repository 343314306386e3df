//! The log cleaner: of all records with the same key the newest stays (Kafka's LogCleaner; KIP-58, KIP-354, KIP-534).
//!
//! A log is cleaned in rounds. Each looks at what came since the last one and then sweeps everything before:
//!
//! | step | what | Kafka |
//! |---|---|---|
//! | keys | goes through the new part: its keys into a map, a bit for each record that has a successor | `buildOffsetMap` |
//! | sweep | goes through all segments up to there, and decides on each batch | `cleanInto`, `filterTo` |
//! | replace | puts the new segments in the place of the old ones | `replaceSegments` |
//!
//! What has a successor goes. So does what was aborted, and after `delete.retention.ms` tombstones and the markers of
//! transactions without data. Offsets never change. A batch of which nothing is left stays as a header where it is all
//! that a restart would know of its producer.
//!
//! Segments in which nothing changes are not written again. Never touched: the last segment, and everything from the last
//! stable offset on.

mod by_keys;
mod by_positions;
mod check;
mod choice;
mod dirty;
mod filter;
mod key_map;
mod marks;
mod output;
mod records;
mod round;
mod service;
mod states;
mod sum;
#[cfg(test)]
mod tests;
mod transactions;
mod types;

pub use choice::LogToClean;
pub use round::Cleaner;
pub use service::{CleanerMetrics, LogCleaner, LogCleanerConfig};
pub use states::Uncleanable;
use types::Pace;
pub use types::{CleanerConfig, CleaningRange, CleaningReport};
#[doc(hidden)]
pub use types::{LivePosition, Moved};
