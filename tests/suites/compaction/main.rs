//! Log compaction.

#![deny(unsafe_code)]

mod by_loaded_map;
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
