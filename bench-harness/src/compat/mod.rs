//! Interfaces that only earlier releases need: the single-scenario subcommands, and the old paths of moved modules.

mod single;

pub use crate::matrix::{result, run, scenario, table};
pub use single::{broker_markers, clean, committed, coordinator, durable, markers, queries, shapes, store};
