//! `redrive compact`: predicts the effect of compaction, or writes a compacted copy of a topic. It never changes its
//! input.
//!
//! `command` runs these steps:
//!
//! 1. `tombstones` finds the expired tombstones that must be kept.
//! 2. `cleaning` plans each partition's compaction. A dry run ends here.
//! 3. `copy` copies the partitions, and `cleaning` compacts the copies.
//!
//! The result is a `report`, which `text` and `json` print.

mod cleaning;
mod command;
mod copy;
mod json;
mod report;
mod split;
mod text;
mod tombstones;
mod work;

pub(crate) use command::{CompactArgs, EXIT_STATUS, run};
