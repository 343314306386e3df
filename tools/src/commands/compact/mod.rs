//! `redrive compact`: predicts the effect of compaction, or writes a compacted copy of a topic.

mod cleaning;
mod command;
mod copy;
mod json;
mod report;
mod split;
mod text;
mod tombstones;
mod work;

pub(crate) use command::run_with;
pub use command::{CompactArgs, EXIT_STATUS, run};
