//! Log compaction.
//!
//! Read `harness` first. A pass finds the records to keep in one of two ways, which must give the same log:
//!
//! | way | source of the newest records | modules |
//! |---|---|---|
//! | by key | an offset map that the pass builds, as in Kafka | all others |
//! | by position | a list of their positions, from a load of the log | `by_position`, `indexed_cleaner` |
//!
//! A *group* is a sequence of adjacent segments that a pass merges, and replaces in one *swap*.

#![deny(unsafe_code)]

mod by_position;
mod concurrency;
mod corpus;
mod crashes;
mod crashes_random;
mod harness;
mod indexed_cleaner;
mod interrupted_pass;
mod log_selection;
mod offset_map;
mod reference_model;
mod removed_markers;
mod retained_records;
mod retained_records_cases;
mod segments;
mod swap_failures;
