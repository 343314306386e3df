//! `redrive compact`: what a log cleaner would take away, and a cleaned copy of a topic's partitions.

mod cleaning;
mod command;
mod copy;
mod json;
mod report;
mod text;
mod work;

pub(crate) use command::run_with;
pub use command::{CompactArgs, EXIT_STATUS, run};
