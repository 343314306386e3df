//! Log compaction: keeps the latest record of each key (Kafka's LogCleaner; KIP-58, KIP-354, KIP-534).
//!
//! A log's *dirty range* is the part that no pass has compacted yet. [`Logs`](crate::Logs) and a store compact
//! in the background. [`Cleaner`] runs one pass, in three steps:
//!
//! | Step | Work | Kafka |
//! |---|---|---|
//! | key scan | maps the dirty range's keys and flags superseded records | `buildOffsetMap` |
//! | sweep | filters every batch up to the end of that range | `cleanInto`, `filterTo` |
//! | swap | puts the new segments in place | `replaceSegments` |
//!
//! The *sweep* reads a group of old segments and writes their retained records to new segments, and the *swap* replaces
//! the group with those.
//!
//! # Rules
//!
//! | item | retained |
//! |---|---|
//! | keyed record | until a later record with its key is in a closed segment, below the last stable offset |
//! | tombstone | likewise, or for `delete.retention.ms` after the first pass that sees it |
//! | aborted record, record without a key | until the next pass |
//! | transaction marker | while any of its data remains, and then like a tombstone; a [`Store`](crate::Store) may remove it sooner |
//! | a producer's last batch | always, if only as an empty header, to preserve its sequence and epoch |
//! | the last batch below the high watermark | likewise |
//!
//! Offsets never change. A pass skips the active segment, everything from the last stable offset on, and records younger than
//! `min.compaction.lag.ms`. A log is due when its dirty ratio exceeds `min.cleanable.dirty.ratio`, or when its oldest dirty record is
//! older than `max.compaction.lag.ms`. A pass rewrites only the segments that change, and merges small neighbours.
//!
//! A pass sees one partition. In a topic that a [`Store`](crate::Store) has grown, a tombstone may hide a value in another, so
//! outside a store every tombstone of such a topic is kept.

// Reading order for one pass: `cleaner`, and `parts` for how it reads. Then `dirty` with `scanner`, `key_map` and
// `record_flags` for the keys. Then `by_keys` with `plan`, or `by_positions`, with `filter`, `sweep` and `output`, and
// `sum` for the check before the swap. `by_index` gets the positions from a replay.
// For when a pass runs: `choice` has Kafka's rules, `dead_data` our own, and `store_cleaner` applies both.
// It runs its passes through `passes`.
//
// This layer may use `replay` and those below it.
mod by_index;
mod by_keys;
mod by_positions;
pub(crate) mod choice;
mod cleaner;
mod dead_data;
mod dirty;
mod estimate;
mod filter;
mod grown_topic;
mod key_map;
mod live_sample;
mod output;
mod parts;
mod passes;
mod plan;
mod record_flags;
mod records;
mod repeats;
mod scanner;
mod states;
mod store_cleaner;
mod sum;
mod sweep;
mod transactions;
pub(crate) mod types;
mod unsaved_offsets;

pub use cleaner::Cleaner;
pub(crate) use grown_topic::keep_tombstones_of_grown_topics;
pub use states::Uncleanable;
pub(crate) use store_cleaner::{Interest, Step, StoreCleaner};
pub(crate) use types::BeforePass;
use types::Pace;
pub use types::{CleanerConfig, CleanerMetrics, CleaningRange, CleaningReport, LogCleanerConfig};
