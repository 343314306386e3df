//! Whole commands with default options, on files as a broker leaves them in the page cache.
//!
//! `scenario` has the cases, `files` generates their logs, and `commands` runs a command and checks its output.

mod commands;
mod files;
mod scenario;

pub(super) use scenario::BENCHMARK;
